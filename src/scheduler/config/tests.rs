//! Checks that each setting changes where pods go, or is refused.

use k8s_openapi::api::core::v1::{Pod, Service};
use serde_json::json;

use super::SchedulerConfig;
use crate::reconcile::Object;
use crate::scheduler::testing::{LiveScheduler, config, pod_with_labels};

const ON_A: &str = "{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [a]}]}";

fn arguments(plugin: &str, args: &str) -> String {
    format!("pluginConfig: [{{name: {plugin}, args: {{{args}}}}}]")
}

/// Starts the default profile and one called "other", with one CPU in use on the node "a".
fn start(other: &str) -> LiveScheduler {
    let world = LiveScheduler::start(&format!(
        "profiles: [{{schedulerName: default-scheduler}}, {{schedulerName: other, {other}}}]"
    ));
    world.add_pod("load", "1", json!({"nodeName": "a"}));
    world
}

#[tokio::test(start_paused = true)]
async fn equal_pods_go_where_their_profiles_prefer() {
    let shape = "{shape: [{utilization: 0, score: 0}, {utilization: 100, score: 10}]}";
    let curve = format!("{{type: RequestedToCapacityRatio, requestedToCapacityRatio: {shape}}}");
    let required =
        format!("requiredDuringSchedulingIgnoredDuringExecution: {{nodeSelectorTerms: [{ON_A}]}}");
    let preferred = format!(
        "preferredDuringSchedulingIgnoredDuringExecution: [{{weight: 1, preference: {ON_A}}}]"
    );
    let preferring = arguments("NodeAffinity", &format!("addedAffinity: {{{preferred}}}"));

    for (profile, expected) in [
        (arguments("NodeResourcesFit", "scoringStrategy: {type: MostAllocated}"), "a"),
        (arguments("NodeResourcesFit", &format!("scoringStrategy: {curve}")), "a"),
        (arguments("NodeAffinity", &format!("addedAffinity: {{{required}}}")), "a"),
        (preferring.clone(), "a"),
        (preferring.clone() + ", plugins: {score: {disabled: [{name: NodeAffinity}]}}", "b"),
        (
            preferring
                + ", plugins: {multiPoint: {enabled: [{name: NodeResourcesFit, weight: 99}]}}",
            "b",
        ),
    ] {
        let world = start(&profile);
        world.add_pod("foreign", "0", json!({"schedulerName": "unknown"}));
        assert_eq!(world.place("p", "100m", json!({})).await, "b");
        let node = world.place("q", "100m", json!({"schedulerName": "other"})).await;
        assert_eq!(node, expected, "{profile}");
        assert_eq!(world.outcome("foreign"), "");
    }
}

#[tokio::test(start_paused = true)]
async fn a_profile_can_skip_a_filter_or_a_resource() {
    let containers = json!([{"name": "c", "resources": {"requests": {"x.io/y": "1"}}}]);
    for profile in [
        "plugins: {filter: {disabled: [{name: NodeResourcesFit}]}}".to_owned(),
        arguments("NodeResourcesFit", "ignoredResources: [x.io/y]"),
        arguments("NodeResourcesFit", "ignoredResourceGroups: [x.io]"),
    ] {
        let world = start(&profile);
        let refused = world.place("p", "0", json!({"containers": containers})).await;
        assert!(refused.contains("2 Insufficient x.io/y"));
        let spec = json!({"containers": containers, "schedulerName": "other"});
        assert_eq!(world.place("q", "0", spec).await, "b", "{profile}");
    }
}

#[tokio::test(start_paused = true)]
async fn preemption_can_be_disabled() {
    let world = start("plugins: {postFilter: {disabled: [{name: DefaultPreemption}]}}");
    world.add_pod("more", "1", json!({"nodeName": "b"}));
    let message = world.place("p", "4", json!({"schedulerName": "other", "priority": 1})).await;
    assert_eq!(message, "0/2 nodes are available: 2 Insufficient cpu.");
    assert!(world.get::<Pod>("p")["status"]["nominatedNodeName"].is_null());
}

#[tokio::test(start_paused = true)]
async fn default_constraints_apply_to_the_pods_of_a_service() {
    let args = "defaultingType: List, defaultConstraints: \
                [{maxSkew: 1, topologyKey: rack, whenUnsatisfiable: DoNotSchedule}]";
    let world = start(&arguments("PodTopologySpread", args));
    let metadata = json!({"namespace": "default", "name": "s"});
    let service = json!({"metadata": metadata, "spec": {"selector": {"name": "p"}}});
    world.server.put(&Service::gvr(), service);

    let spec = json!({"schedulerName": "other"});
    assert!(world.place("p", "0", spec.clone()).await.contains("missing required label"));
    assert_eq!(world.place("q", "0", spec).await, "b");
}

#[tokio::test(start_paused = true)]
async fn the_affinity_of_running_pods_can_be_ignored() {
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {}});
    let affinity =
        json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let running =
        pod_with_labels("r", "1", json!({}), json!({"nodeName": "a", "affinity": affinity}));

    for (args, expected) in [
        ("", "a"),
        ("hardPodAffinityWeight: 0", "b"),
        ("ignorePreferredTermsOfExistingPods: true", "b"),
    ] {
        let profile = arguments("InterPodAffinity", args);
        let world = LiveScheduler::start(&format!("profiles: [{{{profile}}}]"));
        world.server.put(&Pod::gvr(), running.pod.to_value());
        assert_eq!(world.place("p", "0", json!({})).await, expected, "{args}");
    }
}

#[test]
fn mistakes_and_settings_without_effect_are_named() {
    let error = |body: &str| format!("{:#}", config(body).unwrap_err());
    for (body, expected) in [
        ("parallelism: 4\nleaderElection: {}", "remove leaderElection, parallelism"),
        ("profile: []", "unknown field `profile`"),
        ("podInitialBackoffSeconds: 11", "podMaxBackoffSeconds"),
        ("percentageOfNodesToScore: 101", "at most 100"),
        ("profiles: [{schedulerName: a}, {}]", "profiles[1]: schedulerName is required"),
        ("profiles: [{schedulerName: a}, {schedulerName: a}]", "used twice"),
        ("extenders: [{urlPrefix: 'localhost:1'}]", "extenders[0]: urlPrefix"),
        ("extenders: [{urlPrefix: 'http://localhost', prioritizeVerb: p}]", "needs a weight"),
    ] {
        assert!(error(body).contains(expected), "{}", error(body));
    }

    for (profile, expected) in [
        ("plugins: {scores: {}}", "scores: not an extension point"),
        ("plugins: {score: {enabled: [{name: Coscheduling}]}}", "no plugin \"Coscheduling\""),
        ("plugins: {score: {enabled: [{name: NodePorts}]}}", "remove NodePorts"),
        ("plugins: {bind: {disabled: [{name: '*'}]}}", "DefaultBinder cannot be disabled"),
        ("plugins: {preFilter: {disabled: [{name: NodePorts}]}}", "both or neither"),
        (arguments("DynamicResources", "filterTimeout: 1s").as_str(), "remove filterTimeout"),
        (arguments("NodeAffinity", "addedAffinity: {required: {}}").as_str(), "field `required`"),
        (
            arguments("NodeResourcesFit", "scoringStrategy: {type: Most}").as_str(),
            "`MostAllocated`",
        ),
    ] {
        let message = error(&format!("profiles: [{{{profile}}}]"));
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn a_file_from_windows_is_read() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "\u{feff}apiVersion: kubescheduler.config.k8s.io/v1\r\n\
                kind: KubeSchedulerConfiguration\r\npodMaxBackoffSeconds: 3\r\nprofiles:\r\n";
    std::fs::write(file.path(), text).unwrap();
    assert_eq!(SchedulerConfig::read(file.path()).unwrap().backoff.max.as_secs(), 3);
}
