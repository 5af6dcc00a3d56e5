//! What an experiment showed, in sentences and as JSON.

use std::{collections::BTreeMap, fmt, time::Duration};

use flynn_controller::model::Time;
use serde_json::{Value, json};

use crate::{load, plan::Fault};

/// All durations count from the fault's beginning.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) fault: Fault,
    pub(crate) target: String,
    pub(crate) event: String,
    pub(crate) at: Time,
    pub(crate) lasted: Option<Duration>,
    /// Apps need the target, so failed requests are expected.
    pub(crate) may_fail: bool,
    pub(crate) noticed: Option<Duration>,
    pub(crate) capacity_back: Option<Duration>,
    /// When everything was as before, or the wait for that ended.
    pub(crate) recovered: Duration,
    /// The store, host, group, database, URL or check that had not recovered by then.
    pub(crate) not_recovered: Option<String>,
    /// The checks that worked before the fault, and whether they did during it.
    pub(crate) works: BTreeMap<String, bool>,
    pub(crate) before: load::Report,
    pub(crate) during: load::Report,
    pub(crate) after: load::Report,
}

impl Outcome {
    /// Did the platform withstand the fault?
    pub(crate) fn is_passed(&self) -> bool {
        (self.may_fail || self.during.failed == 0)
            && self.after.failed == 0
            && self.not_recovered.is_none()
    }

    pub(crate) fn to_json(&self) -> Value {
        let ms = |time: Duration| u64::try_from(time.as_millis()).ok();
        let requests = |it: &load::Report| {
            json!({
                "requests": it.requests, "failed": it.failed, "first_failure": it.first_failure,
                "median_ms": ms(it.median), "p99_ms": ms(it.p99), "slowest_ms": ms(it.slowest),
            })
        };
        json!({
            "fault": self.fault, "target": self.target, "at": self.at, "passed": self.is_passed(),
            "text": self.to_string(), "lasted_ms": self.lasted.map(ms), "noticed_ms": self.noticed.map(ms),
            "capacity_back_ms": self.capacity_back.map(ms), "recovered_ms": ms(self.recovered),
            "not_recovered": self.not_recovered, "works": self.works,
            "before": requests(&self.before), "during": requests(&self.during), "after": requests(&self.after),
        })
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            before,
            during,
            after,
            event,
            ..
        } = self;
        let verdict = if self.is_passed() { "passed" } else { "FAILED" };
        let at = self.at.to_string();
        write!(
            f,
            "{verdict}  {event} at {} UTC",
            at.get(11..19).unwrap_or(&at)
        )?;
        if let Some(lasted) = self.lasted {
            write!(f, ", for {} s", lasted.as_secs())?;
        }
        write!(
            f,
            "; {} of {} requests failed",
            thousands(during.failed),
            thousands(during.requests)
        )?;
        let mut lines = Vec::new();
        match (self.capacity_back, self.noticed) {
            _ if self.may_fail => {
                write!(f, ", and they waited for up to {}", time(during.slowest))?;
            }
            _ if self.fault == Fault::Parts => {}
            (Some(Duration::ZERO), _) => write!(f, "; no capacity was lost")?,
            (Some(back), noticed) => {
                write!(f, "; capacity was back after {}", time(back))?;
                lines.extend(noticed.map(|it| format!("The platform noticed after {}.", time(it))));
            }
            (None, _) => write!(f, "; capacity did not come back")?,
        }
        for (heading, works) in [("Still worked", true), ("No answer within 3 s", false)] {
            let names = self.works.iter().filter(|(_, it)| **it == works);
            let names: Vec<&str> = names.map(|(name, _)| name.as_str()).collect();
            if !names.is_empty() {
                lines.push(format!("{heading}: {}.", names.join(", ")));
            }
        }
        lines.push(format!(
            "A typical answer took {} before, {} during and {} after; the slowest took {}.",
            time(before.median),
            time(during.median),
            time(after.median),
            time(during.slowest)
        ));
        lines.extend(
            during
                .first_failure
                .iter()
                .map(|it| format!("The first failure: {it}")),
        );
        lines.extend(
            after
                .first_failure
                .iter()
                .map(|it| format!("Requests still failed afterwards: {it}")),
        );
        let recovered = time(self.recovered);
        lines.extend(
            self.not_recovered
                .iter()
                .map(|it| format!("After {recovered}, {it}: see `flynn doctor`.")),
        );
        f.write_str(".")?;
        lines
            .iter()
            .try_for_each(|line| write!(f, "\n        {line}"))
    }
}

/// The last line of a run.
pub(crate) fn summary(outcomes: &[Outcome], skipped: usize) -> String {
    let passed = outcomes.iter().filter(|it| it.is_passed()).count();
    let sum = |count: fn(&load::Report) -> u64| {
        thousands(outcomes.iter().map(|it| count(&it.during)).sum())
    };
    let mut text = format!(
        "{passed} of {} experiments passed; {} of {} requests failed during them",
        outcomes.len(),
        sum(|it| it.failed),
        sum(|it| it.requests)
    );
    if skipped > 0 {
        text += &format!("; {skipped} skipped");
    }
    text + "."
}

fn time(time: Duration) -> String {
    match time.as_millis() {
        ms @ ..1000 => format!("{ms} ms"),
        _ => format!("{:.1} s", time.as_secs_f64()),
    }
}

fn thousands(number: u64) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", thousands(number / 1000), number % 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome() -> Outcome {
        Outcome {
            fault: Fault::Gorilla,
            target: "host2".to_owned(),
            event: "host2 died".to_owned(),
            at: Time::parse("2026-12-26T14:03:07.5Z").unwrap(),
            lasted: Some(Duration::from_secs(10)),
            may_fail: false,
            noticed: None,
            capacity_back: Some(Duration::from_millis(3100)),
            recovered: Duration::from_secs(12),
            not_recovered: None,
            works: BTreeMap::new(),
            before: load::Report::default(),
            during: load::Report {
                requests: 12_400,
                ..load::Report::default()
            },
            after: load::Report::default(),
        }
    }

    #[test]
    fn the_first_line_says_all_that_a_manager_needs() {
        assert_eq!(
            outcome().to_string().lines().next().unwrap(),
            "passed  host2 died at 14:03:07 UTC, for 10 s; 0 of 12,400 requests failed; capacity was back after 3.1 s."
        );
    }

    #[test]
    fn a_failed_request_fails_the_experiment_unless_apps_need_the_target() {
        let mut outcome = outcome();
        outcome.during.failed = 1;
        assert!(outcome.to_string().starts_with("FAILED"));
        outcome.may_fail = true;
        assert!(outcome.is_passed());
        outcome.not_recovered = Some("host2 is not well".to_owned());
        assert!(!outcome.is_passed());
    }
}
