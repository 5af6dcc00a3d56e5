//! Which host of the new cell gets each volume of a backup.

use std::collections::BTreeMap;

use anyhow::Result;
use flynn_controller::model::{App, Artifact, Formation, Release, Volume};
use flynn_sched::{ClusterState, spec::is_image};

use super::{APPS, ARTIFACTS, RELEASES, Store, change_volumes, path_of, values};

/// Gives each volume a host of this cell, and returns them by their place in the backup.
///
/// Volumes of one process type stay together. Their host is the one of the same name, or else that with the fewest, among those with the
/// tags and the runtime that the jobs need.
pub(super) fn place_volumes(
    store: &mut Store,
    state: &ClusterState,
) -> Result<BTreeMap<String, Volume>> {
    let apps: Vec<App> = values(store, APPS);
    let formations: Vec<Formation> = values(store, "controller/state/formations/");
    let mut images: Vec<Artifact> = values(store, ARTIFACTS);
    images.retain(|artifact| is_image(&artifact.uri));
    let mut of_images: Vec<Release> = values(store, RELEASES);
    of_images.retain(|release| {
        images
            .iter()
            .any(|image| release.artifacts.contains(&image.id))
    });
    let mut used: BTreeMap<String, usize> = BTreeMap::new();
    let mut placed = BTreeMap::new();
    change_volumes(store, |name, volumes| {
        let app = apps.iter().find(|app| app.first_name() == name);
        let release = app.and_then(|app| app.release.as_ref());
        let has_image = of_images.iter().any(|it| Some(&it.id) == release);
        let mut hosts: BTreeMap<String, String> = BTreeMap::new();
        // Volumes in use choose the host: a removed one may have been on another.
        let mut volumes: Vec<&mut Volume> = volumes.iter_mut().collect();
        volumes.sort_by_key(|volume| volume.decommissioned_at.is_some());
        for volume in volumes {
            let tags = formations
                .iter()
                .filter(|formation| app.is_some_and(|app| app.id == formation.app))
                .find_map(|formation| formation.tags.get(&volume.job_type));
            let host = hosts.entry(volume.job_type.clone()).or_insert_with(|| {
                let hosts = state.hosts().filter(|host| host.is_schedulable());
                let best = hosts.min_by_key(|host| {
                    let has = |(key, value)| host.host.tags.get(key) == Some(value);
                    let id = host.id().as_str();
                    let is_unfit = !tags.into_iter().flatten().all(has)
                        || (has_image && host.host.refuses_images);
                    (is_unfit, id != volume.host_id, used.get(id).copied())
                });
                best.map(|host| host.id().to_string()).unwrap_or_default()
            });
            volume.host_id.clone_from(host);
            volume.former_hosts.clear();
            *used.entry(host.clone()).or_default() += 1;
            placed.insert(path_of(volume), volume.clone());
        }
        Ok(())
    })?;
    Ok(placed)
}

#[cfg(test)]
mod tests {
    use flynn_controller::model::Time;
    use flynn_discovery::backend::{Key, Op};
    use flynn_sched::{Host, HostId, Resources};

    use super::*;

    #[test]
    fn a_removed_volume_does_not_choose_the_host_of_one_in_use() {
        let mut state = ClusterState::default();
        for id in ["host1", "host2"] {
            let host = Host::new(HostId::parse(id).unwrap(), Resources::default());
            state = state.host_joined(host, 0).unwrap();
        }
        let on = |host: &str, decommissioned_at: Option<Time>| Volume {
            id: format!("of-{host}"),
            host_id: host.to_owned(),
            decommissioned_at,
            ..Volume::default()
        };
        let volumes = [on("host1", Some(Time::now())), on("host2", None)];
        let key = Key::parse("controller/state/volumes/shop").unwrap();
        let mut store = vec![vec![Op::put(key, serde_json::to_vec(&volumes).unwrap())]];
        let placed = place_volumes(&mut store, &state).unwrap();
        assert_eq!(placed[&path_of(&volumes[1])].host_id, "host2");
    }
}
