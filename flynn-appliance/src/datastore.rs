//! The one trait that a kind of database implements.

use std::{
    collections::BTreeMap,
    fmt, fs,
    io::{self, Write as _},
    net::SocketAddr,
    path::Path,
    time::Duration,
};

use async_trait::async_trait;
use flynn_discovery::{InstanceId, http::Secret};
use uuid::Uuid;

use crate::{
    Result,
    cluster::{Peer, Writes},
    disk::{file, sync_parent},
    user_files,
};

/// One kind of database, and one server of it with its data directory.
///
/// A [`Member`](crate::Member) calls it, and makes all decisions that concern other members. Any call may fail or be dropped, and
/// the next one may be for another role. So each call must work from whatever state it finds.
#[async_trait]
pub trait Datastore: fmt::Debug + Send + Sync + 'static {
    /// The clients' protocol, such as `postgres`: the scheme of its URLs.
    fn protocol(&self) -> &'static str;

    /// The identity of the data directory: see [`identity`].
    fn id(&self) -> &InstanceId;

    /// Where the server listens, for clients and for other members.
    fn addr(&self) -> SocketAddr;

    /// Is there a database in the data directory? This is asked at each poll, so it must be quick.
    fn has_data(&self) -> bool;

    /// Was the server, at its last [`link`](Self::link), a copy that needs long to apply its upstream's writes? A fail-over
    /// would wait for that, so none is made on request.
    fn is_behind(&self) -> bool {
        false
    }

    /// Is the disk of the data directory full? A primary then hands over, if its copies have room.
    fn is_full(&self) -> bool {
        false
    }

    /// How long a small write to that disk has been waiting. After 20 s, a primary hands over, too, and a copy leaves. This call must not wait.
    fn disk_wait(&self) -> Duration {
        Duration::ZERO
    }

    /// Makes the first data of a new cluster, if there are none: from the newest backup, or else empty.
    ///
    /// The call is not polled while the member has no lease, which can last any time.
    async fn create(&self) -> Result<()>;

    /// Runs the server as the primary: starts it, promotes it, or changes only how it acknowledges writes.
    ///
    /// After this returns, writes are acknowledged only as `writes` says, whatever earlier calls asked for.
    async fn lead(&self, writes: &Writes) -> Result<()>;

    /// Runs the server as a copy of `upstream`, with the data that are there. Returns before it is attached.
    ///
    /// The data may hold writes of an earlier primary that `upstream` lacks, also at positions that it has. Such a copy must
    /// discard them, or be neither attached nor among the followers in [`link`](Self::link); then it is copied anew.
    ///
    /// `is_sync` says whether this copy's confirmations let the primary acknowledge writes.
    async fn follow(&self, upstream: &Peer, is_sync: bool) -> Result<()>;

    /// Runs the server as a copy without an upstream, with the data that are there. Fails if it could not lead with them.
    async fn stand_by(&self) -> Result<()>;

    /// Prepares the data for following `primary`: writes that the primary lacks are discarded. It may stop the server. With `anew`,
    /// none of the present data is reused.
    async fn copy(&self, primary: &Peer, anew: bool) -> Result<()>;

    /// The replication status of the running server.
    async fn link(&self) -> Result<Link>;

    /// Resolves when no server runs.
    async fn ended(&self);

    /// Stops the server, if it runs.
    async fn stop(&self, stop: Stop) -> Result<()>;

    /// The newest major version that is installed, if the data must be converted for it. A kind whose new versions read old
    /// data needs none of the three methods for upgrades.
    fn newer_version(&self) -> Option<u32> {
        None
    }

    /// Stops the primary's server, and converts a copy of its data to the [newer version](Self::newer_version). The data
    /// themselves stay as they are. Unless it `trusts_apps`, no code of apps may run with more rights than they have.
    async fn prepare_upgrade(&self, _trusts_apps: bool) -> Result<()> {
        Ok(())
    }

    /// Replaces the data by the converted copy, in one step. The other members [`copy`](Self::copy) them afterwards.
    async fn finish_upgrade(&self) -> Result<()> {
        Ok(())
    }
}

/// Manages the databases and users on a cluster's primary, from any host.
#[async_trait]
pub trait Databases: fmt::Debug + Send + Sync + 'static {
    /// Creates a database and its owner on the primary at `addr`. If they exist, only the password is set.
    async fn create(&self, addr: &str, database: &Database) -> Result<()>;

    /// Changes the password of a user, on the primary at `addr`, and closes the user's connections there.
    async fn set_password(&self, addr: &str, user: &str, password: &Secret) -> Result<()>;

    /// Deletes a database and its user on the primary at `addr`, also while they are in use. Succeeds if they do not exist.
    async fn remove(&self, addr: &str, name: &str, user: &str) -> Result<()>;
}

/// The identity of the member whose data are in `dir`, created at the first call. A member that loses its directory gets a new
/// identity, so no other member expects it to have data.
///
/// # Errors
///
/// [`Error::File`](crate::Error::File) when it can neither be read nor written.
pub fn identity(dir: &Path) -> Result<InstanceId> {
    let path = dir.join("id");
    let read = || match user_files::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let id = Uuid::new_v4().simple().to_string();
            user_files::create_dir_all(dir)?;
            let new = user_files::pin(&dir.join("id.new"))?;
            let _ = fs::remove_file(&new);
            let mut created = fs::File::create_new(&new)?;
            created.write_all(id.as_bytes())?;
            created.sync_all()?;
            fs::rename(&new, user_files::pin(&path)?)?;
            sync_parent(&path)?;
            Ok(id)
        }
        read => read,
    };
    let id = read().map_err(|source| file(&path, source))?;
    Ok(InstanceId::parse(id.trim())?)
}

/// A database and the user that owns it.
#[derive(Debug, Clone)]
pub struct Database {
    /// Its name.
    pub name: String,
    /// The user.
    pub user: String,
    /// The user's password.
    pub password: Secret,
}

/// How far a server has come in its primary's history of writes. Positions of one primary can be compared.
pub type Position = u64;

/// A server's replication status.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Link {
    /// It is a primary.
    Leads {
        /// No acknowledged write is after this position.
        position: Position,
        /// Its direct followers, each with the position that it has on disk.
        followers: BTreeMap<InstanceId, Position>,
    },
    /// It is a copy.
    Follows {
        /// Does it receive its upstream's writes?
        is_attached: bool,
    },
    /// It is a copy that receives or saves all of its upstream's data, or applies a backlog before it can attach. That may take any time.
    Copying,
    /// It is a copy that has received a write which it cannot apply. It does not take over, and is soon copied anew.
    Stalled,
}

/// How a server is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stop {
    /// After sending its last writes to the followers.
    Cleanly,
    /// At once: it must acknowledge nothing more.
    AtOnce,
}
