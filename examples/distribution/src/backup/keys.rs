//! Which keys of the store are in a backup. The same list is in ARCHITECTURE.md, under "Keys of the store".

use flynn_discovery::backend::Key;

/// What a backup does with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// It is in the backup.
    Kept,
    /// It is in the backup, and makes jobs of apps start: a restore writes it when slugs and volumes are there.
    Starts,
    /// It is about the hosts that there are, or of use for a moment.
    Left,
}

/// The class of a key; `None` if nobody has decided about keys of its kind.
pub(super) fn class(key: &Key) -> Option<Class> {
    let is_below = |pattern: &&str| {
        let mut segments = key.as_str().split('/');
        let mut parts = pattern.split('/');
        parts.all(|part| segments.next().is_some_and(|it| part == "*" || part == it))
    };
    let of = |(class, patterns): &(Class, &[&str])| patterns.iter().any(is_below).then_some(*class);
    CLASSES.iter().find_map(of)
}

const CLASSES: [(Class, &[&str]); 3] = [
    (
        Class::Kept,
        &[
            "cell/quotas",
            "controller/alerts",
            "controller/audit",
            "controller/auth",
            "controller/deleted",
            "controller/index/deployments",
            "controller/index/last-release",
            "controller/index/releases",
            "controller/index/services",
            "controller/index/services-claimed",
            "controller/keys",
            "controller/metrics",
            "controller/people",
            "controller/providers",
            "controller/quotas",
            "controller/resources",
            "controller/state/apps",
            "controller/state/artifact-uris",
            "controller/state/artifacts",
            "controller/state/names",
            "controller/state/releases",
            "controller/state/volumes",
            "datastores/redis/ports",
            "drains",
            "network/namespaces/*/links",
            "router/acme",
            "router/keys",
            "router/names",
            "router/routes",
            "secrets",
            "services/*/config",
            "services/*/meta",
        ],
    ),
    (
        Class::Starts,
        &[
            "controller/state/deletions",
            "controller/state/deploying",
            "controller/state/deployments",
            "controller/state/formations",
            "controller/state/scales",
        ],
    ),
    (
        Class::Left,
        &[
            "blobs",
            "cell/groups",
            "cell/groupseq",
            "cell/hosts",
            "cell/jobs",
            "cell/known",
            "cell/notes",
            "cell/quotaseq",
            "cell/seq",
            "cell/specs",
            "cell/status",
            "cell/workers",
            "controller/claims",
            "controller/event-seq",
            "controller/events",
            "controller/jobs",
            "controller/last-backup",
            "controller/restoring",
            "datastores",
            "identity",
            "leases",
            "network/namespaces/*/jobs",
            "network/range",
            "network/subnets",
            "receive",
            "router/challenges",
            "router/locks",
            "services/*/instances",
            "services/*/leader",
        ],
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn architecture_says_which_keys_are_in_a_backup() {
        let text = include_str!("../../../../ARCHITECTURE.md");
        for (class, patterns) in CLASSES {
            let keys: Vec<_> = patterns.iter().map(|key| format!("`{key}`")).collect();
            let line = format!("- {class:?}: {}", keys.join(", "));
            assert!(
                text.contains(&line),
                "ARCHITECTURE.md lacks the line\n{line}"
            );
        }
    }

    #[test]
    fn a_key_of_a_new_kind_has_no_class() {
        let class = |key| class(&Key::parse(key).unwrap());
        assert_eq!(class("services/web/meta"), Some(Class::Kept));
        assert_eq!(class("controller/state/scales/a/b"), Some(Class::Starts));
        assert_eq!(class("network/range"), Some(Class::Left));
        for new in ["controller/state/new", "services/web/new", "services", "a"] {
            assert_eq!(class(new), None, "{new}");
        }
    }
}
