//! The arithmetic of `maxSurge`, `maxUnavailable` and proportional scaling (upstream's
//! `deployment_util.go`).

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, RollingUpdateDeployment};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::sets::{self, size};
use crate::controllers::common::int_or_percent::resolve_against_total;
use crate::object::well_known::annotation::MAX_REPLICAS;

/// Returns the Deployment's `spec.replicas`.
pub fn replicas(deployment: &Deployment) -> i32 {
    deployment.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

fn rolling_update_params(deployment: &Deployment) -> Option<RollingUpdateDeployment> {
    let quarter = || Some(IntOrString::String("25%".to_owned()));
    let strategy = deployment.spec.as_ref()?.strategy.clone().unwrap_or_default();
    if strategy.type_.as_deref().unwrap_or("RollingUpdate") != "RollingUpdate" {
        return None;
    }

    let given = strategy.rolling_update.unwrap_or_default();
    Some(RollingUpdateDeployment {
        max_surge: given.max_surge.or_else(quarter),
        max_unavailable: given.max_unavailable.or_else(quarter),
    })
}

/// Whether the Deployment's strategy is RollingUpdate.
pub fn is_rolling(deployment: &Deployment) -> bool {
    rolling_update_params(deployment).is_some()
}

/// `maxSurge` as a number of pods. It can be added to the replicas without an overflow.
pub fn max_surge(deployment: &Deployment) -> i32 {
    let Some(rolling) = rolling_update_params(deployment) else { return 0 };
    let replicas = replicas(deployment);

    resolve_against_total(rolling.max_surge.as_ref(), replicas, true)
        .min(i32::MAX - replicas.max(0))
}

/// `maxUnavailable` as a number of pods.
pub fn max_unavailable(deployment: &Deployment) -> i32 {
    let Some(rolling) = rolling_update_params(deployment) else { return 0 };
    let replicas = replicas(deployment);
    if replicas == 0 {
        return 0;
    }

    let surge = resolve_against_total(rolling.max_surge.as_ref(), replicas, true);
    let unavailable = resolve_against_total(rolling.max_unavailable.as_ref(), replicas, false);
    // `maxSurge` and `maxUnavailable` may both round to 0, which would block the rollout forever.
    let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
    unavailable.min(replicas)
}

/// The replica count that the new ReplicaSet may be scaled up to. `total` is the replica count of all of
/// the Deployment's ReplicaSets, including the new one.
pub fn new_replica_set_size(deployment: &Deployment, total: i32, present: i32) -> i32 {
    let wanted = replicas(deployment);
    if !is_rolling(deployment) {
        return wanted;
    }

    let max_total = wanted + max_surge(deployment);
    if total >= max_total {
        return present;
    }
    present + (max_total - total).min(wanted - present)
}

/// Returns how many replicas proportional scaling adds to or removes from one ReplicaSet. `to_add` is the
/// Deployment's total change, and `added` the part already given to other ReplicaSets.
pub fn proportional_replica_delta(
    deployment: &Deployment,
    set: &ReplicaSet,
    to_add: i32,
    added: i32,
) -> i32 {
    if size(set) == 0 || to_add == 0 || to_add == added {
        return 0;
    }

    let share = uncapped_replica_delta(deployment, set);
    let allowed = to_add - added;
    if to_add > 0 { share.min(allowed) } else { share.max(allowed) }
}

fn uncapped_replica_delta(deployment: &Deployment, set: &ReplicaSet) -> i32 {
    let wanted = replicas(deployment);
    if wanted == 0 {
        return -size(set);
    }

    let now = f64::from(wanted + max_surge(deployment));
    let annotated = sets::parse_integer_annotation(set, MAX_REPLICAS).filter(|number| *number != 0);
    let status = deployment.status.as_ref().and_then(|status| status.replicas);
    let Some(before) = annotated.or(status).filter(|number| *number != 0) else { return 0 };

    let size = size(set);
    #[allow(clippy::cast_possible_truncation)] // rounded, and no larger than an i32's product
    let new = (f64::from(size) * now / f64::from(before)).round() as i32;
    new - size
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn surge_rounds_up_and_unavailable_rounds_down() {
        let quarter = IntOrString::String("25%".to_owned());
        assert_eq!(resolve_against_total(Some(&quarter), 10, true), 3);
        assert_eq!(resolve_against_total(Some(&quarter), 10, false), 2);
        assert_eq!(resolve_against_total(Some(&IntOrString::Int(4)), 10, true), 4);
    }

    #[test]
    fn a_rollout_can_always_progress() {
        let deployment = |surge: &str, unavailable: &str, replicas: i32| -> Deployment {
            let rolling = json!({"maxSurge": surge, "maxUnavailable": unavailable});
            let spec = json!({"replicas": replicas, "selector": {}, "template": {},
                "strategy": {"type": "RollingUpdate", "rollingUpdate": rolling}});
            serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap()
        };
        assert_eq!(max_unavailable(&deployment("0%", "10%", 3)), 1);
        assert_eq!(max_unavailable(&deployment("0%", "500%", 3)), 3);
        let ten = deployment("25%", "25%", 10);
        assert_eq!(new_replica_set_size(&ten, 10, 0), 3);
        assert_eq!(new_replica_set_size(&ten, 13, 3), 3);
        assert_eq!(new_replica_set_size(&ten, 11, 9), 10);
    }
}
