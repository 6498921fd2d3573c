//! The parts of a pod's status that show a restart of all its containers.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::Waiting;
use crate::runtime::engine::Container;
use crate::runtime::pod::model::PodModel;
use crate::runtime::worker::plan::{self, RESTARTING_ALL, Round};

const CONDITION: &str = "AllContainersRestarting";

/// Gives a waiting reason to the stopped containers of earlier rounds that have none.
pub(in crate::runtime::worker) fn add_waiting_reasons(
    model: &PodModel,
    attempts: &BTreeMap<String, Vec<Container>>,
    round: &Round<'_>,
    waiting: &mut BTreeMap<String, Waiting>,
) {
    for unit in &model.units {
        let newest = plan::newest(attempts, unit.name());
        let replaced = newest.filter(|container| round.replaces(unit, container));
        if plan::exit_code(replaced).is_some() {
            waiting.entry(unit.name().to_owned()).or_insert_with(|| Waiting {
                reason: RESTARTING_ALL.to_owned(),
                message: "A restart rule is restarting all containers of the pod".to_owned(),
            });
        }
    }
}

/// Sets the condition `AllContainersRestarting`, with upstream's reasons.
pub(in crate::runtime::worker) fn set_condition(
    status: &mut core::PodStatus,
    round: &Round<'_>,
    now: Timestamp,
) {
    let (value, reason) = match status.phase.as_deref() {
        Some("Succeeded") => ("False", Some("PodCompleted")),
        Some("Failed") => ("False", Some("PodFailed")),
        _ if round.is_pending => ("True", Some("RestartAllContainersStarted")),
        _ => ("False", None),
    };

    let all = status.conditions.get_or_insert_default();
    let unchanged = all.iter().find(|known| known.type_ == CONDITION && known.status == value);
    let since = unchanged.and_then(|known| known.last_transition_time.clone());

    all.retain(|known| known.type_ != CONDITION);
    all.push(core::PodCondition {
        type_: CONDITION.to_owned(),
        status: value.to_owned(),
        reason: reason.map(str::to_owned),
        message: (value == "True").then(|| "container exited with restart policy rule".to_owned()),
        last_transition_time: since.or(Some(Time(now))),
        ..core::PodCondition::default()
    });
}
