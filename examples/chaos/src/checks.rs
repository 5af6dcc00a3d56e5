//! What users can still do while a part of the platform is away.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, ensure};
use flynn_controller::{
    http::Client,
    model::{JobState, NewJob},
};
use futures::{FutureExt as _, future::join_all};
use tokio::{
    io::AsyncReadExt as _,
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{load, probe::Probe};

/// A check that takes longer than this has failed.
pub(crate) const LIMIT: Duration = Duration::from_secs(3);

/// Tries all of it at once. For each check its name, and whether it works.
pub(crate) async fn run(
    client: &Client,
    git_url: &str,
    probes: &[Probe],
) -> BTreeMap<String, bool> {
    let mut checks = vec![
        (
            "the API".to_owned(),
            async { Ok(client.apps().await.map(drop)?) }.boxed(),
        ),
        ("git's SSH login".to_owned(), ssh_greets(git_url).boxed()),
        (
            "starting a job".to_owned(),
            starts_a_job(client, probes).boxed(),
        ),
    ];
    for probe in probes {
        checks.push((probe.app.name.clone(), load::expect_ok(&probe.load).boxed()));
    }
    let checks = checks.into_iter();
    let results =
        checks.map(async |(name, check)| (name, matches!(timeout(LIMIT, check).await, Ok(Ok(())))));
    let mut works = BTreeMap::new();
    for (name, is_ok) in join_all(results).await {
        // An app may have several probes.
        *works.entry(name).or_insert(true) &= is_ok;
    }
    works
}

async fn ssh_greets(git_url: &str) -> Result<()> {
    let uri: hyper::Uri = git_url.parse()?;
    let host = uri.host().context("it has no host")?;
    let mut stream = TcpStream::connect((host, uri.port_u16().unwrap_or(22))).await?;
    let mut greeting = [0; 4];
    stream.read_exact(&mut greeting).await?;
    ensure!(greeting == *b"SSH-", "it is no SSH server");
    Ok(())
}

/// Runs `true` in the name of an app, with neither its code nor its variables.
async fn starts_a_job(client: &Client, probes: &[Probe]) -> Result<()> {
    let app = &probes.first().context("there is no app")?.app;
    let job = NewJob {
        release: app.release.clone().unwrap_or_default(),
        without_artifacts: true,
        args: vec!["true".to_owned()],
        ..NewJob::default()
    };
    let job = client.run(&app.id, &job).await?;
    while client.job(&app.id, &job.uuid).await?.state != JobState::Down {
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
