//! health: which path the jobs of a process type must answer. A change makes a release and deploys it.

use anyhow::{Result, ensure};

use super::{
    context::{Context, release},
    deployment::deploy_change,
    release::process_of,
};
use crate::{
    model::{HealthCheck, Port, PortService},
    reconcile::web_service,
};

/// What stands for a port that only has to be open.
const TCP: &str = "tcp";

/// Shows the path that jobs of a type must answer before they get requests, or sets it.
pub(super) async fn run(context: &Context, name: &str, path: Option<&str>) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let Some(path) = path else {
        let mut release = release(&client, &app, None).await?;
        let ports = process_of(&mut release, name)?.ports.iter();
        let mut checks = ports.filter_map(|port| port.service.as_ref()?.check.as_ref());
        let check = checks.find(|check| check.kind != TCP && !check.path.is_empty());
        let path = check.map_or(TCP, |check| &check.path);
        return context.format.print(&path, |path| (*path).to_owned());
    };
    ensure!(
        path.starts_with('/') || path == TCP,
        "{path:?} is no path, such as /health, and not {TCP}"
    );
    deploy_change(context, |release| {
        let process = process_of(release, name)?;
        if process.ports.is_empty() && name == "web" {
            if path == TCP {
                // The platform checks that when nothing is said.
                return Ok(());
            }
            // The port that the platform gives it, but without `kill_down`, as after a push: a path may fail on all jobs at once.
            process.ports.push(Port {
                proto: "http".to_owned(),
                service: Some(PortService {
                    name: web_service(&app),
                    create: true,
                    check: Some(HealthCheck::default()),
                }),
                ..Port::default()
            });
        }
        let has_port = match path {
            TCP => process.set_check(TCP, ""),
            path => process.set_check("http", path),
        };
        ensure!(has_port, "{name} has no port that gets requests");
        Ok(())
    })
    .await
}
