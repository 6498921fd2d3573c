//! Samples and series, how they are merged, and their encoding between nodes.

use super::cells::CellState;
use super::encoding::{Reader, TimeDeltas};
use super::labels::{Labels, pairs};
use super::selection::SelectError;
use crate::stdx::encoding::varint;

/// The NaN with which Prometheus marks the end of a series.
pub(crate) const STALE_NAN: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

const WIRE_VERSION: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Sample {
    /// Unix milliseconds.
    pub(crate) time: i64,
    pub(crate) value: f64,
}

impl Sample {
    pub(crate) fn is_stale(&self) -> bool {
        self.value.to_bits() == STALE_NAN.to_bits()
    }
}

/// A series with ascending, unique sample times. Stale markers are included.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Series {
    pub(crate) labels: Labels,
    pub(crate) samples: Vec<Sample>,
}

/// Sorts samples and keeps one for each time. A value takes precedence over a stale marker.
pub(super) fn sort_samples(samples: &mut Vec<Sample>) {
    if !samples.is_sorted_by(|a, b| a.time < b.time) {
        samples.sort_by_key(|sample| (sample.time, sample.is_stale()));
        samples.dedup_by_key(|sample| sample.time);
    }
}

/// Sorts series by their labels, and joins those with equal labels.
pub(crate) fn merge_series(mut all: Vec<Series>) -> Vec<Series> {
    all.sort_by(|a, b| a.labels.cmp(&b.labels));
    all.dedup_by(|next, kept| {
        let is_equal = next.labels == kept.labels;
        if is_equal {
            kept.samples.append(&mut next.samples);
        }
        is_equal
    });
    all.iter_mut().for_each(|series| sort_samples(&mut series.samples));
    all
}

pub(crate) fn encode_series(series: &[Series], out: &mut Vec<u8>) {
    out.push(WIRE_VERSION);
    varint::write(out, series.len() as u64);

    for Series { labels, samples } in series {
        varint::write_bytes(out, labels.encoded().as_bytes());
        varint::write(out, samples.len() as u64);

        let mut times = TimeDeltas::default();
        let mut state = CellState::default();
        for sample in samples {
            times.put(out, sample.time);
            state.encode(sample.value, 0, out);
        }
    }
}

/// Why the series in a node's response cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("the series are damaged or in the format of another release")]
    Malformed,
    #[error("{}", SelectError::TooManySamples(*.0))]
    TooManySamples(usize),
}

/// Decodes what [`encode_series`] wrote. Bytes after its end are ignored.
pub(crate) fn decode_series(bytes: &[u8], samples_max: usize) -> Result<Vec<Series>, DecodeError> {
    use DecodeError::{Malformed, TooManySamples};

    let mut reader = Reader(bytes);
    reader.byte().filter(|version| *version == WIRE_VERSION).ok_or(Malformed)?;

    let mut all = Vec::new();
    let mut samples_left = samples_max;
    for _ in 0..reader.count().ok_or(Malformed)? {
        let labels = pairs(reader.text().ok_or(Malformed)?).collect();
        let count = reader.count().ok_or(Malformed)?;
        samples_left = samples_left.checked_sub(count).ok_or(TooManySamples(samples_max))?;

        let samples = decode_samples(&mut reader, count).ok_or(Malformed)?;
        all.push(Series { labels, samples });
    }

    Ok(all)
}

fn decode_samples(reader: &mut Reader<'_>, count: usize) -> Option<Vec<Sample>> {
    let mut times = TimeDeltas::default();
    let mut state = CellState::default();
    let mut samples = Vec::with_capacity(count);
    for _ in 0..count {
        let time = times.take(reader)?;
        state.decode(reader)?;
        samples.push(Sample { time, value: state.value() });
    }
    Some(samples)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(name: &str, samples: &[(i64, f64)]) -> Series {
        let samples = samples.iter().map(|&(time, value)| Sample { time, value }).collect();
        Series { labels: Labels::from_iter([("a", name)]), samples }
    }

    #[test]
    fn equal_series_are_joined_and_values_beat_stale_markers() {
        let parts = vec![
            series("y", &[(1, 1.0), (3, STALE_NAN)]),
            series("x", &[(1, 5.0)]),
            series("y", &[(2, 2.0), (3, 3.0)]),
        ];
        let joined = series("y", &[(1, 1.0), (2, 2.0), (3, 3.0)]);
        assert_eq!(merge_series(parts), [series("x", &[(1, 5.0)]), joined]);
    }

    mod fuzz {
        use super::*;

        #[test]
        fn the_wire_encoding_round_trips_and_is_limited() {
            let all = [series("x", &[(-5, 0.25), (10, 1e300), (i64::MAX, -7.0)]), series("y", &[])];
            let mut bytes = Vec::new();
            encode_series(&all, &mut bytes);
            assert_eq!(decode_series(&bytes, 3).unwrap(), all);
            assert!(
                decode_series(&bytes, 2).unwrap_err().to_string().contains("more than 2 samples")
            );
            crate::stdx::testing::fuzz::run(&[bytes], &["\u{1}"], |input| {
                decode_series(input, 100).is_ok()
            });
        }
    }
}
