//! Keeps a pod off the nodes whose release is too old for a feature that it uses.

use k8s_openapi::api::core::v1::Node;

use crate::scheduler::class::EquivalenceClass;
use crate::scheduler::cluster::Cluster;
use crate::scheduler::framework::{
    ClusterEvent, FilterFailure, Plugin, PreFilterState, node_became_feasible,
};
use crate::scheduler::pod::PodInfo;

const RESTART_ALL: &str = "RestartAllContainersOnContainerExits";

pub struct NodeDeclaredFeatures;

fn can_restart_all(node: &Node) -> bool {
    let features = node.status.as_ref().and_then(|status| status.declared_features.as_ref());
    features.into_iter().flatten().any(|feature| feature == RESTART_ALL)
}

impl Plugin for NodeDeclaredFeatures {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatures"
    }

    fn span(
        &self,
        pod: &PodInfo,
        _: &mut Cluster,
        _: &EquivalenceClass,
    ) -> Option<Box<dyn PreFilterState>> {
        let spec = pod.pod.spec.as_ref()?;
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let mut rules = containers.flat_map(|it| it.restart_policy_rules.iter().flatten());
        rules.find(|rule| rule.action == "RestartAllContainers")?;
        Some(Box::new(Self))
    }

    fn helps(&self, _: &PodInfo, event: &ClusterEvent<'_>, _: &Cluster) -> bool {
        node_became_feasible(event, can_restart_all)
    }
}

impl PreFilterState for NodeDeclaredFeatures {
    fn filter(&self, cluster: &Cluster, row: usize) -> Result<(), FilterFailure> {
        if cluster.table.row(row).node().is_some_and(|node| can_restart_all(node)) {
            return Ok(());
        }
        Err(FilterFailure::unresolvable("node(s) didn't match Pod's required features"))
    }

    fn shift(&mut self, _: &Cluster, _: usize, _: &PodInfo, _: i64) {}
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::RESTART_ALL;
    use crate::scheduler::testing::{SchedulerFixture, node, pod};

    #[test]
    fn a_pod_waits_for_a_node_that_declares_its_feature() {
        let mut world = SchedulerFixture::with(&["old"]);
        let rules = json!([{"action": "RestartAllContainers"}]);
        let pod =
            pod("p", "0", json!({"containers": [{"name": "c", "restartPolicyRules": rules}]}));
        assert_eq!(world.expect_unschedulable(&pod).refused_by, ["NodeDeclaredFeatures"]);

        let status = json!({"allocatable": {"pods": "1"}, "declaredFeatures": [RESTART_ALL]});
        world.cluster.set_node(node("new", "1", json!({"status": status})));
        assert_eq!(world.best_node_unless_tied(&pod), "new");
    }
}
