//! Runs the `post_start` and `pre_stop` hooks of a Compose service, whose rules differ from Kubernetes'.
//!
//! The hooks of a list run in order, until one fails. A failed `post_start` leaves the container running, and
//! the `pre_stop` hooks take nothing from the grace period.

use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use super::hooks;
use super::ops::try_inspect;
use super::plan;
use crate::object::annotations::STACK_LABEL;
use crate::object::compose_hooks::{HOOKS, Hook, Hooks};
use crate::object::lifecycle::FAILED_PRE_STOP;
use crate::reconcile::{EventType, Object};
use crate::runtime::Host;
use crate::runtime::engine::ExecSpec;
use crate::runtime::hook_output::HookError;
use crate::runtime::pod::model::{PodContainer, PodModel};

/// The reason of a `StartError` after which the container runs on, because only one of these hooks has
/// failed.
pub(super) const FAILED_POST_START: &str = "FailedPostStartHook";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    PostStart,
    PreStop,
}

/// The hooks that a container has for one moment.
pub(super) struct ComposeHooks<'a> {
    model: &'a PodModel,
    unit: &'a PodContainer,
    moment: Moment,
    hooks: Vec<Hook>,
}

impl<'a> ComposeHooks<'a> {
    /// Returns `None` if the container has no hook, or one to which Kubernetes' rules apply.
    pub(super) fn of(model: &'a PodModel, unit: &'a PodContainer, moment: Moment) -> Option<Self> {
        if model.spec().containers.first()?.name != unit.name() {
            return None;
        }

        let annotated = model.pod.annotation(HOOKS).and_then(Hooks::parse).unwrap_or_default();
        let mut hooks = match moment {
            Moment::PostStart => annotated.post_start,
            Moment::PreStop => annotated.pre_stop,
        };
        if hooks.is_empty() {
            model.pod.label(STACK_LABEL)?;
            let command = own_handler(unit, moment)?.exec.as_ref()?.command.clone()?;
            hooks.push(Hook { command, ..Hook::default() });
        }
        Some(Self { model, unit, moment, hooks })
    }

    /// Runs the hooks in a container, and reports a failure. Returns its message, which anybody may see.
    pub(super) async fn run(&self, host: &Host, id: &str) -> Option<String> {
        for (index, hook) in self.hooks.iter().enumerate() {
            let Err(error) = run_hook(host, id, hook).await else { continue };

            // A stop hook may end the container, and is then killed with it.
            let is_stop = self.moment == Moment::PreStop;
            if is_stop && plan::exit_code(try_inspect(host, id).await.as_ref()).is_some() {
                return None;
            }

            let key = if is_stop { "pre_stop" } else { "post_start" };
            let name = format!("{key} hook {}", index + 1);
            self.report(host, format!("{name} failed: {error}"));
            let advice = hooks::record_failure(host, &self.model.pod, &name, error);
            return Some(format!("{name} failed: {advice}"));
        }
        None
    }

    /// Like [`Self::run`], but kills the hook that still runs after `limit`.
    pub(super) async fn run_within(&self, limit: Duration, host: &Host, id: &str) {
        if limit.is_zero() || tokio::time::timeout(limit, self.run(host, id)).await.is_err() {
            let message = format!("pre_stop hooks failed: not done after {}s", limit.as_secs());
            self.report(host, message);
        }
    }

    fn report(&self, host: &Host, message: String) {
        let reason = match self.moment {
            Moment::PostStart => FAILED_POST_START,
            Moment::PreStop => FAILED_PRE_STOP,
        };
        host.record_container_event(self.model, self.unit, EventType::Warning, reason, message);
    }
}

fn own_handler(unit: &PodContainer, moment: Moment) -> Option<&core::LifecycleHandler> {
    let lifecycle = unit.spec.lifecycle.as_ref()?;
    match moment {
        Moment::PostStart => lifecycle.post_start.as_ref(),
        Moment::PreStop => lifecycle.pre_stop.as_ref(),
    }
}

async fn run_hook(host: &Host, id: &str, hook: &Hook) -> Result<(), HookError> {
    let spec = ExecSpec {
        command: hook.command.clone(),
        user: hook.user.clone(),
        env: hook.environment.clone(),
        working_dir: hook.working_dir.clone(),
        privileged: hook.privileged,
        ..ExecSpec::default()
    };
    match hooks::run_process(host, id, spec).await? {
        (_, 0) => Ok(()),
        (output, code) => Err(HookError::exited(code, &output)),
    }
}
