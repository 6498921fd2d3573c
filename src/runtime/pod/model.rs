//! The kubelet's view of a pod: all of its containers in one list, and their restart rules.
//!
//! Init, sidecar, regular and ephemeral containers differ in only a few ways, which are defined here
//! once.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use serde_json::Value;

use crate::interfaces::node::{PodRef, PortMapping};
use crate::model::predicates::is_terminal;
use crate::object::annotations::{DEVICES, IMAGE_HEALTHCHECK, TRIAL};
use crate::object::container_settings::ContainerSettings;
use crate::reconcile::Object;

const RESTART_ALL: &str = "RestartAllContainers";

/// The type of a container, which determines its start order and restart behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerKind {
    /// An init container: runs to completion before the next one starts.
    Init,
    /// A restartable init container: runs alongside the regular containers and is stopped after them.
    Sidecar,
    /// An entry of `spec.containers`.
    Regular,
    /// A debug container added to a running pod; never restarted.
    Ephemeral,
}

/// One container in a pod's spec.
#[derive(Clone, Debug)]
pub struct PodContainer {
    /// The type of container.
    pub kind: ContainerKind,
    /// The container's spec. Ephemeral containers are converted to this type.
    pub spec: core::Container,
    /// An ephemeral container's `targetContainerName`.
    pub target: Option<String>,
}

impl PodContainer {
    /// Returns the container's name.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Returns the `fieldPath` for events about this container.
    pub(crate) fn field_path(&self) -> String {
        let list = match self.kind {
            ContainerKind::Init | ContainerKind::Sidecar => "initContainers",
            ContainerKind::Regular => "containers",
            ContainerKind::Ephemeral => "ephemeralContainers",
        };
        format!("spec.{list}{{{}}}", self.name())
    }

    /// Whether an exit with `code` restarts all containers of the pod.
    pub(in crate::runtime) fn restarts_all(&self, code: i32) -> bool {
        self.first_matching_rule(code).is_some_and(|rule| rule.action == RESTART_ALL)
    }

    fn first_matching_rule(&self, code: i32) -> Option<&core::ContainerRestartRule> {
        let mut rules = self.spec.restart_policy_rules.iter().flatten();
        rules.find(|rule| restart_rule_matches(rule, code))
    }

    /// Hashes the fields whose change restarts a running container: name and image, as upstream.
    pub fn hash(&self) -> String {
        let image = self.spec.image.as_deref().unwrap_or("");
        format!("{:08x}", crc32fast::hash(format!("{}\n{image}", self.name()).as_bytes()))
    }
}

/// A pod and its containers.
#[derive(Clone, Debug)]
pub struct PodModel {
    /// The Pod object.
    pub pod: Arc<core::Pod>,
    /// All containers of the pod, in order: init containers and sidecars, regular containers, ephemeral
    /// containers.
    pub units: Vec<PodContainer>,
}

impl PodModel {
    /// Collects the containers of a pod.
    pub fn new(pod: Arc<core::Pod>) -> Self {
        let mut units = Vec::new();
        if let Some(spec) = &pod.spec {
            for container in spec.init_containers.iter().flatten() {
                let is_sidecar = container.restart_policy.as_deref() == Some("Always");
                let kind = if is_sidecar { ContainerKind::Sidecar } else { ContainerKind::Init };
                units.push(PodContainer { kind, spec: container.clone(), target: None });
            }

            let regular = |container: &core::Container| {
                let mut spec = container.clone();
                if pod.annotation(IMAGE_HEALTHCHECK) == Some("true") {
                    // A probe without a handler stands for the image's check; see `worker::image_check`.
                    spec.startup_probe.get_or_insert_default();
                }
                if pod.annotation(TRIAL).is_some() {
                    // A probe without a handler stands for the trial; see `worker::trial`.
                    spec.readiness_probe.get_or_insert_default();
                }
                PodContainer { kind: ContainerKind::Regular, spec, target: None }
            };
            units.extend(spec.containers.iter().map(regular));

            units.extend(
                spec.ephemeral_containers.iter().flatten().filter_map(from_ephemeral_container),
            );
        }
        Self { pod, units }
    }

    /// Returns the pod's namespace, name and uid.
    pub fn reference(&self) -> PodRef {
        PodRef {
            namespace: self.pod.namespace().to_owned(),
            name: self.pod.name().to_owned(),
            uid: self.pod.uid().to_owned(),
        }
    }

    /// Returns the `hostPort` mappings of all containers except init containers.
    pub(in crate::runtime) fn port_mappings(&self) -> Vec<PortMapping> {
        let units = self.units.iter().filter(|unit| unit.kind != ContainerKind::Init);
        let ports = units.flat_map(|unit| unit.spec.ports.iter().flatten());
        let mut mappings = Vec::from_iter(ports.filter_map(port_mapping));

        let targets = ContainerSettings::of(&self.pod).port_targets;
        for mapping in &mut mappings {
            mapping.pod_port = targets.get(&mapping.pod_port).copied().unwrap_or(mapping.pod_port);
        }
        mappings
    }

    /// Returns "name_namespace(uid)", the pod's name in upstream's messages.
    pub(crate) fn long_name(&self) -> String {
        let pod = &self.pod;
        format!("{}_{}({})", pod.name(), pod.namespace(), pod.uid())
    }

    /// Returns the pod's spec. The API server never stores a pod without one.
    pub fn spec(&self) -> &core::PodSpec {
        static EMPTY: std::sync::LazyLock<core::PodSpec> =
            std::sync::LazyLock::new(core::PodSpec::default);
        self.pod.spec.as_ref().unwrap_or(&EMPTY)
    }

    /// Returns the container with this name.
    pub fn unit(&self, name: &str) -> Option<&PodContainer> {
        self.units.iter().find(|unit| unit.name() == name)
    }

    /// Returns the containers of one kind.
    pub fn of(&self, kind: ContainerKind) -> impl Iterator<Item = &PodContainer> {
        self.units.iter().filter(move |unit| unit.kind == kind)
    }

    /// Whether the pod uses the host's network.
    pub(crate) fn host_network(&self) -> bool {
        self.spec().host_network == Some(true)
    }

    /// Whether the pod's annotation names a volume as a device of the host.
    pub(crate) fn is_device_volume(&self, volume: &str) -> bool {
        let names = self.pod.annotation(DEVICES).unwrap_or("");
        names.split(',').any(|name| name.trim() == volume)
    }

    /// Returns `spec.restartPolicy`, which defaults to Always.
    pub(crate) fn restart_policy(&self) -> &str {
        self.spec().restart_policy.as_deref().unwrap_or("Always")
    }

    /// Whether the container is restarted after exiting with `code`.
    pub fn restarts(&self, unit: &PodContainer, code: i32) -> bool {
        match unit.kind {
            ContainerKind::Ephemeral => return false,
            ContainerKind::Sidecar => return true,
            ContainerKind::Init | ContainerKind::Regular => {}
        }

        let policy = match &unit.spec.restart_policy {
            Some(_) if unit.first_matching_rule(code).is_some() => return true,
            Some(own) => own.as_str(),
            None => self.restart_policy(),
        };

        match policy {
            "Never" => false,
            "OnFailure" => code != 0,
            // An init container that succeeded is not restarted.
            _ => unit.kind == ContainerKind::Regular || code != 0,
        }
    }

    /// Whether any container has a rule that restarts all containers.
    pub(in crate::runtime) fn may_restart_all(&self) -> bool {
        let rules = self.units.iter().flat_map(|unit| &unit.spec.restart_policy_rules);
        rules.flatten().any(|rule| rule.action == RESTART_ALL)
    }

    /// Returns the termination grace period in seconds.
    pub(crate) fn grace_seconds(&self) -> i64 {
        let metadata = &self.pod.metadata;
        metadata
            .deletion_timestamp
            .as_ref()
            .and(metadata.deletion_grace_period_seconds)
            .or(self.spec().termination_grace_period_seconds)
            .unwrap_or(30)
    }

    /// Returns a container's status as last stored in the API.
    pub(crate) fn old_status(&self, name: &str) -> Option<&core::ContainerStatus> {
        let status = self.pod.status.as_ref()?;
        [
            &status.container_statuses,
            &status.init_container_statuses,
            &status.ephemeral_container_statuses,
        ]
        .into_iter()
        .flatten()
        .flatten()
        .find(|status| status.name == name)
    }

    /// Whether the status in the API shows that this container was created.
    pub(crate) fn was_created(&self, name: &str) -> bool {
        self.old_status(name).is_some_and(|old| old.container_id.is_some())
    }

    /// Whether the pod's phase in the API is Succeeded or Failed.
    pub(crate) fn is_terminal(&self) -> bool {
        is_terminal(&self.pod)
    }
}

/// Returns `None` for a port that is not published on the host.
fn port_mapping(port: &core::ContainerPort) -> Option<PortMapping> {
    let number = |port: i32| u16::try_from(port).ok().filter(|port| *port > 0);
    let host_ip = port.host_ip.as_deref().and_then(|ip| ip.parse::<IpAddr>().ok());

    Some(PortMapping {
        host_ip: host_ip.map(|ip| ip.to_canonical()),
        protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
        host_port: number(port.host_port?)?,
        pod_port: number(port.container_port)?,
    })
}

fn restart_rule_matches(rule: &core::ContainerRestartRule, code: i32) -> bool {
    let Some(codes) = &rule.exit_codes else { return false };
    let listed = codes.values.as_ref().is_some_and(|values| values.contains(&code));
    match codes.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        _ => false,
    }
}

/// Converts an ephemeral container, which has a container's fields plus a target.
fn from_ephemeral_container(container: &core::EphemeralContainer) -> Option<PodContainer> {
    let value: Value = serde_json::to_value(container).ok()?;
    let spec = serde_json::from_slice(value.to_string().as_bytes()).ok()?;
    let target = container.target_container_name.clone().filter(|name| !name.is_empty());
    Some(PodContainer { kind: ContainerKind::Ephemeral, spec, target })
}

#[cfg(test)]
pub(in crate::runtime) mod tests {
    use super::*;
    use serde_json::json;

    /// Builds the model of a test pod named "web" with the given spec.
    pub(in crate::runtime) fn pod_model_from_spec(spec: Value) -> PodModel {
        let pod = json!({
            "metadata": {"name": "web", "namespace": "default", "uid": "u-1"},
            "spec": spec,
        });
        PodModel::new(Arc::new(serde_json::from_value(pod).unwrap()))
    }

    #[test]
    fn restart_rules_override_the_container_policy_which_overrides_the_pod_policy() {
        let model = pod_model_from_spec(json!({
            "restartPolicy": "Never",
            "initContainers": [
                {"name": "i"}, {"name": "s", "restartPolicy": "Always"},
            ],
            "containers": [
                {"name": "plain"},
                {"name": "own", "restartPolicy": "OnFailure"},
                {"name": "rules", "restartPolicy": "Never", "restartPolicyRules": [
                    {"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]},
            ],
            "ephemeralContainers": [{"name": "look", "targetContainerName": "own"}],
        }));
        let restarts = |name: &str, code| model.restarts(model.unit(name).unwrap(), code);
        assert!(!restarts("i", 1) && restarts("s", 0) && !restarts("plain", 1));
        assert!(restarts("own", 1) && !restarts("own", 0));
        assert!(restarts("rules", 42) && !restarts("rules", 1));
        assert!(!restarts("look", 1));
        assert_eq!(model.unit("look").unwrap().target.as_deref(), Some("own"));
        assert_eq!(model.unit("s").unwrap().field_path(), "spec.initContainers{s}");
    }

    #[test]
    fn host_ports_exclude_init_containers() {
        let port = |host: i32, ip: &str| {
            json!([{"containerPort": 80, "hostPort": host,
            "hostIP": ip, "protocol": "UDP"}, {"containerPort": 81}])
        };
        let model = pod_model_from_spec(json!({
            "initContainers": [{"name": "i", "ports": port(1, "")}],
            "containers": [{"name": "a", "ports": port(2, "")},
                {"name": "b", "ports": port(3, "127.0.0.1")}],
        }));
        let found = model.port_mappings();
        assert_eq!(found.iter().map(|port| port.host_port).collect::<Vec<_>>(), [2, 3]);
        assert_eq!((found[0].host_ip, found[1].host_ip), (None, Some([127, 0, 0, 1].into())));
        assert_eq!((found[0].pod_port, found[0].protocol.as_str()), (80, "UDP"));
    }
}
