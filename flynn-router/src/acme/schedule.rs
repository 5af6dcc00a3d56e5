//! When to obtain, renew or retry a certificate. Pure: no clock, no store, no network.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use instant_acme::ChallengeType;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{PrivateKey, dns_check::DnsTarget};

/// The ACME state of one route. It is stored, so that the next worker can continue.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The id of the certificate that was obtained last. The route may have had another one before.
    pub(super) certificate: Option<String>,
    pub(super) order: Option<PresentOrder>,
    /// Refusals since the last certificate was obtained.
    pub(super) failures: u32,
    /// No attempt is made before this time: the authority locks out accounts that fail too often.
    pub(super) retry_at: Option<Timestamp>,
    /// The time of the last failure, if that was a refusal: only then can the owner of the route fix the cause.
    pub(super) failed_at: Option<Timestamp>,
    /// The directory URL of the authority that this record is about.
    pub(super) directory: String,
    /// The last failure was a refusal, and the domain did not resolve to the routers.
    pub(super) led_elsewhere: bool,
    pub(super) renewal: Renewal,
}

/// An order that is under way.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PresentOrder {
    pub(super) url: String,
    /// The private key of the ordered certificate.
    #[serde(with = "pem")]
    pub(super) key: PrivateKey,
}

/// What the authority said of renewing the certificate (RFC 9773).
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Renewal {
    /// The time to renew, if the authority suggests one.
    pub(super) at: Option<Timestamp>,
    /// When to ask for renewal information again.
    pub(super) ask_at: Option<Timestamp>,
}

impl Renewal {
    /// Ask this often: an authority that must revoke certificates announces that through renewal information.
    pub(super) const ASK_EVERY: Duration = Duration::from_secs(6 * 3600);

    /// When to ask again, if the authority suggests this `wait`. That is zero if it names a time that is past by our clock.
    pub(super) fn next_ask(now: Timestamp, wait: Duration) -> Timestamp {
        const SHORTEST: Duration = Duration::from_secs(60);
        now + wait.clamp(SHORTEST, Self::ASK_EVERY)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Wait(Timestamp),
    AskAboutRenewal,
    Obtain,
}

/// The kind of a failure, which decides the wait before the next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The authority refused the order, and counts that against its limits.
    Refused,
    /// A rate limit of the authority was hit.
    TooOften,
    /// The authority did not answer.
    Unreachable,
    /// The authority rejected the nonce, and expects a prompt retry.
    Hurried,
}

impl Record {
    /// The wait after all challenge types were refused once. Let's Encrypt blocks a name after five failures in an hour.
    const FIRST_WAIT: Duration = Duration::from_secs(30 * 60);
    /// The longest wait after a certificate was obtained. No other wait is longer.
    const MAX_WAIT: SignedDuration = SignedDuration::from_hours(48);

    /// The next step. `validity` belongs to the certificate that was obtained, if the route still has it.
    pub(super) fn next(&self, now: Timestamp, validity: Option<(Timestamp, Timestamp)>) -> Step {
        let Some((begin, end)) = validity else {
            return Step::Obtain;
        };
        let two_thirds = begin + end.duration_since(begin) * 2 / 3;
        let renew_at = self.renewal.at.unwrap_or(two_thirds);
        let ask_at = self.renewal.ask_at.unwrap_or(now);
        if renew_at <= now {
            Step::Obtain
        } else if ask_at <= now {
            Step::AskAboutRenewal
        } else {
            Step::Wait(renew_at.min(ask_at))
        }
    }

    /// May an attempt be made now?
    ///
    /// A change of the route after a refusal shortens the wait, because the owner may have fixed the cause. It ends the wait only after
    /// the first refusals: all routes share the rate limits of one account.
    pub(super) fn may_ask(
        &self,
        now: Timestamp,
        target: &DnsTarget,
        changed_at: Option<Timestamp>,
    ) -> bool {
        const FIRST_REFUSALS: u32 = 2;
        let is_changed = self.failed_at.is_some_and(|at| {
            changed_at > Some(at)
                && (self.failures <= FIRST_REFUSALS || at + Self::FIRST_WAIT <= now)
        });
        // A time too far ahead was written by a wrong clock.
        let is_over = |at: Timestamp| at <= now || at.duration_since(now) > Self::MAX_WAIT * 2;
        let has_waited = is_changed || self.retry_at.is_none_or(is_over);
        match target {
            DnsTarget::Here => has_waited || self.led_elsewhere,
            DnsTarget::Elsewhere(_) => has_waited,
            DnsTarget::Nowhere => false,
        }
    }

    /// The challenge type to use. It changes after each failure, because one port may be closed.
    pub(super) fn way(&self, ways: &[ChallengeType]) -> Option<ChallengeType> {
        let turn = usize::try_from(self.failures)
            .ok()?
            .checked_rem(ways.len())?;
        ways.get(turn).cloned()
    }

    /// The record after a certificate with this id and lifetime was obtained.
    ///
    /// The next order always has to wait: with a wrong clock, every new certificate would look expired.
    pub(super) fn obtained(now: Timestamp, id: String, life: SignedDuration) -> Self {
        Self {
            certificate: Some(id),
            retry_at: now.checked_add((life / 50).min(Self::MAX_WAIT)).ok(),
            ..Self::default()
        }
    }

    /// Records a failure. `ways` is the number of challenge types that are tried in turn.
    pub(super) fn failed(&mut self, now: Timestamp, fault: Fault, target: &DnsTarget, ways: usize) {
        const LONGEST: Duration = Duration::from_secs(12 * 3600);
        const UNREACHABLE: Duration = Duration::from_secs(60);
        const HURRIED: Duration = Duration::from_secs(5);
        const TOO_OFTEN: Duration = Duration::from_secs(3 * 3600);
        let wait = match fault {
            Fault::Unreachable => UNREACHABLE,
            Fault::Hurried => HURRIED,
            Fault::TooOften => {
                self.order = None;
                TOO_OFTEN
            }
            Fault::Refused => {
                self.order = None;
                self.failures = self.failures.saturating_add(1);
                let ways = u32::try_from(ways.max(1)).unwrap_or(u32::MAX);
                match (self.failures / ways, self.failures % ways) {
                    (round, 0) => Self::FIRST_WAIT
                        .saturating_mul(1 << round.saturating_sub(1).min(10))
                        .min(LONGEST),
                    _ => Duration::ZERO,
                }
            }
        };
        self.retry_at = Some(now + wait);
        let is_refused = fault == Fault::Refused;
        self.failed_at = is_refused.then_some(now);
        self.led_elsewhere = is_refused && *target != DnsTarget::Here;
    }
}

/// Limits the attempts of each team or `parent_ref`, because all routes share the limits of one account.
///
/// The backoff of a [`Record`] is not enough: a new route begins without one.
#[derive(Default)]
pub(super) struct Budgets {
    /// When each owner's budget is full again. A full budget has no entry.
    full_at: HashMap<String, Instant>,
}

impl Budgets {
    /// Let's Encrypt allows an account 300 orders at once, and 100 more each hour. An owner gets about a third of both.
    const BURST: u32 = 100;
    /// The time in which an owner earns one more attempt.
    pub(super) const REFILL: Duration = Duration::from_secs(120);

    /// Counts an attempt, or returns `false` if `owner` has to wait. Routes without an owner are the operator's, and never wait.
    pub(super) fn try_spend(&mut self, owner: &str, now: Instant) -> bool {
        if owner.is_empty() {
            return true;
        }
        self.full_at.retain(|_, at| *at > now);
        let full_at = self.full_at.entry(owner.to_owned()).or_insert(now);
        let is_allowed = *full_at + Self::REFILL <= now + Self::REFILL * Self::BURST;
        if is_allowed {
            *full_at += Self::REFILL;
        }
        is_allowed
    }
}

/// The challenge types to try. A wildcard needs the DNS challenge, and so the operator's DNS command.
pub(super) fn ways(is_wildcard: bool, has_dns: bool) -> &'static [ChallengeType] {
    match (is_wildcard, has_dns) {
        (false, _) => &[ChallengeType::Http01, ChallengeType::TlsAlpn01],
        (true, true) => &[ChallengeType::Dns01],
        (true, false) => &[],
    }
}

mod pem {
    use serde::{Deserialize as _, Deserializer, Serializer};

    use crate::PrivateKey;

    pub(super) fn serialize<S: Serializer>(key: &PrivateKey, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(key.expose())
    }

    pub(super) fn deserialize<'d, D: Deserializer<'d>>(from: D) -> Result<PrivateKey, D::Error> {
        String::deserialize(from).map(PrivateKey::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3600;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + seconds).unwrap()
    }

    #[test]
    fn a_certificate_is_renewed_at_two_thirds_of_its_life_or_when_the_authority_says() {
        let validity = Some((at(0), at(90 * HOUR)));
        let mut record = Record::default();
        assert_eq!(record.next(at(0), None), Step::Obtain);
        assert_eq!(record.next(at(HOUR), validity), Step::AskAboutRenewal);
        record.renewal.ask_at = Some(at(100 * HOUR));
        let wait = Step::Wait(at(60 * HOUR));
        assert_eq!(record.next(at(HOUR), validity), wait);
        assert_eq!(record.next(at(60 * HOUR), validity), Step::Obtain);
        record.renewal.at = Some(at(2 * HOUR));
        assert_eq!(record.next(at(HOUR), validity), Step::Wait(at(2 * HOUR)));
        assert_eq!(record.next(at(2 * HOUR), validity), Step::Obtain);
    }

    #[test]
    fn the_wait_for_renewal_information_has_both_bounds() {
        assert_eq!(Renewal::next_ask(at(0), Duration::ZERO), at(60));
        assert_eq!(Renewal::next_ask(at(0), Duration::MAX), at(6 * HOUR));
    }

    #[test]
    fn a_wrong_clock_does_not_use_up_what_the_authority_gives() {
        let life = SignedDuration::from_hours(90 * 24);
        let record = Record::obtained(at(0), "x".to_owned(), life);
        let past = (at(-100 * 24 * HOUR), at(-10 * 24 * HOUR));
        assert_eq!(record.next(at(0), Some(past)), Step::Obtain);
        // Authorities that are well known give five for one name in a week.
        assert!(!record.may_ask(at(24 * HOUR), &DnsTarget::Here, None));
        assert!(record.may_ask(at(60 * 24 * HOUR), &DnsTarget::Here, None));
    }

    #[test]
    fn a_clock_that_was_a_year_ahead_holds_up_no_renewal() {
        let mut record = Record::default();
        record.failed(at(365 * 24 * HOUR), Fault::Unreachable, &DnsTarget::Here, 2);
        assert!(record.may_ask(at(0), &DnsTarget::Here, None));
        // The wait after a long-lived certificate is not taken for such a clock's.
        let life = SignedDuration::from_hours(3650 * 24);
        let record = Record::obtained(at(0), "x".to_owned(), life);
        assert!(!record.may_ask(at(0), &DnsTarget::Here, None));
    }

    #[test]
    fn all_ways_are_tried_at_once_and_then_less_and_less_often() {
        let both = ways(false, false);
        let mut record = Record::default();
        let mut now = at(0);
        let mut tried = Vec::new();
        while now < at(100 * HOUR) {
            tried.push((
                now.as_second() - at(0).as_second(),
                record.way(both).unwrap(),
            ));
            record.failed(now, Fault::Refused, &DnsTarget::Here, both.len());
            assert!(record.may_ask(record.retry_at.unwrap(), &DnsTarget::Here, None));
            now = record.retry_at.unwrap();
        }
        // Never more than four in an hour, and still twice a day in the end.
        for window in tried.windows(5) {
            assert!(window[4].0 - window[0].0 > HOUR, "{tried:?}");
        }
        let (before, last) = (&tried[tried.len() - 3], &tried[tried.len() - 1]);
        assert_eq!(last.0 - before.0, 12 * HOUR);
        assert_eq!(tried[0], (0, ChallengeType::Http01));
        assert_eq!(tried[1], (0, ChallengeType::TlsAlpn01));
    }

    #[test]
    fn a_name_that_begins_to_lead_here_is_tried_at_once_and_only_once() {
        let elsewhere = DnsTarget::Elsewhere("192.0.2.1".to_owned());
        let mut record = Record::default();
        assert!(!record.may_ask(at(0), &DnsTarget::Nowhere, None));
        assert!(record.may_ask(at(0), &elsewhere, None));
        record.failed(at(0), Fault::Refused, &elsewhere, 1);
        assert!(!record.may_ask(at(60), &elsewhere, None));
        assert!(record.may_ask(at(60), &DnsTarget::Here, None));
        record.failed(at(60), Fault::Refused, &DnsTarget::Here, 1);
        assert!(!record.may_ask(at(120), &DnsTarget::Here, None));
    }

    #[test]
    fn whoever_changes_the_route_does_not_wait() {
        let mut record = Record::default();
        for _ in 0..2 {
            record.failed(at(10), Fault::Refused, &DnsTarget::Here, 2);
        }
        let may_ask = |changed_at| record.may_ask(at(60), &DnsTarget::Here, changed_at);
        assert!(!may_ask(None) && !may_ask(Some(at(9))) && may_ask(Some(at(20))));
    }

    #[test]
    fn whoever_keeps_changing_the_route_waits_half_an_hour() {
        let mut record = Record::default();
        for _ in 0..10 {
            record.failed(at(0), Fault::Refused, &DnsTarget::Here, 2);
        }
        let may_ask = |now, changed_at| record.may_ask(now, &DnsTarget::Here, changed_at);
        assert!(!may_ask(at(60), Some(at(20))));
        assert!(may_ask(at(HOUR / 2), Some(at(20))));
        assert!(!may_ask(at(HOUR / 2), None));
    }

    #[test]
    fn nothing_shortens_the_wait_after_a_rate_limit() {
        let elsewhere = DnsTarget::Elsewhere("192.0.2.1".to_owned());
        let mut record = Record::default();
        record.failed(at(0), Fault::TooOften, &elsewhere, 2);
        assert!(!record.may_ask(at(2 * HOUR), &elsewhere, Some(at(20))));
        assert!(!record.may_ask(at(2 * HOUR), &DnsTarget::Here, None));
        assert!(record.may_ask(at(3 * HOUR), &DnsTarget::Here, None));
    }

    #[test]
    fn an_authority_that_does_not_answer_finds_the_order_as_it_was() {
        let order = PresentOrder {
            url: "x".to_owned(),
            key: PrivateKey::new("y"),
        };
        let mut record = Record {
            order: Some(order),
            ..Record::default()
        };
        record.failed(at(0), Fault::Unreachable, &DnsTarget::Here, 1);
        assert!(record.order.is_some() && record.failures == 0);
        assert!(!record.may_ask(at(0), &DnsTarget::Here, None));
        record.failed(at(0), Fault::TooOften, &DnsTarget::Here, 1);
        assert!(record.order.is_none() && !record.may_ask(at(2 * HOUR), &DnsTarget::Here, None));
    }

    #[test]
    fn an_owner_gets_many_attempts_at_once_and_then_one_at_a_time() {
        let (mut budgets, begin) = (Budgets::default(), tokio::time::Instant::now().into_std());
        let mut spend_all = |owner: &str, seconds: u64| {
            let now = begin + Duration::from_secs(seconds);
            (0..1000).filter(|_| budgets.try_spend(owner, now)).count()
        };
        assert_eq!(spend_all("a", 0), 100);
        assert_eq!(spend_all("a", 119), 0);
        assert_eq!(spend_all("b", 119), 100);
        assert_eq!(spend_all("", 119), 1000);
        assert_eq!(spend_all("a", 120), 1);
        assert_eq!(spend_all("a", 86_400), 100);
    }

    #[test]
    fn a_wildcard_is_proven_by_dns_only() {
        assert_eq!(Record::default().way(ways(true, false)), None);
        assert_eq!(ways(true, true), [ChallengeType::Dns01]);
    }
}
