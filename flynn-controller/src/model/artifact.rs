//! An artifact: a file tree that jobs are made of.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Time, is_empty, nullable, time};

/// A file tree that jobs are made of.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Artifact {
    /// Its identity.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub id: String,
    /// Its format: [`Artifact::SLUG`] or [`Artifact::FLYNN`]. Existing clients call it `type`.
    #[serde(rename = "type")]
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub kind: String,
    /// Where to get it: `blob:<path>`, in the cluster's blob store. Hosts read `http://…` and `file:///…` only if whoever
    /// embeds them allows it.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub uri: String,
    /// The id of the app that it was made for. Only its developers may use it; without one, only those of the cluster.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub app: String,
    /// Free-form facts.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub meta: BTreeMap<String, String>,
    /// The image manifest, for [`Artifact::FLYNN`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manifest: Option<Value>,
    /// Digests of the file by algorithm; `sha256` (hex) is checked by hosts.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub hashes: BTreeMap<String, String>,
    /// The size of the file in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// How to get a layer of the image: RFC 6570 with `{id}`.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub layer_url_template: String,
    /// When it was created.
    #[serde(deserialize_with = "time::optional", skip_serializing_if = "is_empty")]
    pub created_at: Option<Time>,
}

impl Artifact {
    /// A gzipped tar, unpacked into the job's directory.
    pub const SLUG: &str = "file";
    /// An image of layers under a manifest.
    pub const FLYNN: &str = "flynn";
    /// An image as registries have it.
    pub const IMAGE: &str = "docker";

    /// An image in the cluster's blob store to register: its name, for people, and the SHA-256 of its manifest.
    #[must_use]
    pub fn image(name: &str, sha256: &str) -> Self {
        Self {
            kind: Self::IMAGE.to_owned(),
            // Names change their meaning.
            uri: format!("{IMAGE_URI}{name}@sha256:{sha256}"),
            hashes: [("sha256".to_owned(), sha256.to_owned())].into(),
            ..Self::default()
        }
    }

    /// The SHA-256 of the manifest, if it is an image in the cluster's blob store.
    #[must_use]
    pub fn image_digest(&self) -> Option<&str> {
        let sha256 = self.hashes.get("sha256").map(String::as_str);
        sha256.filter(|_| self.uri.starts_with(IMAGE_URI))
    }

    /// A gzipped tar to register.
    #[must_use]
    pub fn slug(uri: impl Into<String>, sha256: impl Into<String>, size: u64) -> Self {
        Self {
            kind: Self::SLUG.to_owned(),
            uri: uri.into(),
            hashes: [("sha256".to_owned(), sha256.into())].into(),
            size: Some(size),
            ..Self::default()
        }
    }
}

/// How the URI of an image in the cluster's blob store begins.
const IMAGE_URI: &str = "image:";
