//! Finds the counters of the ingress that have appeared since its last scrape.
//!
//! A counter appears with the first request for its route or status code, so its first sample is above zero.
//! `rate` counts only what a counter gains between two samples, and would miss those requests. Each new
//! counter therefore gets a sample of zero, at the last time at which it is known not to have existed.
//! Reporting every possible counter in advance would multiply the number of series.

use std::hash::BuildHasher;

use foldhash::HashSet;
use foldhash::quality::RandomState;

/// The job of the ingress' metrics.
pub(crate) const INGRESS_JOB: &str = "clusterd-ingress";
/// Says how long ago all counters were zero. The scraper may have started much later than the ingress.
const UPTIME_METRIC: &str = "clusterd_ingress_uptime_seconds";
/// The last one is for `nginx_ingress_controller_requests`.
const COUNTER_SUFFIXES: [&str; 5] = ["_total", "_sum", "_count", "_bucket", "_requests"];

/// The counters of the last successful scrape. A failed scrape says nothing about which counters exist.
#[derive(Default)]
pub(super) struct IngressCounters {
    hasher: RandomState,
    known: HashSet<u64>,
    scrape_time: Option<i64>,
}

/// Counters that were zero at `time`, each with its name and labels as the ingress wrote them.
pub(super) struct NewCounters<'a> {
    pub(super) time: i64,
    pub(super) series: Vec<&'a str>,
}

impl IngressCounters {
    /// Remembers the response of a scrape at `time`. Returns its new counters, unless all are still zero.
    pub(super) fn update<'a>(&mut self, response: &'a str, time: i64) -> Option<NewCounters<'a>> {
        let mut known = HashSet::with_capacity_and_hasher(self.known.len(), Default::default());
        let mut new_series = Vec::new();
        let mut has_counted = false;
        let mut start_time = None;

        let sample_lines = response.lines().filter(|line| !line.starts_with('#'));
        for (series, value) in sample_lines.filter_map(|line| line.rsplit_once(' ')) {
            let name = series.split_once('{').map_or(series, |(name, _)| name);
            if name == UPTIME_METRIC {
                start_time = value.parse().ok().map(|uptime: f64| time - (uptime * 1000.0) as i64);
            } else if COUNTER_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) {
                let hash = self.hasher.hash_one(series);
                known.insert(hash);
                if !self.known.contains(&hash) {
                    new_series.push(series);
                    has_counted |= value != "0";
                }
            }
        }
        self.known = known;

        // The zero must follow every sample of an earlier process, or that process' requests count twice.
        // The extra millisecond is for a counter that had a stale marker in the last scrape.
        let zero_time = self.scrape_time.replace(time).or(start_time)? + 1;
        has_counted.then(|| NewCounters { time: zero_time.min(time - 1), series: new_series })
    }
}
