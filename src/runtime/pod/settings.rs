//! Checks a pod's [`ContainerSettings`], and turns those that the engine enforces into its options.

use k8s_openapi::api::core::v1::Pod;
use rustix::process::{Resource, getrlimit};

use super::admission::Rejection;
use super::model::PodModel;
use crate::object::container_settings::{CONTAINER_SETTINGS, ContainerSettings, UNLIMITED, Ulimit};
use crate::reconcile::{EventType, Object};
use crate::runtime::Host;
use crate::runtime::engine::Tuning;

/// Rejects a pod with settings that this node does not understand, such as those of a later release.
pub(in crate::runtime) fn check(pod: &Pod) -> Result<(), Rejection> {
    match pod.annotation(CONTAINER_SETTINGS).map(ContainerSettings::parse) {
        Some(Err(error)) => {
            let message = format!("this node cannot apply {CONTAINER_SETTINGS}: {error}");
            Err(Rejection::new("UnsupportedField", message))
        }
        _ => Ok(()),
    }
}

/// What bounds the ulimits of a node's containers.
#[derive(Clone, Copy)]
pub(super) struct Ceiling {
    /// Whether containers can have higher limits than this process. A node inside a container may lack that.
    pub may_raise_limits: bool,
    /// The kernel's highest limit of open files.
    pub open_files: Option<i64>,
}

impl Ceiling {
    fn of(self, name: &str) -> Option<i64> {
        let resource = match name {
            "nofile" if self.may_raise_limits => return self.open_files,
            _ if self.may_raise_limits => return None,
            "core" => Resource::Core,
            "memlock" => Resource::Memlock,
            "msgqueue" => Resource::Msgqueue,
            "nice" => Resource::Nice,
            "nofile" => Resource::Nofile,
            "nproc" => Resource::Nproc,
            "rtprio" => Resource::Rtprio,
            "sigpending" => Resource::Sigpending,
            "stack" => Resource::Stack,
            // Hosts do not limit the others.
            _ => return None,
        };
        getrlimit(resource).maximum?.try_into().ok()
    }
}

fn lowered(limit: Ulimit, highest: i64) -> Ulimit {
    let lower = |value: i64| if value == UNLIMITED { highest } else { value.min(highest) };
    Ulimit { soft: lower(limit.soft), hard: lower(limit.hard) }
}

/// A ulimit that the kernel would refuse is lowered with an event, because the container could not start.
pub(super) fn tuning(host: &Host, model: &PodModel, ceiling: Ceiling) -> Tuning {
    let mut settings = ContainerSettings::of(&model.pod);
    for (name, limit) in &mut settings.ulimits {
        let Some(highest) = ceiling.of(name) else { continue };
        let possible = lowered(*limit, highest);

        if std::mem::replace(limit, possible) != possible {
            let message =
                format!("The ulimit {name} is {highest}, the most that this node can give");
            host.pod_event(model, EventType::Warning, "UlimitLowered", message);
        }
    }

    Tuning {
        ulimits: settings.ulimits,
        cpuset: settings.cpuset,
        memory_and_swap: settings.memswap_limit,
        device_cgroup_rules: settings.device_cgroup_rules,
        cgroup_namespace: settings.cgroup,
        has_host_uts: settings.host_uts,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_values_above_the_ceiling_are_lowered() {
        assert_eq!(lowered(Ulimit { soft: 5, hard: -1 }, 9), Ulimit { soft: 5, hard: 9 });
        assert_eq!(lowered(Ulimit { soft: 20, hard: 30 }, 9), Ulimit { soft: 9, hard: 9 });

        let ceiling = Ceiling { may_raise_limits: true, open_files: Some(9) };
        assert_eq!([ceiling.of("nofile"), ceiling.of("memlock")], [Some(9), None]);
    }
}
