//! Tests that the rules and series of one namespace cannot stop those of the others.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::object::Gvr;
use crate::observability::monitoring::rules::loader::{Loaded, Loader, MEMORY_SHARE, Settings};
use crate::stdx::budget::Tenant;

fn loader() -> Loader {
    Loader::new(Settings {
        trusted_namespaces: Vec::new(),
        disabled_alerts: vec!["all".to_owned()],
        default_interval: 30_000,
    })
}

fn config_map(namespace: &str, name: &str, text: &str) -> Arc<ConfigMap> {
    let metadata = json!({"namespace": namespace, "name": name, "resourceVersion": "1"});
    Arc::new(ConfigMap::from_value(json!({"metadata": metadata, "data": {"a": text}})).unwrap())
}

fn file(labels: Json, rules: impl Iterator<Item = Json>) -> String {
    json!({"groups": [{"name": "g", "labels": labels, "rules": Json::from_iter(rules)}]})
        .to_string()
}

/// Runs passes until the loader has seen every file, and returns the last groups and all problems.
fn load(loader: &mut Loader, maps: &[Arc<ConfigMap>]) -> Loaded {
    let mut problems = Vec::new();
    loop {
        let mut loaded = loader.load(&[], maps);
        problems.append(&mut loaded.problems);
        if loaded.reload_after != Some(Duration::ZERO) {
            return Loaded { problems, ..loaded };
        }
    }
}

/// Returns a size from 1 to `max`, with every order of magnitude equally likely.
fn any_size(random: &mut StdRng, max: usize) -> usize {
    (max as f64).powf(random.random()) as usize
}

/// Returns a file in which `count` things of `size` multiply.
fn generate_file(kind: usize, count: usize, size: usize) -> String {
    let plain = json!({"record": "a", "expr": "1"});
    match kind {
        0 => file(json!({"a": "x".repeat(size * 100)}), (0..count).map(|_| plain.clone())),
        1 => {
            let rule =
                |index| json!({"record": "a", "expr": format!("a{{a=~'{index}.{{{size}}}'}}")});
            file(json!({}), (0..count).map(rule))
        }
        2 => {
            let labels = json!({"a": "{{ $value }}".repeat(size)});
            file(labels, (0..count).map(|_| json!({"alert": "A", "expr": "1"})))
        }
        _ => {
            let text = "x".repeat(size * 100);
            let first = format!("&rule {{record: a, expr: '1', labels: {{a: {text}}}}}");
            format!("groups: [{{name: g, rules: [{first}{}]}}]", ", *rule".repeat(count))
        }
    }
}

#[test]
fn generated_files_stay_within_the_share_and_others_still_load() {
    let mut random = StdRng::seed_from_u64(1);
    let mut outcomes = std::collections::BTreeSet::new();

    for round in 0..24 {
        let text =
            generate_file(round % 4, any_size(&mut random, 3000), any_size(&mut random, 1000));
        let copies = any_size(&mut random, 10);
        let mut maps =
            Vec::from_iter((0..copies).map(|n| config_map("big", &format!("m{n}"), &text)));
        maps.push(config_map("small", "m", &generate_file(0, 1, 1)));

        let mut loader = loader();
        let Loaded { mut groups, problems, .. } = load(&mut loader, &maps);
        assert_eq!(groups.pop().unwrap().origin.file, "configmap/small/m/a", "round {round}");
        assert_eq!(groups.len() + problems.len(), copies, "round {round}");
        outcomes.insert(problems.is_empty());

        let rules = groups.iter().flat_map(|group| &group.rules);
        let kept: usize = rules.map(|rule| rule.labels.byte_len() + rule.id.len()).sum();
        let held = loader.memory.held_by(&Tenant::namespace("big"));
        assert!((kept..=MEMORY_SHARE).contains(&held), "round {round}: {kept} {held}");

        assert!(load(&mut loader, &maps).problems.is_empty(), "round {round}");
        load(&mut loader, &[]);
        assert_eq!(loader.memory.held_by(&Tenant::namespace("big")), 0);
    }

    assert_eq!(outcomes.len(), 2);
}

#[test]
fn a_refused_file_names_the_limit_and_loads_when_there_is_room() {
    let mut loader = loader();
    let text = generate_file(0, 30, 1000);
    let maps = [config_map("a", "first", &text), config_map("a", "second", &text)];

    let loaded = load(&mut loader, &maps);
    assert_eq!(loaded.problems[0].object.name.as_deref(), Some("second"));
    assert_eq!(
        loaded.problems[0].message,
        "a: not loaded: namespace \"a\" would exceed its share of 16 MiB of memory for rules"
    );

    assert_eq!(load(&mut loader, &maps[1..]).groups[0].origin.file, "configmap/a/second/a");
}

/// Takes 10 s for each query of the namespaces whose names start with "slow". The series that the namespace
/// "alike" writes make every query over all namespaces fail.
struct TroubledQuerier;

#[async_trait]
impl Querier for TroubledQuerier {
    async fn instant(
        &self,
        _: Arc<Query>,
        _: i64,
        scope: &Scope,
    ) -> Result<InstantResult, QueryError> {
        if matches!(&scope.tenant, Tenant::Namespace(name) if name.starts_with("slow")) {
            tokio::time::sleep(scope.timeout).await;
            return Err(QueryError::Execution("timed out".to_owned()));
        }

        let reads_alike = scope.writers.admitted.as_ref().is_none_or(|it| it.contains("alike"));
        match reads_alike && !scope.is_confined {
            true => Err(QueryError::Execution("same labelset".to_owned())),
            false => Ok(InstantResult { value: Value::Scalar(1.0), is_partial: false }),
        }
    }
}

async fn troubled_fixture(flags: &str) -> Fixture {
    let mut rules = Fixture::with_options(&[], parse_options(flags).unwrap());
    rules.context.querier = Arc::new(TroubledQuerier);
    rules.change_leader().await;
    rules
}

fn group_status(rules: &Fixture, file: &str) -> Json {
    let parameters = [("file[]".to_owned(), file.to_owned())];
    rules.context.status.rules(&parameters, &|_| true).unwrap()["groups"][0].clone()
}

#[tokio::test(start_paused = true)]
async fn slow_namespaces_do_not_stop_the_rules_of_another() {
    let rules = troubled_fixture("--disable-default-alerts=all").await;
    let rule = json!({"record": "a", "expr": "1"});
    let groups: Json = (0..100).map(|n| json!({"name": n, "rules": [rule]})).collect();
    for namespace in ["slow-1", "slow-2", "slow-3"] {
        rules.put_file(namespace, &json!({"groups": groups}).to_string());
    }
    let quick = json!({"name": "g", "interval": "10s", "rules": vec![rule; 20]});
    rules.put_file("quick", &json!({"groups": [quick]}).to_string());

    for seconds in [60, 120, 180] {
        rules.at(seconds).await;
        let group = group_status(&rules, "configmap/quick/rules/a.yaml");
        let last: Timestamp = group["lastEvaluation"].as_str().unwrap().parse().unwrap();
        assert!(START + seconds * 1000 - last.as_millisecond() <= 30_000, "{seconds}: {last}");
    }
}

#[tokio::test(start_paused = true)]
async fn rules_over_all_namespaces_leave_out_the_one_that_breaks_them() {
    let rules = troubled_fixture("").await;
    for name in ["a", "alike", "b", "monitoring"] {
        rules.api.put(&Gvr::new("", "v1", "namespaces"), json!({"metadata": {"name": name}}));
    }
    rules.put_rules("monitoring", json!([{"alert": "Trusted", "expr": "up"}]));
    rules.at(50).await;

    let built_in = group_status(&rules, "built-in");
    assert!(built_in["rules"].as_array().unwrap().iter().all(|rule| rule["health"] == "ok"));

    let trusted = &group_status(&rules, "configmap/monitoring/rules/a.yaml")["rules"][0];
    assert_eq!(trusted["state"], "firing");
    assert_eq!(
        trusted["lastError"],
        "evaluated without the series from the pods and rules of alike: same labelset"
    );
}

#[tokio::test(start_paused = true)]
async fn results_are_limited_for_each_rule_and_for_the_namespace() {
    let series = Vec::from_iter((0..30).map(|n| format!("up{{namespace=\"a\", n=\"{n}\"}} 1x9")));
    let rules = Fixture::start(&Vec::from_iter(series.iter().map(String::as_str)));

    let long_name = json!({"alert": "A".repeat(100_000), "expr": "up"});
    let large = json!({"alert": "B", "expr": "up", "annotations": {"a": "x".repeat(16_000)}});
    rules.put_rules("a", [long_name].into_iter().chain(vec![large; 20]).collect());
    rules.at(20).await;

    let status = rules.rules();
    assert!(status[0]["lastError"].as_str().unwrap().contains("more than 512 KiB"));
    assert_eq!(status[1]["state"], "firing");
    assert!(status[20]["lastError"].as_str().unwrap().contains("32 MiB of memory for the results"));
}
