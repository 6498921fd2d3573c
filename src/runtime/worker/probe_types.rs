//! The kinds of probe, their targets and their outcomes.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use crate::runtime::pod::model::{PodContainer, PodModel};

/// The kind of a container probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeKind {
    /// Checks that the container has finished starting.
    Startup,
    /// Checks that the container can serve traffic.
    Readiness,
    /// Checks that the container does not need a restart.
    Liveness,
}

impl ProbeKind {
    /// Every kind of probe.
    pub const ALL: [Self; 3] = [Self::Startup, Self::Readiness, Self::Liveness];

    /// Returns the container's probe of this kind, if it has one.
    pub fn of(self, unit: &PodContainer) -> Option<&core::Probe> {
        match self {
            Self::Startup => unit.spec.startup_probe.as_ref(),
            Self::Readiness => unit.spec.readiness_probe.as_ref(),
            Self::Liveness => unit.spec.liveness_probe.as_ref(),
        }
    }

    pub(in crate::runtime) fn display_name(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Readiness => "Readiness",
            Self::Liveness => "Liveness",
        }
    }
}

/// The outcome of one probe run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The probe succeeded.
    Success,
    /// The probe failed, with this output.
    Failure(String),
    /// The probe could not be run. This counts towards neither `successThreshold` nor `failureThreshold`.
    Error(String),
}

/// The container to probe.
#[derive(Clone)]
pub struct ProbeTarget {
    /// The container's pod.
    pub model: std::sync::Arc<PodModel>,
    /// The container's spec.
    pub unit: PodContainer,
    /// The container id.
    pub id: String,
    /// The pod's IP.
    pub address: Option<IpAddr>,
    /// The time since the container started.
    pub age: Duration,
    /// The time from the container's first run to this one, if it has crashed.
    pub crashed_for: Option<Duration>,
}
