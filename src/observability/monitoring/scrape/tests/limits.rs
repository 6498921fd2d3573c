//! Tests that the monitors, pods and responses of one namespace stay within its budget.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::observability::monitoring::scrape::custom::PodMonitor;
use crate::observability::monitoring::scrape::monitors::{MEMORY_SHARE, MonitorCache};
use crate::observability::monitoring::scrape::target_list::{TARGETS_MAX, TargetLimit};
use crate::stdx::budget::{MIB, Tenant};

fn pod_monitor(namespace: &str, name: &str, endpoints: Value) -> Arc<PodMonitor> {
    let metadata = json!({"namespace": namespace, "name": name, "resourceVersion": "1"});
    let spec = json!({"selector": {}, "podMetricsEndpoints": endpoints});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
}

fn pod_with_ports(ports: usize, annotation: &str, bytes: usize) -> Pod {
    let mut pod = pod(json!({"prometheus.io/scrape": "true", annotation: "x".repeat(bytes)}));
    let ports: Value = (1..=ports).map(|port| json!({"containerPort": port})).collect();
    pod.spec.as_mut().unwrap().containers[0].ports = serde_json::from_value(ports).unwrap();
    pod
}

/// Returns a size from 1 to `max`, with every order of magnitude equally likely.
fn any_size(random: &mut StdRng, max: usize) -> usize {
    (max as f64).powf(random.random()) as usize
}

#[test]
fn generated_monitors_stay_within_the_share_and_others_still_load() {
    let mut random = StdRng::seed_from_u64(1);
    let mut refused = 0;

    for round in 0..12 {
        let size = any_size(&mut random, 1000);
        let rule = |index: usize| match round % 3 {
            0 => json!({"action": "drop", "regex": format!(r"{index}[a-z]{{{size}}}")}),
            1 => {
                json!({"action": "drop", "regex": format!(r"(?i){}", r"\p{Any}".repeat(size + 20))})
            }
            _ => json!({"targetLabel": "a", "replacement": "x".repeat(size * 10)}),
        };
        let rules: Value = (0..any_size(&mut random, 100)).map(rule).collect();
        let endpoints = json!([{"relabelings": rules}]);

        let copies = 0..any_size(&mut random, 30);
        let mut all =
            Vec::from_iter(copies.map(|n| pod_monitor("big", &format!("m{n}"), endpoints.clone())));
        all.push(pod_monitor("small", "m", json!([{"relabelings": [{"action": "drop"}]}])));

        let mut cache = MonitorCache::new(config());
        let mut parsed = cache.update(&[], &all);
        assert!(parsed.pop().unwrap().result.is_ok(), "round {round}");

        // What is loaded is charged with at least its text.
        let loaded = parsed.iter().filter(|it| it.result.is_ok()).count();
        let held = cache.memory.held_by(&Tenant::namespace("big"));
        assert!((loaded * all[0].spec.byte_len()..=MEMORY_SHARE).contains(&held), "round {round}");
        assert!(parsed.iter().all(|it| it.result.is_ok() != it.refusal.is_some()), "round {round}");
        refused += parsed.len() - loaded;

        drop(parsed);
        cache.update(&[], &[]);
        assert_eq!(cache.memory.held_by(&Tenant::namespace("big")), 0);
    }

    assert!(refused > 0);
}

#[test]
fn the_targets_of_generated_pods_stay_within_the_share() {
    let mut random = StdRng::seed_from_u64(1);
    let discovery = Discovery::new(config());

    for round in 0..12 {
        let annotation = ["prometheus.io/param_a", "prometheus.io/path"][round % 2];
        let ports = any_size(&mut random, 3000);
        let pod = pod_with_ports(ports, annotation, any_size(&mut random, 10_000));

        let mut list = target_list();
        let result = discovery.add_targets(&pod, &[], &[], &mut list);
        let urls: usize = list.specs.iter().map(|spec| spec.url().len()).sum();
        assert!((urls..=16 * MIB).contains(&list.charge.amount()), "round {round}");
        assert_eq!(result.is_ok(), list.specs.len() == ports, "round {round}");
    }
}

#[test]
fn discovery_ends_at_the_first_limit() {
    let discover = |pod: Pod, deadline: Deadline| {
        let mut list = TargetList { deadline, ..target_list() };
        let limit = Discovery::new(config()).add_targets(&pod, &[], &[], &mut list).unwrap_err();
        (list.specs.len(), limit)
    };

    let many = pod_with_ports(2000, "note", 1);
    assert_eq!(discover(many.clone(), far_deadline()), (TARGETS_MAX, TargetLimit::Count));
    assert!(matches!(discover(many, Deadline::after(Duration::ZERO)), (0, TargetLimit::Time(_))));

    let long = pod_with_ports(2000, "prometheus.io/path", 60_000);
    let (count, limit) = discover(long, far_deadline());
    assert!(count < 100 && limit.to_string().contains("16 MiB of memory for scrape targets"));
}

#[tokio::test]
async fn long_lines_grown_labels_and_slow_rules_fail_the_scrape() {
    let line = format!("m{{{}}} 1", "a=\"\",".repeat(100_000));
    assert_eq!(Scrapes::new(json!({})).scrape(&line).unwrap_err(), "line 1 is longer than 256 KiB");

    let rules = json!([{"targetLabel": "long", "replacement": "x".repeat(15_000)}]);
    let mut scrapes = Scrapes::new(json!({"metricRelabelings": rules}));
    let late = Deadline::after(Duration::ZERO);
    let error = scrapes.ingester.ingest(500, 0.5, Ok("m 1".to_owned().into()), late).unwrap_err();
    assert!(error.starts_with("relabeling the series: timed out"), "{error}");
    assert_eq!(scrapes.samples_at(500), ["up 0"]);

    // Other targets of the namespace hold nearly all of its share.
    let _others = scrapes.account.budgets.labels.charge(&scrapes.account.payer, 15 * MIB).unwrap();
    let series =
        |count: usize| String::from_iter((0..count).map(|n| format!("m{{n=\"{n}\"}} 1\n")));
    assert!(scrapes.scrape(&series(90)).unwrap_err().contains("16 MiB of memory for long labels"));
    assert_eq!(scrapes.scrape(&series(50)), Ok(()));
}

/// Returns an ingester whose limit on samples is above its namespace's share of 8,000 series.
fn scrapes_of_up_to_30_000_samples(endpoint: Value) -> Scrapes {
    let spec = json!({"selector": {}, "endpoints": [endpoint]});
    let rules = monitor(MonitorKind::Service, "shop", &spec).unwrap().endpoints[0].rules.clone();
    let mut rules = Arc::unwrap_or_clone(rules);
    rules.sample_limit = Some(30_000);

    let mut scrapes = Scrapes::new(json!({}));
    scrapes.ingester.set_rules(&Arc::new(rules));
    scrapes
}

#[tokio::test]
async fn a_response_beyond_the_share_of_series_is_counted_but_not_parsed_to_its_end() {
    let series =
        |count: usize| String::from_iter((0..count).map(|n| format!("m{{n=\"{n}\"}} 1\n")));
    let too_many = series(8_999) + "# A comment is no sample.\nthis line is invalid\n";

    let mut scrapes = scrapes_of_up_to_30_000_samples(json!({}));
    let error = scrapes.scrape(&too_many).unwrap_err();
    assert!(error.starts_with("namespace shop would have at least 9000 active series"), "{error}");
    assert_eq!(scrapes.samples_at(scrapes.time), ["up 0"]);
    assert!(scrapes.scrape(&series(30_001)).unwrap_err().starts_with("sample limit exceeded"));
    assert_eq!(scrapes.scrape(&series(7_995)), Ok(()));

    // Series that a rule drops do not count.
    let rules = json!([{"action": "drop", "sourceLabels": ["n"], "regex": "....+"}]);
    let mut scrapes = scrapes_of_up_to_30_000_samples(json!({"metricRelabelings": rules}));
    assert_eq!(scrapes.scrape(&series(20_000)), Ok(()));
}

#[tokio::test]
async fn a_compressed_body_is_expanded_up_to_its_limit() {
    let text = "m 1\n".repeat(700_000);
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    let compressed = encoder.finish().unwrap();

    let mut fetcher = Fetcher::new(FakeServer::new(SystemClock::shared()).client(), &account());
    assert!(fetcher.decompress(compressed.clone(), text.len()).await.unwrap() == text.as_bytes());

    fetcher.release_body();
    let error = fetcher.decompress(compressed, text.len() - 1).await.unwrap_err();
    assert!(error.to_string().starts_with("body size limit exceeded"));
}
