//! Garbage collection: deletes old releases, and blobs that no release needs.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flynn_controller::{
    http::Client,
    model::{App, Artifact, Formation, Release, Time},
};
use tracing::{debug, info, warn};

use crate::{
    Error, Result,
    blob::{BlobName, BlobStore, DeleteOptions, Digest, LINKS, ListOptions, Version, list_all},
    builder::SLUGS,
    cache,
    registry::{self, IMAGES, TAGS},
    release::IMAGE,
};

/// Collects once an hour, until `shutdown`.
pub async fn run(controller: &Client, blobs: &dyn BlobStore, shutdown: impl Future<Output = ()>) {
    let rounds = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            match collect(controller, blobs, MIN_AGE).await {
                Ok(0) => {}
                Ok(deleted) => info!(deleted, "deleted blobs that no release needs"),
                Err(error) => warn!(%error, "could not look for blobs that no release needs"),
            }
        }
    };
    tokio::select! {
        () = rounds => {}
        () = shutdown => {}
    }
}

/// Deletes old releases, and the slugs, sources and caches that no app needs. Nothing younger than `min_age` is touched: a push
/// may be about to use it. Returns how many blobs were deleted, without the apps' links to them.
///
/// An app keeps its current release, the one that served before it, those with jobs, and of the others the newest:
/// [`App::MAX_OLD_RELEASES`] says how many. The blobs of a deleted release go in the next round. A deleted app keeps all its
/// files until it is purged, and so does an app whose record is damaged.
///
/// While an app runs a release whose record or artifact is lost, any slug or image may be in use. Then only old releases, caches and
/// tags are deleted, and the log names the app. While a tag or a manifest cannot be read, all images and tags stay.
///
/// # Errors
///
/// When the controller or the store does not answer; no more blobs are deleted then.
pub async fn collect(
    controller: &Client,
    blobs: &dyn BlobStore,
    min_age: Duration,
) -> Result<usize> {
    let failed = |e| Error::upstream("the controller could not be asked", e);
    let min_age_ms = u64::try_from(min_age.as_millis()).unwrap_or(u64::MAX);
    let horizon_ms = Time::now().as_millis().saturating_sub(min_age_ms);
    // List the blobs before the releases, so that a release made in between is seen.
    let mut old = Vec::new();
    for kind in [SLUGS, "sources", CACHES, IMAGES, LINKS, TAGS] {
        old.extend(list_all(blobs, ListOptions::prefix(format!("{kind}/"))).await?);
    }
    old.retain(|blob| blob.version.0 <= horizon_ms);
    // List the deleted apps before and after the others, so that an app restored or deleted in between is in one list.
    let mut restorable = controller.deleted_apps().await.map_err(failed)?;
    let apps = controller.apps().await.map_err(failed)?;
    restorable.extend(controller.deleted_apps().await.map_err(failed)?);
    // Cached steps of Dockerfiles expire, so that builds pick up newer downloads.
    let steps_since = Version(Time::now().as_millis().saturating_sub(STEP_AGE_MS));
    let stale = old.iter().filter(|blob| blob.version < steps_since);
    let stale: BTreeSet<&str> = stale.map(|blob| blob.name.as_str()).collect();
    let mut artifacts = BTreeSet::new();
    // The artifacts of releases that are current or have jobs, with the names of their apps.
    let mut running = BTreeMap::new();
    let mut is_use_known = true;
    let mut are_releases_known = true;
    let mut needed = BTreeSet::new();
    let mut images = BTreeSet::new();
    for app in &apps {
        // Formations first, so that the release of each is listed.
        let formations = controller.formations(&app.id).await.map_err(failed)?;
        let releases = match controller.releases(&app.id).await {
            Ok(releases) => releases,
            // The list may be too large. One app must not stop the collection for all apps.
            Err(error) => {
                warn!(app = app.name, %error, "an app's releases cannot be listed, so its old ones stay");
                are_releases_known = false;
                let mut used = Vec::new();
                for id in BTreeSet::from_iter(in_use(app, &formations)) {
                    used.extend(controller.release(id).await.ok());
                }
                used
            }
        };
        if !in_use(app, &formations).all(|id| releases.iter().any(|it| it.id == *id)) {
            warn!(app = app.name, "{LOST}");
            is_use_known = false;
            continue;
        }
        let surplus = surplus(app, &releases, &formations, horizon_ms);
        for release in &releases {
            if surplus.contains(&*release.id) {
                match controller.delete_release(&app.id, &release.id).await {
                    Ok(()) => {
                        info!(
                            app = app.name,
                            release = release.name(),
                            "deleted an old release"
                        );
                    }
                    // It has just become the current one, or is about to.
                    Err(error) => debug!(%error, "an old release stays"),
                }
            }
            // A deleted release keeps its blobs for this round: a rollback may have copied it since the list was read.
            artifacts.extend(release.artifacts.iter().cloned());
            if is_running(app, release, &formations) {
                running.extend(release.artifacts.iter().map(|id| (id.clone(), &app.name)));
            }
        }
    }
    artifacts.extend(restorable.iter().flat_map(|it| it.artifacts.clone()));
    let listed = apps.iter().chain(restorable.iter().map(|it| &it.app));
    let app_ids: BTreeSet<&str> = listed.map(|app| app.id.as_str()).collect();
    let known = controller.artifacts().await.map_err(failed)?.into_iter();
    let known: BTreeMap<String, Artifact> = known.map(|it| (it.id.clone(), it)).collect();
    // The lists leave out an app whose record is damaged, although its jobs run.
    let tags = old
        .iter()
        .filter_map(|it| it.name.as_str().strip_prefix(TAGS));
    let tagged = tags.filter_map(|tag| tag.split('/').nth(1));
    let owners: BTreeSet<&str> = known.values().map(|it| &*it.app).chain(tagged).collect();
    let mut unlisted = BTreeSet::new();
    for &id in owners.difference(&app_ids).filter(|id| !id.is_empty()) {
        let found = controller.app(id).await;
        if !found.is_err_and(|error| error.is_not_found()) {
            unlisted.insert(id);
        }
    }
    let mut are_images_known = true;
    let mut keep_images = |error: Error| {
        warn!(%error, "a tag or an image cannot be read, so all images stay");
        are_images_known = false;
    };
    for app in app_ids.union(&unlisted) {
        needed.insert(cache::name_of(app)?.to_string());
        let tags = registry::tags(blobs, app).await;
        for (tag, image) in tags.map_err(&mut keep_images).unwrap_or_default() {
            if registry::is_step(&tag) && stale.contains(tag.as_str()) {
                continue;
            }
            needed.insert(tag.to_string());
            images.insert(image);
        }
    }
    let of_unlisted = known.values().filter(|it| unlisted.contains(&*it.app));
    artifacts.extend(of_unlisted.map(|it| it.id.clone()));
    if !are_releases_known {
        // A release may name an artifact of any app. The controller deletes the artifacts that no release names.
        artifacts.extend(known.keys().cloned());
    }
    for id in &artifacts {
        let Some(artifact) = known.get(id) else {
            // No job can be started from a lost artifact, so only jobs that exist may need its blobs.
            if let Some(app) = running.get(id) {
                warn!(%app, artifact = %id, "{LOST}");
                is_use_known = false;
            }
            continue;
        };
        needed.extend(artifact.uri.strip_prefix("blob:").map(str::to_owned));
        images.extend(artifact.image_digest().map(Digest::parse).transpose()?);
    }
    let parts = registry::parts_of(blobs, images).await;
    for digest in parts.map_err(keep_images).unwrap_or_default() {
        needed.insert(registry::part(digest)?.to_string());
    }
    // A controller that knows no app has probably lost its data.
    if needed.is_empty() {
        return Ok(0);
    }
    let mut deleted = 0;
    for blob in &old {
        let name = blob.name.as_str();
        let (kind, rest) = name.split_once('/').unwrap_or_default();
        let is_needed = match kind {
            IMAGES | LINKS | TAGS if !are_images_known => true,
            CACHES | TAGS => needed.contains(name),
            _ if !is_use_known => true,
            LINKS => rest.split_once('/').is_some_and(|(app, digest)| {
                (app_ids.contains(app) || unlisted.contains(app))
                    && needed.contains(&format!("{IMAGES}/{digest}"))
            }),
            _ => needed.contains(name),
        };
        if !is_needed {
            // Delete only the listed version: a push may have stored the blob again since.
            let options = DeleteOptions::default().with_version(Version(blob.version.0 + 1));
            blobs.delete(&blob.name, options).await?;
            deleted += usize::from(kind != LINKS);
        }
    }
    Ok(deleted)
}

/// Is this blob the cache of a buildpack, or the tag of a cached step of a Dockerfile? Later builds trust both, and can do without.
#[must_use]
pub fn is_build_cache(name: &BlobName) -> bool {
    match name.as_str().split_once('/') {
        Some((CACHES, _)) => true,
        Some((TAGS, _)) => registry::is_step(name),
        _ => false,
    }
}

/// The ids of the releases that an app need not keep; `releases` are all of them, the newest first.
fn surplus<'r>(
    app: &App,
    releases: &'r [Release],
    formations: &[Formation],
    horizon_ms: u64,
) -> BTreeSet<&'r str> {
    let kept = app.meta.get(App::MAX_OLD_RELEASES);
    let kept = kept.and_then(|kept| kept.parse().ok()).unwrap_or(10);
    let others = releases
        .iter()
        .filter(|release| is_ours(release) && !is_running(app, release, formations));
    let served = others.clone().filter(|release| release.served_at.is_some());
    let served_last = served.max_by_key(|release| release.served_at);
    let is_old = |release: &&Release| {
        let created = release.created_at.map(|at| at.as_millis());
        created.is_some_and(|ms| ms <= horizon_ms)
    };
    others
        .skip(kept)
        .filter(is_old)
        .map(|release| &*release.id)
        .filter(|id| served_last.is_none_or(|last| last.id != *id))
        .collect()
}

/// Is this the app's current release, or one with jobs?
fn is_running(app: &App, release: &Release, formations: &[Formation]) -> bool {
    in_use(app, formations).any(|id| *id == release.id)
}

/// The ids of the current release and of those with jobs.
fn in_use<'a>(app: &'a App, formations: &'a [Formation]) -> impl Iterator<Item = &'a String> {
    let has_jobs = |it: &&Formation| it.processes.values().any(|n| *n > 0);
    let with_jobs = formations.iter().filter(has_jobs).map(|it| &it.release);
    app.release.iter().chain(with_jobs)
}

/// Did a receiver make this release? Other releases are never collected.
fn is_ours(release: &Release) -> bool {
    release.is_built() || release.meta.contains_key(IMAGE)
}

const CACHES: &str = "caches";
const LOST: &str = "no slug or image is collected, because an app runs a release whose record or artifact is lost: deploy that app again";
/// Between two rounds.
const INTERVAL: Duration = Duration::from_secs(3600);
/// A week.
const STEP_AGE_MS: u64 = 7 * 24 * 3600 * 1000;
/// Much longer than a push takes.
const MIN_AGE: Duration = Duration::from_secs(24 * 3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_and_steps_are_build_caches_and_nothing_that_releases_need() {
        let is_cache = |name: &str| is_build_cache(&BlobName::parse(name).unwrap());
        let digest = Digest::of(b"step");
        assert!(is_cache("caches/app.tgz"));
        assert!(is_cache(&format!("tags/app/{digest}")));
        assert!(!is_cache("tags/app/latest"));
        assert!(!is_cache(&format!("images/{digest}")));
    }
}
