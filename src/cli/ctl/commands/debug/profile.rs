//! kubectl's debugging profiles: the privileges of a debugging container.

use clap::ValueEnum;
use k8s_openapi::api::core::v1::{
    Capabilities, Container, HostPathVolumeSource, PodSpec, SeccompProfile, SecurityContext,
    Volume, VolumeMount,
};

const HOST_ROOT_VOLUME: &str = "host-root";

/// The value of `--profile`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Profile {
    /// May trace processes; on a node, has its namespaces and its files at /host
    General,
    /// Meets the baseline Pod Security Standard
    Baseline,
    /// Meets the restricted Pod Security Standard
    Restricted,
    /// May configure and capture the network; on a node, has its namespaces
    Netadmin,
    /// Privileged; on a node, has its namespaces and its files at /host
    Sysadmin,
}

impl Profile {
    /// Sets the privileges of an ephemeral container, or of a container in a copy.
    pub(super) fn apply_in_pod(self, container: &mut Container) {
        match self {
            Self::General => add_capabilities(container, &["SYS_PTRACE"]),
            Self::Baseline => container.security_context = None,
            Self::Restricted => container.security_context = Some(restricted_context()),
            Self::Netadmin => add_capabilities(container, &["NET_ADMIN", "NET_RAW"]),
            Self::Sysadmin => {
                container.security_context.get_or_insert_default().privileged = Some(true);
            }
        }
    }

    pub(super) fn apply_on_node(self, spec: &mut PodSpec, container: &mut Container) {
        // Tracing the host's processes would take control of the host.
        if self != Self::General {
            self.apply_in_pod(container);
        }

        if matches!(self, Self::General | Self::Netadmin | Self::Sysadmin) {
            spec.host_network = Some(true);
            spec.host_pid = Some(true);
            spec.host_ipc = Some(true);
        }
        if matches!(self, Self::General | Self::Sysadmin) {
            mount_host_root(spec, container);
        }
    }
}

fn add_capabilities(container: &mut Container, names: &[&str]) {
    let context = container.security_context.get_or_insert_default();
    let added = context.capabilities.get_or_insert_default().add.get_or_insert_default();
    added.extend(names.iter().map(|&name| name.to_owned()));
}

fn restricted_context() -> SecurityContext {
    let seccomp = SeccompProfile { type_: "RuntimeDefault".to_owned(), localhost_profile: None };
    SecurityContext {
        run_as_non_root: Some(true),
        allow_privilege_escalation: Some(false),
        capabilities: Some(Capabilities { add: None, drop: Some(vec!["ALL".to_owned()]) }),
        seccomp_profile: Some(seccomp),
        ..SecurityContext::default()
    }
}

fn mount_host_root(spec: &mut PodSpec, container: &mut Container) {
    spec.volumes.get_or_insert_default().push(Volume {
        name: HOST_ROOT_VOLUME.to_owned(),
        host_path: Some(HostPathVolumeSource { path: "/".to_owned(), type_: None }),
        ..Volume::default()
    });
    container.volume_mounts.get_or_insert_default().push(VolumeMount {
        name: HOST_ROOT_VOLUME.to_owned(),
        mount_path: "/host".to_owned(),
        ..VolumeMount::default()
    });
}
