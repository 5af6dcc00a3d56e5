//! The `Procfile` of an app, and what a buildpack's `bin/release` says: process types and their commands.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::{Error, Result};

/// Commands by process type.
pub type ProcessTypes = BTreeMap<String, String>;

/// Parses a Procfile: lines `type: command`, empty lines, and comments that begin with `#`.
///
/// # Errors
///
/// [`Error::Refused`] names the line that is wrong, or says that there is none.
pub fn parse_procfile(text: &str) -> Result<ProcessTypes> {
    let mut types = ProcessTypes::new();
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, command) = line
            .split_once(':')
            .map(|(name, command)| (name.trim(), command.trim()))
            .filter(|(name, _)| is_type(name))
            .ok_or_else(|| {
                let shown: String = line.chars().take(60).collect();
                Error::refused(format!(
                    "Procfile line {number} is not `type: command` (`{shown}`); write a line such as `web: ./server`"
                ))
            })?;
        if command.is_empty() {
            return Err(Error::refused(format!(
                "Procfile line {number} gives process type {name} no command; write a line such as `{name}: ./server`"
            )));
        }
        if types.insert(name.to_owned(), command.to_owned()).is_some() {
            return Err(Error::refused(format!(
                "Procfile line {number} is the second for process type {name}; keep one of them"
            )));
        }
    }
    if types.is_empty() {
        return Err(Error::refused(
            "Procfile has no process type; write a line such as `web: ./server`",
        ));
    }
    Ok(types)
}

/// The output of a buildpack's `bin/release`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Suggestion {
    /// The commands it suggests, by process type.
    #[serde(rename = "default_process_types")]
    pub processes: ProcessTypes,
    /// Variables of the app, for as long as the app does not set them itself.
    pub config_vars: BTreeMap<String, String>,
    /// Why it suggests a command, by process type: the comment on its line.
    #[serde(skip)]
    pub reasons: BTreeMap<String, String>,
}

/// Parses what `bin/release` prints: JSON, or the small part of YAML that buildpacks use.
///
/// # Errors
///
/// [`Error::Refused`] when it is neither.
pub fn parse_release(text: &str) -> Result<Suggestion> {
    if text.trim_start().starts_with('{') {
        return serde_json::from_str(text)
            .map_err(|e| Error::refused(format!("the buildpack's release is not JSON: {e}")));
    }
    let mut suggestion = Suggestion::default();
    let mut section = "";
    // The current entry and its indentation. A line that is indented further continues it.
    let mut entry: Option<(usize, String)> = None;
    for line in text.lines().chain(["end:"]) {
        let content = line.trim();
        if content.is_empty() || content.starts_with('#') || content == "---" {
            continue;
        }
        let indent = line.len() - line.trim_start().len();
        match &mut entry {
            Some((own, text)) if indent > *own => {
                text.push(' ');
                text.push_str(content);
                continue;
            }
            _ => {}
        }
        if let Some((_, text)) = entry.take() {
            suggestion.add(section, &text)?;
        }
        if indent == 0 {
            section = content.split(':').next().unwrap_or_default();
        } else {
            entry = Some((indent, content.to_owned()));
        }
    }
    Ok(suggestion)
}

impl Suggestion {
    /// Merges a later buildpack's suggestions over these.
    pub(crate) fn extend(&mut self, later: Self) {
        self.reasons
            .retain(|name, _| !later.processes.contains_key(name));
        self.processes.extend(later.processes);
        self.reasons.extend(later.reasons);
        self.config_vars.extend(later.config_vars);
    }

    fn add(&mut self, section: &str, entry: &str) -> Result<()> {
        let types = match section {
            "default_process_types" => &mut self.processes,
            "config_vars" => &mut self.config_vars,
            _ => return Ok(()),
        };
        let (name, (value, comment)) = entry
            .split_once(':')
            .map(|(name, value)| (scalar(name).0, scalar(value)))
            .filter(|(name, (value, _))| is_type(name) && !value.is_empty())
            .ok_or_else(|| {
                Error::refused(format!(
                    "the buildpack's release has a line that is not `name: value`: `{entry}`"
                ))
            })?;
        if section == "default_process_types" && !comment.is_empty() {
            self.reasons.insert(name.clone(), comment);
        }
        types.insert(name, value);
        Ok(())
    }
}

/// A scalar of YAML, and the comment after it.
fn scalar(text: &str) -> (String, String) {
    let text = text.trim();
    // A text over several lines has a mark before it.
    let marks = ["|- ", ">- ", "| ", "> "];
    let marked = marks.iter().find_map(|mark| text.strip_prefix(mark));
    let text = marked.unwrap_or(text);
    let comment = |rest: &str| rest.trim_start().trim_start_matches('#').trim().to_owned();
    for (quote, escaped) in [('"', "\\\""), ('\'', "''")] {
        let Some(inner) = text.strip_prefix(quote) else {
            continue;
        };
        // An escaped quote does not end the text.
        let hidden = inner.replace(escaped, "\0\0");
        if let Some(end) = hidden.find(quote) {
            let mut value = inner[..end].replace(escaped, &quote.to_string());
            if quote == '"' {
                value = value.replace("\\\\", "\\");
            }
            return (value, comment(&inner[end + 1..]));
        }
    }
    match text.split_once(" #") {
        Some((value, rest)) => (value.trim_end().to_owned(), comment(rest)),
        None => (text.to_owned(), String::new()),
    }
}

fn is_type(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= 64
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn types(pairs: &[(&str, &str)]) -> ProcessTypes {
        pairs
            .iter()
            .map(|(name, command)| ((*name).to_owned(), (*command).to_owned()))
            .collect()
    }

    #[test]
    fn a_procfile_is_lines_of_type_and_command() {
        let text = "\u{feff}# ours\r\nweb: python3 -m app --url http://x:1\r\n\nworker_2:./work\n";
        let expected = types(&[
            ("web", "python3 -m app --url http://x:1"),
            ("worker_2", "./work"),
        ]);
        assert_eq!(parse_procfile(text).unwrap(), expected);
    }

    #[test]
    fn a_bad_procfile_is_refused_in_one_sentence_with_the_next_step() {
        let cases = [
            (
                "",
                "Procfile has no process type; write a line such as `web: ./server`",
            ),
            (
                "# only\n\n",
                "Procfile has no process type; write a line such as `web: ./server`",
            ),
            (
                "web python",
                "Procfile line 1 is not `type: command` (`web python`); write a line such as `web: ./server`",
            ),
            (
                "a: b\nw b: c",
                "Procfile line 2 is not `type: command` (`w b: c`); write a line such as `web: ./server`",
            ),
            (
                "web:  ",
                "Procfile line 1 gives process type web no command; write a line such as `web: ./server`",
            ),
            (
                "web: a\nweb: b",
                "Procfile line 2 is the second for process type web; keep one of them",
            ),
        ];
        for (text, sentence) in cases {
            assert_eq!(parse_procfile(text).unwrap_err().to_string(), sentence);
        }
    }

    #[test]
    fn a_release_is_yaml_or_json() {
        let yaml = "---\naddons:\n  - db\ndefault_process_types:\n  web: \"node \\\"a b\\\"\" # guessed\n  worker: 'it''s'\n  plain: run: it\n  long: bundle exec puma\n    -p $PORT  # of two lines\n  folded: >-\n    a\n    b\nconfig_vars:\n  A: b\n";
        let suggestion = parse_release(yaml).unwrap();
        let expected = types(&[
            ("web", "node \"a b\""),
            ("worker", "it's"),
            ("plain", "run: it"),
            ("long", "bundle exec puma -p $PORT"),
            ("folded", "a b"),
        ]);
        assert_eq!(suggestion.processes, expected);
        assert_eq!(suggestion.config_vars, types(&[("A", "b")]));
        let reasons = types(&[("web", "guessed"), ("long", "of two lines")]);
        assert_eq!(suggestion.reasons, reasons);
        let json = r#"{"addons": [], "default_process_types": {"web": "x"}}"#;
        let processes = parse_release(json).unwrap().processes;
        assert_eq!(processes, types(&[("web", "x")]));
        for nothing in ["--- {}\n", "", "default_process_types: {}\n"] {
            assert_eq!(parse_release(nothing).unwrap(), Suggestion::default());
        }
        assert!(parse_release("{").is_err());
        assert!(parse_release("default_process_types:\n  - web\n").is_err());
    }
}
