//! Writes metrics in the Prometheus text format, using `prometheus-client`.

use std::fmt::{self, Write};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// Appends the metrics of `registry` to `out`.
pub(crate) fn append_registry_metrics(registry: &Registry, out: &mut String) {
    // Writing to a string cannot fail.
    let _ = prometheus_text::encode(out, registry);
}

/// A metric family whose values are read at scrape time. It is a counter if its name ends with `_total`,
/// and otherwise a gauge.
#[derive(Debug)]
pub(crate) struct ScrapeTimeFamily {
    name: String,
    help: String,
    samples: Vec<(Vec<(&'static str, String)>, f64)>,
}

impl ScrapeTimeFamily {
    pub(crate) fn new(name: impl Into<String>, help: impl Into<String>) -> Self {
        Self { name: name.into(), help: help.into(), samples: Vec::new() }
    }

    pub(crate) fn add_sample(&mut self, labels: &[(&'static str, &str)], value: f64) {
        let labels = labels.iter().map(|(name, value)| (*name, (*value).to_owned()));
        self.samples.push((labels.collect(), value));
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
}

impl Collector for ScrapeTimeFamily {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let (name, kind) = match self.name.strip_suffix("_total") {
            Some(name) => (name, MetricType::Counter),
            None => (self.name.as_str(), MetricType::Gauge),
        };
        let mut family = encoder.encode_descriptor(name, &self.help, None, kind)?;
        for (labels, value) in &self.samples {
            let mut sample = family.encode_family(labels)?;
            // Write whole numbers as integers; as a float, 1 would be written as `1.0`.
            let whole = Some(*value as u64).filter(|whole| *whole as f64 == *value);
            match (kind, whole) {
                (MetricType::Counter, Some(whole)) => {
                    sample.encode_counter::<NoLabelSet, _, u64>(&whole, None)?;
                }
                (MetricType::Counter, None) => {
                    sample.encode_counter::<NoLabelSet, _, u64>(value, None)?;
                }
                (_, Some(whole)) => sample.encode_gauge(&whole)?,
                (_, None) => sample.encode_gauge(value)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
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
}
