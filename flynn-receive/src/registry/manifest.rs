//! The manifests and configurations of images.

use std::{
    collections::{BTreeMap, BTreeSet},
    env::consts::ARCH,
};

use bytes::Bytes;
use serde::{Deserialize, de::IgnoredAny};

use super::SHA256;
use crate::{Error, Result, blob::Digest};

/// A manifest: of one image, or an index of the same image for several kinds of machines.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    /// As it was pushed: its checksum is the image's name.
    #[serde(skip)]
    pub(super) text: Bytes,
    media_type: Option<String>,
    config: Option<Part>,
    #[serde(default)]
    layers: Vec<Part>,
    #[serde(default)]
    manifests: Vec<Part>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Part {
    #[serde(default)]
    media_type: String,
    digest: String,
    #[serde(default)]
    size: u64,
    platform: Option<Platform>,
}

#[derive(Debug, Deserialize)]
struct Platform {
    os: String,
    architecture: String,
}

impl Manifest {
    /// # Errors
    ///
    /// [`Error::Invalid`] when it is not one that hosts can read.
    pub(super) fn parse(text: Bytes) -> Result<Self> {
        let fields: Self = serde_json::from_slice(&text)
            .map_err(|e| Error::invalid("the manifest", e.to_string()))?;
        if fields.config.is_none() && fields.manifests.is_empty() {
            let why = "it is of the old kind without a configuration: push it with a newer client";
            return Err(Error::invalid("the manifest", why));
        }
        if fields
            .layers
            .iter()
            .any(|it| it.media_type.ends_with("zstd"))
        {
            let why = "hosts do not read layers compressed by zstd: push it with gzip";
            return Err(Error::invalid("the manifest", why));
        }
        if fields.layers.len() + fields.manifests.len() > MAX_PARTS {
            let why = format!("it names more than {MAX_PARTS} layers or images: merge some");
            return Err(Error::invalid("the manifest", why));
        }
        Ok(Self { text, ..fields })
    }

    pub(super) fn media_type(&self) -> &str {
        // Only known types: a browser would run a manifest that calls itself a page.
        match (self.media_type.as_deref(), &self.config) {
            (
                Some(
                    known @ ("application/vnd.docker.distribution.manifest.v2+json"
                    | "application/vnd.docker.distribution.manifest.list.v2+json"),
                ),
                _,
            ) => known,
            (_, Some(_)) => "application/vnd.oci.image.manifest.v1+json",
            (_, None) => "application/vnd.oci.image.index.v1+json",
        }
    }

    /// The digests of its configuration and layers, or of an index's manifests.
    pub(crate) fn parts(&self) -> Result<Vec<Digest>> {
        let parts = self.config.iter().chain(&self.layers);
        let parts = parts.chain(&self.manifests);
        parts.map(|part| parse(&part.digest)).collect()
    }

    /// The size that it announces for its configuration or one of its layers.
    pub(super) fn size_of(&self, digest: Digest) -> u64 {
        let mut parts = self.config.iter().chain(&self.layers);
        let part = parts.find(|part| parse(&part.digest).is_ok_and(|it| it == digest));
        part.map_or(0, |part| part.size)
    }

    /// The configuration of the image; `None` if this is an index.
    pub(crate) fn config(&self) -> Result<Option<Digest>> {
        let config = self.config.as_ref();
        config.map(|config| parse(&config.digest)).transpose()
    }

    /// The image for machines like this one, in an index.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] names the platforms that the index has.
    pub(crate) fn for_this_machine(&self) -> Result<Digest> {
        let own = own_architecture();
        let platforms = self.manifests.iter();
        let platforms = platforms.filter_map(|part| Some((part, part.platform.as_ref()?)));
        let mut found = Vec::new();
        for (part, Platform { os, architecture }) in platforms {
            if os == "linux" && architecture == own {
                return parse(&part.digest);
            }
            found.push(format!("{os}/{architecture}"));
        }
        Err(Error::refused(format!(
            "the image is for {}, and these hosts are linux/{own}: build it for them, too",
            found.join(", ").escape_debug()
        )))
    }
}

pub(super) fn own_architecture() -> &'static str {
    match ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Refuses an image with this configuration if machines like this one cannot run it.
pub(super) fn check_machine(config: &[u8]) -> Result<()> {
    #[derive(Deserialize)]
    struct Config {
        architecture: String,
    }
    let own = own_architecture();
    match serde_json::from_slice(config) {
        Ok(Config { architecture }) if architecture != own => Err(Error::refused(format!(
            "the image is for linux/{}, and these hosts are linux/{own}: build it for them, too",
            architecture.escape_debug()
        ))),
        _ => Ok(()),
    }
}

/// The lowest port on which an image with this configuration says that it listens. Its own `EXPOSE` goes before those of its base.
pub(super) fn port(config: &[u8]) -> Option<u16> {
    #[derive(Deserialize)]
    struct Config {
        config: Process,
        history: Option<Vec<Step>>,
    }
    #[derive(Deserialize)]
    struct Process {
        #[serde(rename = "ExposedPorts")]
        ports: BTreeMap<String, IgnoredAny>,
    }
    #[derive(Deserialize)]
    struct Step {
        created_by: Option<String>,
    }
    let Config { config, history } = serde_json::from_slice(config).ok()?;
    let ports = config.ports.keys();
    let ports = ports.filter_map(|port| port.trim_end_matches("/tcp").parse().ok());
    let steps = history
        .iter()
        .flatten()
        .rev()
        .filter_map(|step| step.created_by.as_deref());
    // A base image ends with its command.
    let own = steps
        .skip_while(|it| !it.contains("EXPOSE "))
        .take_while(|it| !it.contains("CMD [") && !it.contains("ENTRYPOINT ["));
    let own = own.filter_map(|it| Some(it.split_once("EXPOSE ")?.1));
    let own = own.flat_map(|it| it.split(|c: char| !c.is_ascii_digit()));
    let own: BTreeSet<u16> = own.filter_map(|number| number.parse().ok()).collect();
    // Gitea exposes SSH beside HTTP.
    ports.min_by_key(|port: &u16| (matches!(port, 22 | 2222), !own.contains(port), *port))
}

/// The first paths that an image's configuration declares as volumes.
pub(super) fn volumes(config: &[u8]) -> Vec<String> {
    #[derive(Deserialize)]
    struct Config {
        config: Process,
    }
    #[derive(Deserialize)]
    struct Process {
        #[serde(rename = "Volumes")]
        volumes: BTreeMap<String, IgnoredAny>,
    }
    let volumes = serde_json::from_slice(config).map(|it: Config| it.config.volumes);
    volumes.unwrap_or_default().into_keys().take(8).collect()
}

fn parse(digest: &str) -> Result<Digest> {
    match digest.strip_prefix(SHA256) {
        Some(digest) => Ok(Digest::parse(digest)?),
        None => Err(Error::invalid(
            format!("digest {digest:?}"),
            "only those by sha256 are known here",
        )),
    }
}

/// Hosts mount no more layers.
const MAX_PARTS: usize = 128;

/// The most bytes of a manifest that a client sends or asks for: 2 KiB for each part. Hundreds of requests may each hold one.
pub(super) const MAX_MANIFEST_BYTES: u64 = 256 << 10;

/// The most bytes of a configuration, or of a manifest whose parts the collector must keep.
pub(super) const MAX_BYTES: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_manifest_is_never_served_as_a_page() {
        let page = json!({"mediaType": "text/html", "config": {"digest": ""}});
        let manifest = Manifest::parse(page.to_string().into()).unwrap();
        assert!(manifest.media_type().ends_with("+json"));
    }

    #[test]
    fn an_index_is_for_machines_like_this_one_or_says_for_which() {
        let digest = |letter: &str| format!("sha256:{}", letter.repeat(64));
        let index = |kinds: &[(&str, &str)]| {
            let of = |(letter, kind): &(&str, &str)| json!({"digest": digest(letter), "platform": {"os": "linux", "architecture": kind}});
            let index = json!({"manifests": kinds.iter().map(of).collect::<Vec<_>>()});
            Manifest::parse(index.to_string().into()).unwrap()
        };
        let both = index(&[("a", "arm64"), ("b", "amd64"), ("c", "unknown")]);
        let found = both.for_this_machine().unwrap().to_string();
        assert!(["a", "b"].contains(&&found[..1]), "{found}");
        let error = index(&[("a", "\x1b[2J")]).for_this_machine().unwrap_err();
        assert!(!error.to_string().contains('\x1b'));
        let error = index(&[("a", "s390x")]).for_this_machine().unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with("the image is for linux/s390x, and")
        );
    }

    #[test]
    fn a_manifest_has_at_most_128_layers_or_images() {
        let part = json!({"digest": format!("sha256:{}", "a".repeat(64))});
        for (kind, count) in [("layers", 128), ("layers", 129), ("manifests", 129)] {
            let manifest = json!({"config": part, kind: vec![&part; count]});
            let parsed = Manifest::parse(manifest.to_string().into());
            assert_eq!(parsed.is_ok(), count == 128, "{count} {kind}");
        }
    }

    /// Built in memory, small objects take a hundred times their size. These are nested deeper than serde builds any.
    #[test]
    fn unknown_fields_of_a_configuration_are_skipped() {
        let unknown = format!("{}0{}", r#"{"":"#.repeat(200), "}".repeat(200));
        let config = format!(
            r#"{{"x":{unknown},"architecture":"s390x","config":{{"ExposedPorts":{{"80":{unknown}}}}}}}"#
        );
        assert!(check_machine(config.as_bytes()).is_err());
        assert_eq!(port(config.as_bytes()), Some(80));
    }

    #[test]
    fn volumes_are_read_if_there_are_any() {
        let config = br#"{"config": {"Volumes": {"/data": {}}}}"#;
        assert_eq!(volumes(config), ["/data"]);
        assert!(volumes(br#"{"config": {"Volumes": null}}"#).is_empty());
    }

    #[test]
    fn a_port_is_the_lowest_that_speaks_tcp() {
        let config = |ports: &[&str]| {
            let ports: serde_json::Map<_, _> = ports
                .iter()
                .map(|port| ((*port).to_owned(), json!({})))
                .collect();
            port(
                json!({"config": {"ExposedPorts": ports}})
                    .to_string()
                    .as_bytes(),
            )
        };
        assert_eq!(
            config(&["2019/tcp", "443/tcp", "53/udp", "80/tcp"]),
            Some(80)
        );
        assert_eq!(config(&["8080"]), Some(8080));
        assert_eq!(config(&["22/tcp", "3000/tcp"]), Some(3000));
        assert_eq!(config(&[]), None);
        let history = [
            "EXPOSE 80",
            "CMD [\"nginx\"]",
            "EXPOSE map[8080/tcp:{}]",
            "ENV A=b",
            "#(nop) EXPOSE 8443",
            "USER web",
        ];
        let history = history.map(|step| json!({ "created_by": step }));
        let ports = json!({"80/tcp": {}, "8080/tcp": {}, "8443/tcp": {}});
        let on_nginx = json!({"config": {"ExposedPorts": ports}, "history": history});
        assert_eq!(port(on_nginx.to_string().as_bytes()), Some(8080));
    }
}
