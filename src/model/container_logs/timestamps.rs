//! The timestamp before each line of a log that was requested with `timestamps`.
//!
//! It is in UTC and has a fixed width, so that timestamps can be compared as bytes.

use jiff::Timestamp;

/// The length of a timestamp, with the space after it.
pub(crate) const TIMESTAMP_BYTES: usize = "2006-01-02T15:04:05.000000000Z ".len();

/// Returns what precedes a line that was written at `time`.
pub(crate) fn timestamp_of(time: Timestamp) -> Vec<u8> {
    let mut text = Vec::with_capacity(TIMESTAMP_BYTES);
    append_timestamp(time, &mut text);
    text
}

pub(crate) fn append_timestamp(time: Timestamp, text: &mut Vec<u8>) {
    // Writing to a Vec cannot fail.
    let _ = std::io::Write::write_fmt(text, format_args!("{time:.9} "));
}

/// Returns the timestamp at the start of a line, with the space after it.
pub(crate) fn leading_timestamp(line: &[u8]) -> Option<&[u8]> {
    line.get(..TIMESTAMP_BYTES).filter(|text| text[10] == b'T' && text.ends_with(b"Z "))
}
