//! URLs of existing etcd and ZooKeeper clusters.

use std::{fmt, path::PathBuf, str::FromStr, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{Backend, Prefix};
#[cfg(feature = "etcd")]
use super::{EtcdBackend, PrefixedBackend};
use crate::{Error, Result, Secret};

/// Where a store is that runs already: `etcd://[USER@]HOST[:PORT][,HOST[:PORT]…][/PREFIX][?ca=FILE[&cert=FILE&key=FILE]]`,
/// or the same with `zk://` for ZooKeeper.
///
/// `ca` is the file of the authority that signed the servers' certificates; it turns TLS on. A password is not part of
/// the URL, because URLs are logged.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct StoreUrl(String);

/// Authentication and TLS for an existing store.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct StoreOptions {
    /// A user of the store, with the password.
    pub user: Option<(String, Secret)>,
    /// Speak TLS to servers whose certificate this authority has signed, as PEM.
    pub authority: Option<Vec<u8>>,
    /// Our own certificate and its key, as PEM.
    pub identity: Option<(Vec<u8>, Secret)>,
}

struct Parts {
    kind: Kind,
    user: Option<String>,
    servers: Vec<String>,
    prefix: Prefix,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Etcd,
    ZooKeeper,
}

impl StoreUrl {
    /// Connects to the store. Logs a warning if it takes neither a user nor a certificate.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] when no server answers; [`Error::Denied`] when the user or the password is wrong;
    /// [`Error::Invalid`] when a file cannot be read, or when the crate was built without the feature for this store.
    pub async fn connect(&self, password: Option<Secret>) -> Result<Arc<dyn Backend>> {
        let parts = Parts::of(&self.0)?;
        let read = |path: &PathBuf| {
            std::fs::read(path)
                .map_err(|error| self.refuse(&format!("{}: {error}", path.display())))
        };
        let identity = match (&parts.cert, &parts.key) {
            (Some(cert), Some(key)) => {
                let key = String::from_utf8(read(key)?).map_err(|_| {
                    self.refuse("the key is not PEM: give the file that begins with -----BEGIN")
                })?;
                Some((read(cert)?, Secret::new(key)))
            }
            _ => None,
        };
        let user = match (&parts.user, password) {
            (Some(user), Some(password)) => Some((user.clone(), password)),
            (None, None) => None,
            (Some(_), None) => return Err(self.refuse("the user has no password")),
            (None, Some(_)) => return Err(self.refuse("there is a password, but no user")),
        };
        if user.is_none() && identity.is_none() {
            tracing::warn!(
                store = %self,
                "the store is used without a password: whoever reaches it, jobs too, can read and change all of it; give it a user with a password"
            );
        }
        let options = StoreOptions {
            user,
            authority: parts.ca.as_ref().map(read).transpose()?,
            identity,
        };
        match parts.kind {
            #[cfg(feature = "etcd")]
            Kind::Etcd => {
                let etcd = Arc::new(EtcdBackend::connect(&parts.servers, options).await?);
                Ok(if parts.prefix.as_str().is_empty() {
                    etcd
                } else {
                    Arc::new(PrefixedBackend::new(etcd, parts.prefix))
                })
            }
            #[cfg(feature = "zookeeper")]
            Kind::ZooKeeper => {
                let (servers, directory) = (&parts.servers, &parts.prefix);
                let zookeeper = super::ZooKeeperBackend::connect(servers, directory, options);
                Ok(Arc::new(zookeeper.await?))
            }
            #[cfg(not(all(feature = "etcd", feature = "zookeeper")))]
            _ => Err(self.refuse("this program was built without the client of this store")),
        }
    }

    fn refuse(&self, why: &str) -> Error {
        refuse(&self.0, why)
    }
}

impl FromStr for StoreUrl {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Parts::of(text).map(|_| Self(text.to_owned()))
    }
}

impl Parts {
    fn of(text: &str) -> Result<Self> {
        let refuse = |why: &str| refuse(text, why);
        let (kind, rest, port) = match text.split_once("://") {
            Some(("etcd", rest)) => (Kind::Etcd, rest, 2379),
            Some(("zk", rest)) => (Kind::ZooKeeper, rest, 2181),
            _ => return Err(refuse("a store's URL begins with etcd:// or zk://")),
        };
        // A password may hold a slash or a question mark, so it is looked for first.
        let is_port = |text: &str| {
            text.split([',', '/', '?'])
                .next()
                .is_some_and(|it| it.parse::<u16>().is_ok())
        };
        let login = rest
            .split_once('@')
            .and_then(|(login, _)| login.split_once(':'));
        let has_password =
            login.is_some_and(|(user, after)| !user.starts_with('[') && !is_port(after));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (servers, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let (user, servers) = match servers.rsplit_once('@') {
            Some((user, servers)) => (Some(user), servers),
            None => (None, servers),
        };
        if has_password || user.is_some_and(|user| user.contains(':')) {
            return Err(refuse(
                "a password does not belong into a URL: give it in a file of its own",
            ));
        }
        let servers: Vec<String> = servers
            .split(',')
            .filter(|server| !server.is_empty())
            .map(|server| {
                let has_port = server
                    .rsplit_once(':')
                    .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
                if has_port {
                    server.to_owned()
                } else {
                    format!("{server}:{port}")
                }
            })
            .collect();
        if servers.is_empty() {
            return Err(refuse("it names no server, as in etcd://10.0.0.1:2379"));
        }
        let prefix = match prefix.trim_end_matches('/') {
            "" => Prefix::root(),
            prefix => Prefix::parse(format!("{prefix}/"))?,
        };
        let mut url = Self {
            kind,
            user: user.map(str::to_owned),
            servers,
            prefix,
            ca: None,
            cert: None,
            key: None,
        };
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let file = Some(PathBuf::from(value));
            match name {
                "ca" => url.ca = file,
                "cert" => url.cert = file,
                "key" => url.key = file,
                _ => return Err(refuse("after the ? it may have ca, cert and key")),
            }
        }
        if url.cert.is_some() != url.key.is_some() || (url.cert.is_some() && url.ca.is_none()) {
            return Err(refuse("cert and key go together, and with ca"));
        }
        Ok(url)
    }
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for StoreUrl {
    type Error = Error;
    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<StoreUrl> for String {
    fn from(url: StoreUrl) -> Self {
        url.0
    }
}

fn refuse(text: &str, why: &str) -> Error {
    Error::Invalid {
        // What stands before an @ may be a password.
        what: format!("store {:?}", text.rsplit('@').next().unwrap_or(text)),
        why: why.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_servers_user_prefix_and_files() {
        let url = Parts::of("etcd://flynn@10.0.0.1,10.0.0.2:4001/prod/flynn/?ca=/ca.pem").unwrap();
        assert_eq!(url.servers, ["10.0.0.1:2379", "10.0.0.2:4001"]);
        assert_eq!(url.user.as_deref(), Some("flynn"));
        assert_eq!(url.prefix.as_str(), "prod/flynn/");
        assert_eq!(url.ca, Some(PathBuf::from("/ca.pem")));
        let plain = Parts::of("etcd://[::1]:2379").unwrap();
        assert_eq!(
            (&*plain.servers[0], plain.prefix.as_str()),
            ("[::1]:2379", "")
        );
        let zookeeper = Parts::of("zk://flynn@10.0.0.1,b:2182/flynn").unwrap();
        assert_eq!(zookeeper.kind, Kind::ZooKeeper);
        assert_eq!(zookeeper.servers, ["10.0.0.1:2181", "b:2182"]);
    }

    #[test]
    fn what_is_wrong_with_a_url_is_said() {
        for (url, why) in [
            ("redis://a", "begins with etcd:// or zk://"),
            ("etcd:///x", "names no server"),
            ("etcd://a:secret@b", "password does not belong"),
            ("etcd://a:secret/x@b", "password does not belong"),
            ("etcd://a?cert=x", "go together"),
            ("etcd://a?tls=on", "ca, cert and key"),
        ] {
            let error = url.parse::<StoreUrl>().unwrap_err().to_string();
            assert!(error.contains(why) && !error.contains("secret"), "{error}");
        }
    }
}
