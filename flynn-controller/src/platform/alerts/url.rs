//! Which kind of alert receiver a URL names.

use crate::{
    Result,
    alert::Target,
    platform::receiver_url::{ReceiverUrl, invalid},
};

/// Returns the target, and the URL as people may see it.
pub(super) fn parse(url: &str, authority: &str) -> Result<(Target, String)> {
    let url = ReceiverUrl::parse(url, authority, KINDS)?;
    let kind = match url.scheme() {
        "smtp" | "smtps" => return mail(&url),
        "https" if url.host() == "hooks.slack.com" => Target::Slack,
        "http" | "https" => Target::Webhook,
        "slack+http" | "slack+https" => Target::Slack,
        "heartbeat+http" | "heartbeat+https" => Target::Heartbeat,
        _ => return Err(invalid(KINDS)),
    };
    Ok((kind(url.resource()?), format!("{}/…", url.origin())))
}

fn mail(url: &ReceiverUrl<'_>) -> Result<(Target, String)> {
    let to = url.parameter("to").unwrap_or_default();
    let shown = format!("{}?to={to}", url.origin());
    let to: Vec<String> = to.split(',').map(str::to_owned).collect();
    let login = url.login();
    let user = login.as_ref().map(|(user, _)| user.clone());
    let from = url
        .parameter("from")
        .or_else(|| user.filter(|user| is_address(user)));
    let from = from.unwrap_or_else(|| to[0].clone());
    if to.len() > MAX_RECIPIENTS || !to.iter().chain([&from]).all(|it| is_address(it)) {
        return Err(invalid(&format!(
            "must name 1 to {MAX_RECIPIENTS} recipients, as in smtp://HOST?to=a@example.com,b@example.com&from=flynn@example.com"
        )));
    }
    // With STARTTLS the connection begins in the clear, and an authority is allowed all the same.
    let is_tls = url.scheme() == "smtps";
    let mut server = url.server(true, if is_tls { 465 } else { 587 })?;
    server.is_tls = is_tls;
    Ok((
        Target::Mail {
            server,
            login,
            from,
            to,
        },
        shown,
    ))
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
