//! Renders the responses of the Prometheus HTTP API.

use std::ops::Range;

use http::{Response, StatusCode};
use serde::Serialize;
use serde_json::json;

use crate::interfaces::node::NodeBody;
use crate::interfaces::service::json_response;
use crate::observability::monitoring::promql::{Output, Value, format_value};
use crate::observability::monitoring::query_error::QueryError;
use crate::observability::monitoring::storage::{Labels, Selected};
use crate::stdx::budget::KIB;
use crate::stdx::encoding::json_size::json_size;

const TRUNCATED: &str = "results truncated due to limit";
/// serde_json writes these magnitudes without an exponent.
const PLAIN_IN_JSON: Range<f64> = 1e-4..1e15;
/// The capacity for what surrounds the data of a response, such as its warnings.
const ENVELOPE_BYTES: usize = 4 * KIB;
/// The capacity for what surrounds the labels and points of a series.
const SERIES_BYTES: usize = 32;
/// The capacity for the quotes of a label.
const LABEL_BYTES: usize = 4;
/// The capacity for a time and a value with all their digits.
const POINT_BYTES: usize = 44;

/// A successful response, which is written as it is built because a result may have millions of points.
pub(super) struct Success(Vec<u8>);

impl Success {
    /// Reserves capacity for the whole response. A buffer that has to grow leaves its earlier copies with
    /// the allocator for some seconds, whereas unused capacity takes no memory.
    fn begin(data_bytes: usize) -> Self {
        let mut out = Self(Vec::with_capacity(ENVELOPE_BYTES + data_bytes));
        out.push(r#"{"status":"success","data":"#);
        out
    }

    fn push(&mut self, text: &str) {
        self.0.extend_from_slice(text.as_bytes());
    }

    fn push_json(&mut self, value: &impl Serialize) {
        // Writing to memory cannot fail.
        let _ = serde_json::to_writer(&mut self.0, value);
    }

    fn push_list<T>(&mut self, items: &[T], push_item: impl Fn(&mut Self, &T)) {
        self.push("[");
        for (index, item) in items.iter().enumerate() {
            self.push(if index == 0 { "" } else { "," });
            push_item(self, item);
        }
        self.push("]");
    }

    fn push_point(&mut self, time: i64, value: f64) {
        self.push("[");
        self.push_number(seconds(time));
        self.push(",\"");
        self.push_number(value);
        self.push("\"]");
    }

    /// Writes a number in the notation of [`format_value`], which is several times slower than serde_json.
    fn push_number(&mut self, number: f64) {
        if !PLAIN_IN_JSON.contains(&number.abs()) {
            self.push(&format_value(number));
        } else if number == (number as i64) as f64 {
            self.push_json(&(number as i64));
        } else {
            self.push_json(&number);
        }
    }

    fn finish(mut self, warnings: &[String], infos: &[String], is_partial: bool) -> Self {
        for (name, texts) in [(",\"warnings\":", warnings), (",\"infos\":", infos)] {
            if !texts.is_empty() {
                self.push(name);
                self.push_json(&texts);
            }
        }
        self.push(if is_partial { ",\"isPartial\":true}" } else { "}" });
        self
    }

    fn begin_with(data: &impl Serialize) -> Self {
        let mut out = Self::begin(json_size(data));
        out.push_json(data);
        out
    }

    /// Renders `data`. `gaps` are the warnings about what is missing from it.
    pub(super) fn data(data: &impl Serialize, gaps: &[String]) -> Self {
        Self::begin_with(data).finish(gaps, &[], !gaps.is_empty())
    }

    /// Renders data that is already JSON.
    pub(super) fn raw_data(json: &[u8]) -> Self {
        let mut out = Self::begin(json.len());
        out.0.extend_from_slice(json);
        out.finish(&[], &[], false)
    }

    pub(super) fn list<T: Serialize>(selected: Selected<T>, limit: usize) -> Self {
        let Selected { items, mut warnings } = selected;
        let is_partial = !warnings.is_empty();
        let items = truncate(&items, limit, &mut warnings);
        Self::begin_with(&items).finish(&warnings, &[], is_partial)
    }

    /// Renders the result of a query. `time` is that of an instant query.
    pub(super) fn query_result(output: Output, time: i64, limit: usize) -> Self {
        let Output { value, mut warnings, infos, is_partial } = output;
        let mut out = Self::begin(expected_bytes(&value, limit));

        match &value {
            Value::Scalar(value) => {
                out.push(r#"{"resultType":"scalar","result":"#);
                out.push_point(time, *value);
            }
            Value::String(text) => {
                out.push(&format!(r#"{{"resultType":"string","result":[{},"#, seconds(time)));
                out.push_json(text);
                out.push("]");
            }
            Value::Vector(samples) => {
                out.push(r#"{"resultType":"vector","result":"#);
                out.push_list(truncate(samples, limit, &mut warnings), |out, (labels, value)| {
                    out.push(r#"{"metric":"#);
                    out.push_json(labels);
                    out.push(r#","value":"#);
                    out.push_point(time, *value);
                    out.push("}");
                });
            }
            Value::Matrix(series) => {
                out.push(r#"{"resultType":"matrix","result":"#);
                out.push_list(truncate(series, limit, &mut warnings), |out, series| {
                    out.push(r#"{"metric":"#);
                    out.push_json(&series.labels);
                    out.push(r#","values":"#);
                    out.push_list(&series.samples, |out, it| out.push_point(it.time, it.value));
                    out.push("}");
                });
            }
        }

        out.push("}");
        out.finish(&warnings, &infos, is_partial)
    }

    pub(super) fn into_response(mut self) -> Response<NodeBody> {
        // Frees the unused capacity, because the limit on unread responses counts only their length.
        self.0.shrink_to_fit();
        json_response(StatusCode::OK, self.0)
    }
}

/// Returns the capacity that the JSON of a result usually fits in. Labels with many escapes need more.
fn expected_bytes(value: &Value, limit: usize) -> usize {
    let series_bytes = |labels: &Labels, points: usize| {
        let label_bytes = labels.byte_len() + labels.iter().count() * LABEL_BYTES;
        SERIES_BYTES + label_bytes + points * POINT_BYTES
    };

    match value {
        Value::Scalar(_) | Value::String(_) => 0,
        Value::Vector(samples) => {
            samples.iter().take(limit).map(|(labels, _)| series_bytes(labels, 1)).sum()
        }
        Value::Matrix(series) => {
            series.iter().take(limit).map(|one| series_bytes(&one.labels, one.samples.len())).sum()
        }
    }
}

fn seconds(millis: i64) -> f64 {
    millis as f64 / 1000.0
}

fn truncate<'a, T>(items: &'a [T], limit: usize, warnings: &mut Vec<String>) -> &'a [T] {
    if items.len() > limit {
        warnings.push(TRUNCATED.to_owned());
    }
    &items[..items.len().min(limit)]
}

pub(super) fn failure(error: &QueryError) -> Response<NodeBody> {
    let (code, error_type) = error.code_and_type();
    let body = json!({"status": "error", "errorType": error_type, "error": error.to_string()});
    let code = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    json_response(code, body.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observability::monitoring::storage::{Sample, Series};

    fn render(value: Value, gaps: &[&str], limit: usize) -> serde_json::Value {
        let warnings = gaps.iter().map(|text| (*text).to_owned()).collect();
        let output = Output { value, warnings, infos: Vec::new(), is_partial: !gaps.is_empty() };
        serde_json::from_slice(&Success::query_result(output, 1500, limit).0).unwrap()
    }

    #[test]
    fn each_result_type_has_prometheus_format() {
        let labels: Labels = [("a", "\"x\"\n")].into_iter().collect();
        let samples =
            vec![Sample { time: 1000, value: 0.5 }, Sample { time: 2001, value: f64::NAN }];
        let matrix = Value::Matrix(vec![Series { labels: labels.clone(), samples }]);
        let metric = json!({"a": "\"x\"\n"});
        for (value, result_type, result) in [
            (Value::Scalar(f64::INFINITY), "scalar", json!([1.5, "+Inf"])),
            (Value::String("\"".to_owned()), "string", json!([1.5, "\""])),
            (
                Value::Vector(vec![(labels, 2.0)]),
                "vector",
                json!([{"metric": metric, "value": [1.5, "2"]}]),
            ),
            (matrix, "matrix", json!([{"metric": metric, "values": [[1, "0.5"], [2.001, "NaN"]]}])),
        ] {
            let data = json!({"resultType": result_type, "result": result});
            assert_eq!(render(value, &[], 9), json!({"status": "success", "data": data}));
        }
    }

    #[test]
    fn numbers_of_every_magnitude_keep_their_notation() {
        for exponent in -9..25 {
            for digits in ["0", "-0", "1", "-2.5", "9.99999", "1.23456789012345"] {
                let number = format!("{digits}e{exponent}").parse().unwrap();
                let mut out = Success(Vec::new());
                out.push_number(number);
                assert_eq!(String::from_utf8(out.0).unwrap(), format_value(number));
            }
        }
    }

    #[test]
    fn a_large_result_fits_in_its_reserved_capacity() {
        let labels: Labels = [("a", "1"), ("b", "2"), ("c", "3")].into_iter().collect();
        let sample = Sample { time: 1_800_000_000_123, value: f64::MIN };
        let series = Series { labels: labels.clone(), samples: vec![sample; 3] };

        for value in
            [Value::Matrix(vec![series; 5000]), Value::Vector(vec![(labels, sample.value); 5000])]
        {
            let capacity = ENVELOPE_BYTES + expected_bytes(&value, usize::MAX);
            let output =
                Output { value, warnings: Vec::new(), infos: Vec::new(), is_partial: false };
            let Success(json) = Success::query_result(output, sample.time, usize::MAX);

            assert_eq!(json.capacity(), capacity);
            assert!(json.len() > capacity * 3 / 4, "{} of {capacity}", json.len());
        }
    }

    #[test]
    fn partial_and_truncated_results_are_marked() {
        let vector = Value::Vector(vec![(Labels::default(), 1.0); 3]);
        let response = render(vector, &["partial result: node"], 2);
        assert_eq!(response["data"]["result"].as_array().unwrap().len(), 2);
        assert_eq!(response["warnings"], json!(["partial result: node", TRUNCATED]));
        assert_eq!(response["isPartial"], true);
    }

    #[test]
    fn a_list_is_partial_if_it_has_gaps_but_not_if_it_is_only_truncated() {
        for (warnings, expected) in [(vec![], None), (vec!["a gap".to_owned()], Some(true))] {
            let Success(json) = Success::list(Selected { items: vec![1, 2], warnings }, 1);
            let response: serde_json::Value = serde_json::from_slice(&json).unwrap();
            assert_eq!(response["isPartial"].as_bool(), expected);
        }
    }
}
