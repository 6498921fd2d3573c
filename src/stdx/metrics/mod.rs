//! Writes metrics in the Prometheus text format, using `prometheus-client`.
//!
//! Events are counted in that crate's types and written with [`write_metric`]. Values that exist anyway
//! are read at scrape time, into a [`ScrapeTimeFamily`].

mod atomic_histogram;
pub(crate) mod health;
pub(crate) mod process;

use std::fmt::{self, Write};
use std::ops::Range;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Metric, Registry};

pub(crate) use self::atomic_histogram::{AtomicHistogram, HistogramSnapshot};

/// A label's name and one of its fixed values.
pub(crate) type Label = [(&'static str, &'static str); 1];
/// Counters that one label distinguishes.
pub(crate) type Counters = Family<Label, Counter>;
/// Histograms that one label distinguishes.
pub(crate) type Histograms = Family<Label, Histogram>;

/// Creates a histogram for durations from a millisecond to a minute. It has fewer buckets than
/// upstream's, because each bucket is a series that every node stores.
pub(crate) fn duration_histogram() -> Histogram {
    Histogram::new([0.001, 0.005, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 60.0])
}

/// Creates a family of [`duration_histogram`]s.
pub(crate) fn duration_histograms() -> Histograms {
    Histograms::new_with_constructor(duration_histogram)
}

/// Appends the metrics of `registry` to `out`.
pub(crate) fn append_registry_metrics(registry: &Registry, out: &mut String) {
    // Writing to a string cannot fail.
    let _ = prometheus_text::encode(out, registry);
}

/// Appends one metric family. `name` is its full name, with `_total` for a counter.
pub(crate) fn write_metric(out: &mut String, name: &str, help: &str, metric: impl Metric) {
    let mut registry = Registry::default();
    // The encoder adds the suffix and the full stop.
    registry.register(name.trim_end_matches("_total"), help.trim_end_matches('.'), metric);
    append_registry_metrics(&registry, out);
}

/// Appends a family that has one sample without labels.
pub(crate) fn write_value(out: &mut String, name: &str, help: &str, value: f64) {
    ScrapeTimeFamily::new(name, help).with_sample(&[], value).write(out);
}

#[derive(Debug)]
enum SampleValue {
    Number(f64),
    Histogram(Box<HistogramSnapshot>),
}

/// A metric family whose values are read at scrape time.
#[derive(Debug)]
pub(crate) struct ScrapeTimeFamily {
    name: String,
    help: String,
    kind: MetricType,
    /// The values of all labels. A family may have a sample for each pod of a cluster.
    label_values: String,
    /// Label names, with a range in `label_values`.
    labels: Vec<(&'static str, Range<usize>)>,
    /// Values, with a range in `labels`.
    samples: Vec<(Range<usize>, SampleValue)>,
}

impl ScrapeTimeFamily {
    /// Creates a counter if `name` ends with `_total`, and otherwise a gauge.
    pub(crate) fn new(name: impl Into<String>, help: impl Into<String>) -> Self {
        let name = name.into();
        match name.strip_suffix("_total") {
            Some(name) => Self::with_type(name.to_owned(), help.into(), MetricType::Counter),
            None => Self::with_type(name, help.into(), MetricType::Gauge),
        }
    }

    /// Creates a family whose standard name breaks the naming rules of its type, such as a counter
    /// without `_total`.
    pub(crate) fn untyped(name: impl Into<String>, help: impl Into<String>) -> Self {
        Self::with_type(name.into(), help.into(), MetricType::Unknown)
    }

    /// Creates a family for [`Self::add_histogram`].
    pub(crate) fn histogram(name: impl Into<String>, help: impl Into<String>) -> Self {
        Self::with_type(name.into(), help.into(), MetricType::Histogram)
    }

    fn with_type(name: String, help: String, kind: MetricType) -> Self {
        let (label_values, labels, samples) = Default::default();
        Self { name, help, kind, label_values, labels, samples }
    }

    pub(crate) fn add_sample(&mut self, labels: &[(&'static str, &str)], value: f64) {
        self.add_extended_sample(labels, &[], value);
    }

    /// Adds a sample that has the labels of both lists.
    pub(crate) fn add_extended_sample(
        &mut self,
        common: &[(&'static str, &str)],
        own: &[(&'static str, &str)],
        value: f64,
    ) {
        let labels = self.add_labels(common).start..self.add_labels(own).end;
        self.samples.push((labels, SampleValue::Number(value)));
    }

    pub(crate) fn add_histogram(
        &mut self,
        labels: &[(&'static str, &str)],
        value: HistogramSnapshot,
    ) {
        let labels = self.add_labels(labels);
        self.samples.push((labels, SampleValue::Histogram(Box::new(value))));
    }

    fn add_labels(&mut self, labels: &[(&'static str, &str)]) -> Range<usize> {
        let first = self.labels.len();
        for (name, value) in labels {
            let start = self.label_values.len();
            self.label_values.push_str(value);
            self.labels.push((name, start..self.label_values.len()));
        }
        first..self.labels.len()
    }

    pub(crate) fn with_sample(mut self, labels: &[(&'static str, &str)], value: f64) -> Self {
        self.add_sample(labels, value);
        self
    }

    pub(crate) fn write(self, out: &mut String) {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        append_registry_metrics(&registry, out);
    }

    /// Writes each sample with a timestamp in Unix milliseconds, which `prometheus-client` cannot do.
    /// metrics-server computes CPU rates from these timestamps.
    pub(crate) fn write_with_timestamp(self, out: &mut String, timestamp: i64) {
        let mut text = String::new();
        self.write(&mut text);
        for line in text.split_terminator('\n') {
            let _ = match line.starts_with('#') {
                true => writeln!(out, "{line}"),
                false => writeln!(out, "{line} {timestamp}"),
            };
        }
    }

    fn encode_number(&self, mut sample: MetricEncoder, value: f64) -> fmt::Result {
        // Write whole numbers as integers; as a float, 1 would be written as `1.0`.
        let whole = Some(value as u64).filter(|whole| *whole as f64 == value);
        match (self.kind, whole) {
            (MetricType::Counter, Some(whole)) => {
                sample.encode_counter::<NoLabelSet, _, u64>(&whole, None)
            }
            (MetricType::Counter, None) => {
                sample.encode_counter::<NoLabelSet, _, u64>(&value, None)
            }
            (_, Some(whole)) => sample.encode_gauge(&whole),
            (_, None) => sample.encode_gauge(&value),
        }
    }
}

impl Collector for ScrapeTimeFamily {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let mut family = encoder.encode_descriptor(&self.name, &self.help, None, self.kind)?;
        let mut labels: Vec<(&str, &str)> = Vec::new();
        for (range, value) in &self.samples {
            labels.clear();
            for (name, value) in &self.labels[range.clone()] {
                labels.push((name, &self.label_values[value.clone()]));
            }
            let mut sample = family.encode_family(&labels)?;
            match value {
                SampleValue::Number(value) => self.encode_number(sample, *value)?,
                SampleValue::Histogram(value) => {
                    let HistogramSnapshot { sum, count, buckets } = &**value;
                    sample.encode_histogram::<NoLabelSet>(*sum, *count, buckets, None)?;
                }
            }
        }
        Ok(())
    }
}

/// Asserts that `text` has each of these lines.
#[cfg(test)]
#[track_caller]
pub(crate) fn assert_lines(text: &str, lines: &[&str]) {
    for line in lines {
        assert!(text.lines().any(|have| have == *line), "no line {line} in:\n{text}");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn writes_counters_gauges_and_timestamps() {
        let mut out = String::new();
        ScrapeTimeFamily::new("a_total", "A.").with_sample(&[("x", "1\"\n")], 2.0).write(&mut out);
        ScrapeTimeFamily::new("b", "B.").with_sample(&[], -0.5).write_with_timestamp(&mut out, 7);
        assert_eq!(
            out,
            "# HELP a_total A.\n# TYPE a_total counter\na_total{x=\"1\\\"\\n\"} 2\n\
             # HELP b B.\n# TYPE b gauge\nb -0.5 7\n"
        );
    }

    #[test]
    fn writes_histograms_and_counted_events() {
        let histogram = AtomicHistogram::new(&[0.1, 0.5]);
        histogram.observe(Duration::from_millis(100), 2);
        histogram.observe(Duration::from_secs(1), 1);
        let mut family = ScrapeTimeFamily::histogram("h", "H.");
        family.add_histogram(&[("x", "1")], histogram.snapshot());
        let (mut out, counters) = (String::new(), Counters::default());
        family.write(&mut out);
        counters.get_or_create(&[("x", "2")]).inc();
        write_metric(&mut out, "c_total", "C.", counters);
        let lines = [
            r#"h_bucket{x="1",le="0.1"} 2"#,
            r#"h_bucket{x="1",le="0.5"} 2"#,
            r#"h_bucket{x="1",le="+Inf"} 3"#,
            r#"h_sum{x="1"} 1.2"#,
            "# HELP c_total C.",
            r#"c_total{x="2"} 1"#,
        ];
        assert_lines(&out, &lines);
    }
}
