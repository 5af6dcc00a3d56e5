//! Which kind of drain a URL names.

use flynn_sched::remote::log_drain::Target;

use crate::{
    Result,
    platform::receiver_url::{ReceiverUrl, invalid},
};

/// Returns the target, and the URL as people may see it.
pub(super) fn parse(url: &str, authority: &str) -> Result<(Target, String)> {
    if let Some(name) = url.strip_prefix("file:") {
        if !Target::is_file_name(name) {
            return Err(invalid(
                "must be file:NAME, with only letters, digits, dashes and underscores in the name",
            ));
        }
        let name = name.to_owned();
        return Ok((Target::File { name }, url.to_owned()));
    }
    let url = ReceiverUrl::parse(url, authority, KINDS)?;
    let (origin, path) = (url.origin(), url.path().trim_end_matches('/'));
    Ok(match url.scheme() {
        "syslog" | "syslog+tcp" => (Target::Syslog(url.server(false, 514)?), origin),
        "syslog+tls" => (Target::Syslog(url.server(true, 6514)?), origin),
        "http" | "https" => (Target::Logplex(url.resource()?), url.redacted()),
        "elasticsearch+http" | "elasticsearch+https" => {
            if path.is_empty() {
                return Err(invalid(
                    "must name an index, as in elasticsearch+https://HOST:9200/logs",
                ));
            }
            let mut resource = url.resource()?;
            resource.path = format!("{path}/_bulk{}", url.query());
            (Target::Elasticsearch(resource), origin + path)
        }
        "s3" => {
            let mut shown = origin + path;
            // The name of a bucket does not tell who gets the lines.
            if let Some(endpoint) = url.parameter("endpoint") {
                shown += "?endpoint=";
                shown += &ReceiverUrl::parse(&endpoint, authority, KINDS)?.origin();
            }
            (bucket(&url, authority)?, shown)
        }
        _ => return Err(invalid(KINDS)),
    })
}

fn bucket(url: &ReceiverUrl<'_>, authority: &str) -> Result<Target> {
    let region = url
        .parameter("region")
        .unwrap_or_else(|| "us-east-1".to_owned());
    // It becomes a part of the host's name.
    if !region
        .bytes()
        .all(|it| it.is_ascii_alphanumeric() || it == b'-')
    {
        return Err(invalid("must name a region like eu-west-1"));
    }
    let endpoint = url.parameter("endpoint");
    let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
    let mut resource = ReceiverUrl::parse(&endpoint, authority, KINDS)?.resource()?;
    resource.path = format!("/{}{}", url.host(), url.path());
    resource.login = url.login();
    if resource.login.is_none() {
        return Err(invalid(
            "must have the key to the bucket, as in s3://KEY:SECRET@BUCKET/PREFIX",
        ));
    }
    Ok(Target::S3 { resource, region })
}

const KINDS: &str = "must be a URL that begins with syslog://, syslog+tls://, https://, elasticsearch+https://, s3:// or file:";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_with_a_private_key_is_refused() {
        let pem = "-----BEGIN CERTIFICATE-----\n-----BEGIN EC PRIVATE KEY-----";
        let error = parse("https://a.example", pem).unwrap_err().to_string();
        assert!(error.contains("private key"), "{error}");
    }

    #[test]
    fn a_url_is_shown_without_its_credentials() {
        for (url, shown) in [
            ("syslog+tls://[::1]:10514", "syslog+tls://[::1]:10514"),
            ("https://secret@a.example", "https://a.example"),
            (
                "https://u:secret@a.example/secret?key=secret",
                "https://a.example/…",
            ),
            (
                "elasticsearch+https://u:secret@a:9200/logs/",
                "elasticsearch+https://a:9200/logs",
            ),
            ("s3://key:secret@bucket/a/b?region=eu", "s3://bucket/a/b"),
            (
                "s3://key:secret@bucket/a?endpoint=https://else.test",
                "s3://bucket/a?endpoint=https://else.test",
            ),
            ("file:all", "file:all"),
        ] {
            let (target, url) = parse(url, "").unwrap();
            assert_eq!(url, shown);
            assert!(!format!("{target:?}").contains("secret"));
        }
    }

    #[test]
    fn a_bucket_is_reached_at_its_endpoint_with_the_decoded_key() {
        let url = "s3://key:a%2Fb@bucket/logs?endpoint=http://10.0.0.9:9000";
        let Ok((Target::S3 { resource, .. }, _)) = parse(url, "") else {
            panic!("it is a bucket");
        };
        let server = (&*resource.server.host, resource.server.port);
        assert_eq!(
            (server, &*resource.path),
            (("10.0.0.9", 9000), "/bucket/logs")
        );
        assert_eq!(resource.login, Some(("key".to_owned(), "a/b".to_owned())));
    }

    #[test]
    fn a_bad_url_is_refused_and_not_repeated() {
        for url in [
            "secret",
            "ftp://secret",
            "file:../secret",
            "file:///etc/secret",
            "https://u:secret/x@a.example",
            "https://u:secret?x@a.example",
            "syslog://secret:99999",
            "elasticsearch+https://secret",
            "s3://secret/logs",
            "s3://key:secret@bucket/logs?region=else.test/",
        ] {
            let error = parse(url, "").unwrap_err().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
