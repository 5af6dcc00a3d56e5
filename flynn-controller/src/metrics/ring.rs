//! Seven days of four series in a fixed number of bytes. No IO and no clock.
//!
//! A ring has one record for each minute of a week, at the place `minute % MINUTES`. A record is its minute since the Unix
//! epoch (`u32`) and four `f32`, all little-endian; NaN stands for no value. A record of another minute counts as a gap, so
//! a ring needs no header and no cursor, and nothing is ever erased.

use std::{collections::BTreeMap, ops::Range};

/// The values of one minute.
pub(crate) type Row = [Option<f32>; 4];

/// Rows by their minutes since the Unix epoch.
pub(crate) type Rows = BTreeMap<u32, Row>;

/// How many minutes a ring holds.
pub(crate) const MINUTES: u32 = 7 * 24 * 60;
pub(crate) const RECORD_BYTES: usize = 20;
pub(crate) const RING_BYTES: u64 = MINUTES as u64 * RECORD_BYTES as u64;

/// The minute of a time in milliseconds since the Unix epoch.
pub(crate) fn minute(millis: u64) -> u32 {
    u32::try_from(millis / 60_000).unwrap_or(u32::MAX)
}

/// Where the record of a minute begins.
pub(crate) fn offset(minute: u32) -> u64 {
    u64::from(minute % MINUTES) * RECORD_BYTES as u64
}

pub(crate) fn encode(minute: u32, row: Row) -> Vec<u8> {
    let values = row.map(|value| value.unwrap_or(f32::NAN).to_le_bytes());
    [&minute.to_le_bytes(), values.as_flattened()].concat()
}

/// Splits the last week of `minutes` into runs whose records follow each other: two at most.
pub(crate) fn runs(minutes: &Range<u32>) -> [Range<u32>; 2] {
    let start = minutes.start.max(minutes.end.saturating_sub(MINUTES));
    let wrap = start.saturating_add(MINUTES - start % MINUTES);
    [start..wrap.min(minutes.end), wrap..minutes.end]
}

/// Reads the records of a run that begins with the minute `first`.
pub(crate) fn decode(first: u32, bytes: &[u8]) -> impl Iterator<Item = (u32, Row)> {
    let records = bytes.as_chunks::<RECORD_BYTES>().0.iter().zip(first..);
    records.filter_map(|(record, minute)| {
        let (stamp, values) = record.as_chunks::<4>().0.split_first()?;
        let value = |at: usize| Some(f32::from_le_bytes(values[at])).filter(|it| it.is_finite());
        (u32::from_le_bytes(*stamp) == minute).then(|| (minute, std::array::from_fn(value)))
    })
}

/// One column of `rows`, with a value for each `step` minutes: the mean of the known values, or their peak.
pub(crate) fn resample(
    rows: &Rows,
    column: usize,
    (minutes, step): (&Range<u32>, u32),
    is_peak: bool,
) -> Vec<Option<f32>> {
    let point = |start: u32| {
        let rows = rows.range(start..start.saturating_add(step));
        let values: Vec<f32> = rows.filter_map(|(_, row)| row[column]).collect();
        let peak = values.iter().copied().reduce(f32::max)?;
        Some(match is_peak {
            true => peak,
            false => values.iter().sum::<f32>() / values.len() as f32,
        })
    };
    minutes.clone().step_by(step as usize).map(point).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Minutes are written in order, with gaps of up to more than a week.
        #[test]
        fn a_ring_has_the_rows_of_the_last_week_and_no_older_ones(
            gaps in prop::collection::vec(prop_oneof![0..3_u32, 0..2 * MINUTES, Just(MINUTES)], 1..40),
            back in 0..2 * MINUTES,
        ) {
            let at = |minute| usize::try_from(offset(minute)).unwrap();
            let mut ring = vec![0; usize::try_from(RING_BYTES).unwrap()];
            let (mut model, mut now) = (Rows::new(), 29_000_000);
            for (number, gap) in gaps.into_iter().enumerate() {
                now += gap;
                let row = [Some(number as f32), None, Some(0.0), Some(1e12)];
                ring[at(now)..][..RECORD_BYTES].copy_from_slice(&encode(now, row));
                model.insert(now, row);
            }
            let mut read = Rows::new();
            for run in runs(&(now - back..now + 1)) {
                read.extend(decode(run.start, &ring[at(run.start)..][..run.len() * RECORD_BYTES]));
            }
            prop_assert_eq!(read, model.split_off(&(now - back.min(MINUTES - 1))));
        }
    }

    #[test]
    fn a_gap_lowers_no_mean_and_stays_a_gap() {
        let rows = [(10, 1.0), (12, 5.0), (16, 2.0)].map(|(at, it)| (at, [Some(it); 4]));
        let resample = |is_peak| resample(&rows.into(), 0, (&(10..17), 3), is_peak);
        assert_eq!(resample(false), [Some(3.0), None, Some(2.0)]);
        assert_eq!(resample(true), [Some(5.0), None, Some(2.0)]);
    }
}
