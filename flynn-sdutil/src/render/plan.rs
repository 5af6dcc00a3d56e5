//! Decides when to render, install and reload the file. Pure.

use std::{collections::BTreeSet, time::Duration};

use minijinja::Value;

use super::template::{Known, Template, Topic};
use crate::Result;

/// Decides when the file is rendered, installed and reloaded. Times count from the start of the process.
#[derive(Debug)]
pub(crate) struct Plan {
    template: Template,
    every: Duration,
    /// The topics that the last rendering used.
    asked: BTreeSet<Topic>,
    /// Answers to `asked`.
    known: Known,
    /// What the file holds.
    installed: Option<String>,
    /// Has the program read what the file holds?
    is_loaded: bool,
    /// When to look again; `None`: when something changes.
    due: Option<Duration>,
    /// Changes wait until this time, which limits the rate of reloads.
    not_before: Duration,
}

/// What to do next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Check this text and replace the file with it.
    Install(String),
    /// Tell the program to read the file.
    Reload,
    /// Nothing is to do: the file and the program are up to date.
    Rest,
    /// Wait for an answer, or until this time.
    Wait(Option<Duration>),
}

impl Plan {
    /// When something that failed is tried again, if nothing changes before.
    pub(crate) const RETRY: Duration = Duration::from_secs(10);

    /// A plan for a file that holds `installed`, which the program may have read already.
    pub(crate) fn new(
        template: Template,
        every: Duration,
        installed: Option<String>,
        is_loaded: bool,
    ) -> Self {
        Self {
            template,
            every,
            asked: BTreeSet::new(),
            known: Known::new(),
            installed,
            is_loaded,
            due: Some(Duration::ZERO),
            not_before: Duration::ZERO,
        }
    }

    /// What must be followed to keep the file up to date.
    pub(crate) fn asked(&self) -> &BTreeSet<Topic> {
        &self.asked
    }

    /// What to do now.
    ///
    /// # Errors
    ///
    /// [`Error::Template`](crate::Error::Template) when the template cannot be rendered with what is known.
    pub(crate) fn next(&mut self, now: Duration) -> Result<Action> {
        if self.due.is_none_or(|due| now < due) {
            return Ok(Action::Wait(self.due));
        }
        let rendered = self.template.render(&self.known);
        self.known.retain(|topic, _| rendered.asked.contains(topic));
        self.asked = rendered.asked;
        if self.known.len() < self.asked.len() {
            self.due = None;
            return Ok(Action::Wait(None));
        }
        let text = rendered.text?;
        if self.installed.as_ref() != Some(&text) {
            return Ok(Action::Install(text));
        }
        if !self.is_loaded {
            return Ok(Action::Reload);
        }
        self.due = None;
        Ok(Action::Rest)
    }

    /// An answer has come, or has changed.
    pub(crate) fn learn(&mut self, now: Duration, topic: Topic, answer: Value) {
        self.known.insert(topic, answer);
        let soon = now.max(self.not_before);
        self.due = Some(self.due.map_or(soon, |due| due.min(soon)));
    }

    /// The file holds `text` now.
    pub(crate) fn installed(&mut self, now: Duration, text: String) {
        self.installed = Some(text);
        self.is_loaded = false;
        self.not_before = now + self.every;
    }

    /// The program has read the file.
    pub(crate) fn reloaded(&mut self, now: Duration) {
        self.is_loaded = true;
        self.not_before = now + self.every;
    }

    /// The last action failed.
    pub(crate) fn failed(&mut self, now: Duration) {
        self.not_before = now + self.every;
        self.due = Some(now + Self::RETRY);
    }
}

#[cfg(test)]
mod tests {
    use flynn_discovery::ServiceName;

    use super::*;

    const EVERY: Duration = Duration::from_secs(2);

    fn plan(installed: Option<&str>, is_loaded: bool) -> Plan {
        let source = "{{ service('web')|join(' ') }}".to_owned();
        let template = Template::parse("test", source).unwrap();
        Plan::new(template, EVERY, installed.map(str::to_owned), is_loaded)
    }

    fn learn(plan: &mut Plan, now: Duration, instances: &[&str]) {
        let web = Topic::Service(ServiceName::parse("web").unwrap());
        plan.learn(now, web, instances.iter().copied().collect());
    }

    fn install(text: &str) -> Action {
        Action::Install(text.to_owned())
    }

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn nothing_is_written_before_all_answers_are_there() {
        let mut plan = plan(None, true);
        assert_eq!(plan.next(s(0)).unwrap(), Action::Wait(None));
        assert_eq!(plan.asked().len(), 1);
        learn(&mut plan, s(1), &["a"]);
        assert_eq!(plan.next(s(1)).unwrap(), install("a"));
        plan.installed(s(1), "a".to_owned());
        assert_eq!(plan.next(s(1)).unwrap(), Action::Reload);
        plan.reloaded(s(1));
        assert_eq!(plan.next(s(1)).unwrap(), Action::Rest);
        assert_eq!(plan.next(s(9)).unwrap(), Action::Wait(None));
    }

    #[test]
    fn a_burst_of_changes_is_one_reload_with_the_last_of_them() {
        let mut plan = plan(Some("a"), true);
        plan.next(s(0)).unwrap();
        learn(&mut plan, s(0), &["a", "b"]);
        assert_eq!(plan.next(s(0)).unwrap(), install("a b"));
        plan.installed(s(0), "a b".to_owned());
        plan.reloaded(s(0));
        assert_eq!(plan.next(s(0)).unwrap(), Action::Rest);
        learn(&mut plan, s(1), &["b"]);
        assert_eq!(plan.next(s(1)).unwrap(), Action::Wait(Some(EVERY)));
        learn(&mut plan, s(1), &["b", "c"]);
        assert_eq!(plan.next(s(2)).unwrap(), install("b c"));
    }

    #[test]
    fn a_change_that_does_not_show_replaces_nothing() {
        let mut plan = plan(Some("a"), true);
        plan.next(s(0)).unwrap();
        learn(&mut plan, s(0), &["a"]);
        assert_eq!(plan.next(s(0)).unwrap(), Action::Rest);
    }

    #[test]
    fn a_file_that_nobody_may_have_read_is_reloaded() {
        let mut plan = plan(Some("a"), false);
        plan.next(s(0)).unwrap();
        learn(&mut plan, s(0), &["a"]);
        assert_eq!(plan.next(s(0)).unwrap(), Action::Reload);
    }

    #[test]
    fn what_failed_is_tried_again_later_or_after_a_change() {
        let mut plan = plan(Some("a"), true);
        plan.next(s(0)).unwrap();
        learn(&mut plan, s(0), &["bad"]);
        assert_eq!(plan.next(s(0)).unwrap(), install("bad"));
        plan.failed(s(0));
        assert_eq!(plan.next(s(0)).unwrap(), Action::Wait(Some(Plan::RETRY)));
        assert_eq!(plan.next(Plan::RETRY).unwrap(), install("bad"));
        plan.failed(s(10));
        learn(&mut plan, s(11), &["a"]);
        assert_eq!(plan.next(s(11)).unwrap(), Action::Wait(Some(s(12))));
        assert_eq!(plan.next(s(12)).unwrap(), Action::Rest);
    }
}
