//! Tests of rules on a fake API, with series from a script and a simulated clock.

mod built_in;
mod chats;
mod limits;
mod notifications;
mod silences;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Parser;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Event};
use serde_json::{Value as Json, json};

use super::*;
use crate::client::fake::FakeServer;
use crate::client::{DeleteOptions, Target};
use crate::observability::monitoring::promql::test_script::Dataset;
use crate::observability::monitoring::promql::{Steps, parse_selector};
use crate::observability::monitoring::storage::{
    SelectLimits, Selection, Series, StorageConfig, Visibility,
};
use crate::reconcile::Object;
use crate::stdx::clock::TokioClock;
use crate::stdx::cluster_time::ClusterTime;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The time of the first sample of every series.
const START: i64 = 1_700_000_000_000;

struct ScriptedQuerier {
    data: Dataset,
    is_partial: AtomicBool,
}

#[async_trait]
impl Querier for ScriptedQuerier {
    async fn instant(
        &self,
        query: Arc<Query>,
        time: i64,
        scope: &Scope,
    ) -> Result<InstantResult, QueryError> {
        let output = self.data.evaluate(&query, Steps::instant(time - START), &scope.visibility);
        Ok(InstantResult {
            value: output?.value,
            is_partial: self.is_partial.load(Ordering::Relaxed),
        })
    }
}

struct Fixture {
    api: FakeServer,
    querier: Arc<ScriptedQuerier>,
    context: RuleContext,
    courier: Arc<dyn Courier>,
    tasks: Tasks,
    leader: Tasks,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Starts a leader without the built-in alerts. The series have a value for each minute.
    fn start(series: &[&str]) -> Self {
        Self::with_options(series, parse_options("--disable-default-alerts=all").unwrap())
    }

    fn with_options(series: &[&str], options: RuleOptions) -> Self {
        Self::with_step(series, 60_000, options)
    }

    /// Starts a leader whose series have a value every `step` milliseconds.
    fn with_step(series: &[&str], step: i64, options: RuleOptions) -> Self {
        let clock = TokioClock::from(Timestamp::from_millisecond(START).unwrap());
        let (api, tasks, dir) =
            (FakeServer::new(clock.clone()), Tasks::new(), tempfile::tempdir().unwrap());
        let mut data = Dataset::default();
        series.iter().for_each(|line| data.load(line, step));
        let querier = Arc::new(ScriptedQuerier { data, is_partial: AtomicBool::new(false) });
        let config = StorageConfig {
            dir: dir.path().to_owned(),
            retention: Duration::from_secs(86_400),
            max_bytes: 1 << 30,
            max_series: 10_000,
            trusted_namespaces: Vec::new(),
        };
        let context = RuleContext {
            querier: querier.clone(),
            storage: Storage::start(config, clock.clone(), &tasks),
            trusted_namespaces: vec!["monitoring".to_owned()],
            informers: Informers::new(api.client(), &tasks),
            client: api.client(),
            clock,
            options,
            diagnose: Arc::new(notifications::NoCauses),
            status: Arc::default(),
        };
        let leader = tasks.child();
        start(context.clone(), &leader);
        let courier = Arc::new(Network(context.informers.clone()));
        Self { api, querier, context, courier, tasks, leader, _dir: dir }
    }

    async fn change_leader(&mut self) {
        std::mem::replace(&mut self.leader, self.tasks.child()).shutdown().await;
        assert!(!self.context.status.is_active());
        start_with_courier(self.context.clone(), self.courier.clone(), &self.leader);
    }

    fn put_file(&self, namespace: &str, text: &str) {
        let metadata = json!({"namespace": namespace, "name": "rules", "labels": {"clusterd.io/rules": "true"}});
        self.api.put(&ConfigMap::gvr(), json!({"metadata": metadata, "data": {"a.yaml": text}}));
    }

    fn put_rules(&self, namespace: &str, rules: Json) {
        self.put_file(namespace, &json!({"groups": [{"name": "g", "rules": rules}]}).to_string());
    }

    /// Advances the clock to `seconds` after the start.
    async fn at(&self, seconds: i64) {
        let rest = START + seconds * 1000 - self.context.clock.now().as_millisecond();
        tokio::time::sleep(Duration::from_millis(rest.try_into().unwrap())).await;
    }

    fn alerts(&self) -> Vec<Json> {
        self.context.status.alerts(None, &|_| true)["alerts"].as_array().unwrap().clone()
    }

    /// Returns `NAME:STATE` of each alert.
    fn states(&self) -> Vec<String> {
        let state = |alert: &Json| {
            format!("{}:{}", alert["labels"]["alertname"], alert["state"]).replace('"', "")
        };
        self.alerts().iter().map(state).collect()
    }

    fn rules(&self) -> Json {
        self.context.status.rules(&[], &|_| true).unwrap()["groups"][0]["rules"].clone()
    }

    fn events(&self) -> String {
        self.api.all(&Event::gvr()).iter().map(|event| event["message"].as_str().unwrap()).collect()
    }

    async fn stored(&self, selector: &str) -> Vec<Series> {
        let (matchers, storage) = (parse_selector(selector).unwrap(), self.context.storage.clone());
        let selection = Selection {
            start: START,
            end: 2 * START,
            matchers,
            visibility: Visibility::All,
            windows: None,
        };
        let deadline = std::time::Instant::now() + Duration::from_secs(600);
        let limits = SelectLimits::new(100, 10_000, deadline);
        spawn_blocking(move || storage.select(&selection, &limits)).await.unwrap().unwrap().items
    }
}

fn parse_options(flags: &str) -> Result<RuleOptions, clap::Error> {
    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        options: RuleOptions,
    }
    Ok(Flags::try_parse_from(["clusterd"].into_iter().chain(flags.split_whitespace()))?.options)
}

#[tokio::test(start_paused = true)]
async fn an_alert_is_pending_then_firing_then_kept_then_gone() {
    let rules = Fixture::start(&["errors{pod=\"a\"} 0 7x4 0x20"]);
    rules.put_rules(
        "monitoring",
        json!([{"alert": "A", "expr": "errors > 0", "for": "2m", "keep_firing_for": "3m"}]),
    );
    for (seconds, expected) in
        [(50, ""), (110, "A:pending"), (230, "A:firing"), (500, "A:firing"), (590, "")]
    {
        rules.at(seconds).await;
        assert_eq!(rules.states().concat(), expected, "at {seconds}");
    }
    let stored = rules.stored("ALERTS{alertname=\"A\", pod=\"a\"}").await;
    let summary =
        |series: &Series| (series.samples.len(), series.samples.last().unwrap().is_stale());
    assert_eq!(stored.iter().map(summary).collect::<Vec<_>>(), [(13, true), (5, true)]);
}

#[tokio::test(start_paused = true)]
async fn alerts_continue_on_the_next_leader_and_cause_no_writes_at_rest() {
    let mut rules = Fixture::start(&["errors 1x9 stale 1x30"]);
    let (slow, quick) = (
        json!({"alert": "Slow", "expr": "errors", "for": "15m"}),
        json!({"alert": "Quick", "expr": "errors"}),
    );
    rules.put_rules("monitoring", json!([slow, quick]));
    rules.at(150).await;
    let (before, revision) = (rules.alerts(), rules.api.revision());
    rules.at(595).await;
    assert_eq!(rules.api.revision(), revision);

    // The new leader lacks the series for its first minute.
    rules.change_leader().await;
    for seconds in [596, 640, 880] {
        rules.at(seconds).await;
        assert_eq!(rules.alerts(), before, "at {seconds}");
    }
    assert_eq!(rules.api.revision(), revision);
    rules.at(945).await;
    assert_eq!(rules.states(), ["Slow:firing", "Quick:firing"]);
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_node_resolves_no_alert_for_five_minutes() {
    let rules = Fixture::start(&["errors 1 1 stale"]);
    rules.put_rules("monitoring", json!([{"alert": "A", "expr": "errors"}]));
    rules.at(110).await;
    rules.querier.is_partial.store(true, Ordering::Relaxed);
    rules.at(400).await;
    assert_eq!(rules.states(), ["A:firing"]);
    rules.at(470).await;
    assert!(rules.states().is_empty());
}

#[tokio::test(start_paused = true)]
async fn rules_of_a_namespace_read_and_write_only_its_series() {
    let rules = Fixture::start(&["up{namespace=\"a\"} 1x9", "up{namespace=\"b\"} 2x9", "up 4x9"]);
    let (labels, total) = (json!({"namespace": "b"}), "{{ query `sum(up)` | first | value }}");
    let record = json!({"record": "total", "expr": "sum(up)", "labels": labels});
    let alert =
        json!({"alert": "A", "expr": "sum(up)", "labels": labels, "annotations": {"total": total}});
    rules.put_rules("a", json!([record, alert]));
    rules.put_rules("monitoring", json!([record, alert]));
    rules.at(40).await;
    let stored = rules.stored("total").await;
    let stored: Vec<_> =
        stored.iter().map(|one| (one.labels.value("namespace"), one.samples[0].value)).collect();
    assert_eq!(stored, [("a", 1.0), ("b", 7.0)]);

    let only_a = |namespace: Option<&str>| namespace == Some("a");
    let alerts = rules.context.status.alerts(None, &only_a);
    for state in ["pending", "firing"] {
        let selected = rules.context.status.alerts(Some(state), &only_a);
        assert_eq!(selected == alerts, alerts["alerts"][0]["state"] == state);
    }
    assert_eq!(alerts["alerts"].as_array().unwrap().len(), 1);
    assert_eq!(alerts["alerts"][0]["annotations"]["total"], "1");
    let groups = rules.context.status.rules(&[], &only_a).unwrap();
    assert_eq!(groups["groups"].as_array().unwrap().len(), 1);
    assert_eq!(groups["groups"][0]["file"], "configmap/a/rules/a.yaml");

    let target = Target::object(&ConfigMap::gvr(), "a", "rules");
    rules.api.client().delete(&target, &DeleteOptions::default()).await.unwrap();
    rules.at(80).await;
    assert!(rules.stored("total{namespace=\"a\"}").await[0].samples.last().unwrap().is_stale());
    assert_eq!(rules.alerts().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn mistakes_are_reported_and_end_no_alert() {
    let rules = Fixture::start(&["up{pod=\"a\"} 1x20", "up{pod=\"b\"} 1x20"]);
    let other = json!({"alert": "Same", "expr": "up", "labels": {"pod": "x"}});
    rules.put_rules("monitoring", json!([{"alert": "A", "expr": "sum(up)"}, other]));
    rules.at(40).await;
    let before = rules.alerts();
    assert_eq!(rules.states(), ["A:firing"]);
    assert!(rules.rules()[1]["lastError"].as_str().unwrap().contains("same labelset"));

    rules.put_rules("monitoring", json!([{"alert": "A", "expr": "sum(up"}]));
    rules.at(80).await;
    assert_eq!(rules.rules()[0]["health"], "err");
    assert!(rules.events().contains("a.yaml: rule \"A\" of group \"g\": expr: 1:4: parse error"));
    rules.put_file(
        "monitoring",
        "groups:\r\n- name: g\r\n  rules:\r\n  - alert: A\r\n    exp: up\r\n",
    );
    rules.at(120).await;
    assert!(rules.events().contains("stays in use: groups[0]: rules[0]: unknown field `exp`"));
    rules.put_rules("monitoring", json!([{"alert": "A", "expr": "count(up)"}]));
    rules.at(160).await;
    assert_eq!((rules.alerts(), &rules.rules()[0]["health"]), (before, &json!("ok")));

    rules.put_rules("a", (0..301).map(|_| json!({"record": "r", "expr": 1})).collect());
    rules.at(200).await;
    assert!(rules.events().contains("a namespace may have 300 rules"));
    assert!(rules.stored("r").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn templates_have_the_functions_of_prometheus_and_limits() {
    let cases = [
        (
            "{{ $labels.pod }}/{{ .Labels.none }}/{{ index $labels \"none\" }} {{ $value }}",
            "a// 1536",
        ),
        ("{{ if eq $labels.none \"\" }}{{ $labels.pod | toUpper }}{{ end }}", "A"),
        (
            "{{ humanize $value }} {{ humanize 0.00012346 }} {{ humanize1024 $value }}",
            "1.536k 123.5u 1.5ki",
        ),
        ("{{ humanizeDuration $value }} {{ humanizeDuration 0.25 }}", "25m 36s 250ms"),
        ("{{ humanizePercentage 0.123456 }} {{ humanizePercentage $value }}", "12.35% 1.536e+05%"),
        ("{{ humanizeTimestamp 1435065584.128 }}", "2015-06-23 13:19:44.128 +0000 UTC"),
        ("{{ printf \"%s %.2f\" $labels.pod $value | title }}", "A 1536.00"),
        (
            "{{ stripPort \"[::1]:80\" }} {{ stripDomain \"a.b:80\" }} {{ stripDomain \"10.0.0.1\" }}",
            "::1 a:80 10.0.0.1",
        ),
        ("{{ reReplaceAll \"(.)-\" \"$1+\" \"a-b-c\" }} {{ match \"b\" \"abc\" }}", "a+b+c true"),
        (
            "{{ range query \"size\" | sortByLabel \"pod\" }}{{ label \"pod\" . }}={{ .Value }}{{ end }}",
            "a=1536",
        ),
        (
            "{{ $x := \"x\" }}{{ range 99 }}{{ $x = print $x $x }}{{ end }}",
            "<error expanding template: execution error: the text is longer than 16 KiB>",
        ),
        (
            "{{ range 1000000000 }}{{ end }}",
            "<error expanding template: range iteration budget exhausted>",
        ),
    ];
    let rules = Fixture::start(&["size{pod=\"a\"} 1536x9"]);
    let rule = |text: &str| json!({"alert": "A", "expr": "size", "annotations": {"text": text}});
    rules.put_rules("monitoring", cases.iter().map(|(text, _)| rule(text)).collect());
    rules.at(20).await;
    let texts: Vec<Json> =
        rules.alerts().iter().map(|alert| alert["annotations"]["text"].clone()).collect();
    assert_eq!(texts, cases.map(|(_, expected)| expected));
    for invalid in ["{{ nothing }}", "{{ if }}", "{{ define \"a\" }}{{ end }}{{ template \"a\" }}"]
    {
        let mut charge = crate::observability::monitoring::compiler::tests::compiler().charge;
        assert!(template::Template::parse(invalid, &mut charge).is_err(), "{invalid}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_built_in_alert_fires_on_its_problem() {
    let series: Vec<&str> =
        include_str!("../problems.test").lines().filter(|line| !line.starts_with('#')).collect();
    let rules = Fixture::with_options(&series, RuleOptions::default());
    rules.at(17 * 60).await;
    let expected = definition::default_alert_names().into_iter().map(|name| name + ":firing");
    assert_eq!(rules.states(), expected.collect::<Vec<_>>());
    for alert in rules.alerts() {
        let description = alert["annotations"]["description"].as_str().unwrap();
        assert!(
            !["<", "  ", " /", "/ "].iter().any(|gap| description.contains(gap)),
            "{description}"
        );
    }
    let others = definition::default_alerts(&["TargetDown".to_owned()]).to_string();
    assert!(others.contains("KubeJobFailed") && !others.contains("TargetDown"));
}

#[tokio::test(start_paused = true)]
async fn a_cronjob_without_a_next_run_raises_an_alert_unless_it_is_suspended() {
    let series = [
        r#"kube_cronjob_spec_suspend{namespace="n", cronjob="never"} 0x9"#,
        r#"kube_cronjob_spec_suspend{namespace="n", cronjob="suspended"} 1x9"#,
        r#"kube_cronjob_spec_suspend{namespace="n", cronjob="punctual"} 0x9"#,
        r#"kube_cronjob_next_schedule_time{namespace="n", cronjob="punctual"} 60+60x9"#,
    ];
    let rules = Fixture::with_options(&series, RuleOptions::default());
    rules.at(7 * 60).await;

    let mut alerts = rules.alerts();
    alerts.retain(|alert| alert["labels"]["alertname"] == "CronJobNotRunning");
    assert_eq!(alerts.len(), 1, "{alerts:?}");
    assert_eq!(alerts[0]["labels"]["cronjob"], "never");
    assert_eq!(alerts[0]["state"], "firing");
}

#[tokio::test(start_paused = true)]
async fn the_dashboard_rules_of_the_manual_find_the_workload_of_each_pod() {
    let rules = Fixture::start(&[
        r#"kube_pod_owner{namespace="n", pod="web-1-a", owner_kind="ReplicaSet", owner_name="web-1"} 1x9"#,
        r#"kube_pod_owner{namespace="n", pod="plain-a", owner_kind="ReplicaSet", owner_name="plain"} 1x9"#,
        r#"kube_pod_owner{namespace="n", pod="bare"} 1x9"#,
        r#"kube_replicaset_owner{namespace="n", replicaset="web-1", owner_kind="Deployment", owner_name="web"} 1x9"#,
    ]);
    let manifest = include_bytes!("../../../../../docs/dashboard-rules.yaml");
    let config_map = crate::object::schema::decode::yaml_documents(manifest).unwrap().remove(0);
    rules.put_file("monitoring", config_map["data"]["rules.yaml"].as_str().unwrap());
    rules.at(120).await;
    assert_eq!(rules.events(), "");

    let recorded = rules.stored("namespace_workload_pod:kube_pod_owner:relabel").await;
    let mut workloads: Vec<_> = recorded
        .iter()
        .map(|series| ["pod", "workload", "workload_type"].map(|name| series.labels.value(name)))
        .collect();
    workloads.sort();

    let expected = [
        ["bare", "bare", "barepod"],
        ["plain-a", "plain", "replicaset"],
        ["web-1-a", "web", "deployment"],
    ];
    assert_eq!(workloads, expected);
}

#[test]
fn flags_are_checked() {
    assert_eq!(
        format!("{:?}", parse_options("").unwrap()),
        format!("{:?}", RuleOptions::default())
    );
    let options =
        parse_options("--alertmanager-url http://a:9093,https://b/prefix/,http://c/api/v2/alerts")
            .unwrap();
    let expected =
        ["http://a:9093/api/v2/alerts", "https://b/prefix/api/v2/alerts", "http://c/api/v2/alerts"];
    assert_eq!(options.alertmanager_endpoints().map(String::from).collect::<Vec<_>>(), expected);
    for invalid in [
        "--alertmanager-url a:9093",
        "--alertmanager-url http://user:password@a",
        "--alert-external-labels cluster",
        "--rule-evaluation-interval 0s",
        "--disable-default-alerts Unknown",
    ] {
        assert!(parse_options(invalid).is_err(), "{invalid}");
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    let options =
        parse_options(&format!("--alert-webhook-url-file {}", file.path().display())).unwrap();
    std::fs::write(&file, "hooks.example.com/secret").unwrap();
    assert!(!format!("{:#}", options.validate().unwrap_err()).contains("secret"));
    std::fs::write(&file, "\u{feff}https://hooks.example.com/secret\r\n").unwrap();
    options.validate().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_step_of_the_clock_ends_no_alert() {
    for hours in [24, -24] {
        let mut fixture = Fixture::start(&["full 1 1 1 1 1 1"]);
        let time = Arc::new(ClusterTime::new(fixture.context.clock.clone()));
        fixture.context.clock = time.clone();
        fixture.change_leader().await;
        fixture.put_rules("monitoring", json!([{"alert": "Full", "expr": "full", "for": "1m"}]));
        fixture.at(200).await;
        assert_eq!(fixture.states(), ["Full:firing"]);

        time.answer_measurement(jiff::SignedDuration::from_hours(hours));
        tokio::time::sleep(Duration::from_secs(200)).await;
        assert_eq!(fixture.states(), ["Full:firing"]);
    }
}

#[tokio::test(start_paused = true)]
async fn no_alert_ends_while_the_disk_of_a_live_node_hangs() {
    let fixture = Fixture::start(&["full 1"]);
    let put_node = |ready: &str| {
        let conditions =
            json!([{"type": "Ready", "status": ready}, {"type": "DiskStalled", "status": "True"}]);
        let node = json!({"metadata": {"name": "n"}, "status": {"conditions": conditions}});
        fixture.api.put(&k8s_openapi::api::core::v1::Node::gvr(), node);
    };

    put_node("True");
    fixture.put_rules("monitoring", json!([{"alert": "Full", "expr": "full"}]));
    fixture.at(900).await;
    assert_eq!(fixture.states(), ["Full:firing"]);

    put_node("Unknown");
    fixture.at(1300).await;
    assert!(fixture.states().is_empty());
}

#[tokio::test(start_paused = true)]
async fn after_a_hung_disk_a_frequent_rule_waits_for_the_next_scrapes() {
    let fixture = Fixture::start(&["full 1"]);
    let put_node = |types: &[&str]| {
        let conditions =
            Vec::from_iter(types.iter().map(|kind| json!({"type": kind, "status": "True"})));
        let node = json!({"metadata": {"name": "n"}, "status": {"conditions": conditions}});
        fixture.api.put(&k8s_openapi::api::core::v1::Node::gvr(), node);
    };
    let group =
        json!({"name": "g", "interval": "5s", "rules": [{"alert": "Full", "expr": "full"}]});

    put_node(&["Ready", "DiskStalled"]);
    fixture.put_file("monitoring", &json!({"groups": [group]}).to_string());
    fixture.at(900).await;
    put_node(&["Ready"]);

    fixture.at(1180).await;
    assert_eq!(fixture.states(), ["Full:firing"]);
    fixture.at(1220).await;
    assert!(fixture.states().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_hung_disk_does_not_join_two_spikes_into_one_alert() {
    let fixture = Fixture::start(&["errors 1 0 0 0 1 0x20"]);
    let conditions =
        json!([{"type": "Ready", "status": "True"}, {"type": "DiskStalled", "status": "True"}]);
    let node = json!({"metadata": {"name": "n"}, "status": {"conditions": conditions}});
    fixture.api.put(&k8s_openapi::api::core::v1::Node::gvr(), node);
    fixture.put_rules("monitoring", json!([{"alert": "A", "expr": "errors > 0", "for": "2m"}]));

    for (seconds, expected) in [(55, "A:pending"), (200, ""), (295, "A:pending"), (400, "")] {
        fixture.at(seconds).await;
        assert_eq!(fixture.states().concat(), expected, "at {seconds}");
    }
}
