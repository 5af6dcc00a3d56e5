//! The variables that a host gives to a job of the platform, and the job's connection to the store.

use std::{env, net::IpAddr, sync::Arc};

use anyhow::{Context as _, Result};
use flynn_discovery::{
    Backend, Registry, Secret, backend::RemoteBackend, credentials::Certificate, http::Keys,
};
use flynn_sched::remote::DiscoveryCluster;
use http::Uri;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use crate::{access::Roles, identity};

/// The environment a host gives to the platform's jobs.
#[derive(Debug)]
pub(crate) struct JobEnv {
    /// The address to listen on and to be reached at by others of the cell.
    pub(crate) addr: IpAddr,
    /// The host's address, which users connect to. Traffic to it from other machines is not encrypted.
    pub(crate) host_addr: IpAddr,
    /// The host's id.
    pub(crate) host: String,
    /// This job's role and host.
    pub(crate) certificate: Certificate,
    /// The hosts of the store, as they stand in URLs; this one first.
    pub(crate) hosts: Vec<String>,
    /// Their discovery APIs.
    pub(crate) urls: Vec<String>,
    /// The store.
    pub(crate) backend: Arc<dyn Backend>,
    /// Services in it.
    pub(crate) registry: Registry,
}

impl JobEnv {
    /// Reads `DISCOVERD`, `FLYNN_CREDENTIALS`, `EXTERNAL_IP` and `HOST_IP`.
    pub(crate) fn from_env() -> Result<Self> {
        let addr = |name| -> Result<IpAddr> {
            let addr = variable(name)?;
            let parsed = addr.parse();
            parsed.with_context(|| format!("{name}={addr} is not an IP address"))
        };
        let pem = Secret::new(variable("FLYNN_CREDENTIALS")?);
        let certificate = Certificate::from_pem(&pem)?;
        let urls: Vec<String> = variable("DISCOVERD")?
            .split(',')
            .map(|url| url.trim().to_owned())
            .collect();
        let mut hosts = Vec::new();
        for url in &urls {
            let uri: Uri = url.parse()?;
            hosts.push(uri.host().context("DISCOVERD names no host")?.to_owned());
        }
        tokio::spawn(identity::renew(certificate.clone(), urls.clone()));
        let backend: Arc<dyn Backend> = Arc::new(RemoteBackend::new(
            urls.clone(),
            Some(certificate.clone().into()),
        )?);
        let registry = Registry::new(Arc::clone(&backend));
        Ok(Self {
            addr: addr("EXTERNAL_IP")?,
            host_addr: addr("HOST_IP")?,
            host: variable("FLYNN_HOST_ID")?,
            certificate,
            hosts,
            urls,
            backend,
            registry,
        })
    }

    /// Listens on this host's address, at the port in this variable.
    pub(crate) async fn listen(&self, port: &str, what: &str) -> Result<TcpListener> {
        crate::listen(self.addr, self::port(port, 0)?, what).await
    }

    /// The cell.
    pub(crate) fn cluster(&self) -> Arc<DiscoveryCluster> {
        Arc::new(DiscoveryCluster::new(Arc::clone(&self.backend)))
    }

    /// The guard of this job's API: callers have the rights of their roles.
    pub(crate) fn keys(&self) -> Keys {
        let cell = DiscoveryCluster::new(Arc::clone(&self.backend));
        Keys::default().with_policy(Roles::new(cell))
    }

    /// Refuses hosts that are removed from the cell, until the result is dropped.
    pub(crate) fn follow_admissions(&self) -> AbortOnDropHandle<()> {
        let following = identity::follow(Arc::clone(&self.backend), self.certificate.clone());
        AbortOnDropHandle::new(tokio::spawn(following))
    }
}

/// A variable that must be there.
pub(crate) fn variable(name: &str) -> Result<String> {
    env::var(name).with_context(|| {
        format!("{name} is not set: this program is started by a host, as a job of the platform")
    })
}

/// A port number in a variable, or a default.
pub(crate) fn port(name: &str, default: u16) -> Result<u16> {
    match env::var(name) {
        Ok(text) => text
            .parse()
            .with_context(|| format!("{name}={text} is not a port")),
        Err(_) => Ok(default),
    }
}
