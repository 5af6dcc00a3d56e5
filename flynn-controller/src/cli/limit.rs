//! limit, limit set: what the jobs of a process type may use. A change makes a release and deploys it.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow, bail};
use flynn_sched::Bytes;

use super::{args::LimitCommand, context::Context, deployment::deploy_change, release::process_of};
use crate::model::{Limits, ProcessResources, ProcessType, Release};

pub(super) async fn run(
    context: &Context,
    process_type: Option<&str>,
    command: Option<LimitCommand>,
) -> Result<()> {
    if let Some(LimitCommand::Set {
        process_type,
        limits,
    }) = command
    {
        let limits = limits.iter().map(|arg| parse(arg));
        let limits = limits.collect::<Result<Vec<_>>>()?;
        return deploy_change(context, |release| {
            if process_type == ProcessType::BUILD {
                let builds = release.processes.entry(process_type.clone());
                builds.or_insert_with(|| ProcessType {
                    resources: ProcessResources::of_builds(),
                    ..ProcessType::default()
                });
            }
            let process = process_of(release, &process_type).map_err(|error| {
                anyhow!("{error}. If {process_type} is new, set its limits in flynn.toml, under [limit.{process_type}]")
            })?;
            let resources = &mut process.resources;
            for (kind, limit) in &limits {
                let slot = (kind.slot)(resources).get_or_insert_default();
                slot.limit = Some(*limit);
                slot.request = slot.request.map(|request| request.min(*limit));
            }
            Ok(())
        })
        .await;
    }
    let (client, app) = context.on_app().await?;
    let mut release = client.current_release(&app.id).await?.unwrap_or_default();
    if let Some(name) = process_type {
        process_of(&mut release, name)?;
        release.processes.retain(|known, _| known == name);
    }
    let types = release.processes.into_iter();
    let shown: BTreeMap<_, _> = types.map(|(name, it)| (name, it.resources)).collect();
    context.format.print(&shown, |shown| {
        let defaults = BTreeMap::from([("(default)".to_owned(), ProcessResources::default())]);
        let shown = if shown.is_empty() { &defaults } else { shown };
        let lines = shown.iter().map(|(name, resources)| {
            let mut resources = resources.clone();
            resources.fill_defaults();
            let limits = KINDS.iter().filter_map(|kind| {
                let limit = (*(kind.slot)(&mut resources))?.limit?;
                Some(format!("  {}={}", kind.names[0], kind.shown(limit)))
            });
            format!("{name}:{}", limits.collect::<String>())
        });
        lines.collect::<Vec<_>>().join("\n")
    })
}

/// The new limits of the process types that both releases have, as in `web memory=256MiB`.
pub(super) fn changes(before: &Release, release: &Release) -> Vec<String> {
    let mut changes = Vec::new();
    for (name, process) in &release.processes {
        let Some(old) = before.processes.get(name) else {
            continue;
        };
        let limits = KINDS.iter().filter_map(|kind| {
            let limit = kind.limit_of(process)?;
            (kind.limit_of(old) != Some(limit))
                .then(|| format!(" {}={}", kind.names[0], kind.shown(limit)))
        });
        let limits: String = limits.collect();
        if !limits.is_empty() {
            changes.push(format!("{name}{limits}"));
        }
    }
    changes
}

/// Something that is limited.
struct Kind {
    /// How it is shown, and other names that are understood.
    names: &'static [&'static str],
    /// With less, nothing could even start.
    least: i64,
    /// How it is written.
    form: &'static str,
    is_size: bool,
    slot: fn(&mut ProcessResources) -> &mut Option<Limits>,
}

impl Kind {
    fn limit_of(&self, process: &ProcessType) -> Option<i64> {
        let mut resources = process.resources.clone();
        resources.fill_defaults();
        let limits = *(self.slot)(&mut resources);
        limits?.limit
    }

    fn shown(&self, limit: i64) -> String {
        match self.is_size {
            true => size(limit),
            false => limit.to_string(),
        }
    }
}

const KINDS: [Kind; 5] = [
    Kind {
        names: &["cpu"],
        least: 10,
        form: "thousandths of a processor, such as 500",
        is_size: false,
        slot: |it| &mut it.cpu,
    },
    Kind {
        names: &["max_fd"],
        least: 64,
        form: "a number, such as 2000",
        is_size: false,
        slot: |it| &mut it.max_fd,
    },
    Kind {
        names: &["max_pids", "max_procs"],
        least: 20,
        form: "a number, such as 100",
        is_size: false,
        slot: |it| &mut it.max_procs,
    },
    Kind {
        names: &["memory"],
        least: 4 << 20,
        form: "a size such as 512M",
        is_size: true,
        slot: |it| &mut it.memory,
    },
    Kind {
        names: &["temp_disk", "disk"],
        least: 1 << 20,
        form: "a size such as 512M",
        is_size: true,
        slot: |it| &mut it.temp_disk,
    },
];

/// Reads `memory=512M`.
fn parse(arg: &str) -> Result<(&'static Kind, i64)> {
    let (name, value) = arg
        .split_once('=')
        .with_context(|| format!("{arg:?} is not LIMIT=VALUE, as in memory=512M"))?;
    let kind = KINDS.iter().find(|kind| kind.names.contains(&name));
    let Some(kind) = kind else {
        let names = KINDS.map(|kind| kind.names[0]).join(", ");
        bail!("there is no limit {name:?}; use one of {names}");
    };
    let limit = match kind.is_size {
        true => value
            .parse()
            .ok()
            .and_then(|Bytes(size)| i64::try_from(size).ok()),
        false => value.parse().ok(),
    };
    let limit = limit.filter(|limit| *limit >= kind.least);
    let limit = limit.with_context(|| {
        let (form, least) = (kind.form, kind.shown(kind.least));
        format!("{name}={value}: use {form}, at least {least}")
    })?;
    Ok((kind, limit))
}

/// In the largest unit that shows it exactly and without a space, so that it can be typed again.
fn size(bytes: i64) -> String {
    let unit = UNITS.iter().find(|(_, shift)| bytes % (1 << shift) == 0);
    unit.map_or_else(
        || bytes.to_string(),
        |(name, shift)| format!("{}{name}iB", bytes >> shift),
    )
}

const UNITS: [(&str, u32); 4] = [("T", 40), ("G", 30), ("M", 20), ("K", 10)];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_in_all_spellings_and_shown_in_one() {
        for (text, shown) in [
            ("512M", "512MiB"),
            ("512mb", "512MiB"),
            ("1024MiB", "1GiB"),
            ("2G", "2GiB"),
            ("1536MB", "1536MiB"),
            ("5000000", "5000000"),
        ] {
            let (_, bytes) = parse(&format!("memory={text}")).unwrap();
            assert_eq!(size(bytes), shown, "{text}");
        }
        assert_eq!(parse("cpu=500").unwrap().1, 500);
    }

    #[test]
    fn what_is_no_limit_is_refused_with_what_would_be() {
        for (arg, why) in [
            ("memory", "\"memory\" is not LIMIT=VALUE, as in memory=512M"),
            (
                "memory=lots",
                "memory=lots: use a size such as 512M, at least 4MiB",
            ),
            ("disk=0", "disk=0: use a size such as 512M, at least 1MiB"),
            (
                "memory=99999999T",
                "memory=99999999T: use a size such as 512M, at least 4MiB",
            ),
            (
                "cpu=2.5",
                "cpu=2.5: use thousandths of a processor, such as 500, at least 10",
            ),
            (
                "foo=1",
                "there is no limit \"foo\"; use one of cpu, max_fd, max_pids, memory, temp_disk",
            ),
        ] {
            assert_eq!(parse(arg).err().unwrap().to_string(), why);
        }
    }
}
