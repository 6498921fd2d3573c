//! The final status of a pod whose containers will never run again, whether or not they have started.

use k8s_openapi::api::core::v1 as core;

use super::has_started_regular;

/// Returns the terminal phase of a pod that was stopped before its containers' states decided one.
pub(super) fn terminal_phase(status: &core::PodStatus) -> &'static str {
    match status.container_statuses.iter().flatten().all(has_succeeded) {
        true => "Succeeded",
        false => "Failed",
    }
}

/// Reports the containers that were due to start as terminated. As upstream, those that still waited for
/// an init container stay as they are.
pub(super) fn terminate_waiting_containers(status: &mut core::PodStatus) {
    let has_started = has_started_regular(status);
    let init = status.init_container_statuses.as_deref_mut().unwrap_or_default();
    let is_initialized = has_started || init.last().is_none_or(has_succeeded);

    let last_due = init.iter().rposition(has_run).unwrap_or(0);
    init.iter_mut().take(last_due + 1).for_each(terminate);

    if is_initialized {
        status.container_statuses.iter_mut().flatten().for_each(terminate);
    }
}

fn termination(state: Option<&core::ContainerState>) -> Option<&core::ContainerStateTerminated> {
    state?.terminated.as_ref()
}

fn has_succeeded(container: &core::ContainerStatus) -> bool {
    termination(container.state.as_ref()).is_some_and(|ended| ended.exit_code == 0)
}

fn has_run(container: &core::ContainerStatus) -> bool {
    termination(container.state.as_ref()).or(termination(container.last_state.as_ref())).is_some()
}

fn terminate(container: &mut core::ContainerStatus) {
    if termination(container.state.as_ref()).is_some() {
        return;
    }

    let terminated = core::ContainerStateTerminated {
        exit_code: 137,
        reason: Some("ContainerStatusUnknown".to_owned()),
        message: Some("The container could not be located when the pod was terminated".to_owned()),
        ..Default::default()
    };
    container.state =
        Some(core::ContainerState { terminated: Some(terminated), ..Default::default() });
}
