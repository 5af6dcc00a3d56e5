//! Clients of each kind of database, as apps are.

use std::{collections::BTreeSet, time::Duration};

use bson::{Bson, doc};
use flynn_appliance::{Database, Databases, MariadbDatabases, MongodbDatabases, PostgresDatabases};
use flynn_discovery::http::Secret;
use mysql_async::{Conn, OptsBuilder, prelude::Queryable as _};
use redis::{
    AsyncConnectionConfig, IntoConnectionInfo as _, RedisConnectionInfo,
    aio::MultiplexedConnection, cmd,
};
use tokio::time::timeout;
use tokio_postgres::{NoTls, SimpleQueryMessage};

use crate::{hosts::SECRET, mongodb::UNAUTHORIZED, postgres::DEADLINE, wire::Wire};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Postgres,
    Mariadb,
    Redis,
    Mongodb,
}

/// A connection to one host, in whose database there are numbers.
pub(crate) enum Client {
    Postgres(tokio_postgres::Client),
    Mariadb(Conn),
    Redis(MultiplexedConnection),
    Mongodb(Wire),
}

const PASSWORD: &str = "the password of the shop";

impl Kind {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Mariadb => "mariadb",
            Self::Redis => "redis",
            Self::Mongodb => "mongodb",
        }
    }

    /// How long before its end a primary may have acknowledged what is lost with it.
    pub(crate) const fn may_lose(self) -> Duration {
        match self {
            Self::Postgres | Self::Mariadb | Self::Mongodb => Duration::ZERO,
            Self::Redis => Duration::from_secs(2),
        }
    }

    /// Makes a database with its user on this host, if that is the primary.
    pub(crate) async fn create(self, address: &str) -> Option<()> {
        let secret = Secret::new(SECRET);
        let shop = Database {
            name: "shop".to_owned(),
            user: "shop".to_owned(),
            password: Secret::new(PASSWORD),
        };
        let table = "CREATE TABLE IF NOT EXISTS sales (number bigint PRIMARY KEY)";
        let made = match self {
            Self::Postgres => {
                let addr = format!("{address}:5432");
                PostgresDatabases::new(secret).create(&addr, &shop).await
            }
            Self::Mariadb => {
                let addr = format!("{address}:3306");
                MariadbDatabases::new(secret).create(&addr, &shop).await
            }
            Self::Redis => Ok(()),
            Self::Mongodb => {
                let addr = format!("{address}:27017");
                MongodbDatabases::new(secret).create(&addr, &shop).await
            }
        };
        made.ok()?;
        match self.connect(address).await? {
            Client::Postgres(client) => client.batch_execute(table).await.ok(),
            Client::Mariadb(mut client) => client.query_drop(table).await.ok(),
            mut client @ Client::Redis(_) => client.write(0).await.ok(),
            Client::Mongodb(_) => Some(()),
        }
    }

    pub(crate) async fn connect(self, address: &str) -> Option<Client> {
        self.connect_within(address, DEADLINE, DEADLINE).await
    }

    /// The same for a host that may be cut off or frozen, which must not hold up its client.
    pub(crate) async fn connect_or_give_up(self, address: &str) -> Option<Client> {
        let (login, redis_answer) = (Duration::from_secs(2), Duration::from_millis(500));
        self.connect_within(address, login, redis_answer).await
    }

    async fn connect_within(
        self,
        address: &str,
        login: Duration,
        redis_answer: Duration,
    ) -> Option<Client> {
        let connecting = async {
            Some(match self {
                Self::Postgres => {
                    let config =
                        format!("host={address} user=shop password='{PASSWORD}' dbname=shop");
                    let (client, connection) =
                        tokio_postgres::connect(&config, NoTls).await.ok()?;
                    tokio::spawn(connection);
                    Client::Postgres(client)
                }
                Self::Mariadb => {
                    let options = OptsBuilder::default()
                        .ip_or_hostname(address)
                        .user(Some("shop"))
                        .pass(Some(PASSWORD))
                        .db_name(Some("shop"))
                        .prefer_socket(false);
                    Client::Mariadb(Conn::new(options).await.ok()?)
                }
                Self::Mongodb => {
                    let addr = format!("{address}:27017");
                    Client::Mongodb(Wire::open(&addr, "shop", "shop", PASSWORD).await.ok()?)
                }
                Self::Redis => {
                    let info = (address, 6379).into_connection_info().ok()?;
                    let user = RedisConnectionInfo::default();
                    let user = user.set_username("flynn").set_password(SECRET);
                    let client = redis::Client::open(info.set_redis_settings(user)).ok()?;
                    let config = AsyncConnectionConfig::new()
                        .set_connection_timeout(Some(login))
                        .set_response_timeout(Some(redis_answer));
                    let opened = client.get_multiplexed_async_connection_with_config(&config);
                    Client::Redis(opened.await.ok()?)
                }
            })
        };
        timeout(login, connecting).await.ok()?
    }
}

impl Client {
    /// Writes a number; if that fails, the error says whether the connection is lost.
    pub(crate) async fn write(&mut self, number: u64) -> Result<(), bool> {
        let insert = format!("INSERT INTO sales VALUES ({number})");
        match self {
            Self::Postgres(client) => {
                let written = client.batch_execute(&insert).await;
                written.map_err(|error| error.is_closed())
            }
            Self::Mariadb(client) => {
                let written = client.query_drop(&insert).await;
                written.map_err(|error| !matches!(error, mysql_async::Error::Server(_)))
            }
            // With the server's default write concern.
            Self::Mongodb(client) => {
                let insert =
                    doc! { "insert": "sales", "documents": [{ "_id": number.cast_signed() }] };
                let answer = client.run("shop", insert).await.map_err(|_| true)?;
                // A copy that rolls back to before its user was made logs the user out.
                answer.map(drop).map_err(|it| Some(it.code) == UNAUTHORIZED)
            }
            Self::Redis(client) => {
                let written = cmd("SADD")
                    .arg("sales")
                    .arg(number)
                    .exec_async(client)
                    .await;
                written.map_err(|error| error.is_io_error())
            }
        }
    }

    /// All numbers, unless the host is too busy to answer.
    pub(crate) async fn numbers(&mut self) -> Option<BTreeSet<u64>> {
        let all = "SELECT number FROM sales";
        match self {
            Self::Postgres(client) => {
                let rows = client.simple_query(all).await.ok()?;
                let numbers = rows.iter().filter_map(|row| match row {
                    SimpleQueryMessage::Row(row) => row.get(0)?.parse().ok(),
                    _ => None,
                });
                Some(numbers.collect())
            }
            Self::Mariadb(client) => {
                let numbers: Vec<u64> = client.query(all).await.ok()?;
                Some(numbers.into_iter().collect())
            }
            Self::Mongodb(client) => {
                let all = doc! { "distinct": "sales", "key": "_id" };
                let all = client.run("shop", all).await.ok()?.ok()?;
                let numbers = all.get_array("values").ok()?.iter();
                let numbers = numbers.filter_map(Bson::as_i64);
                Some(numbers.map(i64::cast_unsigned).collect())
            }
            Self::Redis(client) => {
                let numbers = cmd("SMEMBERS").arg("sales").query_async(client).await;
                numbers.ok()
            }
        }
    }
}
