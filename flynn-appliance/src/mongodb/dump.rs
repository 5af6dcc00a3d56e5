//! Dumps of MongoDB, by `mongodump` and `mongorestore`.
//!
//! A dump is one archive of `mongodump`. If one database makes that fail, it is [`APART`] and an archive for each other database,
//! in frames: a length of four bytes, and so many bytes. An empty frame ends an archive.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Stdio,
};

use async_trait::async_trait;
use bson::{Bson, doc};
use tokio::io::{
    self, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
    BufReader, copy, duplex,
};

use super::{
    INSTALL, Mongodb,
    client::{Connection, MEMBER, documents, key, number},
    is_writable,
};
use crate::{
    Archive, Datastore as _, Result,
    archive::BLOCK,
    cluster::Writes,
    disk::file,
    dumps::Dump,
    server::{Tool, find},
};

impl Mongodb {
    /// Starts a tool that is beside `mongod` or on `PATH`, for the server at `addr`.
    fn tool(&self, name: &str, addr: &str, args: &[&str], io: (Stdio, Stdio)) -> Result<Tool> {
        let beside = Some(self.mongod.with_file_name(name)).filter(|it| it.exists());
        let program = beside.map_or_else(|| find(&[name], INSTALL), Ok)?;
        let path = self.dir.join("tools.conf");
        let password = format!("password: '{}'\n", key(&self.secret).expose());
        self.runner.own_dir(&self.dir)?;
        self.runner.write(&path, &password)?;
        let own = [
            format!("--config={}", path.display()),
            format!("--host={addr}"),
            format!("--username={MEMBER}"),
            "--authenticationDatabase=local".to_owned(),
            "--archive".to_owned(),
        ];
        let args = args.iter().map(|it| (*it).to_owned());
        self.runner.spawn(&program, own.into_iter().chain(args), io)
    }

    async fn write_out(
        &self,
        addr: &str,
        which: &str,
        to: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<()> {
        let tool = self.tool(DUMP, addr, &[which], (Stdio::null(), Stdio::piped()))?;
        self.runner.finish_into(Path::new(DUMP), tool, to).await
    }

    /// Like `write_out`, but `Ok(Err(…))` if the tool fails before it has written anything.
    async fn try_write_out(
        &self,
        addr: &str,
        which: &str,
        to: &mut (dyn AsyncWrite + Send + Unpin),
        in_frames: bool,
    ) -> Result<Result<()>> {
        let (mut archive, mut from) = duplex(BLOCK);
        let (dumped, copied) = tokio::join!(
            async move { self.write_out(addr, which, &mut archive).await },
            async move {
                match in_frames {
                    true => write_frames(&mut from, to).await,
                    false => copy(&mut from, to).await,
                }
            }
        );
        match copied.map_err(|source| file(Path::new(DUMP), source))? {
            0 => Ok(dumped),
            _ => dumped.map(Ok),
        }
    }

    async fn read_in(
        &self,
        addr: &str,
        args: &[&str],
        from: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<()> {
        // An app can add rules that its older documents break.
        let args = [args, &["--bypassDocumentValidation"]].concat();
        let tool = self.tool(RESTORE, addr, &args, (Stdio::piped(), Stdio::null()))?;
        self.runner
            .finish_from(Path::new(RESTORE), tool, from)
            .await
    }

    /// The databases that have data, with their sizes on disk, but for MongoDB's own.
    async fn sizes(&self, addr: &str) -> Result<Vec<(String, u64)>> {
        let filter = doc! { "name": { "$nin": ["admin", "config", "local"] } };
        let list = doc! { "listDatabases": 1, "filter": filter };
        let mut server = Connection::new(addr, &self.secret);
        let all = server.run("admin", list).await?;
        let sizes = documents(&all, "databases").filter_map(|it| {
            let size = number(it, "sizeOnDisk").unsigned_abs();
            Some((it.get_str("name").ok()?.to_owned(), size))
        });
        Ok(sizes.collect())
    }
}

#[async_trait]
impl Dump for Mongodb {
    fn archive(&self) -> Option<&Archive> {
        self.archive.as_ref()
    }

    fn dir(&self) -> &Path {
        &self.dir
    }

    fn spare(&self, dir: PathBuf, addr: SocketAddr) -> Result<Self> {
        self.runner.own_dir(&self.dir)?;
        let spare = Self {
            settings: self.settings.clone(),
            ..Self::new(dir, addr, self.secret.clone(), Some(&self.mongod))?
        };
        // By default, the three indexes that are built at once take 600 MB beside the cache.
        let spare = spare.with_setting("setParameter", "{maxIndexBuildMemoryUsageMegabytes: 50}");
        Ok(spare.with_setting("storage.wiredTiger.engineConfig.cacheSizeGB", "0.25"))
    }

    async fn mark(&self, addr: &str) -> Result<()> {
        let raise = doc! { "q": { "_id": 1 }, "u": { "$inc": { "marks": 1_i64 } }, "upsert": true };
        let update = doc! { "update": "backups", "updates": [raise] };
        let mut server = Connection::new(addr, &self.secret);
        server.write("flynn", update, &[]).await.map(drop)
    }

    async fn marks(&self, addr: &str) -> Result<u64> {
        let mut server = Connection::new(addr, &self.secret);
        let found = server.distinct(("flynn", "backups", "marks"), doc! {});
        let marks = found.await?.first().and_then(Bson::as_i64);
        Ok(marks.unwrap_or_default().unsigned_abs())
    }

    async fn databases(&self, addr: &str) -> Result<BTreeSet<String>> {
        // MongoDB does not list a database that has only a user.
        let mut server = Connection::new(addr, &self.secret);
        let owned = server.databases_of_roles(doc! { "db": { "$ne": "admin" } });
        let filled = self.sizes(addr).await?.into_iter().map(|(name, _)| name);
        Ok(filled.chain(owned.await?).collect())
    }

    async fn bytes(&self, addr: &str) -> Result<u64> {
        Ok(self.sizes(addr).await?.iter().map(|(_, size)| size).sum())
    }

    async fn dump(
        &self,
        addr: &str,
        to: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<BTreeSet<String>> {
        let mut left_out = BTreeSet::new();
        let Err(error) = self.try_write_out(addr, "--oplog", to, false).await? else {
            return Ok(left_out);
        };
        // An app can make a view or a validator that the tool cannot write.
        let begun = to.write_u8(APART).await;
        begun.map_err(|source| file(Path::new(DUMP), source))?;
        self.try_write_out(addr, "--db=admin", to, true).await??;
        for (name, _) in self.sizes(addr).await? {
            let which = format!("--db={name}");
            if let Err(error) = self.try_write_out(addr, &which, to, true).await? {
                tracing::warn!(name, %error, "the backup lacks this database, and the others are not of one moment");
                left_out.insert(name);
            }
        }
        // Otherwise the cause has passed, and the next attempt gets a dump of one moment.
        match left_out.is_empty() {
            true => Err(error),
            false => Ok(left_out),
        }
    }

    async fn load(&self, from: &mut (dyn AsyncRead + Send + Unpin)) -> Result<()> {
        self.create().await?;
        self.lead(&Writes::Alone).await?;
        let addr = self.addr.to_string();
        let unreadable = |source| file(Path::new(RESTORE), source);
        let mut from = BufReader::new(from);
        // No `--stopOnError`: a document that is deleted and inserted again during the dump can be in it twice. The tool then skips
        // the second one, and still fails on other errors, unless they are in the same batch.
        if from.fill_buf().await.map_err(unreadable)?.first() != Some(&APART) {
            return self.read_in(&addr, &["--oplogReplay"], &mut from).await;
        }
        from.consume(1);
        while !from.fill_buf().await.map_err(unreadable)?.is_empty() {
            let ((mut to, mut archive), from, addr) = (duplex(BLOCK), &mut from, &addr);
            let (read, restored) = tokio::join!(
                async move { read_frames(from, &mut to).await },
                async move { self.read_in(addr, &[], &mut archive).await }
            );
            restored?;
            read.map_err(unreadable)?;
        }
        Ok(())
    }

    async fn leads(&self, addr: &str) -> Result<bool> {
        let mut server = Connection::new(addr, &self.secret);
        Ok(is_writable(
            &server.run("admin", doc! { "hello": 1 }).await?,
        ))
    }

    async fn send(&self, database: &str, addr: &str) -> Result<()> {
        let (mut primary, drop) = (
            Connection::new(addr, &self.secret),
            doc! { "dropDatabase": 1 },
        );
        // Its users stay.
        primary.write(database, drop, &[]).await?;
        let (own, which) = (self.addr.to_string(), format!("--db={database}"));
        let (mut to, mut from) = duplex(BLOCK);
        let (dumped, restored) = tokio::join!(
            async move { self.write_out(&own, &which, &mut to).await },
            async move { self.read_in(addr, &["--stopOnError"], &mut from).await }
        );
        restored.and(dumped)
    }
}

/// Returns how many bytes `from` had. If it had none, nothing is written.
async fn write_frames(
    from: &mut (dyn AsyncRead + Send + Unpin),
    to: &mut (dyn AsyncWrite + Send + Unpin),
) -> io::Result<u64> {
    let (mut frame, mut all) = (vec![0; BLOCK], 0);
    loop {
        let length = from.read(&mut frame).await?;
        all += length as u64;
        if all > 0 {
            to.write_u32(u32::try_from(length).expect("a block is small"))
                .await?;
            to.write_all(&frame[..length]).await?;
        }
        if length == 0 {
            return Ok(all);
        }
    }
}

async fn read_frames(
    from: &mut (dyn AsyncRead + Send + Unpin),
    to: &mut (dyn AsyncWrite + Send + Unpin),
) -> io::Result<()> {
    loop {
        let length = from.read_u32().await?;
        if length == 0 {
            return Ok(());
        }
        copy(&mut (&mut *from).take(length.into()), to).await?;
    }
}

/// No archive of `mongodump` begins with this byte.
const APART: u8 = 0;
const DUMP: &str = "mongodump";
const RESTORE: &str = "mongorestore";
