//! The protocol of the original Flynn's `docker push`. The client uploads the missing layers, as `docker save` has them, and then
//! lists the layers of the image. It makes the release itself.

use axum::{
    Router,
    body::Body,
    extract::{Path, State},
    routing::{get, post},
};
use flynn_controller::model::Artifact;
use flynn_discovery::http::Json;
use futures::{StreamExt as _, TryStreamExt as _};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Apps, Registry, api::Refusal, export::Layer, part};
use crate::{
    Error,
    blob::{self, Digest, PutOptions},
};

pub(super) fn router() -> Router<Registry> {
    Router::new()
        .route("/layer/{digest}", get(layer).post(put_layer))
        .route("/artifact", post(artifact))
}

/// Describes a stored layer. The client skips its upload, so the layer is renewed, or the collector might delete it.
async fn layer(
    State(registry): State<Registry>,
    Path(digest): Path<String>,
) -> Result<Json<Value>, Refusal> {
    let name = part(Digest::parse(&digest)?)?;
    let info = registry.blobs.renew(&name, None).await?;
    let hashes = json!({"sha256": digest});
    Ok(Json(
        json!({"id": digest, "type": "tar", "length": info.size, "hashes": hashes}),
    ))
}

async fn put_layer(
    State(registry): State<Registry>,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Value>, Refusal> {
    let digest = Digest::parse(&name)?;
    let bytes = body.into_data_stream();
    let bytes = bytes.map_err(|e| blob::Error::Upstream {
        what: "the layer broke off".to_owned(),
        source: Some(e.into()),
    });
    let options = PutOptions::new().with_sha256(digest);
    let name_there = part(digest)?;
    registry
        .blobs
        .put(&name_there, bytes.boxed(), options)
        .await?;
    layer(State(registry), Path(name)).await
}

#[derive(Debug, Deserialize)]
struct Image {
    rootfs: Vec<Root>,
    #[serde(default)]
    entrypoints: Value,
}

#[derive(Debug, Deserialize)]
struct Root {
    layers: Vec<Named>,
}

#[derive(Debug, Deserialize)]
struct Named {
    id: String,
}

/// Makes an image of layers. The client puts its command and its variables into the release.
async fn artifact(
    State(registry): State<Registry>,
    Json(image): Json<Image>,
) -> Result<Json<Artifact>, Refusal> {
    let mut layers = Vec::new();
    for Named { id } in image.rootfs.iter().flat_map(|root| &root.layers) {
        let digest = Digest::parse(id)?;
        let size = registry.blobs.renew(&part(digest)?, None).await?.size;
        layers.push(Layer {
            digest,
            size,
            unzipped: digest,
        });
    }
    let dir = &image.entrypoints["_default"]["cwd"];
    let image = registry
        .put_image(&json!({"WorkingDir": dir}), &layers)
        .await?;
    let artifact = Artifact::image("docker-push", &image.to_string());
    let Apps::All(controller) = &registry.apps else {
        return Err(Error::refused("a build cannot create artifacts").into());
    };
    let artifact = controller.create_artifact(&artifact).await;
    Ok(Json(artifact.map_err(|e| {
        Error::upstream("the controller did not store the image's artifact", e)
    })?))
}
