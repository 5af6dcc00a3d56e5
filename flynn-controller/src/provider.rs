//! What travels between the controller and a provider: a service that makes databases for apps.
//!
//! ```text
//! POST   <url>                        NewDatabase → Database
//! GET    <url>?id=…&key=…             → DatabaseStatus
//! DELETE <url>?id=…&key=…             deletes it; an absent one is deleted already
//! POST   <url>/rewind?id=…&key=…      Rewind → Rewound      restores it to an earlier time
//! POST   <url>/rotate?id=…&key=…      Rotation → Database   changes its password
//! POST   <url>/failover?id=…&key=…    → Primary             makes another server its primary
//! POST   <url>/upgrade?id=…&key=…     Upgrade → Upgraded    converts it to a new major version
//! ```
//!
//! A success has the status 200. The providers of the original Flynn work, too: they only make and delete, and do not look
//! at keys.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::model::{Env, Time};

/// The host in the URL of the cell's own providers. Behind `discovery://datastores/postgres` is the path `/databases` of
/// each instance of the service `datastores-postgres`.
pub const SERVICE: &str = "datastores";

/// The role that the cell's own providers have in their certificates.
pub const ROLE: &str = "datastores";

/// A database that is wanted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NewDatabase {
    /// The controller may ask again, because an answer was lost: the same key stands for the same database.
    pub key: String,
    /// What people call it, such as `shop-postgres`: no other database of the cluster has this name.
    pub name: String,
    /// What the user wants of it.
    #[serde(flatten)]
    pub config: Config,
}

/// What a user can want of a database.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Config {
    /// How many servers have its data; the provider chooses if nobody says.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<u32>,
    /// What only this provider knows.
    #[serde(flatten)]
    pub others: Map<String, Value>,
}

/// A database that a provider has made.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Database {
    /// What the provider knows it by.
    pub id: String,
    /// The variables with which an app finds it, such as `DATABASE_URL`.
    pub env: Env,
}

/// Which database is meant.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseId {
    /// Its [`Database::id`]; empty if the controller never got it.
    pub id: String,
    /// Its [`NewDatabase::key`], which counts if there is no id.
    pub key: String,
}

/// How a database is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseStatus {
    /// When the newest of those backups was made that were restored on trial, with all that they should hold.
    pub backup_at: Option<Time>,
    /// Is one of its servers the primary, and takes writes? `None` if the provider does not know.
    pub has_primary: Option<bool>,
    /// Has it all the copies that it should have? `None` if the provider does not know.
    pub has_copies: Option<bool>,
}

/// A change of a database's password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// Counts the changes from 1. The controller may ask again: the same number stands for the same password.
    pub number: u32,
}
