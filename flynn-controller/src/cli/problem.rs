//! Something that is not as it should be, and what to do about it.

use serde::Serialize;

use super::{
    context::Context,
    output::{indented, red, yellow},
};
use crate::model::{Alert, Time};

/// Something that is not as it should be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Problem {
    /// What is wrong, and why.
    pub(super) cause: String,
    /// What the job wrote last, if that may tell more.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) output: Vec<String>,
    /// The command that mends it, or leads there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) command: Option<String>,
    /// It may end by itself.
    pub(super) is_under_way: bool,
}

impl Problem {
    pub(super) fn new(cause: impl Into<String>) -> Self {
        Self {
            cause: cause.into(),
            output: Vec::new(),
            command: None,
            is_under_way: false,
        }
    }

    /// Marks the problem as under way, if it began less than ten minutes ago.
    pub(super) fn since(mut self, began: Option<Time>) -> Self {
        const PATIENCE_MS: u64 = 10 * 60 * 1000;
        let began = began.map_or(0, Time::as_millis);
        self.is_under_way = Time::now().as_millis().saturating_sub(began) < PATIENCE_MS;
        self
    }

    pub(super) fn try_command(mut self, command: impl Into<String>) -> Self {
        self.command = Some(command.into());
        self
    }

    /// The cause, what the job wrote, and the command, which stays whole so that it can be copied.
    pub(super) fn text(&self) -> String {
        let cause = indented(&self.cause, 2);
        let mark = if self.is_under_way { yellow } else { red };
        let mut text = format!("{}{}", mark("!"), &cause[1..]);
        for line in &self.output {
            text.push_str(&format!("\n    | {line}"));
        }
        if let Some(command) = &self.command {
            text.push_str(&format!("\n    $ {command}"));
        }
        text
    }
}

impl From<Alert> for Problem {
    fn from(alert: Alert) -> Self {
        Self {
            command: alert.command,
            ..Self::new(alert.text)
        }
    }
}

/// Makes the commands of these problems go to the cluster that has them.
pub(super) fn name_cluster(problems: &mut [Problem], context: &Context) {
    // Once for all: finding the cluster runs git, and the doctor may have hundreds of problems.
    let plain = "flynn -a ";
    let named = context.with_cluster(plain);
    for problem in problems {
        problem.cause = problem.cause.replace(plain, &named);
        problem.command = problem.command.as_ref().map(|it| it.replace(plain, &named));
    }
}

/// Several problems, one below the other.
pub(super) fn texts(problems: &[Problem]) -> String {
    let texts = problems.iter().map(Problem::text);
    texts.collect::<Vec<_>>().join("\n")
}
