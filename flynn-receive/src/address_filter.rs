//! Keeps requests to repositories and registries that users name away from the receiver's loopback, the cloud's metadata
//! service, and other teams' jobs.

use std::{
    env,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use flynn_discovery::resolve;
use flynn_host::network::is_cloud_metadata;
use http::Uri;

use crate::{Error, Result};

/// Refuses a URL that leads to a loopback or link-local address, or is not HTTPS.
///
/// Returns `host:port:addresses` for curl's `--resolve`, so that curl connects only to the addresses that were checked.
pub(crate) async fn check(url: &str) -> Result<String> {
    let uri = url.parse::<Uri>().unwrap_or_default();
    // Refuse logins and escapes: programs disagree about the host in such URLs.
    let Some(server) = uri
        .authority()
        .filter(|it| !it.as_str().contains(['@', '%']))
        // In `--resolve`, these signs are commands, and curl would resolve the name itself.
        .filter(|it| !it.host().starts_with(['-', '+', '*']))
    else {
        return Err(Error::refused(
            "the URL names no server: check its spelling",
        ));
    };
    // Servers inside a network speak plain HTTP, or have no certificate that curl accepts: they never see a request.
    if uri.scheme_str() != Some("https") {
        return Err(Error::refused(format!(
            "{server} would be asked without HTTPS: name a server that has it"
        )));
    }
    let port = server.port_u16().unwrap_or(443);
    let name = format!("{}:{port}", server.host());
    // `resolve` takes no IPv6 address in brackets.
    let found = match name.parse::<SocketAddr>() {
        Ok(addr) => Ok(vec![addr]),
        Err(_) => resolve(server.host(), port).await,
    };
    let addrs: Vec<IpAddr> = match found {
        Ok(found) => found.iter().map(|addr| addr.ip().to_canonical()).collect(),
        Err(_)
            if ["https_proxy", "HTTPS_PROXY"]
                .iter()
                .any(|it| env::var_os(it).is_some()) =>
        {
            // The proxy resolves the name. If curl bypasses the proxy, it must not resolve the name again.
            return Ok(format!("{name}:{}", Ipv4Addr::BROADCAST));
        }
        Err(error) => return Err(Error::refused(format!("{server} cannot be found: {error}"))),
    };
    if addrs.iter().any(is_inside) {
        return Err(Error::refused(format!(
            "{server} is on the cluster's own machine, or link-local: name a server elsewhere"
        )));
    }
    let addrs = addrs.iter().map(|addr| match addr {
        IpAddr::V4(addr) => addr.to_string(),
        IpAddr::V6(addr) => format!("[{addr}]"),
    });
    Ok(format!("{name}:{}", addrs.collect::<Vec<_>>().join(",")))
}

fn is_inside(addr: &IpAddr) -> bool {
    is_cloud_metadata(*addr) || addr.is_loopback() || addr.is_unspecified()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn no_spelling_leads_inside() {
        for server in [
            "localhost",
            "127.0.0.9:81",
            "2130706433",
            "0.0.0.0",
            "[::ffff:127.0.0.1]",
            "169.254.169.254",
            "100.100.100.200",
            "[fd20:ce::254]",
            "[fd00:ec2::254]",
            "a@127.0.0.1",
        ] {
            assert!(
                check(&format!("https://{server}/a")).await.is_err(),
                "{server}"
            );
        }
        for url in ["https://-x.localhost/a", "https://+x.localhost/a"] {
            let why = check(url).await.unwrap_err().to_string();
            assert!(why.contains("names no server"), "{why}");
        }
        assert_eq!(
            check("https://10.0.0.7/a").await.unwrap(),
            "10.0.0.7:443:10.0.0.7"
        );
        assert_eq!(
            check("https://[2001:db8::7]/a").await.unwrap(),
            "[2001:db8::7]:443:[2001:db8::7]"
        );
    }
}
