//! The client of MongoDB that members and providers use.

use std::{io, time::Duration};

use async_trait::async_trait;
use aws_lc_rs::hmac;
use base64::{Engine as _, prelude::BASE64_STANDARD_NO_PAD as BASE64};
use bson::{Bson, Document, doc};
use flynn_discovery::{BoxError, http::Secret};
use tokio::time::timeout;

use super::wire::{Refusal, Wire};
use crate::{Database, Databases, Error, Result};

/// The databases of a MongoDB cluster. A user has rights for one database. That does not stop a hostile one:
/// see the README.
#[derive(Debug, Clone)]
pub struct MongodbDatabases {
    secret: Secret,
}

impl MongodbDatabases {
    /// Those of the cluster whose members have this secret.
    #[must_use]
    pub fn new(secret: Secret) -> Self {
        Self { secret }
    }
}

/// Each user has a role of the same name, which remembers the user's database while the user is made anew.
#[async_trait]
impl Databases for MongodbDatabases {
    async fn create(&self, addr: &str, database: &Database) -> Result<()> {
        let mut server = Connection::new(addr, &self.secret);
        let (db, user) = (&database.name, &database.user);
        // Not `dbOwner`: an owner can make more users, which a new password would not lock out.
        let role = doc! { "createRole": user, "privileges": [], "roles": ["readWrite", "dbAdmin"] };
        server.write(db, role, &[ROLE_EXISTS]).await?;
        server.put_user(db, user, &database.password).await
    }

    async fn set_password(&self, addr: &str, user: &str, password: &Secret) -> Result<()> {
        let mut server = Connection::new(addr, &self.secret);
        let found = server.databases_of_roles(doc! { "role": user }).await?;
        let [db] = &*found else {
            return Err(Error::Invalid {
                what: user.to_owned(),
                why: "it is not the user of exactly one database",
            });
        };
        // Connections outlive a change of the password, but lose their rights with their user.
        let drop = doc! { "dropUser": user };
        server.write(db, drop, &[NO_USER]).await?;
        server.put_user(db, user, password).await
    }

    async fn remove(&self, addr: &str, name: &str, _: &str) -> Result<()> {
        let mut server = Connection::new(addr, &self.secret);
        for command in [
            doc! { "dropAllUsersFromDatabase": 1 },
            doc! { "dropAllRolesFromDatabase": 1 },
            doc! { "dropDatabase": 1 },
        ] {
            server.write(name, command, &[]).await?;
        }
        Ok(())
    }
}

/// A connection that logs in with the replica set's key, which also works on a server without data. It is opened on first use.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) addr: String,
    key: Secret,
    wire: Option<Wire>,
}

impl Connection {
    pub(super) fn new(addr: impl Into<String>, secret: &Secret) -> Self {
        Self {
            addr: addr.into(),
            key: key(secret),
            wire: None,
        }
    }

    /// A connection to another server of the same cluster.
    pub(super) fn to(&self, addr: &str) -> Self {
        Self {
            addr: addr.to_owned(),
            key: self.key.clone(),
            wire: None,
        }
    }

    /// Runs a command, and returns the server's refusal as a value.
    pub(super) async fn attempt(
        &mut self,
        db: &str,
        command: Document,
    ) -> Result<Result<Document, Refusal>> {
        let asked = async {
            let opening = Wire::open(&self.addr, "local", MEMBER, self.key.expose());
            let mut wire = match self.wire.take() {
                Some(wire) => wire,
                None => timeout(CONNECT, opening).await??,
            };
            let answer = wire.run(db, command).await?;
            self.wire = Some(wire);
            io::Result::Ok(answer)
        };
        let answer = asked.await;
        answer.map_err(|error| self.failed("be reached", error))
    }

    pub(super) async fn run(&mut self, db: &str, command: Document) -> Result<Document> {
        let answer = self.attempt(db, command).await?;
        answer.map_err(|refusal| self.failed(ASKED, refusal))
    }

    /// Runs a command, which may be refused with a `harmless` code. Returns whether it was carried out.
    pub(super) async fn ensure(
        &mut self,
        db: &str,
        command: Document,
        harmless: &[i32],
    ) -> Result<bool> {
        match self.attempt(db, command).await? {
            Err(refusal) if !harmless.contains(&refusal.code) => Err(self.failed(ASKED, refusal)),
            answer => Ok(answer.is_ok()),
        }
    }

    /// As [`Self::ensure`], and waits until the write is acknowledged.
    pub(super) async fn write(
        &mut self,
        db: &str,
        mut command: Document,
        harmless: &[i32],
    ) -> Result<bool> {
        let concern = doc! { "w": "majority", "wtimeout": WRITE_MS };
        command.insert("writeConcern", concern);
        self.ensure(db, command, harmless).await
    }

    /// The different values of a field in the documents that match `query`.
    pub(super) async fn distinct(
        &mut self,
        (db, collection, field): (&str, &str, &str),
        query: Document,
    ) -> Result<Vec<Bson>> {
        let command = doc! { "distinct": collection, "key": field, "query": query };
        let answer = self.run(db, command).await?;
        Ok(answer.get_array("values").cloned().unwrap_or_default())
    }

    pub(super) async fn databases_of_roles(&mut self, query: Document) -> Result<Vec<String>> {
        let found = self
            .distinct(("admin", "system.roles", "db"), query)
            .await?;
        let names = found.iter().filter_map(Bson::as_str);
        Ok(names.map(str::to_owned).collect())
    }

    async fn put_user(&mut self, db: &str, user: &str, password: &Secret) -> Result<()> {
        let command = |name| doc! { name: user, "pwd": password.expose(), "roles": [user] };
        if !self
            .write(db, command("createUser"), &[USER_EXISTS])
            .await?
        {
            self.write(db, command("updateUser"), &[]).await?;
        }
        Ok(())
    }

    pub(super) fn failed(&self, operation: &'static str, why: impl Into<BoxError>) -> Error {
        Error::server(&self.addr, operation, why)
    }
}

/// The documents in an array of an answer.
pub(super) fn documents<'a>(of: &'a Document, name: &str) -> impl Iterator<Item = &'a Document> {
    let all = of.get_array(name).into_iter().flatten();
    all.filter_map(Bson::as_document)
}

/// A number in an answer. Servers choose its type by its size.
pub(super) fn number(of: &Document, name: &str) -> i64 {
    match of.get(name) {
        Some(Bson::Int32(number)) => (*number).into(),
        Some(Bson::Int64(number)) => *number,
        #[expect(clippy::cast_possible_truncation, reason = "we read whole numbers")]
        Some(Bson::Double(number)) => *number as i64,
        _ => 0,
    }
}

/// The content of the key file, which may have only the letters of base64. It is the password of [`MEMBER`].
pub(super) fn key(secret: &Secret) -> Secret {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, secret.expose().as_bytes());
    Secret::new(BASE64.encode(hmac::sign(&secret, b"the key file of MongoDB")))
}

/// The user, in the database `local`, as whom members log in at each other.
pub(super) const MEMBER: &str = "__system";
pub(super) const USER_EXISTS: i32 = 51003;
const ROLE_EXISTS: i32 = 51002;
const NO_USER: i32 = 11;
const ASKED: &str = "run a command";
const CONNECT: Duration = Duration::from_secs(3);
/// How long a write of ours waits for the sync.
const WRITE_MS: i32 = 10_000;
