//! Limits a scheduling cycle to a sample of the nodes, so that its cost does not grow with the cluster.
//!
//! The search goes on until the sample is full, so a pod that fits only one node still finds it. Upstream
//! samples for every pod. Here a pod with a preference considers all nodes, because a sample would often
//! miss the preferred ones.

use crate::scheduler::class::EquivalenceClass;
use crate::scheduler::cluster::Cluster;
use crate::scheduler::cluster::terms::Effect;
use crate::scheduler::cycle_state::CycleState;
use crate::scheduler::framework::Plugin;
use crate::scheduler::plugins::{has_soft_constraints, required_node_names};
use crate::scheduler::pod::PodInfo;

/// The number of feasible nodes at which the search stops (upstream's `minFeasibleNodesToFind`).
pub(super) const SAMPLE_SIZE: usize = 100;

/// The size of the sample for a profile's `percentageOfNodesToScore`.
pub(super) fn size(nodes: usize, percentage: usize) -> usize {
    (nodes * percentage / 100).max(SAMPLE_SIZE)
}

/// The nodes to search, in order, if not all have to be scored.
pub(super) fn search_order(
    pod: &PodInfo,
    cluster: &Cluster,
    tie_break: u64,
) -> Option<Box<dyn Iterator<Item = usize>>> {
    let table = &cluster.table;
    if table.len() <= SAMPLE_SIZE {
        return None;
    }

    if let Some(names) = required_node_names(pod).filter(|names| names.len() <= SAMPLE_SIZE) {
        let rows: Vec<usize> = names.into_iter().filter_map(|name| table.find(name)).collect();
        return Some(Box::new(rows.into_iter()));
    }

    if has_preferences(pod, cluster) {
        return None;
    }
    Some(Box::new(scattered_rows(table.rows_end(), tie_break)))
}

fn has_preferences(pod: &PodInfo, cluster: &Cluster) -> bool {
    let spec = pod.pod.spec.as_ref();
    let node_affinity = spec.and_then(|spec| spec.affinity.as_ref()?.node_affinity.as_ref());
    node_affinity
        .and_then(|all| all.preferred_during_scheduling_ignored_during_execution.as_ref())
        .is_some_and(|terms| !terms.is_empty())
        || pod.affinity.as_ref().is_some_and(|affinity| !affinity.preferred.is_empty())
        || has_soft_constraints(pod)
        || !cluster.terms.terms_selecting_pod(pod, Effect::Weighs, &cluster.namespaces).is_empty()
}

/// Yields each index below `end` once. Neighbouring nodes are often in one zone or pool, so it steps by
/// the golden ratio, which spreads any prefix evenly. The next tie-break starts after this one's sample.
fn scattered_rows(end: usize, tie_break: u64) -> impl Iterator<Item = usize> {
    fn gcd(a: u64, b: u64) -> u64 {
        if b == 0 { a } else { gcd(b, a % b) }
    }

    let modulus = end as u64;
    let stride = (modulus * 618_034 / 1_000_000..).find(|it| gcd(*it, modulus) == 1).unwrap_or(1);
    let position = tie_break % modulus * (SAMPLE_SIZE as u64 + 1) % modulus;
    let first = (position * stride % modulus) as usize;
    let stride = stride as usize;

    let next = move |row: &usize| Some(row + stride - if row + stride >= end { end } else { 0 });
    std::iter::successors(Some(first), next).take(end)
}

/// Returns the first feasible nodes of `rows`. Nodes with an untolerated `PreferNoSchedule` taint are
/// included, but do not fill the sample.
pub(super) fn find_feasible_sample(
    state: &mut CycleState<'_>,
    class: &mut EquivalenceClass,
    plugins: &[Box<dyn Plugin>],
    rows: impl Iterator<Item = usize>,
    size: usize,
) -> Vec<usize> {
    let mut feasible = Vec::with_capacity(size);
    let mut wanted = size;
    for row in rows {
        if !state.cluster.table.is_present(row) {
            continue;
        }

        class.refresh_node(state.pod, &state.cluster.table, row, plugins);
        if class.fits(row) && state.run_uncached_filters(row).is_ok() {
            feasible.push(row);
            wanted -= usize::from(!class.is_avoided(row));
            if wanted == 0 {
                break;
            }
        }
    }
    feasible
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::scheduler::testing::{SchedulerFixture, count_visits, node, pod, pod_with_labels};

    /// Nodes "n0" and up. Each third of them is one zone.
    fn cluster_of(nodes: usize) -> SchedulerFixture {
        let names: Vec<_> = (0..nodes).map(|at| format!("z{}/n{at}", at * 3 / nodes)).collect();
        SchedulerFixture::with(&names.iter().map(String::as_str).collect::<Vec<_>>())
    }

    fn add_service(world: &mut SchedulerFixture, app: &str) {
        let selector = [("app".to_owned(), app.to_owned())].into();
        world.cluster.workloads.set_service("default", app, Some(&selector));
    }

    fn replica(app: &str, at: usize) -> Arc<PodInfo> {
        pod_with_labels(&format!("{app}-{at}"), "10m", json!({"app": app}), json!({}))
    }

    fn node_affinity(kind: &str, value: Value) -> Value {
        let field = format!("{kind}DuringSchedulingIgnoredDuringExecution");
        json!({"affinity": {"nodeAffinity": {field: value}}})
    }

    #[test]
    fn the_search_order_has_each_node_once() {
        for (end, tie_break) in [(101, 0), (202, 7), (1_000, u64::MAX), (4_096, 12_345)] {
            let mut rows: Vec<usize> = scattered_rows(end, tie_break).collect();
            rows.sort_unstable();
            assert!(rows.into_iter().eq(0..end));
        }
    }

    #[test]
    fn the_work_per_pod_does_not_grow_with_the_cluster() {
        let visits = |nodes: usize| {
            let mut world = cluster_of(nodes);
            add_service(&mut world, "large");
            (0..nodes).for_each(|at| world.run(replica("large", at), &format!("n{at}")));
            // The first cycles build the caches.
            for at in 0..nodes / SAMPLE_SIZE + 1 {
                world.schedule_and_assume(replica("large", nodes + at), at as u64);
            }
            add_service(&mut world, "new");
            let field = json!({"key": "metadata.name", "operator": "In", "values": ["n7"]});
            let terms = json!({"nodeSelectorTerms": [{"matchFields": [field]}]});
            let daemon = pod("daemon", "10m", node_affinity("required", terms));
            let pods = [replica("large", 2 * nodes), replica("new", 0), daemon];
            pods.map(|pod| count_visits(|| drop(world.schedule_and_assume(pod, 1))))
        };
        let (small, large) = (visits(200), visits(2_000));
        for (small, large) in small.into_iter().zip(large) {
            assert!(small > 0 && large * 10 <= small * 11, "{small} visits, then {large}");
        }
    }

    #[test]
    fn the_work_for_required_rules_does_not_grow_with_the_matching_pods() {
        let selector = json!({"matchLabels": {"app": "web"}});
        let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": selector});
        let apart = json!({"affinity": {"podAntiAffinity":
            {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
        let spread = json!({"topologySpreadConstraints": [{"maxSkew": 50, "labelSelector": selector,
            "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "DoNotSchedule"}]});
        let web = |at: usize, spec: &Value| {
            pod_with_labels(&format!("web-{at}"), "10m", json!({"app": "web"}), spec.clone())
        };
        let visits = |nodes: usize, spec: &Value| {
            let mut world = cluster_of(nodes);
            (0..nodes).step_by(2).for_each(|at| world.run(web(at, spec), &format!("n{at}")));
            let mut place = |at: usize| world.schedule_and_assume(web(nodes + at, spec), 0);
            let mut chosen = vec![place(0)];
            let visits = count_visits(|| chosen.push(place(1)));
            assert!(chosen.iter().all(|node| node[1..].parse::<usize>().unwrap() % 2 == 1));
            visits
        };
        for spec in [apart, spread] {
            let (small, large) = (visits(300, &spec), visits(3_000, &spec));
            assert!(small > 0 && large * 10 <= small * 13, "{small} visits, then {large}");
        }
    }

    #[test]
    fn replicas_spread_over_nodes_and_zones() {
        let mut world = cluster_of(900);
        add_service(&mut world, "web");
        let mut zones = [0; 3];
        let mut nodes = BTreeSet::new();
        for at in 0..150 {
            let node = world.schedule_and_assume(replica("web", at), at as u64);
            zones[node[1..].parse::<usize>().unwrap() / 300] += 1;
            nodes.insert(node);
        }
        assert_eq!(nodes.len(), 150);
        assert!(zones.iter().all(|pods| (48..=52).contains(pods)), "{zones:?}");
    }

    #[test]
    fn the_only_suitable_node_is_found() {
        let mut world = cluster_of(0);
        let taints = json!({"taints": [{"key": "k", "effect": "PreferNoSchedule"}]});
        for at in 0..500 {
            world.cluster.set_node(node(&format!("n{at}"), "1", json!({"spec": taints})));
        }
        world.cluster.set_node(node("large", "4", json!({"spec": taints})));
        world.cluster.set_node(node("untainted", "1", json!({})));
        world.cluster.table.remove_node("n3");
        assert_eq!(world.best_node_unless_tied(&pod("p", "2", json!({}))), "large");
        assert_eq!(world.best_node_unless_tied(&pod("p", "1", json!({}))), "untainted");
        let message = world.expect_unschedulable(&pod("p", "8", json!({}))).message();
        assert!(message.starts_with("0/501 nodes are available: 501 Insufficient cpu."));
    }

    #[test]
    fn a_preferred_node_is_never_missed() {
        let mut world = cluster_of(500);
        let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n42"]});
        let terms = json!([{"weight": 1, "preference": {"matchExpressions": [host]}}]);
        let incoming = pod("p", "1", node_affinity("preferred", terms));
        assert_eq!(world.best_node_unless_tied(&incoming), "n42");
    }
}
