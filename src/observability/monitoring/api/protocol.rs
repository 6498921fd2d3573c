//! The messages between a master and a node.
//!
//! Both may run different releases, so a new field must be optional, and another encoding needs a new path.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::observability::monitoring::compiler::{Compiler, RegexError};
use crate::observability::monitoring::storage::{
    DecodeError, MatchOp, Matcher, Restrictions, Selection, Series, Visibility, Windows,
    decode_series, encode_series,
};

/// The name of the nodes' service.
pub(crate) const NODE_SERVICE: &str = "monitoring";

/// Takes a [`SelectRequest`] and returns [`encode_samples`].
pub(super) const SAMPLES: &str = "/samples";
/// These take a [`SelectRequest`] and return a [`Listing`].
pub(super) const SERIES: &str = "/series";
pub(super) const LABEL_NAMES: &str = "/label-names";
pub(super) const LABEL_VALUES: &str = "/label-values";
/// These take a [`StatusRequest`] and return a [`Listing`].
pub(super) const TARGETS: &str = "/targets";
pub(super) const METADATA: &str = "/metadata";
/// These take a [`StatusRequest`] and return the `data` of Prometheus' response. Only the leader has it.
pub(super) const RULES: &str = "/rules";
pub(super) const ALERTS: &str = "/alerts";
pub(super) const ALERTMANAGERS: &str = "/alertmanagers";
pub(super) const RECEIVERS: &str = "/receivers";
pub(super) const REVIEW_SILENCE: &str = "/review-silence";
pub(super) const TEST_RECEIVERS: &str = "/test-receivers";

/// The reason of the Status with which a node refuses a request that passes a limit.
pub(super) const LIMIT_EXCEEDED: &str = "LimitExceeded";

/// The size of the length that precedes each part of a response to [`SAMPLES`].
const LENGTH_BYTES: usize = 8;
/// The capacity for the counts and the first time of an encoded series.
const HEADER_BYTES: usize = 24;
/// The capacity for an encoded sample.
const SAMPLE_BYTES: usize = 12;

/// A request for stored data. The limits apply to all selections together.
#[derive(Serialize, Deserialize)]
pub(super) struct SelectRequest {
    pub selections: Vec<SelectionText>,
    /// The label whose values are wanted, for [`LABEL_VALUES`].
    pub label: String,
    pub series_max: usize,
    pub samples_max: usize,
    pub timeout_millis: u64,
    /// Whether the request is for a rule or an autoscaler, which do not queue behind users.
    pub is_for_controller: bool,
    /// Identifies the tenant whose turn the request takes. It is empty for the cluster itself.
    #[serde(default)]
    pub tenant: String,
    #[serde(default)]
    pub restrictions: Restrictions,
}

/// A [`Selection`] whose regular expressions are not compiled, so that decoding it is cheap.
#[derive(Serialize, Deserialize)]
pub(super) struct SelectionText {
    start: i64,
    end: i64,
    /// The name, operator and value of each matcher.
    pub matchers: Vec<(String, MatchOp, String)>,
    visibility: Visibility,
    windows: Option<Windows>,
}

impl From<Selection> for SelectionText {
    fn from(selection: Selection) -> Self {
        let Selection { start, end, matchers, visibility, windows } = selection;
        let matchers = matchers.iter().map(|one| (one.name().into(), one.op(), one.value().into()));
        Self { start, end, matchers: matchers.collect(), visibility, windows }
    }
}

impl SelectionText {
    pub(super) fn compile(self, compiler: &mut Compiler) -> Result<Selection, RegexError> {
        let Self { start, end, visibility, windows, .. } = self;

        let mut matchers = Vec::new();
        for (name, op, value) in &self.matchers {
            matchers.push(Matcher::new(name, *op, value, compiler)?);
        }

        Ok(Selection { start, end, matchers, visibility, windows })
    }
}

/// A request for the state of the scraper or the rules.
#[derive(Serialize, Deserialize)]
pub(super) struct StatusRequest {
    pub visibility: Visibility,
    /// The parameters of the user's request.
    pub parameters: Vec<(String, String)>,
    /// As in a [`SelectRequest`].
    #[serde(default)]
    pub tenant: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Listing<T> {
    pub items: Vec<T>,
    pub warnings: Vec<String>,
}

/// The series of each selection of a request, and what the node could not read.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Samples {
    pub by_selection: Vec<Vec<Series>>,
    pub warnings: Vec<String>,
}

/// Encodes the warnings as JSON, and then each selection's series. Each part follows its length.
pub(super) fn encode_samples(samples: &Samples) -> Vec<u8> {
    let warnings = serde_json::to_vec(&samples.warnings).unwrap_or_default();
    let series_bytes: usize =
        samples.by_selection.iter().map(|series| expected_part_bytes(series)).sum();

    let mut out = Vec::with_capacity(LENGTH_BYTES + warnings.len() + series_bytes);
    append_part(&mut out, |out| out.extend_from_slice(&warnings));
    for series in &samples.by_selection {
        append_part(&mut out, |out| encode_series(series, out));
    }

    out.shrink_to_fit();
    out
}

/// Returns the capacity that a selection's series usually fit in. A buffer that has to grow leaves its
/// earlier copies with the allocator for some seconds.
fn expected_part_bytes(series: &[Series]) -> usize {
    let label_bytes: usize = series.iter().map(|one| one.labels.byte_len()).sum();
    let headers = series.len() + 1;
    LENGTH_BYTES + headers * HEADER_BYTES + label_bytes + count_samples(series) * SAMPLE_BYTES
}

/// Appends what `write` adds to `out`, after its length.
fn append_part(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(&[0; LENGTH_BYTES]);
    let start = out.len();
    write(out);

    let length = (out.len() - start) as u64;
    out[start - LENGTH_BYTES..start].copy_from_slice(&length.to_le_bytes());
}

/// Why a node's response to [`SAMPLES`] cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResponseError {
    #[error("the response is truncated")]
    Truncated,
    #[error(transparent)]
    Warnings(#[from] serde_json::Error),
    #[error(transparent)]
    Series(#[from] DecodeError),
}

/// Decodes the warnings of a response, and the series of the selections at these positions of its request.
pub(super) fn decode_samples(
    mut bytes: &[u8],
    selections: Range<usize>,
    mut samples_max: usize,
) -> Result<Samples, ResponseError> {
    let warnings = serde_json::from_slice(take_part(&mut bytes)?)?;
    for _ in 0..selections.start {
        take_part(&mut bytes)?;
    }

    let mut by_selection = Vec::with_capacity(selections.len());
    for _ in selections {
        let series = decode_series(take_part(&mut bytes)?, samples_max)?;
        samples_max = samples_max.saturating_sub(count_samples(&series));
        by_selection.push(series);
    }

    Ok(Samples { by_selection, warnings })
}

fn take_part<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], ResponseError> {
    let whole: &'a [u8] = bytes;
    let split = whole.split_first_chunk::<LENGTH_BYTES>().and_then(|(length, rest)| {
        rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)
    });

    let (part, rest) = split.ok_or(ResponseError::Truncated)?;
    *bytes = rest;
    Ok(part)
}

pub(super) fn count_samples(series: &[Series]) -> usize {
    series.iter().map(|one| one.samples.len()).sum()
}

pub(super) fn too_many_samples(samples_max: usize) -> String {
    format!(
        "the query would load more than {samples_max} samples: narrow it, shorten its time range, or raise --monitoring-query-max-samples"
    )
}

pub(super) fn too_many_series(series_max: usize) -> String {
    format!("the query selects more than {series_max} series: add label matchers")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observability::monitoring::compiler::tests::compiler;
    use crate::observability::monitoring::storage::Sample;

    #[test]
    fn a_request_of_the_previous_release_is_read_and_its_selections_keep_their_form() {
        let selections = serde_json::json!([{
            "start": 1, "end": 2, "matchers": [["job", "NotRegex", "a.*"]],
            "visibility": "All", "windows": null,
        }]);
        let old = serde_json::json!({
            "selections": selections, "label": "", "series_max": 1, "samples_max": 1,
            "timeout_millis": 1, "is_for_controller": false,
        });

        let mut request: SelectRequest = serde_json::from_value(old).unwrap();
        let selection = request.selections.remove(0).compile(&mut compiler()).unwrap();
        assert!(selection.matchers[0].matches("") && !selection.matchers[0].matches("api"));
        assert_eq!(serde_json::json!([SelectionText::from(selection)]), selections);
    }

    #[test]
    fn samples_round_trip_and_a_truncated_response_is_an_error() {
        let series = Series {
            labels: [("__name__", "up")].into_iter().collect(),
            samples: vec![Sample { time: 1, value: 0.5 }, Sample { time: 2, value: 3.0 }],
        };
        let by_selection = vec![vec![series.clone()], Vec::new(), vec![series]];
        let samples = Samples { by_selection, warnings: vec!["damaged".to_owned()] };
        let bytes = encode_samples(&samples);
        assert_eq!(decode_samples(&bytes, 0..3, 4).unwrap(), samples);
        assert_eq!(
            decode_samples(&bytes, 1..3, 2).unwrap().by_selection,
            samples.by_selection[1..]
        );
        assert!(decode_samples(&bytes, 0..3, 3).is_err());
        for length in 0..bytes.len() {
            assert!(decode_samples(&bytes[..length], 0..3, 4).is_err(), "{length}");
        }
    }
}
