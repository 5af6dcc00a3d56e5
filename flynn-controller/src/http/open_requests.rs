//! Limits on the requests that are open at once.

use std::{collections::HashMap, net::IpAddr, sync::Arc};

use flynn_discovery::http::Failure;
use flynn_router::client_key;
use http::StatusCode;
use parking_lot::{Mutex, MutexGuard};

use crate::model::{Place, Rights};

/// Bounds the open requests of each account and team at one server, so that none takes all connections that a router has to it.
#[derive(Debug, Default)]
pub struct OpenRequests(Mutex<HashMap<Asker, Arc<()>>>);

/// Counts a request until its last clone is dropped.
#[derive(Debug, Clone)]
pub struct OpenRequest {
    _counts: [Arc<()>; 2],
}

#[derive(Debug, PartialEq, Eq, Hash)]
enum Asker {
    Account(String),
    /// The apps without a team count as one more team.
    Team(Option<String>),
    WithoutRole,
    /// A client whose token is being looked up, or who takes rights away while the account or its team is at the limit.
    Address(Option<IpAddr>),
}

impl OpenRequests {
    /// Counts one more request of the account with these rights.
    ///
    /// # Errors
    ///
    /// 429 if the account or its team has too many.
    pub fn add(&self, rights: &Rights) -> Result<OpenRequest, Failure> {
        let mut counts = self.counts();
        let mut count = |asker| Arc::clone(counts.entry(asker).or_default());
        let (name, grants) = (&rights.name, &rights.grants);
        let own = count(Asker::Account(name.clone()));
        // An account counts for its team with the fewest requests. Otherwise an admin could lock it out by giving it a role.
        let teams = grants.iter().map(|it| Asker::Team(it.place.team.clone()));
        let (team, most) = match teams.map(&mut count).min_by_key(Arc::strong_count) {
            _ if grants.iter().any(|it| it.place.is(&Place::CLUSTER)) => (Arc::default(), MAX_OPEN),
            Some(team) => (team, MAX_OPEN_OF_TEAM),
            None => (count(Asker::WithoutRole), MAX_OPEN_WITHOUT_ROLE),
        };
        let remedy = "requests open: end some, such as `flynn log -f` or uploads";
        if is_full(&own, MAX_OPEN) {
            return Err(too_many(format!("{name} has {MAX_OPEN} {remedy}")));
        }
        if is_full(&team, most) {
            return Err(too_many(format!(
                "{name} and others of the same team have {most} {remedy}"
            )));
        }
        Ok(OpenRequest {
            _counts: [own, team],
        })
    }

    /// Counts a request by its address instead of its account, until the result is dropped. Anybody can make the server look a token up.
    pub(super) fn add_unknown(&self, client: Option<IpAddr>) -> Option<Arc<()>> {
        let mut counts = self.counts();
        let count = Arc::clone(
            counts
                .entry(Asker::Address(client.map(client_key)))
                .or_default(),
        );
        (!is_full(&count, MAX_UNKNOWN)).then_some(count)
    }

    /// Each request holds a clone of the `Arc`s that count it.
    fn counts(&self) -> MutexGuard<'_, HashMap<Asker, Arc<()>>> {
        let mut counts = self.0.lock();
        counts.retain(|_, open| Arc::strong_count(open) > 1);
        counts
    }
}

/// The map has one clone of `count`, and the request that asks has another.
fn is_full(count: &Arc<()>, most: usize) -> bool {
    Arc::strong_count(count) > most + 1
}

pub(super) fn too_many(why: String) -> Failure {
    Failure::new(StatusCode::TOO_MANY_REQUESTS, "ratelimited", why)
}

/// How many requests and streams an account may have open at one server. A router has only 1024 connections to it.
const MAX_OPEN: usize = 256;
/// The same for all accounts of a team together, because its admin can make more accounts.
const MAX_OPEN_OF_TEAM: usize = 384;
/// How many all accounts without a role may have open together. An admin can take the roles away from the accounts that they made.
const MAX_OPEN_WITHOUT_ROLE: usize = 32;
/// How many tokens from one address are looked up at once.
const MAX_UNKNOWN: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Grant, Role};

    /// An account with a role in each of these teams; "" is the cluster.
    fn account(name: &str, teams: &[&str]) -> Rights {
        let grant = |team: &&str| Grant {
            role: Role::Viewer,
            place: Place {
                team: (!team.is_empty()).then(|| (*team).to_owned()),
                ..Place::CLUSTER
            },
        };
        Rights {
            name: name.to_owned(),
            grants: teams.iter().map(grant).collect(),
            scope: None,
        }
    }

    #[test]
    fn the_open_requests_of_one_account_are_bounded() {
        let (open, eve) = (OpenRequests::default(), account("eve", &["red"]));
        let mut held: Vec<_> = std::iter::from_fn(|| open.add(&eve).ok()).collect();
        assert_eq!(held.len(), MAX_OPEN);
        assert!(open.add(&account("bob", &["red"])).is_ok());
        held.pop();
        assert!(open.add(&eve).is_ok());
    }

    #[test]
    fn the_accounts_of_one_team_lock_no_others_out() {
        let (open, mut held) = (OpenRequests::default(), Vec::new());
        for teams in [&["red"][..], &[]] {
            for number in 0..5 {
                let eve = account(&format!("eve{}{number}", teams.len()), teams);
                held.extend(std::iter::from_fn(|| open.add(&eve).ok()));
            }
        }
        assert_eq!(held.len(), MAX_OPEN_OF_TEAM + MAX_OPEN_WITHOUT_ROLE);
        for teams in [&["blue"][..], &["red", "blue"], &[""]] {
            assert!(open.add(&account("bob", teams)).is_ok(), "{teams:?}");
        }
    }

    #[test]
    fn the_tokens_of_one_address_are_not_all_looked_up_at_once() {
        let (open, stranger) = (OpenRequests::default(), Some([203, 0, 113, 9].into()));
        let held: Vec<_> = std::iter::from_fn(|| open.add_unknown(stranger)).collect();
        assert_eq!(held.len(), MAX_UNKNOWN);
        assert!(open.add_unknown(Some([203, 0, 113, 10].into())).is_some());
    }
}
