//! Reading a log by line numbers, which stay the same when its oldest files are deleted.

use std::{io, path::Path};

use serde::{Deserialize, Serialize};

use super::{
    Cursor,
    file::{read_block, read_records},
    record::{Record, parse},
    writer::{file_numbers, file_path, lines_before},
};

/// A point between two lines of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) cursor: Cursor,
    /// How many lines the job wrote before this point: the sequence number of the last of them.
    pub(super) line: u64,
    /// The time of the last line. It shows whether that line has survived a power cut.
    pub(super) at_micros: u64,
}

/// The part of a log that is on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) start: Position,
    pub(super) end: Position,
}

/// Measures a log, and reads only what was written since the `known` extent; `None` if the log has no files.
pub(super) fn measure(dir: &Path, known: Extent) -> io::Result<Option<Extent>> {
    let numbers = file_numbers(dir)?;
    let (Some(&oldest), Some(&newest)) = (numbers.first(), numbers.last()) else {
        return Ok(None);
    };
    let start = enter(dir, known.start, oldest);
    let mut end = enter(dir, known.end, newest);
    let new = read_records(dir, end.cursor, u64::MAX)?;
    end.cursor.offset += new.len() as u64;
    end.line += memchr::memchr_iter(b'\n', &new).count() as u64;
    Ok(Some(Extent { start, end }))
}

/// Reads at most one block of lines, and gives each to `take` with its sequence number until `take` returns `false`. Returns the
/// position behind the last line given. Where lines were deleted, it gives none and returns the position behind the gap.
pub(super) fn read(
    dir: &Path,
    from: Position,
    mut take: impl FnMut(u64, Record<'_>) -> bool,
) -> io::Result<Position> {
    let (records, later) = read_block(dir, from.cursor)?;
    if let Some(later) = later {
        // The writer deletes a file before its count. If the file is still there, the count that was read is right.
        let entered = enter(dir, from, later);
        let is_there = file_path(dir, later).exists();
        return Ok(if is_there { entered } else { from });
    }
    let (mut at, mut begin) = (from, 0);
    for end in memchr::memchr_iter(b'\n', &records) {
        let record = parse(&records[begin..end]);
        begin = end + 1;
        at.cursor.offset = from.cursor.offset + begin as u64;
        at.line += 1;
        at.at_micros = record.map_or(0, |record| record.at_micros);
        if record.is_some_and(|record| !take(at.line, record)) {
            break;
        }
    }
    Ok(at)
}

/// Returns `saved`, or an earlier position if a power cut took the end of the log: new lines are then written before `saved`.
pub(super) fn recover(dir: &Path, saved: Position) -> io::Result<Position> {
    let Cursor { file, offset } = saved.cursor;
    let Some(kept) = file_numbers(dir)?.into_iter().rfind(|n| *n <= file) else {
        return Ok(saved);
    };
    let records = read_records(dir, Cursor { file, offset: 0 }, offset)?;
    let last = records.rsplit(|b| *b == b'\n').nth(1).and_then(parse);
    let is_same = offset == 0 || last.map_or(0, |it| it.at_micros) == saved.at_micros;
    let is_intact = kept == file && records.len() as u64 == offset && is_same;
    Ok(match is_intact {
        true => saved,
        false => enter(dir, Position::default(), kept),
    })
}

/// The beginning of a later file; `from` if that is in the file already.
fn enter(dir: &Path, from: Position, file: u64) -> Position {
    if from.cursor.file >= file {
        return from;
    }
    Position {
        cursor: Cursor { file, offset: 0 },
        // The shim of an earlier release writes no counts.
        line: lines_before(dir, file).unwrap_or(0).max(from.line),
        at_micros: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{LogTarget, writer::LogWriter};

    /// Appends lines whose time and text are their number.
    fn write(dir: &Path, numbers: std::ops::RangeInclusive<u64>) {
        let target = LogTarget {
            dir: dir.to_owned(),
            file_bytes: 100,
            files: 2,
        };
        let records: String = numbers.map(|n| format!("{n} o. {n}\n")).collect();
        let mut writer = LogWriter::open(&target).unwrap();
        writer.append(records.as_bytes()).unwrap();
    }

    fn read_all(dir: &Path, mut at: Position) -> (Vec<u64>, Position) {
        let mut lines = Vec::new();
        loop {
            let take = |sequence, record: Record<'_>| {
                assert_eq!(sequence, record.at_micros);
                lines.push(sequence);
                true
            };
            match read(dir, at, take).unwrap() {
                next if next == at => return (lines, at),
                next => at = next,
            }
        }
    }

    #[test]
    fn a_line_keeps_its_number_when_older_files_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 1..=5);
        let early = measure(dir.path(), Extent::default()).unwrap().unwrap();
        let (lines, at) = read_all(dir.path(), Position::default());
        assert_eq!((lines, early.end.line), (vec![1, 2, 3, 4, 5], 5));
        write(dir.path(), 6..=90);
        let late = measure(dir.path(), early).unwrap().unwrap();
        let (lines, end) = read_all(dir.path(), at);
        assert!(late.start.line > 60);
        assert_eq!(lines, Vec::from_iter(late.start.line + 1..=90));
        assert_eq!((end.cursor, end.line), (late.end.cursor, late.end.line));
    }

    #[test]
    fn a_rotation_that_the_lock_forgot_in_a_power_cut_hides_no_lines() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 1..=2);
        std::fs::write(file_path(dir.path(), 2), "").unwrap();
        std::fs::write(dir.path().join("00000002.before"), "2").unwrap();
        let (_, saved) = read_all(dir.path(), Position::default());
        write(dir.path(), 3..=4);
        assert_eq!(read_all(dir.path(), saved).0.len(), 2);
    }

    #[test]
    fn lines_written_after_a_power_cut_are_not_skipped() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 1..=5);
        let (_, saved) = read_all(dir.path(), Position::default());
        assert_eq!(recover(dir.path(), saved).unwrap(), saved);
        // Shorter than before, and as long as before with other lines.
        for after in ["1 o. 1\n", &"9 o. 9\n".repeat(5)] {
            std::fs::write(file_path(dir.path(), 1), after).unwrap();
            assert_eq!(recover(dir.path(), saved).unwrap().cursor.offset, 0);
        }
    }
}
