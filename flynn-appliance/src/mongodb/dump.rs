//! Dumps of MongoDB, by `mongodump` and `mongorestore`.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Stdio,
};

use async_trait::async_trait;
use bson::{Bson, doc};
use tokio::{
    io::{AsyncRead, AsyncWrite, copy, duplex},
    process::Child,
};

use super::{
    INSTALL, Mongodb,
    client::{Connection, MEMBER, documents, key, number},
};
use crate::{
    Archive, Datastore as _, Result,
    archive::BLOCK,
    cluster::Writes,
    dumps::Dump,
    server::{file, find},
};

impl Mongodb {
    /// Starts a tool that is beside `mongod` or on `PATH`, for the server at `addr`.
    fn tool(&self, name: &str, addr: &str, args: &[&str], io: (Stdio, Stdio)) -> Result<Child> {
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
        let mut tool = self.tool(DUMP, addr, &[which], (Stdio::null(), Stdio::piped()))?;
        let mut output = tool.stdout.take().expect("it is piped");
        // Read both streams at once: the tool blocks when its progress is not read.
        let (copied, ended) = tokio::join!(
            async move { copy(&mut output, to).await },
            self.runner.finish(Path::new(DUMP), tool)
        );
        copied.map_err(|source| file(Path::new(DUMP), source))?;
        ended
    }

    async fn read_in(
        &self,
        addr: &str,
        args: &[&str],
        from: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<()> {
        // An app can add rules that its older documents break.
        let args = [args, &["--stopOnError", "--bypassDocumentValidation"]].concat();
        let mut tool = self.tool(RESTORE, addr, &args, (Stdio::piped(), Stdio::null()))?;
        let mut input = tool.stdin.take().expect("it is piped");
        let (copied, ended) = tokio::join!(
            async move { copy(from, &mut input).await },
            self.runner.finish(Path::new(RESTORE), tool)
        );
        // Report the tool's error first: it explains a failed copy.
        ended?;
        copied.map_err(|source| file(Path::new(RESTORE), source))?;
        Ok(())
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

    async fn dump(&self, addr: &str, to: &mut (dyn AsyncWrite + Send + Unpin)) -> Result<()> {
        self.write_out(addr, "--oplog", to).await
    }

    async fn load(&self, from: &mut (dyn AsyncRead + Send + Unpin)) -> Result<()> {
        self.create().await?;
        self.lead(&Writes::Alone).await?;
        let addr = self.addr.to_string();
        self.read_in(&addr, &["--oplogReplay"], from).await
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
            async move { self.read_in(addr, &[], &mut from).await }
        );
        restored.and(dumped)
    }
}

const DUMP: &str = "mongodump";
const RESTORE: &str = "mongorestore";
