//! Serves the registry on the loopback, for `skopeo` and `buildah`.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use axum::{
    extract::{Request, State},
    middleware::{Next, from_fn_with_state},
    response::Response,
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use flynn_discovery::http::{Secret, presented_key, serve, unauthorized};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::Registry;
use crate::{Error, Result};

/// A registry that serves until this is dropped.
#[derive(Debug)]
pub(crate) struct Loopback {
    pub(crate) addr: String,
    /// The file with the login, as these programs read it. Other users could read it in their arguments.
    pub(crate) logins: PathBuf,
    _serving: AbortOnDropHandle<std::io::Result<()>>,
}

impl Registry {
    /// Serves the registry with a random password. A file in `dir` gets that login, and the logins `auths` of other registries.
    pub(crate) async fn serve_on_loopback(
        &self,
        dir: &Path,
        mut auths: BTreeMap<String, Value>,
    ) -> Result<Loopback> {
        let failed = || Error::storage("serve the registry on the loopback");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.map_err(failed())?;
        let addr = listener.local_addr().map_err(failed())?.to_string();
        let key = Secret::new(Uuid::new_v4().to_string());
        let routes = self.clone().router();
        let routes = routes.layer(from_fn_with_state(key.clone(), let_in));
        let serving = tokio::spawn(serve(listener, routes, std::future::pending()));
        auths.insert(addr.clone(), login_as("flynn", &key));
        let logins = dir.join("logins.json");
        let file = std::fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&logins)
            .map_err(failed())?;
        serde_json::to_writer(file, &json!({ "auths": auths })).map_err(|e| failed()(e.into()))?;
        Ok(Loopback {
            addr,
            logins,
            _serving: AbortOnDropHandle::new(serving),
        })
    }
}

pub(super) fn login_as(user: &str, key: &Secret) -> Value {
    json!({ "auth": basic_auth(user, key) })
}

pub(super) fn basic_auth(user: &str, key: &Secret) -> String {
    BASE64_STANDARD.encode(format!("{user}:{}", key.expose()))
}

async fn let_in(State(key): State<Secret>, request: Request, next: Next) -> Response {
    match presented_key(request.headers()) {
        Some(presented) if presented.matches(&key) => next.run(request).await,
        _ => unauthorized(),
    }
}

/// Is the registry `host[:port]` on the loopback? Such a registry needs no certificate.
pub(crate) fn is_local(registry: &str) -> bool {
    let host = registry.split_once(':').map_or(registry, |(host, _)| host);
    host == "localhost" || host.parse().is_ok_and(|ip: Ipv4Addr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };

    use super::*;
    use crate::{blob::FsBlobStore, registry::Apps};

    #[tokio::test]
    async fn the_routes_that_reach_the_layers_of_all_apps_are_not_served() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
        let (apps, uploads) = (Apps::One(Box::default()), dir.path().join("uploads"));
        let registry = Registry::new(blobs, apps, uploads, BTreeMap::new());
        let own = registry
            .serve_on_loopback(dir.path(), BTreeMap::new())
            .await
            .unwrap();
        let logins: Value = serde_json::from_slice(&std::fs::read(&own.logins).unwrap()).unwrap();
        let login = logins["auths"][own.addr.as_str()]["auth"].as_str().unwrap();
        let request =
            format!("GET /artifact HTTP/1.1\r\nHost: own\r\nAuthorization: Basic {login}\r\n\r\n");
        let mut stream = TcpStream::connect(&own.addr).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut status = [0_u8; 12];
        stream.read_exact(&mut status).await.unwrap();
        // The route would answer 405.
        assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 404");
    }

    #[test]
    fn only_loopback_registries_are_trusted_without_a_certificate() {
        for registry in ["localhost", "localhost:5000", "127.0.0.1", "127.0.0.2:5"] {
            assert!(is_local(registry), "{registry}");
        }
        for registry in ["localhost.example.com", "127.example.com:5000", "10.0.0.1"] {
            assert!(!is_local(registry), "{registry}");
        }
    }
}
