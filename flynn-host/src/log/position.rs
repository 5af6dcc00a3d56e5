//! Reading a log by line numbers, which stay the same when its oldest files are deleted.

use std::{io, os::unix::fs::FileExt as _, path::Path};

use serde::{Deserialize, Serialize};

use super::{
    Cursor,
    file::{BLOCK, BackwardLines, open},
    record::{Record, parse},
    writer::{file_numbers, lines_before},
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
    let Some((file, length)) = open(dir, newest)? else {
        return Ok(Some(known));
    };
    let new = length.saturating_sub(end.cursor.offset);
    let mut bytes = vec![0; usize::try_from(new).map_err(io::Error::other)?];
    let count = file.read_at(&mut bytes, end.cursor.offset)?;
    let whole = whole_lines(&bytes[..count]);
    end.cursor.offset += whole.len() as u64;
    end.line += memchr::memchr_iter(b'\n', whole).count() as u64;
    Ok(Some(Extent { start, end }))
}

/// Reads at most one block of lines, and gives each to `take` with its sequence number until `take` returns `false`. Returns the
/// position behind the last line given. Where lines were deleted, it gives none and returns the position behind the gap.
pub(super) fn read(
    dir: &Path,
    from: Position,
    mut take: impl FnMut(u64, Record<'_>) -> bool,
) -> io::Result<Position> {
    // Listed first: a file is complete once a later one exists.
    let later = file_numbers(dir)?
        .into_iter()
        .find(|n| *n > from.cursor.file);
    let mut block = vec![0; BLOCK];
    let count = match open(dir, from.cursor.file)? {
        Some((file, _)) => file.read_at(&mut block, from.cursor.offset)?,
        None => 0,
    };
    let whole = whole_lines(&block[..count]);
    if whole.is_empty() {
        let Some(later) = later else { return Ok(from) };
        // The writer deletes a file before its count. If the file is still there, the count that was read is right.
        let entered = enter(dir, from, later);
        return Ok(open(dir, later)?.map_or(from, |_| entered));
    }
    let (mut at, mut begin) = (from, 0);
    for end in memchr::memchr_iter(b'\n', whole) {
        let record = parse(&whole[begin..end]);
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
    let is_intact = match open(dir, file)? {
        Some(_) if offset == 0 => true,
        Some((file, length)) if offset <= length => {
            let last = BackwardLines::new(&file, offset).next_record()?;
            last.is_some_and(|(record, end)| {
                end == offset && parse(&record).map_or(0, |it| it.at_micros) == saved.at_micros
            })
        }
        _ => false,
    };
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

fn whole_lines(bytes: &[u8]) -> &[u8] {
    &bytes[..memchr::memrchr(b'\n', bytes).map_or(0, |last| last + 1)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{
        LogTarget,
        writer::{LogWriter, file_path},
    };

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
