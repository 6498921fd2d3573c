//! The workloads of upstream's `scheduler_perf` that have a threshold, with its sizes and pod specs.

use std::time::Duration;

use clusterd::object::Value;
use serde_json::json;

const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
/// The only node of the shapes that put all pods on one.
const LARGE_NODE: &str = "large";
/// The namespace of the measured pods.
pub const NAMESPACE: &str = "sched-0";
/// The labels of the measured pods, of the pods that they select, and of all namespaces.
pub const LABEL: (&str, &str) = ("app", "bench");

/// Objects that are created at intervals during the measurement.
#[derive(Clone)]
pub struct Churn {
    pub pod: Value,
    /// Upstream's interval.
    pub interval: Duration,
    /// Whether a Node and a Service come with the pod.
    pub with_node_and_service: bool,
    /// Whether the objects are deleted after each interval.
    pub deletes: bool,
}

#[derive(Clone, Default)]
pub struct Shape {
    pub name: &'static str,
    /// The pods per second that the scheduler of Kubernetes 1.36 must reach.
    pub threshold: Option<f64>,
    /// The same on upstream's development branch, where it is higher.
    pub later_threshold: Option<f64>,
    pub nodes: usize,
    pub zones: usize,
    pub tainted_nodes: usize,
    pub has_large_node: bool,
    /// The number of namespaces that the existing pods are spread over.
    pub namespaces: usize,
    /// Counts and templates of the pods that exist before the measurement.
    pub existing: Vec<(usize, Value)>,
    pub measured: (usize, Value),
    pub has_service: bool,
    /// Whether each pod has a claim that is bound to a CSI volume.
    pub has_claims: bool,
    pub churn: Option<Churn>,
}

impl Shape {
    /// Divides the numbers of nodes and pods.
    pub fn scaled_down(mut self, divisor: usize) -> Self {
        let existing = self.existing.iter_mut().map(|(count, _)| count);
        let others = [&mut self.nodes, &mut self.tainted_nodes, &mut self.measured.0];
        existing.chain(others).for_each(|count| *count /= divisor);
        self
    }

    pub fn node_objects(&self) -> Vec<Value> {
        let mut nodes: Vec<Value> =
            (0..self.nodes).map(|at| node(&format!("node-{at}"), at % self.zones, 110)).collect();
        for node in &mut nodes[..self.tainted_nodes] {
            node["spec"] = json!({"taints": [{"key": "foo", "effect": "NoSchedule"}]});
        }
        nodes.extend(self.has_large_node.then(|| node(LARGE_NODE, 0, 90_000)));
        nodes
    }

    pub fn namespace_names(&self) -> Vec<String> {
        (0..self.namespaces).map(|at| format!("sched-{at}")).collect()
    }

    pub fn existing_pods(&self) -> Vec<Value> {
        let namespaces = self.namespace_names();
        let templates = self.existing.iter().flat_map(|(n, pod)| std::iter::repeat_n(pod, *n));
        let pod = |(at, template): (usize, &Value)| {
            named(template, &namespaces[at % self.namespaces], &format!("existing-{at}"))
        };
        templates.enumerate().map(pod).collect()
    }

    pub fn measured_pods(&self) -> impl Iterator<Item = Value> {
        (0..self.measured.0).map(|at| named(&self.measured.1, NAMESPACE, &format!("measured-{at}")))
    }

    /// The churn, and the number of measured pods per interval of it at upstream's threshold.
    pub fn churn_with_period(&self) -> Option<(&Churn, usize)> {
        let churn = self.churn.as_ref()?;
        Some((churn, (self.threshold? * churn.interval.as_secs_f64()).ceil() as usize))
    }

    /// Formats both rates as a row of a Markdown table.
    pub fn table_row(&self, decisions: Option<f64>, bindings: f64) -> String {
        let decisions = decisions.map_or(String::new(), |rate| format!("{rate:.0}"));
        let [first, later] = [self.threshold, self.later_threshold].map(|threshold| {
            threshold.map_or(" | ".to_owned(), |it| format!("{it} | {:.1}", bindings / it))
        });
        format!("| `{}` | {decisions} | {bindings:.0} | {first} | {later} |", self.name)
    }

    /// Formats a rate as multiples of the thresholds.
    pub fn compare(&self, rate: f64) -> String {
        let thresholds = [("1.36's threshold", self.threshold), ("a later", self.later_threshold)];
        let ratio = |(which, threshold): (&str, Option<f64>)| {
            threshold.map(|threshold| format!("{:.1}x {which} {threshold}/s", rate / threshold))
        };
        thresholds.into_iter().filter_map(ratio).collect::<Vec<_>>().join(", ")
    }
}

pub fn node(name: &str, zone: usize, pods: usize) -> Value {
    let resources = json!({"cpu": "4", "memory": "32Gi", "pods": pods.to_string()});
    json!({"metadata": {"name": name, "labels": {HOST: name, ZONE: format!("zone{zone}")}},
        "status": {"capacity": resources, "allocatable": resources}})
}

pub fn service() -> Value {
    json!({"metadata": {"name": "bench", "namespace": NAMESPACE},
        "spec": {"clusterIP": "None", "selector": {LABEL.0: LABEL.1}}})
}

pub fn named(template: &Value, namespace: &str, name: &str) -> Value {
    let mut pod = template.clone();
    pod["metadata"]["namespace"] = json!(namespace);
    pod["metadata"]["name"] = json!(name);
    pod
}

/// A pod template with the label `app`. With an empty `cpu`, it has no requests.
pub fn pod(app: &str, cpu: &str, mut spec: Value) -> Value {
    let mut container = json!({"name": "pause", "image": "pause"});
    if !cpu.is_empty() {
        let amounts = json!({"cpu": cpu, "memory": "500Mi"});
        container["resources"] = json!({"requests": amounts, "limits": amounts});
        container["ports"] = json!([{"containerPort": 80}]);
    }
    spec["containers"] = json!([container]);
    spec["terminationGracePeriodSeconds"] = json!(0);
    json!({"metadata": {"labels": {LABEL.0: app}}, "spec": spec})
}

fn bench_pod(spec: Value) -> Value {
    pod(LABEL.1, "100m", spec)
}

fn other_pods(count: usize) -> Vec<(usize, Value)> {
    vec![(count, pod("other", "100m", json!({})))]
}

/// A shape with 5,000 nodes in one zone. A threshold of 0 stands for none.
fn shape(name: &'static str, thresholds: [u32; 2], measured: usize, pod: Value) -> Shape {
    let [threshold, later_threshold] = thresholds.map(|it| (it > 0).then_some(f64::from(it)));
    Shape {
        name,
        threshold,
        later_threshold,
        nodes: 5_000,
        zones: 1,
        namespaces: 1,
        measured: (measured, pod),
        ..Shape::default()
    }
}

fn required_of_node(term: Value) -> Value {
    json!({"affinity": {"nodeAffinity":
        {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}}})
}

fn plain_shapes() -> Vec<Shape> {
    let name = json!({"key": "metadata.name", "operator": "In", "values": [LARGE_NODE]});
    let daemon = pod(LABEL.1, "", required_of_node(json!({"matchFields": [name]})));
    let zone = json!({"key": ZONE, "operator": "In", "values": ["zone0", "zone1"]});
    let in_zone = bench_pod(required_of_node(json!({"matchExpressions": [zone]})));
    let secret = bench_pod(json!({"volumes": [{"name": "s", "secret": {"secretName": "s"}}]}));
    let plain = || bench_pod(json!({}));
    vec![
        Shape { existing: other_pods(1_000), ..shape("basic", [270, 680], 10_000, plain()) },
        Shape {
            nodes: 15_000,
            has_large_node: true,
            ..shape("daemonset", [390, 1_100], 30_000, daemon)
        },
        Shape { existing: other_pods(5_000), ..shape("node-affinity", [220, 0], 10_000, in_zone) },
        Shape { existing: other_pods(1_000), ..shape("secrets", [260, 790], 10_000, secret) },
        Shape {
            existing: other_pods(5_000),
            has_claims: true,
            ..shape("csi-volumes", [48, 100], 5_000, plain())
        },
    ]
}

fn churn_shapes() -> Vec<Shape> {
    let churn = |pod: &Value, millis: u64| Churn {
        pod: pod.clone(),
        interval: Duration::from_millis(millis),
        with_node_and_service: false,
        deletes: false,
    };
    let [preemptor, too_large] = ["3", "9"].map(|cpu| pod("churn", cpu, json!({"priority": 10})));
    let assigned = pod("churn", "", json!({"nodeName": LARGE_NODE}));
    let gated = |name, thresholds, mut template: Value| {
        template["spec"]["schedulingGates"] = json!([{"name": "hold"}]);
        Shape {
            nodes: 0,
            has_large_node: true,
            existing: vec![(10_000, template)],
            ..shape(name, thresholds, 20_000, pod(LABEL.1, "", json!({})))
        }
    };
    let plain = || bench_pod(json!({}));
    vec![
        Shape {
            existing: vec![(20_000, pod("low", "900m", json!({})))],
            churn: Some(churn(&preemptor, 200)),
            ..shape("preemption", [160, 570], 5_000, plain())
        },
        Shape {
            existing: other_pods(100),
            churn: Some(churn(&too_large, 200)),
            ..shape("unschedulable", [170, 590], 10_000, plain())
        },
        Shape {
            churn: Some(Churn {
                with_node_and_service: true,
                deletes: true,
                ..churn(&too_large, 1_000)
            }),
            ..shape("mixed-churn", [265, 710], 10_000, plain())
        },
        Shape {
            churn: Some(Churn { deletes: true, ..churn(&assigned, 20) }),
            ..gated("gated", [130, 910], pod("gated", "", json!({})))
        },
        gated("gated-affinity", [110, 0], with_term(LABEL.1, ("podAffinity", true, HOST), false)),
    ]
}

fn spread_shapes() -> Vec<Shape> {
    let spread = |key: &str, skew: u32, when: &str, taints: &str| {
        bench_pod(json!({"topologySpreadConstraints": [{"maxSkew": skew, "topologyKey": key,
            "whenUnsatisfiable": when, "nodeTaintsPolicy": taints,
            "labelSelector": {"matchLabels": {LABEL.0: LABEL.1}}}]}))
    };
    let in_zones = |shape| Shape { zones: 3, existing: other_pods(5_000), ..shape };
    let (hard, soft) = ("DoNotSchedule", "ScheduleAnyway");
    let by_default = shape("default-spread", [0, 160], 50_000, pod(LABEL.1, "", json!({})));
    vec![
        in_zones(shape("spread", [85, 460], 5_000, spread(ZONE, 5, hard, "Ignore"))),
        in_zones(shape("preferred-spread", [125, 340], 5_000, spread(ZONE, 5, soft, "Ignore"))),
        in_zones(Shape { has_service: true, ..by_default }),
        Shape {
            tainted_nodes: 1_000,
            ..shape("node-inclusion", [68, 270], 4_000, spread(HOST, 1, hard, "Honor"))
        },
    ]
}

/// The field of `spec.affinity`, whether the term is required, and its topology key.
type TermKind = (&'static str, bool, &'static str);

/// A pod with one term that selects the pods with the same label.
fn with_term(app: &str, (field, is_required, key): TermKind, any_namespace: bool) -> Value {
    let mut term = json!({"topologyKey": key, "labelSelector": {"matchLabels": {LABEL.0: app}}});
    if any_namespace {
        term["namespaceSelector"] = json!({"matchLabels": {LABEL.0: LABEL.1}});
    }
    let terms = if is_required {
        json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]})
    } else {
        json!({"preferredDuringSchedulingIgnoredDuringExecution":
            [{"weight": 1, "podAffinityTerm": term}]})
    };
    pod(app, "100m", json!({"affinity": {field: terms}}))
}

fn affinity_shapes() -> Vec<Shape> {
    let (near, apart) = (("podAffinity", true, ZONE), ("podAntiAffinity", true, HOST));
    let (rather_near, rather_apart) =
        (("podAffinity", false, HOST), ("podAntiAffinity", false, HOST));
    let alike = |name, threshold, kind: TermKind, namespaces: usize, existing, measured| {
        let pod = with_term(LABEL.1, kind, namespaces > 1);
        let shape = shape(name, [threshold, 0], measured, pod.clone());
        Shape { namespaces, existing: vec![(existing, pod)], ..shape }
    };
    let mut mixed = other_pods(2_000);
    for (app, kind) in [("a", near), ("b", apart), ("c", rather_near), ("d", rather_apart)] {
        mixed.push((2_000, with_term(app, kind, false)));
    }
    vec![
        alike("anti-affinity", 60, apart, 1, 1_000, 2_000),
        Shape {
            measured: (5_000, bench_pod(json!({}))),
            ..alike("matching-anti-affinity", 600, apart, 1, 1_000, 0)
        },
        alike("affinity", 35, near, 1, 5_000, 5_000),
        alike("preferred-affinity", 90, rather_near, 1, 5_000, 5_000),
        alike("preferred-anti-affinity", 90, rather_apart, 1, 5_000, 5_000),
        Shape { existing: mixed, ..shape("mixed", [140, 0], 5_000, bench_pod(json!({}))) },
        Shape { nodes: 6_000, ..alike("ns-anti-affinity", 24, apart, 100, 4_000, 2_000) },
        alike("ns-preferred-anti-affinity", 55, rather_apart, 100, 4_000, 2_000),
        alike("ns-affinity", 35, near, 100, 5_000, 2_000),
        alike("ns-preferred-affinity", 90, rather_near, 100, 5_000, 5_000),
    ]
}

/// One pending pod in a cluster with a workload of 30 bound pods per node. Upstream has no such shape.
pub fn startup(nodes: usize) -> Shape {
    let workload = |at: usize| (30, pod(&format!("app-{at}"), "10m", json!({})));
    let existing = (0..nodes).map(workload).collect();
    Shape { nodes, existing, ..shape("startup", [0, 0], 1, bench_pod(json!({}))) }
}

pub fn all() -> Vec<Shape> {
    [plain_shapes(), churn_shapes(), spread_shapes(), affinity_shapes()].concat()
}
