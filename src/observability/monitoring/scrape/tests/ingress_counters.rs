//! Tests that the first requests of a route count.

use super::*;
use crate::observability::monitoring::scrape::ingest::ScrapeError;

const OK: &str = r#"nginx_ingress_controller_requests{path="/a b",status="200"}"#;
const FAILED: &str = r#"nginx_ingress_controller_requests{path="/a b",status="502"}"#;

impl Scrapes {
    /// Replaces the ingester as a restart does, with one for the ingress.
    fn start_ingress(&mut self) {
        let labels = Labels::from_iter([("job", "a"), ("namespace", "shop")]);
        let rules = IngestRules { is_ingress: true, ..IngestRules::default() };
        self.ingester = Ingester::new(&self.storage, &self.account, labels, Arc::new(rules));
    }

    /// Returns the stored samples, as `TIME=VALUE`, of the series whose labels contain `text`.
    fn history(&self, text: &str) -> String {
        let visibility = Visibility::Only(["shop".to_owned()].into());
        let selection =
            Selection { start: 0, end: self.time, matchers: Vec::new(), visibility, windows: None };
        let deadline = Instant::now() + Duration::from_secs(600);
        let all = self.storage.select(&selection, &SelectLimits::new(999, 999, deadline));

        let all = all.unwrap().items;
        let series = all.iter().find(|series| short(&series.labels).contains(text)).unwrap();
        let samples = series.samples.iter().map(|one| format!("{}={}", one.time, one.value));
        samples.collect::<Vec<_>>().join(" ")
    }
}

#[tokio::test]
async fn a_new_route_and_a_new_status_code_start_at_zero() {
    let mut scrapes = Scrapes::new(json!({}));
    scrapes.start_ingress();

    scrapes.scrape("").unwrap();
    scrapes.scrape(&format!("{OK} 150\nclusterd_ingress_open_streams 3")).unwrap();
    scrapes.scrape(&format!("{OK} 150\n{FAILED} 50")).unwrap();

    assert_eq!(scrapes.history("status=200"), "1001=0 2000=150 3000=150");
    assert_eq!(scrapes.history("status=502"), "2001=0 3000=50");
    assert_eq!(scrapes.history("open_streams"), "2000=3 3000=NaN");
}

#[tokio::test]
async fn counters_start_at_zero_when_the_ingress_starts() {
    let mut scrapes = Scrapes::new(json!({}));
    scrapes.start_ingress();
    scrapes.scrape(&format!("{OK} 7\nclusterd_ingress_uptime_seconds 0.5")).unwrap();

    scrapes.start_ingress();
    scrapes.scrape(&format!("{OK} 400\nclusterd_ingress_uptime_seconds 0.25")).unwrap();
    assert_eq!(scrapes.history("status=200"), "501=0 1000=7 1751=0 2000=400");

    // Only the scraper restarts, so no request may count again.
    scrapes.start_ingress();
    scrapes.scrape(&format!("{OK} 401\nclusterd_ingress_uptime_seconds 1.25")).unwrap();
    assert_eq!(scrapes.history("status=200"), "501=0 1000=7 1751=0 2000=400 3000=401");
}

#[tokio::test]
async fn a_failed_scrape_does_not_make_a_counter_new() {
    let mut scrapes = Scrapes::new(json!({}));
    scrapes.start_ingress();
    scrapes.scrape("").unwrap();
    scrapes.scrape(&format!("{OK} 150")).unwrap();

    scrapes.time += 1000;
    let timed_out = Err(ScrapeError::TimedOut(Duration::from_secs(1)));
    scrapes.ingester.ingest(scrapes.time, 1.0, timed_out, far_deadline()).unwrap_err();
    scrapes.scrape(&format!("{OK} 151\n{FAILED} 1")).unwrap();

    assert_eq!(scrapes.history("status=200"), "1001=0 2000=150 3000=NaN 4000=151");
    assert_eq!(scrapes.history("status=502"), "2001=0 4000=1");
}

#[tokio::test]
async fn the_counters_of_a_pod_get_no_zero() {
    let mut scrapes = Scrapes::new(json!({}));
    scrapes.scrape("").unwrap();
    scrapes.scrape("jobs_total 150").unwrap();

    assert_eq!(scrapes.history("jobs_total"), "2000=150");
}
