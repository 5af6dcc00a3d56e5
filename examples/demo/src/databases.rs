//! An app with a database goes on when any host dies.

use std::{path::Path, time::Duration};

use anyhow::{Result, ensure};
use hyper::Method;
use tokio::time::Instant;

use super::{Options, flynn, git_push, say, seconds, status::hosts_up, table::Table};
use crate::testbed::{Testbed, eventually, load};

const APP: &str = "todo";

/// Pushes an app with a web process, a worker and a database, and kills each host in turn.
pub(super) async fn show(
    bed: &mut Testbed,
    options: &Options,
    key: &Path,
    table: &mut Table,
) -> Result<()> {
    git_push::create(bed, options, APP, key).await?;
    let started = Instant::now();
    flynn(bed, &["-a", APP, "resource", "add", "postgres"]).await?;
    table.seconds("database_s", "a database for todo", seconds(started));
    table.push(APP, git_push::push(bed, APP, key).await?);
    flynn(bed, &["-a", APP, "scale", "web=2", "worker=1"]).await?;

    let host = format!("{APP}.{}", bed.domain());
    let addrs = bed.router_addrs();
    let mut added = Vec::new();
    let mut longest = Duration::ZERO;
    for n in 0..bed.hosts().len() {
        let id = bed.hosts()[n].id.to_string();
        say(&format!(
            "killing {id}; the database is written to meanwhile"
        ));
        bed.cut_power(&[n]).await?;
        let killed = Instant::now();
        added.push(format!("without-{id}"));
        let path = format!("/without-{id}");
        eventually("todo to write", Duration::from_secs(60), || async {
            let (status, list) = load::ask(Method::PUT, &addrs, &host, &path).await?;
            let list = String::from_utf8_lossy(&list);
            ensure!(status == 200, "status {status}: {list}");
            for what in &added {
                ensure!(list.contains(what.as_str()), "{what} is lost: {list}");
            }
            Ok(())
        })
        .await?;
        longest = longest.max(killed.elapsed());
        bed.start_host(n)?;
        let what = "the killed host to be back in the cluster";
        eventually(what, Duration::from_secs(30), || hosts_up(bed, 3)).await?;
    }
    table.seconds(
        "database_back_s",
        "todo writes again after a host died",
        longest.as_secs_f64(),
    );
    Ok(())
}
