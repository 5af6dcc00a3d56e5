//! The URLs of receivers. No error repeats a URL: it is a secret.

use flynn_sched::remote::log_drain::Resource;

use crate::{
    Result,
    alert::Target,
    platform::drains::url::{
        check_authority, host_and_port, http_server, invalid, login, parameter, path_and_query,
        server, uri,
    },
};

/// Returns the target, and the URL as people may see it.
pub(super) fn parse(url: &str, authority: &str) -> Result<(Target, String)> {
    check_authority(authority)?;
    let uri = uri(url, KINDS)?;
    let scheme = uri.scheme_str().unwrap_or_default();
    let shown = format!("{scheme}://{}", host_and_port(&uri));
    let kind = match scheme {
        "smtp" | "smtps" => {
            let to = parameter(&uri, "to").unwrap_or_default();
            let shown = format!("{shown}?to={to}");
            let to: Vec<String> = to.split(',').map(str::to_owned).collect();
            let login = login(&uri);
            let user = login.as_ref().map(|(user, _)| user.clone());
            let from = parameter(&uri, "from").or_else(|| user.filter(|user| is_address(user)));
            let from = from.unwrap_or_else(|| to[0].clone());
            if to.len() > MAX_RECIPIENTS || !to.iter().chain([&from]).all(|it| is_address(it)) {
                return Err(invalid(&format!(
                    "must name 1 to {MAX_RECIPIENTS} recipients, as in smtp://HOST?to=a@example.com,b@example.com&from=flynn@example.com"
                )));
            }
            let is_tls = scheme == "smtps";
            let mut server = server(&uri, true, if is_tls { 465 } else { 587 }, authority)?;
            server.is_tls = is_tls;
            return Ok((
                Target::Mail {
                    server,
                    login,
                    from,
                    to,
                },
                shown,
            ));
        }
        "https" if uri.host() == Some("hooks.slack.com") => Target::Slack,
        "http" | "https" => Target::Webhook,
        "slack+http" | "slack+https" => Target::Slack,
        "heartbeat+http" | "heartbeat+https" => Target::Heartbeat,
        _ => return Err(invalid(KINDS)),
    };
    let resource = Resource {
        server: http_server(&uri, scheme, authority)?,
        path: path_and_query(&uri),
        login: login(&uri),
    };
    Ok((kind(resource), format!("{shown}/…")))
}

fn is_address(text: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || b".-_+='".contains(&b);
    let is_part = |part: &str| !part.is_empty() && part.bytes().all(is_plain);
    text.split_once('@')
        .is_some_and(|(user, domain)| is_part(user) && is_part(domain))
}

const MAX_RECIPIENTS: usize = 10;
const KINDS: &str = "must be a URL that begins with smtp://, smtps://, https://, slack+https:// or heartbeat+https://";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_good_url_nor_a_bad_one_is_repeated() {
        for (url, shown) in [
            (
                "smtp://me@a.test:secret@mail?to=b@a.test",
                Some("smtp://mail?to=b@a.test"),
            ),
            (
                "https://hooks.slack.com/secret",
                Some("https://hooks.slack.com/…"),
            ),
            (
                "heartbeat+https://u:secret@a:1?secret",
                Some("heartbeat+https://a:1/…"),
            ),
            ("smtp://me:secret@mail", None),
            ("smtp://me:secret@mail?to=a@b%0d%0aDATA", None),
            ("smtp://me:secret/x@mail?to=a@b", None),
            ("syslog://secret", None),
            ("secret", None),
        ] {
            let parsed = parse(url, "");
            assert_eq!(parsed.as_ref().ok().map(|it| &*it.1), shown);
            assert!(!format!("{parsed:?}").contains("secret"), "{parsed:?}");
        }
    }
}
