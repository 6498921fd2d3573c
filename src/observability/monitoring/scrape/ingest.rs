//! Turns the response of a target into a row of the storage.
//!
//! Targets mostly send the same series in the same order each time. A line that starts with the series
//! that is expected next costs one hash and the parsing of its value; labels are parsed only for new ones.

use std::borrow::Cow;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use foldhash::quality::RandomState;

use super::budgets::Account;
use super::duration::format_duration;
use super::exposition::{Expected, LabelPairs, parse_sample, parse_series};
use super::ingress_counters::IngressCounters;
use super::relabel::{Rule, relabel};
use crate::observability::monitoring::compiler::shorten;
use crate::observability::monitoring::deadline::{Deadline, TooSlow};
use crate::observability::monitoring::storage::{
    Batch, Labels, METRIC_NAME, NAMESPACE, Slot, Storage, WriteError, Writer,
};
use crate::stdx::budget::{Charge, Exceeded, KIB};
use crate::stdx::cluster_time::ClusterTime;

/// The series that describe each scrape.
const REPORT_METRICS: [&str; 5] = [
    "up",
    "scrape_duration_seconds",
    "scrape_samples_scraped",
    "scrape_samples_post_metric_relabeling",
    "scrape_series_added",
];
const COMMENT_BYTES_MAX: usize = 1024 * 1024;
/// A longer line is not parsed: its labels would take ten times its size.
const LINE_BYTES_MAX: usize = 256 * KIB;
/// How many lines of a pod's response are remembered. Those that are dropped count towards no other limit.
const KNOWN_SERIES_MAX: usize = 1 << 20;
/// The limit on active series is also checked after each group of this many samples. A response that exceeds
/// the limit therefore takes no more memory than one that just fits.
const SAMPLES_PER_LIMIT_CHECK: usize = 1024;
/// The limit on active series covers this many bytes of the labels that a target sends for a series, and of
/// those that relabeling adds. The rest is charged to the namespace.
const COVERED_SENT_BYTES: usize = 2 * KIB;
const COVERED_ADDED_BYTES: usize = 256;

/// Why a scrape failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScrapeError {
    #[error("{0:#}")]
    Request(anyhow::Error),
    #[error("the scrape timed out after {}", format_duration(*.0))]
    TimedOut(Duration),
    #[error("the response is not UTF-8 text: serve the Prometheus text format")]
    NotText,
    #[error("line {line} is not in the Prometheus text format: expected {expected}")]
    Syntax { line: usize, expected: Expected },
    #[error("line {line} is longer than {} KiB", LINE_BYTES_MAX / KIB)]
    LineTooLong { line: usize },
    #[error("sample limit exceeded: the target has more than {0} samples")]
    TooManySamples(usize),
    #[error("{field} of {limit} exceeded by {metric}")]
    LabelLimit { field: &'static str, limit: usize, metric: String },
    #[error("metricRelabelings removed the name of a metric")]
    NameRemoved,
    #[error("relabeling the series: {0}; use fewer series or metricRelabelings")]
    TooSlow(#[from] TooSlow),
    #[error(transparent)]
    Memory(#[from] Exceeded),
    #[error(transparent)]
    Storage(#[from] WriteError),
}

/// How the samples of a target are labelled and limited.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct IngestRules {
    /// Whether a label in the response replaces the target's, instead of being renamed to `exported_NAME`.
    pub(super) honor_labels: bool,
    pub(super) honor_timestamps: bool,
    /// Whether every series gets the target's `namespace`, whatever the response and the rules say.
    pub(super) enforces_namespace: bool,
    /// Whether the node's limit on active series applies.
    pub(super) is_series_limited: bool,
    /// Whether the target is the ingress in this process, whose new counters get a first sample of zero.
    pub(super) is_ingress: bool,
    pub(super) metric_relabelings: Vec<Rule>,
    pub(super) sample_limit: Option<usize>,
    pub(super) label_limit: Option<usize>,
    pub(super) label_name_length_limit: Option<usize>,
    pub(super) label_value_length_limit: Option<usize>,
}

/// Renders a part of a target's series in the text format. It may block.
pub(crate) type Part = Box<dyn FnOnce() -> String + Send>;

/// The body of a successful response.
pub(crate) struct Exposition {
    pub(crate) bytes: Vec<u8>,
    pub(crate) is_open_metrics: bool,
    /// The rest of a large target in this process. Each part is rendered when the previous one has been
    /// stored, and has its own writer, so a series must stay in the same part. Its comments are ignored.
    pub(crate) further_parts: Vec<Part>,
}

impl From<String> for Exposition {
    fn from(text: String) -> Self {
        Self { bytes: text.into(), is_open_metrics: false, further_parts: Vec::new() }
    }
}

/// A series of the last response.
#[derive(Clone, Copy)]
struct KnownSeries {
    /// The hash of its name and labels as the target wrote them.
    hash: u64,
    length: u32,
    /// [`DROPPED`] if relabeling drops it.
    slot: Slot,
}

const DROPPED: Slot = Slot::MAX;

#[derive(Default)]
struct Counts {
    scraped: usize,
    kept: usize,
    added: usize,
}

/// The state of one target between scrapes. Its methods block.
pub(super) struct Ingester {
    storage: Storage,
    account: Account,
    writer: Writer,
    parser: Parser,
    further_parts: Vec<Ingester>,
    ingress_counters: IngressCounters,
}

struct Parser {
    target: Labels,
    rules: Arc<IngestRules>,
    hasher: RandomState,
    generation: u64,
    known: Vec<KnownSeries>,
    report_slots: Vec<Slot>,
    /// The comment lines of the last response that had new series, until they are taken.
    comments: Option<Arc<str>>,
    /// The memory of long labels, of the part of `known` that has no series, and of the comments.
    labels_charge: Charge,
    known_charge: Charge,
    comments_charge: Charge,
}

impl Ingester {
    pub(super) fn new(
        storage: &Storage,
        account: &Account,
        target: Labels,
        rules: Arc<IngestRules>,
    ) -> Self {
        let parser = Parser {
            target: target.clone(),
            rules,
            hasher: RandomState::default(),
            generation: 0,
            known: Vec::new(),
            report_slots: Vec::new(),
            comments: None,
            labels_charge: account.budgets.labels.open(&account.payer),
            known_charge: account.budgets.caches.open(&account.payer),
            comments_charge: account.budgets.caches.open(&account.payer),
        };

        Self {
            storage: storage.clone(),
            account: account.clone(),
            writer: storage.writer(target),
            parser,
            further_parts: Vec::new(),
            ingress_counters: IngressCounters::default(),
        }
    }

    pub(super) fn set_rules(&mut self, rules: &Arc<IngestRules>) {
        if !Arc::ptr_eq(&self.parser.rules, rules) {
            self.parser.rules = rules.clone();
            self.parser.forget_series();
        }
    }

    /// Stores the outcome of a scrape that began at `time` and took `seconds`. If the request or any line
    /// has failed, only the report is stored, and the target's `lastError` is returned.
    pub(super) fn ingest(
        &mut self,
        time: i64,
        seconds: f64,
        response: Result<Exposition, ScrapeError>,
        mut deadline: Deadline,
    ) -> Result<(), String> {
        let mut counts = Counts::default();
        let result = response.and_then(|mut response| {
            let parts = std::mem::take(&mut response.further_parts);
            self.ingest_parts(time, parts, &mut counts, &mut deadline)?;
            if self.parser.rules.is_ingress {
                self.start_new_counters(&response, time, &mut deadline)?;
            }

            let mut batch = self.parser.begin(&mut self.writer, time);
            self.parser.reserve_report_slots(&mut batch)?;
            self.parser.add_samples(&response, time, &mut batch, &mut counts, &mut deadline)?;
            self.parser.commit(batch, time, true, seconds, &counts)
        });

        if result.is_err() {
            self.finish_parts(0, time);
            self.parser.forget_series();
            let batch = self.writer.begin(time);
            self.parser
                .commit(batch, time, false, seconds, &counts)
                .map_err(|error| error.to_string())?;
        }

        result.map_err(|error| shorten(&error.to_string()))
    }

    /// Stores a zero for each counter that is new in `response`, before the time of the scrape.
    fn start_new_counters(
        &mut self,
        response: &Exposition,
        time: i64,
        deadline: &mut Deadline,
    ) -> Result<(), ScrapeError> {
        let text = std::str::from_utf8(&response.bytes).map_err(|_| ScrapeError::NotText)?;
        let Some(new) = self.ingress_counters.update(text, time) else { return Ok(()) };

        // The target's own writer would mark all other series as stale in this row.
        let mut writer = self.storage.writer(self.parser.target.clone());
        let mut batch = writer.begin(new.time);

        // A line that does not parse fails the scrape afterwards, with its number.
        for (exposed, _) in new.series.into_iter().filter_map(|series| parse_series(series).ok()) {
            if let Some(labels) = self.parser.final_labels(exposed, deadline)? {
                let slot = batch.slot(&labels)?;
                batch.set(slot, 0.0, new.time);
            }
        }

        batch.commit();
        Ok(())
    }

    fn ingest_parts(
        &mut self,
        time: i64,
        parts: Vec<Part>,
        counts: &mut Counts,
        deadline: &mut Deadline,
    ) -> Result<(), ScrapeError> {
        self.finish_parts(parts.len(), time);
        let Parser { target, rules, .. } = &self.parser;
        let new_part = || Self::new(&self.storage, &self.account, target.clone(), rules.clone());
        self.further_parts.resize_with(parts.len(), new_part);

        for (render, Self { writer, parser, .. }) in parts.into_iter().zip(&mut self.further_parts)
        {
            let mut batch = parser.begin(writer, time);
            parser.add_samples(&Exposition::from(render()), time, &mut batch, counts, deadline)?;
            parser.comments = None;
            counts.added += batch.new_series();
            batch.commit();
        }
        Ok(())
    }

    /// Marks the series of the parts after the first `kept` as stale.
    fn finish_parts(&mut self, kept: usize, time: i64) {
        let kept = kept.min(self.further_parts.len());
        self.further_parts.drain(kept..).for_each(|part| part.finish(time));
    }

    /// Returns the comment lines of the response, if they may have changed since the last call.
    pub(super) fn take_comments(&mut self) -> Option<Arc<str>> {
        self.parser.comments.take()
    }

    /// Marks all series of the target as stale.
    pub(super) fn finish(mut self, time: i64) {
        self.finish_parts(0, time);
        self.writer.finish(time);
    }
}

impl Parser {
    fn forget_series(&mut self) {
        self.known = Vec::new();
        self.report_slots = Vec::new();
        self.labels_charge.release(usize::MAX);
        self.known_charge.release(usize::MAX);
    }

    fn begin<'a>(&mut self, writer: &'a mut Writer, time: i64) -> Batch<'a> {
        let batch = writer.begin(time);
        if std::mem::replace(&mut self.generation, batch.generation()) != batch.generation() {
            self.forget_series();
        }
        batch
    }

    /// The slots of the report, which are created before any other so that a response cannot set them.
    fn reserve_report_slots(&mut self, batch: &mut Batch<'_>) -> Result<(), WriteError> {
        for name in &REPORT_METRICS[self.report_slots.len()..] {
            self.report_slots.push(batch.slot(&self.target.with(METRIC_NAME, name))?);
        }
        Ok(())
    }

    fn commit(
        &mut self,
        mut batch: Batch<'_>,
        time: i64,
        is_up: bool,
        seconds: f64,
        counts: &Counts,
    ) -> Result<(), ScrapeError> {
        self.reserve_report_slots(&mut batch)?;

        let added = if is_up { (counts.added + batch.new_series()).min(counts.kept) } else { 0 };
        let [up, scraped, kept, added] =
            [usize::from(is_up), counts.scraped, counts.kept, added].map(|count| count as f64);
        for (slot, value) in self.report_slots.iter().zip([up, seconds, scraped, kept, added]) {
            batch.set(*slot, value, time);
        }

        if is_up && self.rules.is_series_limited {
            batch.check_series_limit()?;
        }
        batch.commit();
        Ok(())
    }

    fn add_samples(
        &mut self,
        response: &Exposition,
        time: i64,
        batch: &mut Batch<'_>,
        counts: &mut Counts,
        deadline: &mut Deadline,
    ) -> Result<(), ScrapeError> {
        let text = std::str::from_utf8(&response.bytes).map_err(|_| ScrapeError::NotText)?;
        if self.known.is_empty() {
            // Every series is taken as new, and charged again.
            self.labels_charge.release(usize::MAX);
        }

        let mut cursor = Cursor::default();
        let mut known = Vec::with_capacity(self.known.len());
        let mut sample_lines =
            lines(text).enumerate().filter(|(_, line)| !matches!(line.as_bytes(), [] | [b'#', ..]));
        while let Some((number, line)) = sample_lines.next() {
            let parse = |rest: &str| parse_sample(rest, response.is_open_metrics);
            let expected = self.expected_series(line, &mut cursor);
            let (series, (value, own_time)) = match expected.map(|(it, rest)| (it, parse(rest))) {
                Some((series, Ok(sample))) => (series, sample),
                _ => {
                    if line.len() > LINE_BYTES_MAX {
                        return Err(ScrapeError::LineTooLong { line: number + 1 });
                    }

                    let invalid = |expected| ScrapeError::Syntax { line: number + 1, expected };
                    let (labels, rest) = parse_series(line).map_err(invalid)?;
                    let key = &line[..line.len() - rest.len()];
                    (
                        self.find_or_add(key, labels, &mut cursor, batch, deadline)?,
                        parse(rest).map_err(invalid)?,
                    )
                }
            };

            if known.len() < KNOWN_SERIES_MAX || !self.rules.is_series_limited {
                known.push(series);
            }
            counts.scraped += 1;
            if series.slot != DROPPED {
                counts.kept += 1;
                let own_time = own_time.filter(|_| self.rules.honor_timestamps);
                batch.set(series.slot, value, own_time.map_or(time, to_cluster_time));
            }

            self.check_sample_limit(counts)?;
            if cursor.has_new_series && counts.scraped.is_multiple_of(SAMPLES_PER_LIMIT_CHECK) {
                self.check_series_limit_early(batch, counts, &mut sample_lines)?;
            }
        }

        self.remember(known, batch.samples());
        if cursor.has_new_series {
            self.remember_comments(text);
        }
        Ok(())
    }

    /// Fails if the samples so far exceed the limit on active series. The `remaining` sample lines are then
    /// counted without being parsed, so that the error and the report give the size of the whole response.
    fn check_series_limit_early(
        &self,
        batch: &Batch<'_>,
        counts: &mut Counts,
        remaining: &mut impl Iterator,
    ) -> Result<(), ScrapeError> {
        if !self.rules.is_series_limited {
            return Ok(());
        }
        let Err(error) = batch.check_series_limit() else { return Ok(()) };

        let remaining = remaining.count();
        counts.scraped += remaining;

        // Only parsing would tell which of the remaining series the rules keep.
        if self.rules.metric_relabelings.is_empty() {
            counts.kept += remaining;
            self.check_sample_limit(counts)?;
            batch.check_series_limit_for(batch.samples() + remaining)?;
        }
        Err(error.into())
    }

    fn check_sample_limit(&self, counts: &Counts) -> Result<(), ScrapeError> {
        match self.rules.sample_limit {
            Some(limit) if counts.kept > limit => Err(ScrapeError::TooManySamples(limit)),
            _ => Ok(()),
        }
    }

    /// Keeps the lines of a response that has `stored` different series, if the namespace can afford it.
    fn remember(&mut self, mut known: Vec<KnownSeries>, stored: usize) {
        let without_series = known.len().saturating_sub(stored);
        self.known_charge.release(usize::MAX);
        if self.known_charge.add_each(without_series, size_of::<KnownSeries>()).is_err() {
            known.clear();
        }

        known.shrink_to_fit();
        self.known = known;
    }

    fn remember_comments(&mut self, text: &str) {
        let comments = comment_lines(text);
        self.comments_charge.release(usize::MAX);
        let is_paid = self.comments_charge.add(comments.len()).is_ok();
        self.comments = Some(if is_paid { comments.into() } else { "".into() });
    }

    /// Returns the series that followed the previous line's last time, if `line` starts with it, and the
    /// rest of the line.
    fn expected_series<'a>(
        &self,
        line: &'a str,
        cursor: &mut Cursor,
    ) -> Option<(KnownSeries, &'a str)> {
        let series = *self.known.get(cursor.next)?;
        let (key, rest) = line.split_at_checked(series.length as usize)?;
        let is_expected = rest.starts_with(' ') && self.hasher.hash_one(key) == series.hash;
        cursor.next += usize::from(is_expected);
        is_expected.then_some((series, rest))
    }

    fn find_or_add(
        &mut self,
        key: &str,
        labels: LabelPairs<'_>,
        cursor: &mut Cursor,
        batch: &mut Batch<'_>,
        deadline: &mut Deadline,
    ) -> Result<KnownSeries, ScrapeError> {
        deadline.spend(key.len())?;
        let hash = self.hasher.hash_one(key);

        let positions = cursor
            .positions
            .get_or_insert_with(|| self.known.iter().map(|series| series.hash).zip(0..).collect());
        if let Some(position) = positions.get(&hash) {
            cursor.next = position + 1;
            return Ok(self.known[*position]);
        }

        cursor.has_new_series = true;
        let slot = match self.final_labels(labels, deadline)? {
            Some(labels) => self.add_series(key, &labels, batch)?,
            None => DROPPED,
        };
        // A response must not set the series that describe the scrape.
        let slot = if self.report_slots.contains(&slot) { DROPPED } else { slot };
        Ok(KnownSeries { hash, length: key.len() as u32, slot })
    }

    /// Returns the slot of the series with these final labels, which the target has sent as `key`.
    fn add_series(
        &mut self,
        key: &str,
        labels: &Labels,
        batch: &mut Batch<'_>,
    ) -> Result<Slot, ScrapeError> {
        check_labels(labels, &self.rules)?;

        let sent = key.len().min(COVERED_SENT_BYTES);
        let covered = self.target.byte_len() + sent + COVERED_ADDED_BYTES;
        self.labels_charge.add(labels.byte_len().saturating_sub(covered))?;

        Ok(batch.slot(labels)?)
    }

    /// Adds the target's labels and applies the rules. Returns `None` if they drop the series.
    fn final_labels(
        &self,
        mut exposed: LabelPairs<'_>,
        deadline: &mut Deadline,
    ) -> Result<Option<Labels>, TooSlow> {
        let rules = &*self.rules;
        for index in 0..exposed.len() {
            deadline.spend(self.target.byte_len())?;
            let name = &*exposed[index].0;
            let value = &*exposed[index].1;
            let Some(target_value) = self.target.get(name) else { continue };
            let is_forged = rules.enforces_namespace && name == NAMESPACE && value != target_value;
            if !rules.honor_labels || is_forged {
                deadline.spend(exposed.len())?;
                let mut renamed = format!("exported_{name}");
                while self.target.get(&renamed).is_some()
                    || exposed.iter().any(|it| it.0 == renamed)
                {
                    renamed.insert_str(0, "exported_");
                }
                exposed[index].0 = Cow::Owned(renamed);
            }
        }

        let all = self.target.iter().chain(exposed.iter().map(|(name, value)| (&**name, &**value)));
        let mut labels: Labels = all.collect();

        if !rules.metric_relabelings.is_empty() {
            let map =
                labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            let Some(map) = relabel(&rules.metric_relabelings, map, deadline)? else {
                return Ok(None);
            };
            labels = map.into_iter().collect();
            if rules.enforces_namespace {
                labels = labels.with(NAMESPACE, self.target.value(NAMESPACE));
            }
        }
        Ok(Some(labels))
    }
}

/// The position in the series of the last response.
#[derive(Default)]
struct Cursor {
    next: usize,
    /// The position of each hash, built when a line is not the expected one.
    positions: Option<HashMap<u64, usize>>,
    has_new_series: bool,
}

fn check_labels(labels: &Labels, rules: &IngestRules) -> Result<(), ScrapeError> {
    let metric = labels.metric_name();
    if metric.is_empty() {
        return Err(ScrapeError::NameRemoved);
    }

    let longest = |length: fn((&str, &str)) -> usize| labels.iter().map(length).max().unwrap_or(0);
    let exceeded =
        |field, limit| Err(ScrapeError::LabelLimit { field, limit, metric: metric.to_owned() });
    match (rules.label_limit, rules.label_name_length_limit, rules.label_value_length_limit) {
        (Some(limit), ..) if labels.iter().count() > limit => exceeded("labelLimit", limit),
        (_, Some(limit), _) if longest(|(name, _)| name.len()) > limit => {
            exceeded("labelNameLengthLimit", limit)
        }
        (.., Some(limit)) if longest(|(_, value)| value.len()) > limit => {
            exceeded("labelValueLengthLimit", limit)
        }
        _ => Ok(()),
    }
}

/// Iterates over the lines without their leading blanks.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    let mut start = 0;
    memchr::memchr_iter(b'\n', text.as_bytes())
        .chain([text.len()])
        .map(move |end| text[std::mem::replace(&mut start, end + 1)..end].trim_ascii_start())
}

fn comment_lines(text: &str) -> String {
    let mut comments = String::new();
    for line in lines(text).filter(|line| line.starts_with('#')) {
        if comments.len() + line.len() < COMMENT_BYTES_MAX {
            comments.extend([line, "\n"]);
        }
    }
    comments
}

/// Converts a timestamp that a target on this host has given to its sample.
fn to_cluster_time(milliseconds: i64) -> i64 {
    let offset_seconds = ClusterTime::of_process().offset().as_secs_f64().round() as i64;
    milliseconds.saturating_sub(offset_seconds * 1000)
}
