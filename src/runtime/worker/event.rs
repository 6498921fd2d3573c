//! The events that a pod worker handles, and the results of its operations.

use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use super::probe_types::ProbeKind;
use super::status::Waiting;
use crate::object::Status;
use crate::reconcile::CacheEntry;
use crate::runtime::engine::{Container, EngineEvent};
use crate::runtime::pod::placement::Placement;
use crate::runtime::volumes::Volumes;

/// An input to a pod worker.
#[derive(Debug)]
pub enum Event {
    /// The pod was added or updated in the API.
    Pod(CacheEntry<core::Pod>),
    /// The pod was removed from the API.
    Gone,
    /// The periodic relist ran; the worker should list its containers in case it missed an event.
    Relisted,
    /// A lifecycle event of one of the pod's containers.
    Engine(EngineEvent),
    /// A ConfigMap, Secret, certificate or trust bundle that the pod refers to has changed, or the clock has
    /// been set.
    Sources,
    /// A probe's result has changed.
    Probe {
        /// The container's id.
        id: String,
        /// The kind of probe.
        kind: ProbeKind,
        /// Whether the probe now succeeds.
        good: bool,
    },
    /// The setup has created the pod's first sandbox, and goes on to start it.
    SandboxCreated {
        /// The new sandbox.
        sandbox: Box<CreatedSandbox>,
        /// The host paths of the pod's volumes.
        volumes: Volumes,
    },
    /// An asynchronous operation has finished.
    Done(OperationResult),
}

/// The result of an asynchronous operation.
#[derive(Debug)]
pub enum OperationResult {
    /// The setup of volumes, sandbox and network has finished.
    Setup(Result<ReadySandbox, String>),
    /// An attempt to start a container has finished.
    Start {
        /// The container's name.
        name: String,
        /// The started container, or the error.
        result: Result<Container, StartError>,
    },
    /// An attempt to stop a container has finished.
    Kill {
        /// The container's name.
        name: String,
        /// The container's state after the stop attempt, if it could be inspected.
        container: Option<Container>,
    },
    /// The teardown of sandbox, network and volumes has finished.
    TearDown(Result<(), String>),
    /// A volume refresh has finished; holds the time of the next token renewal.
    Refresh(Result<Option<Timestamp>, String>),
    /// A container's termination message was read.
    Words {
        /// The container's id.
        id: String,
        /// The termination message.
        text: String,
    },
    /// A status update has finished.
    Written(Result<Box<core::Pod>, Status>),
    /// The request to delete the pod has finished.
    Deleted(Result<(), Status>),
    /// An operation was dropped without a result, by a panic or by shutdown. Holds the key that
    /// identifies the operation.
    Lost(String),
}

/// A sandbox that may not run yet.
#[derive(Debug)]
pub struct CreatedSandbox {
    pub(super) id: String,
    pub(super) placement: Placement,
}

/// The result of a successful pod setup.
#[derive(Clone, Debug)]
pub struct ReadySandbox {
    /// The running sandbox container.
    pub sandbox: Container,
    /// The pod's IPs.
    pub addresses: Vec<IpAddr>,
    /// The host paths of the pod's volumes.
    pub volumes: Volumes,
    /// When the projected service account tokens must be renewed.
    pub renew: Option<Timestamp>,
}

/// A container failed to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartError {
    /// The waiting reason and message for the container's status.
    pub waiting: Waiting,
    /// When to retry; `None` if only a change to the pod can fix the error.
    pub retry: Option<Timestamp>,
    /// The container, if it was created.
    pub container: Option<Box<Container>>,
}
