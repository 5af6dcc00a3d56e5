//! The URLs of drains. No error repeats a URL: it may hold a password.

use flynn_sched::remote::log_drain::{Resource, Server, Target};
use http::Uri;
use percent_encoding::percent_decode_str;

use crate::{Error, Result};

/// Reads the URL of a drain; `authority` is for its receiver. Returns the target, and the URL as people may see it.
pub(in crate::platform) fn parse(url: &str, authority: &str) -> Result<(Target, String)> {
    check_authority(authority)?;
    if let Some(name) = url.strip_prefix("file:") {
        if !Target::is_file_name(name) {
            return Err(invalid(
                "must be file:NAME, with only letters, digits, dashes and underscores in the name",
            ));
        }
        let name = name.to_owned();
        return Ok((Target::File { name }, url.to_owned()));
    }
    let uri = uri(url, KINDS)?;
    let (scheme, path) = (uri.scheme_str().unwrap_or_default(), uri.path());
    let resource = |server, path| Resource {
        server,
        path,
        login: login(&uri),
    };
    let server = |is_tls, port| server(&uri, is_tls, port, authority);
    let (target, shown_path) = match scheme {
        "syslog" | "syslog+tcp" => (Target::Syslog(server(false, 514)?), ""),
        "syslog+tls" => (Target::Syslog(server(true, 6514)?), ""),
        "http" | "https" => {
            let whole = path_and_query(&uri);
            // Log services put their tokens into the path or the query.
            let shown = if whole == "/" { "" } else { "/…" };
            let server = http_server(&uri, scheme, authority)?;
            (Target::Logplex(resource(server, whole)), shown)
        }
        "elasticsearch+http" | "elasticsearch+https" => {
            let index = path.trim_end_matches('/');
            if index.is_empty() {
                return Err(invalid(
                    "must name an index, as in elasticsearch+https://HOST:9200/logs",
                ));
            }
            let query = uri
                .query()
                .map(|query| format!("?{query}"))
                .unwrap_or_default();
            let server = http_server(&uri, scheme, authority)?;
            let resource = resource(server, format!("{index}/_bulk{query}"));
            (Target::Elasticsearch(resource), index)
        }
        "s3" => {
            let region = parameter(&uri, "region").unwrap_or_else(|| "us-east-1".to_owned());
            let endpoint = parameter(&uri, "endpoint");
            let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
            let endpoint = self::uri(&endpoint, KINDS)?;
            let server = http_server(
                &endpoint,
                endpoint.scheme_str().unwrap_or_default(),
                authority,
            )?;
            let resource = resource(server, format!("/{}{path}", uri.host().unwrap_or_default()));
            if resource.login.is_none() {
                return Err(invalid(
                    "must have the key to the bucket, as in s3://KEY:SECRET@BUCKET/PREFIX",
                ));
            }
            (Target::S3 { resource, region }, path.trim_end_matches('/'))
        }
        _ => return Err(invalid(KINDS)),
    };
    let shown = format!("{scheme}://{}{shown_path}", host_and_port(&uri));
    Ok((target, shown))
}

pub(in crate::platform) fn check_authority(authority: &str) -> Result<()> {
    match authority.is_empty() || authority.contains("-----BEGIN CERTIFICATE-----") {
        true => Ok(()),
        false => Err(Error::invalid("authority", "must be a certificate in PEM")),
    }
}

pub(in crate::platform) fn path_and_query(uri: &Uri) -> String {
    let query = uri.query().map(|query| format!("?{query}"));
    format!("{}{}", uri.path(), query.unwrap_or_default())
}

/// `kinds` is the error for a text that is no URL.
pub(in crate::platform) fn uri(url: &str, kinds: &str) -> Result<Uri> {
    let uri: Uri = url.parse().map_err(|_| invalid(kinds))?;
    // A password with one of these signs would end the authority early, and be taken for a host or a path.
    let is_cut = uri.path().contains('@') || url.contains('#');
    let port = host_and_port(&uri).strip_prefix(uri.host().unwrap_or_default());
    if is_cut || port != Some("") && uri.port_u16().is_none() {
        return Err(invalid(
            "is not understood: check the port, and write / ? # and @ in a password as %2F %3F %23 and %40",
        ));
    }
    Ok(uri)
}

pub(in crate::platform) fn host_and_port(uri: &Uri) -> &str {
    let authority = uri.authority().map_or("", |it| it.as_str());
    authority.rsplit('@').next().unwrap_or_default()
}

pub(in crate::platform) fn http_server(uri: &Uri, scheme: &str, authority: &str) -> Result<Server> {
    match scheme.rsplit('+').next() {
        Some("https") => server(uri, true, 443, authority),
        Some("http") => server(uri, false, 80, authority),
        _ => Err(invalid(
            "must have an endpoint that begins with https:// or http://",
        )),
    }
}

pub(in crate::platform) fn server(
    uri: &Uri,
    is_tls: bool,
    default_port: u16,
    authority: &str,
) -> Result<Server> {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    if host.is_empty() {
        return Err(invalid("must name a host"));
    }
    if !is_tls && !authority.is_empty() {
        return Err(Error::invalid(
            "authority",
            "needs a URL with TLS, such as syslog+tls:// or https://",
        ));
    }
    Ok(Server {
        host: host.to_owned(),
        port: uri.port_u16().unwrap_or(default_port),
        is_tls,
        authority: authority.to_owned(),
    })
}

pub(in crate::platform) fn login(uri: &Uri) -> Option<(String, String)> {
    let (login, _) = uri.authority()?.as_str().rsplit_once('@')?;
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    Some((decoded(user), decoded(password)))
}

pub(in crate::platform) fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut pairs = uri.query()?.split('&');
    pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=').map(decoded))
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

pub(in crate::platform) fn invalid(why: &str) -> Error {
    Error::invalid("url", why)
}

const KINDS: &str = "must be a URL that begins with syslog://, syslog+tls://, https://, elasticsearch+https://, s3:// or file:";

#[cfg(test)]
mod tests {
    use super::*;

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
        ] {
            let error = parse(url, "").unwrap_err().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
