//! Runs scripts in the language of Prometheus' `promqltest` package against the engine.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use regex::Regex;

use super::tokens::{Kind, tokenize};
use super::{Error, Limits, Output, Query, Result, Steps, Value, parse, parse_duration};
use crate::observability::monitoring::storage::{
    Labels, METRIC_NAME, NAMESPACE, STALE_NAN, Sample, Selection, Series, Visibility,
};

/// Stands for a sample that cannot be stored: a native histogram, or one with a start timestamp.
const UNSTORABLE: f64 = f64::from_bits(0x7ff8_0000_0000_0bad);
/// The relative error that upstream's runner allows.
const TOLERANCE: f64 = 1e-6;

/// Samples in memory.
#[derive(Default)]
pub(crate) struct Dataset(BTreeMap<Labels, BTreeMap<i64, f64>>);

fn is_selected(selection: &Selection, time: i64, next: Option<i64>) -> bool {
    let in_a_window = selection.windows.is_none_or(|windows| {
        let skipped = (time - windows.first_end + windows.step - 1).div_euclid(windows.step).max(0);
        let end = windows.first_end + skipped * windows.step;
        time > end - windows.length && (!windows.last_only || next.is_none_or(|next| next > end))
    });
    in_a_window && (selection.start..=selection.end).contains(&time)
}

impl Dataset {
    /// Adds a line such as `up{job="a"} 1+0x5 _ stale`, with values `interval` apart from time 0.
    pub(crate) fn load(&mut self, line: &str, interval: i64) {
        let (labels, values) = split_series(line);
        let samples = self.0.entry(labels).or_default();
        if values.starts_with("@st") {
            samples.insert(i64::MIN, UNSTORABLE);
        } else {
            samples.extend(expand(values, 0, interval).iter().map(|one| (one.time, one.value)));
        }
    }

    /// Returns no more than the selection asks for, so that a selection that is too narrow fails a test.
    fn select(&self, selection: &Selection) -> Vec<Series> {
        let matching = self.0.iter().filter(|(labels, _)| {
            selection.visibility.contains(labels.value(NAMESPACE))
                && selection.matchers.iter().all(|one| one.matches(labels.value(one.name())))
        });
        let series = matching.map(|(labels, all)| {
            let next_times = all.keys().skip(1).copied().map(Some).chain([None]);
            let samples = (all.iter().zip(next_times))
                .filter(|((time, _), next)| {
                    **time == i64::MIN || is_selected(selection, **time, *next)
                })
                .map(|((&time, &value), _)| Sample { time, value });
            Series { labels: labels.clone(), samples: samples.collect() }
        });
        series.filter(|series| !series.samples.is_empty()).collect()
    }

    fn fetch(
        &self,
        query: &Query,
        steps: Steps,
        visibility: &Visibility,
    ) -> Result<Vec<Vec<Series>>> {
        Ok(query.selections(steps, visibility)?.iter().map(|one| self.select(one)).collect())
    }

    pub(crate) fn evaluate(
        &self,
        query: &Query,
        steps: Steps,
        visibility: &Visibility,
    ) -> Result<Output> {
        let limits =
            Limits { samples_max: 5_000_000, deadline: Instant::now() + Duration::from_secs(600) };
        query.evaluate(steps, self.fetch(query, steps, visibility)?, &limits)
    }

    fn reads_unstorable(&self, query: &Query, steps: Steps) -> bool {
        let data = self.fetch(query, steps, &Visibility::All).unwrap_or_default();
        let mut samples = data.iter().flatten().flat_map(|series| &series.samples);
        samples.any(|sample| sample.value.to_bits() == UNSTORABLE.to_bits())
    }

    /// Adds what `load_with_nhcb` derives from a bucket: a native histogram under the base name.
    fn load_native_equivalent(&mut self, line: &str, interval: i64) {
        let (labels, values) = split_series(line);
        if let Some(base) = labels.metric_name().strip_suffix("_bucket") {
            let samples = self.0.entry(labels.with(METRIC_NAME, base).without("le")).or_default();
            samples.extend(expand(values, 0, interval).iter().map(|one| (one.time, UNSTORABLE)));
        }
    }
}

static SERIES: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r#"^[\w:]*(\s*\{([^{}"]|"(\\.|[^"\\])*")*\})?"#).unwrap());
static HISTOGRAM: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\{\{.*?\}\}([+-]\{\{.*?\}\})?").unwrap());
static EVAL: LazyLock<Regex> = LazyLock::new(|| {
    let times = r"instant(?:\s+at\s+(\S+))?|range\s+from\s+(\S+)\s+to\s+(\S+)\s+step\s+(\S+)";
    Regex::new(&format!(r"^eval\w*\s+(?:{times})\s+(.+)$")).unwrap()
});

fn split_series(line: &str) -> (Labels, &str) {
    let (series, values) = line.split_at(SERIES.find(line).unwrap().end());
    let text = |token: &super::tokens::Token<'_>| match token.kind {
        Kind::Quoted => token.unquote().unwrap(),
        _ => token.text.to_owned(),
    };
    let tokens = tokenize(series).unwrap();
    let parts = tokens.split(|token| token.is_any(&["{", "}", ",", ""]));
    let pairs = parts.filter_map(|part| match part {
        [] => None,
        [name] => Some((METRIC_NAME.to_owned(), text(name))),
        [name, _, value] => Some((text(name), text(value))),
        _ => panic!("invalid series in {line}"),
    });
    (pairs.collect(), values.trim())
}

/// Expands values such as `1+2x3 _x2 stale`.
fn expand(text: &str, start: i64, interval: i64) -> Vec<Sample> {
    let mut values: Vec<Option<f64>> = Vec::new();
    for word in HISTOGRAM.replace_all(text, "histogram").split_whitespace() {
        let (term, repeats) = word.split_once('x').map_or((word, None), |(term, count)| {
            (term, Some(count.parse::<usize>().expect(word)))
        });
        if term == "_" {
            values.extend(vec![None; repeats.unwrap_or(1)]);
            continue;
        }
        let (first, increment) = match term {
            "stale" => (STALE_NAN, None),
            "histogram" => (UNSTORABLE, None),
            _ => (1..=term.len())
                .rev()
                .find_map(|end| Some((term[..end].parse().ok()?, term[end..].parse::<f64>().ok())))
                .expect(word),
        };
        let all = std::iter::successors(Some(first), |last| {
            Some(increment.map_or(*last, |by| last + by))
        });
        values.extend(all.take(repeats.unwrap_or(0) + 1).map(Some));
    }
    let samples = values.into_iter().zip(0..);
    samples
        .filter_map(|(value, index)| Some(Sample { time: start + index * interval, value: value? }))
        .collect()
}

fn millis(text: &str) -> i64 {
    parse_duration(text).unwrap_or_else(|_| (text.parse::<f64>().expect(text) * 1000.0) as i64)
}

fn is_close(a: f64, b: f64) -> bool {
    a == b
        || a.is_nan() && b.is_nan()
        || (a - b).abs() / (a.abs() + b.abs()).min(f64::MAX) < TOLERANCE
}

/// How the result of a query differs from what its script expects.
#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error("expected {expected:?}\n     got {actual:?}")]
    Series { expected: Vec<Series>, actual: Vec<Series> },
    #[error("got {0:?}")]
    Text(String),
    #[error("{kind}: got {messages:?}")]
    Messages { kind: &'static str, messages: Vec<String> },
    #[error("not a matrix")]
    NotMatrix,
    #[error("as a range: {0}")]
    AsRange(Box<Self>),
    #[error("the query did not fail")]
    Succeeded,
    #[error(transparent)]
    Failed(#[from] Error),
}

fn compare(expected: Vec<Series>, actual: Vec<Series>) -> std::result::Result<(), Mismatch> {
    let same_sample = |(a, b): (&Sample, &Sample)| a.time == b.time && is_close(a.value, b.value);
    let same = |(a, b): (&Series, &Series)| {
        a.labels == b.labels
            && a.samples.len() == b.samples.len()
            && a.samples.iter().zip(&b.samples).all(same_sample)
    };
    match expected.len() == actual.len() && expected.iter().zip(&actual).all(same) {
        true => Ok(()),
        false => Err(Mismatch::Series { expected, actual }),
    }
}

/// One `eval` command.
struct Case<'a> {
    query: &'a str,
    steps: Steps,
    /// The lines that start with `expect`, without that word.
    expectations: Vec<&'a str>,
    results: Vec<&'a str>,
}

impl<'a> Case<'a> {
    fn new(command: &'a str, lines: &[&'a str]) -> Self {
        let captures = EVAL.captures(command).expect(command);
        let time = |index: usize| captures.get(index).map(|found| millis(found.as_str()));
        let steps = match (time(2), time(3), time(4)) {
            (Some(start), Some(end), Some(step)) => Steps { start, end, step },
            _ => Steps::instant(time(1).unwrap_or(0)),
        };
        let old_style = command.split_whitespace().next().unwrap().strip_prefix("eval_");
        let expectations = lines.iter().filter_map(|line| line.strip_prefix("expect "));
        Self {
            query: captures.get(5).unwrap().as_str(),
            steps,
            expectations: expectations.chain(old_style).collect(),
            results: lines.iter().copied().filter(|line| !line.starts_with("expect ")).collect(),
        }
    }

    /// Returns what follows `kind` in each of its expectations.
    fn expected(&self, kind: &str) -> impl Iterator<Item = &'a str> {
        self.expectations.iter().filter_map(move |line| line.strip_prefix(kind)).map(str::trim)
    }

    fn expects(&self, kind: &str) -> bool {
        self.expected(kind).next().is_some()
    }

    fn check_messages(
        &self,
        kind: &'static str,
        messages: &[String],
    ) -> std::result::Result<(), Mismatch> {
        let matches = |expected: &str, message: &String| match expected.split_once(':') {
            Some(("msg", text)) => message == text.trim(),
            Some((_, pattern)) => Regex::new(pattern.trim()).unwrap().is_match(message),
            None => true,
        };
        let is_forbidden = self.expects(&format!("no_{kind}"));
        let all_found = self.expected(kind).all(|one| messages.iter().any(|got| matches(one, got)));
        let all_expected = !(self.expects(kind) || is_forbidden)
            || messages.iter().all(|got| self.expected(kind).any(|one| matches(one, got)));
        (all_found && all_expected)
            .then_some(())
            .ok_or_else(|| Mismatch::Messages { kind, messages: messages.to_vec() })
    }

    fn expected_series(&self) -> Vec<Series> {
        let (start, step) = match self.expected("range vector").next() {
            Some(times) => {
                let words: Vec<&str> = times.split_whitespace().collect();
                (millis(words[1]), millis(words[5]))
            }
            None => (self.steps.start, self.steps.step),
        };
        let series = self.results.iter().map(|line| {
            let is_scalar = line.parse::<f64>().is_ok();
            let (labels, values) =
                if is_scalar { (Labels::default(), *line) } else { split_series(line) };
            Series { labels, samples: expand(values, start, step) }
        });
        series.filter(|series| !series.samples.is_empty()).collect()
    }

    fn check_value(&self, value: Value, is_ordered: bool) -> std::result::Result<(), Mismatch> {
        let single = |(labels, value)| Series {
            labels,
            samples: vec![Sample { time: self.steps.start, value }],
        };
        let mut actual = match value {
            Value::Scalar(value) => vec![single((Labels::default(), value))],
            Value::Vector(vector) => vector.into_iter().map(single).collect(),
            Value::Matrix(matrix) => matrix,
            Value::String(text) => {
                let expected = self.expected("string").map(|quoted| &quoted[1..quoted.len() - 1]);
                return expected.eq([&text]).then_some(()).ok_or(Mismatch::Text(text));
            }
        };
        let mut expected = self.expected_series();
        if !is_ordered {
            expected.sort_by(|a, b| a.labels.cmp(&b.labels));
            actual.sort_by(|a, b| a.labels.cmp(&b.labels));
        }
        compare(expected, actual)
    }

    /// Checks that an instant query gives the same values in the middle of a range query.
    fn check_as_range(&self, query: &Query, data: &Dataset) -> std::result::Result<(), Mismatch> {
        let text = self.query.to_lowercase();
        let depends_on_steps =
            ["start()", "end()", "step()", "range()"].iter().any(|call| text.contains(call));
        if self.steps.step > 0 || !query.is_instant() || depends_on_steps {
            return Ok(());
        }
        let time = self.steps.start;
        let steps = Steps { start: time - 60_000, end: time + 60_000, step: 60_000 };
        let output = data.evaluate(query, steps, &Visibility::All)?;
        let Value::Matrix(mut matrix) = output.value else { return Err(Mismatch::NotMatrix) };
        matrix.iter_mut().for_each(|series| series.samples.retain(|sample| sample.time == time));
        matrix.retain(|series| !series.samples.is_empty());
        self.check_value(Value::Matrix(matrix), false)
            .map_err(|error| Mismatch::AsRange(Box::new(error)))
    }

    fn run(&self, data: &Dataset) -> std::result::Result<Outcome, Mismatch> {
        let result = parse(self.query).and_then(|query| {
            let is_skipped = data.reads_unstorable(&query, self.steps);
            let output = (!is_skipped).then(|| data.evaluate(&query, self.steps, &Visibility::All));
            Ok((output.transpose()?, query))
        });
        match result {
            Ok((None, _)) => return Ok(Outcome::Skipped),
            Err(Error::Invalid(message)) if message.ends_with("is not supported") => {
                return Ok(Outcome::Refused);
            }
            // The wording of parse errors is our own.
            Err(Error::Invalid(_)) if self.expects("fail") => {}
            Err(error) if self.expects("fail") => {
                self.check_messages("fail", &[error.to_string()])?
            }
            Err(error) => return Err(error.into()),
            Ok(_) if self.expects("fail") => return Err(Mismatch::Succeeded),
            Ok((Some(output), query)) => {
                self.check_messages("warn", &output.warnings)?;
                self.check_messages("info", &output.infos)?;
                self.check_value(output.value, self.expects("ordered"))?;
                self.check_as_range(&query, data)?;
            }
        }
        Ok(Outcome::Passed)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Passed,
    /// The query returned an error that says what is not supported.
    Refused,
    /// The query reads samples that cannot be stored.
    Skipped,
}

/// Runs a script. Returns how often each outcome occurred, and the failures.
pub(super) fn run(script: &str) -> (BTreeMap<Outcome, usize>, Vec<String>) {
    let mut data = Dataset::default();
    let mut counts = BTreeMap::new();
    let mut failures = Vec::new();

    let lines: Vec<&str> = script.lines().map(str::trim).collect();
    let is_blank = |line: &&str| line.is_empty() || line.starts_with('#');
    let mut next = 0;
    while let Some(&command) = lines.get(next) {
        next += 1;
        if command == "clear" {
            data = Dataset::default();
        }
        if command == "clear" || is_blank(&command) {
            continue;
        }
        let body = lines[next..].split(is_blank).next().unwrap_or_default();
        match command.split_once(' ').expect(command) {
            (verb @ ("load" | "load_with_nhcb"), interval) => {
                for line in body {
                    data.load(line, millis(interval.trim()));
                    if verb != "load" {
                        data.load_native_equivalent(line, millis(interval.trim()));
                    }
                }
            }
            _ => match Case::new(command, body).run(&data) {
                Ok(outcome) => *counts.entry(outcome).or_default() += 1,
                Err(error) => failures.push(format!("line {next}: {command}\n{error}")),
            },
        }
        next += body.len();
    }
    (counts, failures)
}
