//! Reads a copy's relay log: the transactions that it has received.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::{Position, user_files};

/// The files, the oldest first.
pub(super) fn logs(data: &Path) -> io::Result<Vec<PathBuf>> {
    let mut logs = Vec::new();
    for entry in fs::read_dir(data)? {
        let path = entry?.path();
        let number = path.extension().and_then(|it| it.to_str());
        let is_log = number.is_some_and(|it| it.parse::<u32>().is_ok());
        if is_log && path.file_stem().is_some_and(|it| it == "relay") {
            logs.push(path);
        }
    }
    logs.sort();
    Ok(logs)
}

/// The transactions in the files.
#[derive(Debug)]
pub(super) struct Received<'a> {
    /// The file and the offset of the first transaction that is not done.
    pub(super) next: Option<(&'a Path, usize)>,
    /// The number of the last transaction that is certainly complete.
    pub(super) complete: Position,
}

/// Reads the files of a copy that has carried out all transactions up to `done`.
pub(super) fn received(logs: &[PathBuf], done: Position) -> io::Result<Received<'_>> {
    let (mut begun, mut is_alone, mut complete, mut next) = (0, false, 0, None);
    for path in logs {
        let log = user_files::read(path)?;
        let mut events = log.get(MAGIC..).unwrap_or_default();
        while let Some(length) = events.get(9..13) {
            let length = u32::from_le_bytes(length.try_into().expect("it has four bytes"));
            // The last event may be incomplete.
            let Some((event, rest)) = events.split_at_checked(length as usize) else {
                break;
            };
            match (event.get(4), event.get(HEADER..HEADER + 13)) {
                (Some(&BEGIN), Some(begin)) => {
                    let number = begin[..8].try_into().expect("it has eight bytes");
                    begun = u64::from_le_bytes(number);
                    is_alone = begin[12] & 1 == 1;
                    if begun > done && next.is_none() {
                        next = Some((path.as_path(), log.len() - events.len()));
                    }
                }
                (Some(&COMMIT), _) => complete = begun,
                (Some(&STATEMENT), _) if is_alone => complete = begun,
                (None, _) => break,
                _ => {}
            }
            events = rest;
        }
    }
    Ok(Received { next, complete })
}

/// The length of a file's magic number.
const MAGIC: usize = 4;
/// The length of an event's header: time, kind, server, length and more.
const HEADER: usize = 19;
/// Kinds of events. A transaction of one statement has no commit.
const BEGIN: u8 = 162;
const COMMIT: u8 = 16;
const STATEMENT: u8 = 2;
