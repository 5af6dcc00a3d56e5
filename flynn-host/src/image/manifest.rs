//! Images: a manifest that names a configuration and layers, each kept by its own checksum.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom, Write as _},
    path::Path,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tar::Archive;

use super::{
    checksum::Checksum,
    store::{BLOCK, Temporary, cached},
};
use crate::{host::check_room, runtime::Image};

/// An image, with its settings for the jobs that run in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobImage {
    /// Its files.
    pub image: Image,
    /// The first arguments of every command.
    pub entrypoint: Vec<String>,
    /// The further arguments if the job gives none.
    pub command: Vec<String>,
    /// Variables.
    pub env: BTreeMap<String, String>,
    /// The working directory.
    pub dir: Option<String>,
    /// The user: `name` or `uid`, with an optional `:group`.
    pub user: Option<String>,
    /// The number of the signal that stops its own command, if that is not SIGTERM.
    #[serde(default)]
    pub stop_signal: Option<i32>,
}

impl JobImage {
    /// The command of a job with these arguments.
    #[must_use]
    pub fn args(&self, args: &[String]) -> Vec<String> {
        let rest = if args.is_empty() { &self.command } else { args };
        [&self.entrypoint, rest].concat()
    }

    /// The image with this manifest, whose parts are all in the directory.
    pub(super) fn read(dir: &Path, manifest: &Manifest) -> io::Result<Self> {
        let parsed: Configuration = read_json(&cached(dir, manifest.config.sha256()?))?;
        let config = parsed.config.unwrap_or_default();
        let env = config.env.unwrap_or_default().into_iter();
        let layers = manifest.layers.iter();
        let layers = layers.map(|layer| Ok(cached(dir, layer.sha256()?)));
        Ok(Self {
            image: Image {
                layers: layers.collect::<io::Result<_>>()?,
            },
            entrypoint: config.entrypoint.unwrap_or_default(),
            command: config.cmd.unwrap_or_default(),
            env: env
                .filter_map(|it| {
                    it.split_once('=')
                        .map(|(k, v)| (k.to_owned(), v.to_owned()))
                })
                .collect(),
            dir: config.working_dir.filter(|dir| !dir.is_empty()),
            user: config.user.filter(|user| !user.is_empty()),
            stop_signal: config.stop_signal.as_deref().and_then(stop_signal),
        })
    }
}

/// The number of a signal that servers stop on, by its name or number.
fn stop_signal(text: &str) -> Option<i32> {
    let text = text.to_ascii_uppercase();
    let known = [
        ("HUP", 1),
        ("INT", 2),
        ("QUIT", 3),
        ("USR1", 10),
        ("USR2", 12),
        ("WINCH", 28),
    ];
    let is_meant = |(name, number): &(&str, i32)| {
        text.trim_start_matches("SIG") == *name || text.parse() == Ok(*number)
    };
    known.into_iter().find(is_meant).map(|(_, number)| number)
}

/// What an image is made of.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) config: Part,
    #[serde(default)]
    layers: Vec<Part>,
}

/// A file of an image.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Part {
    /// `sha256:…`.
    digest: String,
    pub(super) size: u64,
}

impl Part {
    pub(super) fn sha256(&self) -> io::Result<&str> {
        let sha256 = self.digest.strip_prefix("sha256:");
        sha256.filter(|it| is_sha256(it)).ok_or_else(|| {
            let why = format!("its manifest names {:?}, which is no SHA-256", self.digest);
            io::Error::new(io::ErrorKind::InvalidData, why)
        })
    }
}

impl Manifest {
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        let manifest: Self = read_json(path)?;
        check_layers(manifest.layers.len())?;
        Ok(manifest)
    }

    /// Is the file a manifest as this host writes them? Those of registries have a `schemaVersion`.
    pub(super) fn is_own(mut file: &File) -> io::Result<bool> {
        let mut bytes = Vec::new();
        file.rewind()?;
        file.take(MAX_JSON).read_to_end(&mut bytes)?;
        let json: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
        Ok(json.get("schemaVersion").is_none() && serde_json::from_value::<Self>(json).is_ok())
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        std::iter::once(&self.config).chain(&self.layers)
    }

    /// Splits an archive of `docker save` into its configuration and layers, and caches each by its checksum.
    pub(super) fn take_apart(archive: File, dir: &Path) -> io::Result<Self> {
        let contents = Contents::read(archive)?;
        let saved: Vec<Saved> = serde_json::from_slice(&contents.bytes("manifest.json")?)?;
        let saved = saved.into_iter().next();
        let saved =
            saved.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it holds no image"))?;
        check_layers(saved.layers.len())?;
        let keep = |name: &String| contents.keep(name, dir);
        Ok(Self {
            config: keep(&saved.config)?,
            layers: saved.layers.iter().map(keep).collect::<io::Result<_>>()?,
        })
    }
}

/// The options of an overlay name each layer, and the kernel cuts them off at 4096 bytes.
fn check_layers(count: usize) -> io::Result<()> {
    const MAX: usize = 128;
    if count > MAX {
        let why = format!("it has {count} layers: merge some, so that it has at most {MAX}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(())
}

fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_JSON).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

pub(crate) fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit())
}

/// The files in an archive, and where each begins.
struct Contents {
    file: File,
    places: BTreeMap<String, (u64, u64)>,
}

impl Contents {
    fn read(file: File) -> io::Result<Self> {
        let (mut places, mut links) = (BTreeMap::new(), Vec::new());
        for entry in Archive::new(&file).entries_with_seek()? {
            let entry = entry?;
            let name = entry.path()?.to_string_lossy().into_owned();
            if let Some(target) = entry.link_name()? {
                links.push((name, target.to_string_lossy().into_owned()));
            } else {
                places.insert(name, (entry.raw_file_position(), entry.size()));
            }
        }
        // Before Docker 25, a layer that occurs again is a link to `../<id>/layer.tar`, which may come later in the archive.
        for (name, target) in links {
            if let Some(&place) = places.get(target.trim_start_matches("../")) {
                places.insert(name, place);
            }
        }
        Ok(Self { file, places })
    }

    fn open(&self, name: &str) -> io::Result<impl Read + use<>> {
        let place = self.places.get(name);
        let (begin, size) = place.ok_or_else(|| {
            let why = format!("it is not the archive of an image: {name} is missing");
            io::Error::new(io::ErrorKind::InvalidData, why)
        })?;
        let mut file = self.file.try_clone()?;
        file.seek(SeekFrom::Start(*begin))?;
        Ok(file.take(*size))
    }

    fn bytes(&self, name: &str) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.open(name)?.take(MAX_JSON).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Writes a file into the directory, under its checksum.
    fn keep(&self, name: &str, dir: &Path) -> io::Result<Part> {
        let mut from = self.open(name)?;
        let temporary = Temporary::new(dir);
        let mut new = File::create(&temporary.0)?;
        let (mut hash, mut size) = (Checksum::default(), 0);
        let mut block = vec![0; BLOCK];
        loop {
            let count = from.read(&mut block)?;
            if count == 0 {
                break;
            }
            check_room(dir, count as u64)?;
            hash.update(&block[..count]);
            new.write_all(&block[..count])?;
            size += count as u64;
        }
        new.sync_all()?;
        let sha256 = hash.finish();
        fs::rename(&temporary.0, cached(dir, &sha256))?;
        Ok(Part {
            digest: format!("sha256:{sha256}"),
            size,
        })
    }
}

/// How the archive of `docker save` names its files.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Saved {
    config: String,
    layers: Vec<String>,
}

#[derive(Deserialize)]
struct Configuration {
    config: Option<RunConfig>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RunConfig {
    env: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    working_dir: Option<String>,
    user: Option<String>,
    stop_signal: Option<String>,
}

pub(super) const MAX_JSON: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_that_is_a_link_has_the_bytes_of_its_target() {
        let mut archive = tar::Builder::new(tempfile::tempfile().unwrap());
        for (name, target) in [
            ("a/layer.tar", "../b/layer.tar"),
            ("c/layer.tar", "/etc/passwd"),
        ] {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_size(0);
            archive.append_link(&mut header, name, target).unwrap();
        }
        let mut header = tar::Header::new_gnu();
        header.set_size(5);
        archive
            .append_data(&mut header, "b/layer.tar", &b"layer"[..])
            .unwrap();
        let mut file = archive.into_inner().unwrap();
        file.rewind().unwrap();

        let contents = Contents::read(file).unwrap();
        assert_eq!(contents.bytes("a/layer.tar").unwrap(), b"layer");
        assert!(contents.bytes("c/layer.tar").is_err());
    }
}
