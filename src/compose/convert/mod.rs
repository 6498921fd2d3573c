//! Converts a Compose project to manifests. A pure function, which reports all errors at once.
//!
//! The JSON of a project must stay the same in every release. For example, an empty list in place of an
//! absent one would restart the pods of a deployed stack, or run its Jobs again.

mod auto_update;
mod backups;
mod cluster;
mod colocation;
mod container;
mod data;
mod devices;
mod environment;
mod health;
mod index;
mod lifecycle;
mod namespaces;
mod network;
mod output;
mod paths;
mod placement;
mod policy;
mod pre_start;
mod routes;
mod schedule;
mod settings;
mod storage;
#[cfg(test)]
mod tests;
mod traefik;
mod volumes_from;
mod workload;

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, NodeSelectorTerm, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::Serialize;
use serde_json::json;

pub(crate) use self::cluster::Cluster;
use self::cluster::ClusterState;
use self::data::Secrets;
use self::index::Index;
use self::output::Output;
use self::workload::Draft;
use super::mounted::Files;
use super::names::{external_name, label_value, object_name, short_hash};
use super::routes::{Routes, Site};
use crate::compose::project::model::{Pairs, Project, Service};
use crate::model::stack::update_window::AutoUpdate;
use crate::object::Value;
use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};
use crate::object::container_settings::ContainerSettings;

/// The annotation with a hash of a Job's spec, which cannot be updated.
pub(crate) const SPEC_HASH: &str = "stack.clusterd.io/spec-hash";

/// What a conversion depends on, besides the project.
#[derive(Default)]
pub(crate) struct Inputs {
    pub stack: String,
    pub namespace: String,
    /// The node that has the project's directory and the local Docker, if there is one.
    pub local_node: Option<String>,
    /// The images that were built, by service.
    pub images: BTreeMap<String, String>,
    /// Whether `images` are in a registry.
    pub is_pushed: bool,
    pub files: Files,
    /// Whether pods get copies of the project's read-only files, although the local node has those.
    pub copies_files: bool,
    /// Whether the stack is a staging copy, which shares no network with another stack.
    pub is_copy: bool,
    /// Whether the namespace enforces a Pod Security level that keeps pods from their host.
    pub is_guarded: bool,
    /// The stack's Secrets in the cluster. One with the wanted content keeps its name.
    pub secrets: Vec<Value>,
    /// Random, so that the name of a new Secret tells nothing about its content.
    pub salt: String,
    pub storage_class: Option<String>,
    pub volume_size: String,
    /// How long a pod may take to start before an update is rolled back.
    pub start_timeout: Duration,
    pub cluster: Cluster,
    pub routes: Routes,
}

impl Inputs {
    /// Returns the metadata of an object that belongs to the stack.
    fn metadata(&self, name: &str) -> ObjectMeta {
        ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(self.namespace.clone()),
            labels: Some(pairs([(STACK_LABEL, &self.stack)])),
            ..ObjectMeta::default()
        }
    }
}

#[derive(Default)]
pub(crate) struct Manifests {
    /// Everything but the workloads.
    pub objects: Vec<Value>,
    pub workloads: Vec<Workload>,
    pub external: Vec<External>,
    pub warnings: Vec<String>,
    /// The host names to check once the services run.
    pub sites: Vec<Site>,
}

impl Manifests {
    pub(crate) fn all(&self) -> impl Iterator<Item = &Value> {
        self.objects.iter().chain(self.workloads.iter().map(|workload| &workload.object))
    }
}

/// The Deployment, DaemonSet or Job of a service. The history of a stack stores it.
#[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Workload {
    /// The name in the Compose file.
    pub service: String,
    pub object: Value,
    /// Whether it is a Job that the deployment waits for until it ends.
    pub runs_to_completion: bool,
    /// Whether the file has `restart` or `deploy.restart_policy`.
    pub has_restart_policy: bool,
    /// The node to which it is bound by its absolute bind mounts, or by data that it shares.
    pub data_node: Option<String>,
    /// Whether it mounts a path of the local node.
    pub needs_local_files: bool,
    /// Whether its image was built and not pushed.
    pub needs_local_image: bool,
    /// Whether it uses a device or a GPU that other nodes may lack.
    pub needs_hardware: bool,
    /// The ports on which a new version must listen, if the file names them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_for_ports: Option<Vec<u16>>,
    /// Whether to back up its data, by the name of the first PVC for each mount that the file names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub backup_choices: BTreeMap<String, bool>,
    /// When a new image of its tag is deployed automatically.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_update: Option<AutoUpdate>,
}

/// An object that the stack uses and does not create.
#[derive(Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct External {
    pub kind: String,
    pub name: String,
    /// The key that a Secret or ConfigMap must have.
    pub key: Option<String>,
    pub location: String,
}

/// Converts a project, or names everything in it that a cluster cannot do.
pub(crate) fn convert(project: &Project, inputs: &Inputs) -> anyhow::Result<Manifests> {
    let index = &Index::new(project, inputs);
    let cluster = &ClusterState::new(&inputs.cluster)?;
    let secrets = &Secrets::new(inputs);
    let mut output = Output::default();

    let mut drafts = Vec::new();
    for (name, service) in &project.services {
        let converter = Converter {
            project,
            inputs,
            index,
            cluster,
            secrets,
            name,
            service,
            output: &mut output,
            pod_metadata: ObjectMeta::default(),
            pod: PodSpec::default(),
            container: Container::default(),
            settings: ContainerSettings::default(),
            node_term: NodeSelectorTerm::default(),
            needs_local_image: false,
            needs_local_files: false,
            needs_hardware: false,
            is_exclusive: false,
        };
        drafts.push(converter.convert());
    }

    colocation::keep_with_data(project, inputs, cluster, &mut drafts, &mut output);
    let sites = routes::convert(inputs, secrets, &mut output);

    let errors = [project.unsupported(), unique(output.errors)].concat();
    anyhow::ensure!(errors.is_empty(), "the stack cannot be deployed:\n  {}", errors.join("\n  "));
    Ok(Manifests {
        objects: output.objects.into_values().map(|object| json!(object)).collect(),
        workloads: drafts.into_iter().map(Draft::finish).collect(),
        external: output.external,
        warnings: unique(output.warnings),
        sites,
    })
}

/// Notes the hash of a Job's spec, by which a later deployment tells whether the Job has changed.
pub(crate) fn set_spec_hash(job: &mut Value) {
    let hash = short_hash(job["spec"].to_string().as_bytes());
    job["metadata"]["annotations"][SPEC_HASH] = json!(hash);
}

/// The conversion of one service.
struct Converter<'a> {
    project: &'a Project,
    inputs: &'a Inputs,
    index: &'a Index<'a>,
    cluster: &'a ClusterState,
    secrets: &'a Secrets<'a>,
    name: &'a str,
    service: &'a Service,
    output: &'a mut Output,
    pod_metadata: ObjectMeta,
    /// The pod, without its container and its node affinity.
    pod: PodSpec,
    container: Container,
    settings: ContainerSettings,
    /// Selects the nodes on which the pod may run.
    node_term: NodeSelectorTerm,
    /// Whether the pods need an image that only the local node has.
    needs_local_image: bool,
    needs_local_files: bool,
    needs_hardware: bool,
    /// Whether a new pod cannot run beside the old one, because of a volume or a port of the host.
    is_exclusive: bool,
}

impl Converter<'_> {
    fn convert(mut self) -> Draft {
        self.pod_metadata.labels = Some(self.labels());
        // Variables such as DB_PORT=tcp://… would override the defaults of many images.
        self.pod.enable_service_links = Some(false);
        self.pod.automount_service_account_token = Some(false);

        self.convert_container();
        self.convert_storage();
        self.convert_volumes_from();
        self.convert_devices();
        self.convert_network();
        self.convert_placement();
        self.annotate_settings();
        self.convert_pre_start();
        self.convert_workload()
    }

    /// Names a key of the service, such as `deploy.mode`, with its file and line.
    fn locate(&self, key: &str) -> String {
        let keys = key.split('.').filter(|key| !key.is_empty());
        let path: Vec<&str> = ["services", self.name].into_iter().chain(keys).collect();
        self.project.locate(&path)
    }

    fn warn(&mut self, key: &str, text: &str) {
        self.output.warn(&self.locate(key), text);
    }

    fn refuse(&mut self, key: &str, text: &str) {
        self.output.refuse(&self.locate(key), text);
    }

    /// Returns a key's number for a field of 32 bits, and refuses the key if the number does not fit.
    /// `unit` follows the limit in the message.
    fn int32(&mut self, key: &str, number: u64, unit: &str) -> i32 {
        i32::try_from(number).unwrap_or_else(|_| {
            let text = format!("it is too large for Kubernetes; give at most {}{unit}", i32::MAX);
            self.refuse(key, &text);
            i32::MAX
        })
    }

    /// Returns the labels that select the service's pods.
    fn labels(&self) -> Pairs {
        self.labels_of(self.name)
    }

    fn labels_of(&self, service: &str) -> Pairs {
        pairs([(STACK_LABEL, &self.inputs.stack), (SERVICE_LABEL, &label_value(service))])
    }

    /// Returns the metadata of an object that belongs to the service, and is named after it.
    fn metadata(&self, suffix: &str) -> ObjectMeta {
        let name = object_name(self.name) + suffix;
        ObjectMeta { labels: Some(self.labels()), ..self.inputs.metadata(&name) }
    }

    /// Whether a route leads to the service.
    fn has_route(&self) -> bool {
        self.index.routed_ports.contains_key(self.name)
    }
}

fn pairs<const N: usize>(entries: [(&str, &str); N]) -> Pairs {
    entries.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn selector(labels: Pairs) -> LabelSelector {
    LabelSelector { match_labels: Some(labels), match_expressions: None }
}

fn annotate(metadata: &mut ObjectMeta, key: &str, value: &str) {
    metadata.annotations.get_or_insert_default().insert(key.to_owned(), value.to_owned());
}

/// Returns the value for a list field, which is absent if it has no items.
fn non_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    (!items.is_empty()).then_some(items)
}

/// Keeps the first of equal items. It compares their JSON, because Kubernetes' types have no hash or order.
fn unique<T: Serialize>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut seen = HashSet::new();
    items.into_iter().filter(|item| seen.insert(json!(item))).collect()
}

/// Rounds milliseconds up to seconds.
fn seconds(milliseconds: u64) -> u64 {
    milliseconds.div_ceil(1000)
}

/// Formats bytes as a quantity, in the largest unit that divides them.
fn quantity(bytes: u64) -> Quantity {
    let mut units = [("Gi", 30), ("Mi", 20), ("Ki", 10)].into_iter();
    let unit = units.find(|(_, shift)| bytes > 0 && bytes.trailing_zeros() >= *shift);
    Quantity(unit.map_or(bytes.to_string(), |(unit, shift)| format!("{}{unit}", bytes >> shift)))
}
