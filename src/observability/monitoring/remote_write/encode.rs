//! Encodes the protobuf message `prometheus.WriteRequest`.
//!
//! Its only field is a repeated TimeSeries, so a request grows by appending. Writing the fields directly
//! avoids copying every label of every sample into a message type.

use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use crate::observability::monitoring::storage::{Labels, Sample};

/// The encoded size of a string or message of `length` bytes, in a field whose number is below 16.
fn field_size(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

fn label_size(name: &str, value: &str) -> usize {
    field_size(name.len()) + field_size(value.len())
}

fn begin_field(out: &mut Vec<u8>, number: u32, length: usize) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

/// Appends a TimeSeries with one sample. It gets those of the `external` labels that it does not have.
pub(super) fn append_series(out: &mut Vec<u8>, labels: &Labels, external: &Labels, sample: Sample) {
    let added = external.iter().filter(|(name, _)| labels.get(name).is_none());
    let mut pairs: Vec<(&str, &str)> = labels.iter().chain(added).collect();
    // Receivers require labels in the order of their names.
    pairs.sort_unstable();

    let labels_size: usize =
        pairs.iter().map(|(name, value)| field_size(label_size(name, value))).sum();
    let sample_size = 1 + size_of::<f64>() + 1 + encoded_len_varint(sample.time as u64);
    begin_field(out, 1, labels_size + field_size(sample_size));

    for (name, value) in pairs {
        begin_field(out, 1, label_size(name, value));
        for (number, text) in [(1, name), (2, value)] {
            begin_field(out, number, text.len());
            out.extend_from_slice(text.as_bytes());
        }
    }

    begin_field(out, 2, sample_size);
    encode_key(1, WireType::SixtyFourBit, out);
    out.extend_from_slice(&sample.value.to_le_bytes());
    encode_key(2, WireType::Varint, out);
    encode_varint(sample.time as u64, out);
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::observability::monitoring::storage::STALE_NAN;

    #[derive(Message)]
    struct WriteRequest {
        #[prost(message, repeated, tag = "1")]
        series: Vec<TimeSeries>,
    }

    #[derive(Message)]
    struct TimeSeries {
        #[prost(message, repeated, tag = "1")]
        labels: Vec<Label>,
        #[prost(message, repeated, tag = "2")]
        samples: Vec<SampleMessage>,
    }

    #[derive(Message)]
    struct Label {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(string, tag = "2")]
        value: String,
    }

    #[derive(Message)]
    struct SampleMessage {
        #[prost(double, tag = "1")]
        value: f64,
        #[prost(int64, tag = "2")]
        time: i64,
    }

    #[test]
    fn labels_are_merged_in_order_and_stale_markers_keep_their_bits() {
        let long = "数".repeat(100);
        let labels: Labels = [("__name__", "up"), ("job", long.as_str())].into_iter().collect();
        let external: Labels = [("cluster", "a"), ("job", "other")].into_iter().collect();
        let samples = [(1_766_000_000_000, 1.5), (-1, STALE_NAN)];
        let mut bytes = Vec::new();
        for (time, value) in samples {
            append_series(&mut bytes, &labels, &external, Sample { time, value });
        }
        let request = WriteRequest::decode(&bytes[..]).unwrap();
        assert_eq!(request.series.len(), 2);
        for (series, (time, value)) in request.series.iter().zip(samples) {
            let pairs: Vec<_> = series.labels.iter().map(|it| (&*it.name, &*it.value)).collect();
            assert_eq!(pairs, [("__name__", "up"), ("cluster", "a"), ("job", long.as_str())]);
            let sample = &series.samples[0];
            assert_eq!((sample.time, sample.value.to_bits()), (time, value.to_bits()));
        }
    }
}
