//! The file: a tar archive, encrypted as by `age --passphrase`. An item larger than [`PART`] continues under the same name with
//! `.000001`, `.000002`, … behind it, because tar needs a size first, and a stream has none.

use std::{
    collections::BTreeSet,
    io::{self, BufReader, Read, Write},
    iter,
    path::PathBuf,
};

use age::{
    DecryptError, Decryptor, Encryptor, scrypt, secrecy::SecretString, stream::StreamWriter,
};
use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use flynn_controller::model::Time;
use flynn_host::host::check_room;
use flynn_sched::GroupId;
use futures::{
    Stream, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tar::{Archive, Builder, Header};
use tokio::{
    sync::mpsc,
    task::{JoinHandle, block_in_place, spawn_blocking},
};

/// Writes a backup.
pub(super) struct Writer<W: Write> {
    archive: Builder<StreamWriter<W>>,
    /// How much it holds.
    pub(super) bytes: u64,
    /// The path of the output, if that is a file. Its disk may be that of the store.
    pub(super) path: Option<PathBuf>,
}

/// The first thing in a backup.
#[derive(Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) version: u32,
    /// Earlier releases did not write it.
    pub(super) made_at: Option<Time>,
    /// The groups whose jobs were down or crashing when the backup was made.
    #[serde(default)]
    pub(super) down: BTreeSet<GroupId>,
    /// Did jobs have addresses of their own?
    #[serde(default)]
    pub(super) had_own_network: bool,
}

/// The newest version of the format that is read, and the one that is written.
pub(super) const VERSION: u32 = 1;

impl<W: Write + Send> Writer<W> {
    pub(super) async fn begin(to: W, passphrase: SecretString, head: &Head) -> Result<Self> {
        let mut recipient = scrypt::Recipient::new(passphrase);
        recipient.set_work_factor(WORK_FACTOR);
        let encryptor = Encryptor::with_recipients(iter::once(&recipient as _))?;
        let encrypted = encryptor.wrap_output(to)?;
        let mut writer = Self {
            archive: Builder::new(encrypted),
            bytes: 0,
            path: None,
        };
        writer.json(HEAD, head).await?;
        Ok(writer)
    }

    pub(super) async fn json(&mut self, name: &str, value: &(impl Serialize + Sync)) -> Result<()> {
        let json = io::Result::Ok(serde_json::to_vec(value)?.into());
        self.add(name, stream::iter([json])).await
    }

    pub(super) async fn add<E>(
        &mut self,
        name: &str,
        content: impl Stream<Item = Result<Bytes, E>> + Send,
    ) -> Result<()>
    where
        anyhow::Error: From<E>,
    {
        let mut content = std::pin::pin!(content);
        let (mut part, mut number) = (Vec::new(), 0);
        loop {
            let next = content.try_next().await?;
            let is_last = next.is_none();
            part.extend(next.unwrap_or_default());
            if is_last || part.len() >= PART {
                self.check_room(part.len() as u64)?;
                let mut header = Header::new_gnu();
                header.set_size(part.len() as u64);
                header.set_mode(0o600);
                let path = part_of(name, number);
                block_in_place(|| self.archive.append_data(&mut header, path, &*part))?;
                self.bytes += part.len() as u64;
                part.clear();
                number += 1;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Refuses `bytes` more if they would take the room that a host keeps for its store.
    fn check_room(&self, bytes: u64) -> Result<()> {
        match self.path.as_ref().map(|path| check_room(path, bytes)) {
            Some(Err(error)) if error.kind() == io::ErrorKind::StorageFull => bail!(
                "the backup does not fit on its disk: write it to a larger one, or with `-` into a pipe"
            ),
            _ => Ok(()),
        }
    }

    /// Ends the file. Without this, a restore refuses it as cut off.
    pub(super) fn finish(self) -> io::Result<W> {
        block_in_place(|| self.archive.into_inner()?.finish())
    }
}

/// Reads a backup from its begin to its end.
pub(super) struct Reader {
    items: mpsc::Receiver<Item>,
    /// `None` when its result was told.
    reading: Option<JoinHandle<io::Result<()>>>,
}

/// Something in a backup.
pub(super) struct Item {
    pub(super) name: String,
    /// It must be read or dropped before the next item comes. An `Err` is the last: what came before it is not all.
    pub(super) content: BoxStream<'static, io::Result<Bytes>>,
}

impl Reader {
    pub(super) async fn open(
        file: impl Read + Send + 'static,
        passphrase: SecretString,
    ) -> Result<(Self, Head)> {
        let mut identity = scrypt::Identity::new(passphrase);
        // The default depends on this machine's speed, and refuses backups from a much faster one.
        identity.set_max_work_factor(MAX_WORK_FACTOR);
        let opened = Decryptor::new_buffered(BufReader::new(file));
        let opened = opened.and_then(|file| file.decrypt(iter::once(&identity as _)));
        let archive = match opened {
            Ok(archive) => archive,
            Err(DecryptError::DecryptionFailed | DecryptError::KeyDecryptionFailed) => {
                bail!("the passphrase is not that of this backup")
            }
            Err(DecryptError::Io(error)) if error.kind() != io::ErrorKind::UnexpectedEof => {
                return Err(error).context("the backup cannot be read");
            }
            Err(error) => {
                return Err(error).context("this is no backup, or its first bytes are damaged");
            }
        };
        let (sender, items) = mpsc::channel(1);
        let mut reader = Self {
            items,
            reading: Some(spawn_blocking(move || read(archive, &sender))),
        };
        let head: Head = reader.json(HEAD).await?;
        let version = head.version;
        ensure!(
            version <= VERSION,
            "the backup has version {version} of the format, and this flynn-host reads up to {VERSION}: use a newer one"
        );
        Ok((reader, head))
    }

    /// The next item. `None` if all of the file was read and found sound.
    pub(super) async fn next(&mut self) -> Result<Option<Item>> {
        match self.items.recv().await {
            Some(item) => Ok(Some(item)),
            None => self.fault().await.map_or(Ok(None), Err),
        }
    }

    /// The file's damage, if any. Call it when an item could not be read to its end.
    pub(super) async fn fault(&mut self) -> Option<anyhow::Error> {
        self.items.close();
        // The reading thread may be blocked on the content of a queued item: drop that item.
        while self.items.recv().await.is_some() {}
        let read = self.reading.take()?.await.map_err(io::Error::other);
        let error = read.and_then(|read| read).err()?;
        Some(anyhow::Error::new(error).context("the backup is damaged or cut off"))
    }

    /// The next item, which must have this name.
    pub(super) async fn json<T: DeserializeOwned>(&mut self, name: &str) -> Result<T> {
        let item = self.next().await?;
        let item = item.filter(|item| item.name == name);
        let item = item.with_context(|| format!("the backup has no {name} in its place"))?;
        item.json().await
    }
}

impl Item {
    pub(super) async fn json<T: DeserializeOwned>(self) -> Result<T> {
        let Self { name, mut content } = self;
        let mut json = Vec::new();
        while let Some(bytes) = content.next().await {
            json.extend(bytes.context("the backup is damaged or cut off")?);
        }
        serde_json::from_slice(&json).with_context(|| format!("{name} is not understood"))
    }
}

/// Reads the whole file, or until nobody wants more of it.
fn read(file: impl Read, items: &mpsc::Sender<Item>) -> io::Result<()> {
    let mut archive = Archive::new(file);
    let mut current = None;
    let done = read_entries(&mut archive, items, &mut current);
    // The end of the file proves that nothing of it is missing.
    let done = done.and_then(|()| io::copy(&mut archive.into_inner(), &mut io::sink()));
    if let (Err(error), Some(Current { content, .. })) = (&done, current) {
        let _ = content.blocking_send(Err(io::Error::new(error.kind(), error.to_string())));
    }
    done.map(drop)
}

/// The bytes that come through a channel.
pub(super) fn content_of(
    bytes: mpsc::Receiver<io::Result<Bytes>>,
) -> BoxStream<'static, io::Result<Bytes>> {
    let next = async |mut bytes: mpsc::Receiver<_>| Some((bytes.recv().await?, bytes));
    stream::unfold(bytes, next).boxed()
}

/// An item that is being read.
struct Current {
    name: String,
    parts: u32,
    content: mpsc::Sender<io::Result<Bytes>>,
}

fn read_entries(
    archive: &mut Archive<impl Read>,
    items: &mpsc::Sender<Item>,
    current: &mut Option<Current>,
) -> io::Result<()> {
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.to_string_lossy().into_owned();
        let before = current.take();
        let goes_on = before.filter(|before| part_of(&before.name, before.parts) == path);
        let current = current.insert(match goes_on {
            Some(before) => before,
            None => {
                let (content, bytes) = mpsc::channel(QUEUE);
                let item = Item {
                    name: path.clone(),
                    content: content_of(bytes),
                };
                if items.blocking_send(item).is_err() {
                    return Ok(());
                }
                Current {
                    name: path,
                    parts: 0,
                    content,
                }
            }
        });
        current.parts += 1;
        loop {
            let mut block = vec![0; BLOCK];
            let length = entry.read(&mut block)?;
            block.truncate(length);
            // If the item was dropped, the archive skips the rest of the entry.
            if length == 0 || current.content.blocking_send(Ok(block.into())).is_err() {
                break;
            }
        }
    }
    Ok(())
}

fn part_of(name: &str, number: u32) -> String {
    match number {
        0 => name.to_owned(),
        _ => format!("{name}.{number:06}"),
    }
}

/// 128 MiB of memory for the key. The default grows with the machine's speed, to more than a small server has.
const WORK_FACTOR: u8 = 17;
/// The limit of the program `age`: 4 GiB of memory for the key.
const MAX_WORK_FACTOR: u8 = 22;
const HEAD: &str = "backup.json";
/// How much of an item is in memory when it is written.
const PART: usize = if cfg!(test) { 100_000 } else { 8 << 20 };
const BLOCK: usize = 64 << 10;
/// How many blocks are read before they are wanted.
const QUEUE: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    async fn written(version: u32, large: &[u8]) -> Vec<u8> {
        let head = Head {
            version,
            made_at: None,
            down: BTreeSet::new(),
            had_own_network: false,
        };
        let writer = Writer::begin(Vec::new(), "secret".into(), &head);
        let mut writer = writer.await.unwrap();
        let blocks = large.chunks(1000).map(Bytes::copy_from_slice);
        let blocks = stream::iter(blocks.map(io::Result::Ok));
        writer.add("large", blocks).await.unwrap();
        writer.json("small", &1).await.unwrap();
        writer.finish().unwrap()
    }

    async fn open(file: Vec<u8>) -> Result<Reader> {
        Ok(Reader::open(io::Cursor::new(file), "secret".into())
            .await?
            .0)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_is_written_in_parts_is_read_as_one() {
        let large = vec![7; 2 * PART + 5000];
        let mut reader = open(written(VERSION, &large).await).await.unwrap();
        let item = reader.next().await.unwrap().unwrap();
        let read: Vec<Bytes> = item.content.try_collect().await.unwrap();
        assert_eq!((&*item.name, read.concat()), ("large", large));
        assert_eq!(reader.json::<u32>("small").await.unwrap(), 1);
        assert!(reader.next().await.unwrap().is_none());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_item_that_is_dropped_unread_does_not_hide_the_later_ones() {
        let large = vec![7; 2 * QUEUE * BLOCK];
        let mut reader = open(written(VERSION, &large).await).await.unwrap();
        drop(reader.next().await.unwrap().unwrap());
        assert_eq!(reader.json::<u32>("small").await.unwrap(), 1);
        assert!(reader.next().await.unwrap().is_none());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn looking_for_damage_ends_while_a_large_item_waits() {
        let large = vec![7; 2 * QUEUE * BLOCK];
        let mut reader = open(written(VERSION, &large).await).await.unwrap();
        while reader.items.is_empty() {
            tokio::task::yield_now().await;
        }
        let fault = tokio::time::timeout(std::time::Duration::from_secs(30), reader.fault()).await;
        assert!(fault.expect("the reader ends").is_none());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_backup_of_a_later_version_is_refused() {
        let opened = open(written(VERSION + 1, &[]).await).await;
        let error = opened.err().unwrap().to_string();
        assert!(error.contains("has version 2 of the format"), "{error}");
    }
}
