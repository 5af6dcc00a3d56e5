//! What commands print: aligned tables for people, JSON for programs.

use std::{
    borrow::Cow,
    io::{IsTerminal, stdout},
    iter,
};

use anyhow::Result;
use rustix::termios::tcgetwinsize;
use serde::Serialize;

use crate::terminal::{columns_of, harmless};

/// How to print.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(
    clippy::exhaustive_enums,
    reason = "a third format would concern every command"
)]
pub enum Format {
    /// Tables and sentences.
    Text,
    /// One JSON document.
    Json,
}

impl Format {
    /// Prints a value as JSON, or as what `text` makes of it.
    ///
    /// # Errors
    ///
    /// When the value has no form in JSON.
    pub fn print<T: Serialize>(self, value: &T, text: impl FnOnce(&T) -> String) -> Result<()> {
        let text = match self {
            Self::Json => serde_json::to_string_pretty(value)?,
            Self::Text => text(value),
        };
        if !text.is_empty() {
            line(&text);
        }
        Ok(())
    }
}

/// An aligned table without lines. At a terminal, long texts of the last column go on in the next lines.
pub fn table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    // Line breaks in a cell must not forge a row. A table is for people, so it may reach a terminal through a pipe, too.
    let rows = rows
        .into_iter()
        .map(|row| row.map(|cell| harmless(&cell.replace(['\n', '\r'], " ")).into_owned()));
    let rows: Vec<_> = iter::once(header.map(str::to_owned)).chain(rows).collect();
    lay_out(&rows, columns())
}

/// Between two columns.
const GAP: usize = 2;

fn lay_out<const N: usize>(rows: &[[String; N]], columns: usize) -> String {
    /// If less width is left for the last column, its texts get lines of their own.
    const NARROW: usize = 24;
    let width = |at: usize| rows.iter().map(|row| columns_of(&row[at])).max();
    let widths: Vec<usize> = (0..N).map(|at| width(at).unwrap_or(0)).collect();
    let before: usize = widths.iter().rev().skip(1).map(|width| width + GAP).sum();
    let left = columns.saturating_sub(before);
    let is_below = left < NARROW && widths.last().is_some_and(|width| *width > left);
    let mut lines = Vec::new();
    for (number, row) in rows.iter().enumerate() {
        let mut line = String::new();
        for (at, cell) in row.iter().enumerate() {
            if at < N - 1 {
                line.push_str(cell);
                let padding = widths[at] + GAP - columns_of(cell);
                line.extend(iter::repeat_n(' ', padding));
            } else if is_below && number > 0 && !cell.is_empty() {
                line.truncate(line.trim_end().len());
                line.push('\n');
                line.push_str(&wrap(cell, GAP, columns));
            } else if number == 0 || columns_of(cell) <= left {
                line.push_str(cell);
            } else {
                line.push_str(wrap(cell, before, columns).trim_start());
            }
        }
        lines.push(line.trim_end().to_owned());
    }
    lines.join("\n")
}

/// Wraps a text to the terminal's width, with each line indented by `indent` blanks.
pub fn indented(text: &str, indent: usize) -> String {
    wrap(text, indent, columns())
}

fn wrap(text: &str, indent: usize, columns: usize) -> String {
    let mut wrapped = String::new();
    let mut used = 0;
    for word in text.split_whitespace() {
        let length = columns_of(word);
        if used == 0 || used + 1 + length > columns {
            if used > 0 {
                wrapped.push('\n');
            }
            wrapped.extend(iter::repeat_n(' ', indent));
            used = indent;
        } else {
            wrapped.push(' ');
            used += 1;
        }
        wrapped.push_str(word);
        used += length;
    }
    wrapped
}

/// The terminal's width; unlimited without a terminal.
fn columns() -> usize {
    let size = tcgetwinsize(stdout()).ok();
    let columns = size.map(|size| usize::from(size.ws_col));
    columns.filter(|columns| *columns > 0).unwrap_or(usize::MAX)
}

/// Colours a problem red.
pub fn red(text: &str) -> String {
    coloured("31", text)
}

/// Colours a state in transition yellow.
pub fn yellow(text: &str) -> String {
    coloured("33", text)
}

/// Colours only at a terminal, and not with `NO_COLOR`: see <https://no-color.org>.
fn coloured(colour: &str, text: &str) -> String {
    let is_unwanted = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
        || std::env::var_os("TERM").is_some_and(|kind| kind == "dumb");
    match stdout().is_terminal() && !is_unwanted {
        true => format!("\x1b[{colour}m{text}\x1b[0m"),
        false => text.to_owned(),
    }
}

/// One line on standard output. A reader that has gone away ends the program quietly with status 141, as SIGPIPE does for other
/// tools: the work may be unfinished. Any other error, such as a full disk, ends it with status 1.
pub fn line(text: &str) {
    use std::io::Write as _;
    let mut out = stdout().lock();
    let text = text_for(&out, text);
    if let Err(error) = writeln!(out, "{text}") {
        let is_lost = error.kind() != std::io::ErrorKind::BrokenPipe;
        if is_lost {
            let _ = writeln!(std::io::stderr(), "cannot write the output: {error}");
        }
        #[expect(clippy::exit, reason = "nobody gets our output any more")]
        std::process::exit(if is_lost { 1 } else { BROKEN_PIPE });
    }
}

/// The exit status that a shell shows for a program that died of SIGPIPE.
const BROKEN_PIPE: i32 = 128 + 13;

/// One line on standard error: progress, and what is not the result.
#[expect(clippy::print_stderr, reason = "this is where programs talk to people")]
pub fn note(text: &str) {
    eprintln!("{}", text_for(&std::io::stderr(), text));
}

/// Escapes control characters for a terminal, since the text may come from a job. Files get the text unchanged.
fn text_for<'t>(out: &impl IsTerminal, text: &'t str) -> Cow<'t, str> {
    if out.is_terminal() {
        harmless(text)
    } else {
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows() -> [[String; 3]; 3] {
        [
            ["JOB", "STATE", "REASON"],
            ["web.1", "\x1b[31mcrashed\x1b[0m", "exited with status 1"],
            ["wörker.1", "up", ""],
        ]
        .map(|row| row.map(str::to_owned))
    }

    #[test]
    fn columns_are_aligned_whatever_their_colours() {
        assert_eq!(
            lay_out(&rows(), usize::MAX),
            "JOB       STATE    REASON\n\
             web.1     \x1b[31mcrashed\x1b[0m  exited with status 1\n\
             wörker.1  up"
        );
    }

    #[test]
    fn a_cell_sends_no_commands_to_a_terminal_behind_a_pipe() {
        let shown = table(["A"], [["\x1b[2J".to_owned()]]);
        assert_eq!(shown, "A\n^[[2J");
    }

    #[test]
    fn long_texts_end_where_the_terminal_does() {
        let mut rows = rows();
        rows[1][2] = "exited with status 1 and said nothing".to_owned();
        assert_eq!(
            lay_out(&rows, 45),
            "JOB       STATE    REASON\n\
             web.1     \x1b[31mcrashed\x1b[0m  exited with status 1 and\n                   said nothing\n\
             wörker.1  up"
        );
        assert_eq!(
            lay_out(&rows, 30),
            "JOB       STATE    REASON\n\
             web.1     \x1b[31mcrashed\x1b[0m\n  exited with status 1 and\n  said nothing\n\
             wörker.1  up"
        );
    }
}
