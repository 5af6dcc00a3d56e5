//! Loads a dump into a server.
//!
//! Tables, rows and triggers go through a temporary user that can read and write only their database, and views are
//! created with the rights of their definers. Each definition reaches the server as exactly one statement, which
//! begins with words that a server wrote.

use std::io;

use flynn_discovery::{http::Secret, one_line};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::client::{Connection, MAX_PACKET, identifier, pattern, temporary_user, text};
use crate::{Error, Result};

/// The kind of a part of a dump. A part is this byte, a length of four bytes, and so many bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// The name of the database that the next steps fill. A database of that name is dropped.
    Database = 1,
    /// A statement that we wrote, for the superuser.
    Own = 2,
    /// A table's definition, or rows.
    Table = 3,
    /// A trigger's definition. A broken one is left out.
    Trigger = 4,
    /// Our statements that create a view or enable an event. They run at the end, and a broken object is left out.
    Late = 5,
    /// Why the rest of the database could not be read.
    Failed = 6,
    /// The dump is complete.
    End = 7,
}

impl Step {
    pub(super) async fn write(
        self,
        content: impl AsRef<[u8]> + Send,
        to: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<()> {
        let content = content.as_ref();
        let length = u32::try_from(content.len()).ok();
        let length = length.filter(|_| content.len() < MAX_PACKET);
        let length = length.ok_or_else(|| Error::backup("a row is larger than 1 GB"))?;
        let written = async {
            to.write_u8(self as u8).await?;
            to.write_u32(length).await?;
            to.write_all(content).await
        };
        let failed = |error| Error::backup(format!("the dump cannot be written: {error}"));
        written.await.map_err(failed)
    }

    async fn read(from: &mut (dyn AsyncRead + Send + Unpin)) -> io::Result<(Self, Vec<u8>)> {
        use Step::{Database, End, Failed, Late, Own, Table, Trigger};
        let (kind, length) = (from.read_u8().await?, from.read_u32().await? as usize);
        let mut all = [Database, Own, Table, Trigger, Late, Failed, End].into_iter();
        let step = all.find(|it| *it as u8 == kind && length < MAX_PACKET);
        let step = step.ok_or(io::ErrorKind::InvalidData)?;
        let mut content = vec![0; length];
        from.read_exact(&mut content).await?;
        Ok((step, content))
    }
}

/// The server that loads a dump.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// A spare server leaves out each database that fails.
    Spare,
    /// A new copy needs all databases.
    Copy,
    /// Only the primary logs what it loads: on the others, nobody would acknowledge it.
    Primary,
}

/// Loads a dump into the server at `addr`.
pub(super) async fn import(
    addr: &str,
    secret: &Secret,
    target: Target,
    from: &mut (dyn AsyncRead + Send + Unpin),
) -> Result<()> {
    let is_logged = u8::from(target == Target::Primary);
    let session = format!("{SESSION}, sql_log_bin={is_logged}; {STAY_OPEN}");
    let mut server = Connection::open(addr, secret).await?;
    server.run(&session).await?;
    if target != Target::Primary {
        // Views are created with an app's rights. Apps still do not get in, and following turns it on again.
        server.run("SET GLOBAL read_only=OFF").await?;
    }
    let mut import = Import {
        server,
        session,
        database: None,
        loader: None,
        late: Vec::new(),
        late_bytes: 0,
    };
    let mut is_left_out = false;
    loop {
        let unread = |error| Error::backup(format!("the dump cannot be read: {error}"));
        let (step, content) = Step::read(from).await.map_err(unread)?;
        is_left_out &= !matches!(step, Step::Database | Step::End);
        if is_left_out {
            continue;
        }
        match (import.take(step, content).await, &import.database) {
            (Ok(()), _) if step == Step::End => return Ok(()),
            (Ok(()), _) => {}
            (Err(error), Some(database)) if target == Target::Spare => {
                tracing::warn!(database, error = %one_line(&error), "a database is left out of the backup, or cannot be loaded from it");
                let drop = format!("DROP DATABASE IF EXISTS {}", identifier(database));
                import.leave().await?;
                import.server.run(&drop).await?;
                is_left_out = true;
            }
            (Err(error), Some(database)) => {
                let why = format!("{database} was not copied: {}", one_line(&error));
                return Err(Error::backup(why));
            }
            (Err(error), None) => return Err(error),
        }
    }
}

struct Import {
    server: Connection,
    /// Sets the variables of a connection.
    session: String,
    /// The database that is being filled, and the connection of its temporary user.
    database: Option<String>,
    loader: Option<Connection>,
    /// The steps for the end, and how many bytes of them the present database has added.
    late: Vec<Vec<u8>>,
    late_bytes: usize,
}

impl Import {
    async fn take(&mut self, step: Step, content: Vec<u8>) -> Result<()> {
        match step {
            Step::Database => self.enter(text(&content)).await,
            Step::Own => self.server.run(&content).await,
            Step::Table => self.loader().await?.run(&content).await,
            Step::Trigger => {
                let session = self.session.clone();
                let loader = self.loader().await?;
                if let Err(error) = loader.run(&content).await {
                    tracing::warn!(error = %one_line(&error), "a broken trigger is left out");
                }
                loader.run(&session).await
            }
            Step::Late => {
                self.late_bytes += content.len();
                if self.late_bytes > MAX_LATE {
                    return Err(Error::backup("its views are larger than 16 MB"));
                }
                self.late.push(content);
                Ok(())
            }
            Step::Failed => Err(Error::backup(text(&content))),
            Step::End => {
                self.leave().await?;
                self.finish().await
            }
        }
    }

    async fn enter(&mut self, database: String) -> Result<()> {
        self.leave().await?;
        // An interrupted restore may still be writing.
        self.server.drop_temporary(&database).await?;
        let drop = format!("DROP DATABASE IF EXISTS {}", identifier(&database));
        (self.database, self.late_bytes) = (Some(database), 0);
        self.server.run(&drop).await
    }

    async fn leave(&mut self) -> Result<()> {
        match (self.database.take(), self.loader.take()) {
            (Some(database), Some(_)) => self.server.drop_temporary(&database).await,
            _ => Ok(()),
        }
    }

    async fn loader(&mut self) -> Result<&mut Connection> {
        let outside = || Error::backup("the dump has a table outside a database");
        let database = self.database.as_deref().ok_or_else(outside)?;
        let loader = match self.loader.take() {
            Some(loader) => loader,
            None => {
                let rights = [&format!("ALL ON {}.*", pattern(database)), LOADING];
                let password = self.server.add_temporary(database, &rights).await?;
                let user = temporary_user(database);
                let mut loader = Connection::open_as(self.server.addr(), &user, &password).await?;
                let begin = format!("{}; USE {}", self.session, identifier(database));
                loader.run(&begin).await?;
                loader
            }
        };
        Ok(self.loader.insert(loader))
    }

    /// Runs the late steps, and repeats the failed ones while that helps: views show other views.
    async fn finish(&mut self) -> Result<()> {
        for round in 1..=MAX_ROUNDS {
            let (count, mut errors) = (self.late.len(), Vec::new());
            for statement in std::mem::take(&mut self.late) {
                if let Err(error) = self.server.run(&statement).await {
                    errors.push(error);
                    self.late.push(statement);
                }
                // The step's own database is the current one, unless that was left out.
                self.server.run(&self.session).await?;
                let _ = self
                    .server
                    .run(&format!("DROP PROCEDURE IF EXISTS {HELPER}"))
                    .await;
            }
            if errors.len() == count || round == MAX_ROUNDS {
                for error in errors {
                    tracing::warn!(error = %one_line(&error), "a broken view or event is left out");
                }
                break;
            }
        }
        Ok(())
    }
}

/// For a connection that is idle while a database is loaded. The server would close it after eight hours.
pub(super) const STAY_OPEN: &str = "SET wait_timeout=31536000";
/// The procedure that creates a view.
pub(super) const HELPER: &str = "`flynn.view`";
/// Any client can turn constraints off and store odd values, so a dump may have such rows. Tables keep their engine, because
/// InnoDB refuses some definitions of the others.
const SESSION: &str = "\
SET NAMES utf8mb4; SET sql_mode='NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES', time_zone='+00:00', foreign_key_checks=0, \
check_constraint_checks=0, max_statement_time=0, enforce_storage_engine=NULL";
/// The rights to get into a copy, to write there without a log, and to name a trigger's definer. None gives access to data or files.
const LOADING: &str = "SUPER, SET USER, CONNECTION ADMIN, READ_ONLY ADMIN, BINLOG ADMIN ON *.*";
/// So many bytes of a database's views wait in memory; their text is half as long.
const MAX_LATE: usize = 32 << 20;
/// How deep views may be nested.
const MAX_ROUNDS: u32 = 64;
