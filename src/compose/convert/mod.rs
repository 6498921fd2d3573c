//! Converts a Compose project to manifests. A pure function, which reports all errors at once.

mod colocation;
mod container;
mod devices;
mod environment;
mod index;
mod network;
mod paths;
mod placement;
mod routes;
mod storage;
#[cfg(test)]
mod tests;
mod workload;

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

pub(crate) use self::colocation::Cluster;
use self::index::Index;
use super::mounted::Files;
use super::names::{external_name, label_value, object_name, short_hash};
use super::routes::{Routes, Site};
use crate::compose::project::model::{Pairs, Project, Service};
use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};
use crate::object::{Value, meta, names};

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
    /// Returns an object that belongs to the stack.
    fn stack_object(&self, api_version: &str, kind: &str, name: &str) -> Value {
        let labels = json!({STACK_LABEL: self.stack});
        let metadata = json!({"name": name, "namespace": self.namespace, "labels": labels});
        json!({"apiVersion": api_version, "kind": kind, "metadata": metadata})
    }

    /// Returns a Secret or ConfigMap whose name changes with its content. A change then replaces the pods,
    /// and a rollback gets the previous content.
    fn data_object(&self, kind: &str, name: &str, content: &[(String, &[u8])]) -> Value {
        let mut object = self.stack_object("v1", kind, "");
        for (key, bytes) in content {
            match std::str::from_utf8(bytes) {
                _ if kind == "Secret" => object["data"][key] = json!(STANDARD.encode(bytes)),
                Ok(text) => object["data"][key] = json!(text),
                Err(_) => object["binaryData"][key] = json!(STANDARD.encode(bytes)),
            }
        }

        let base = object_name(name);
        let (existing, salt) = match kind {
            "Secret" => (self.secrets.as_slice(), self.salt.as_str()),
            _ => (&[][..], ""),
        };

        let same = existing.iter().filter(|live| live["data"] == object["data"]).map(meta::name);
        let mut same =
            same.filter(|it| it.rsplit_once('-').is_some_and(|(start, _)| start == base));
        let new = || format!("{base}-{}", short_hash(format!("{salt}{object}").as_bytes()));
        let name = same.next().map_or_else(new, str::to_owned);
        object["metadata"]["name"] = json!(name);
        object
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
    /// Whether some routes are missing, because their services' ports are still to be found.
    pub lacks_ports: bool,
    /// For each service with private variables, by its name.
    pub literal_forms: BTreeMap<String, LiteralForm>,
}

/// The variables of a service as releases up to 0.3.0 wrote them, with all values in the pod template.
pub(crate) struct LiteralForm {
    /// The container's `env`.
    pub variables: Value,
    /// The name of the Secret that this form does not need.
    pub secret: String,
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
}

impl Workload {
    /// Whether an update stops the only pod before it starts the new one.
    pub(crate) fn stops_first(&self) -> bool {
        self.object["spec"]["strategy"]["type"] == "Recreate"
    }
}

/// An object that the stack uses and does not create.
pub(crate) struct External {
    pub kind: &'static str,
    pub name: String,
    /// The key that a Secret or ConfigMap must have.
    pub key: Option<String>,
    pub location: String,
}

/// Converts a project, or names everything in it that a cluster cannot do.
pub(crate) fn convert(project: &Project, inputs: &Inputs) -> anyhow::Result<Manifests> {
    let index = Index::new(project, inputs);
    let mut output = Output::default();
    let convert_service = |(name, service): (&String, &Service)| {
        let mut converter = Converter {
            project,
            inputs,
            index: &index,
            name,
            service,
            output: &mut output,
            template: Value::Null,
            container: Value::Null,
            needs_local_image: false,
            needs_local_files: false,
            needs_hardware: false,
            is_exclusive: false,
        };
        converter.convert()
    };
    let mut workloads: Vec<Workload> = project.services.iter().map(convert_service).collect();
    colocation::keep_with_data(project, inputs, &mut workloads, &mut output);

    let objects = workloads.iter_mut().map(|workload| &mut workload.object);
    objects.filter(|object| kind(object) == "Job").for_each(set_spec_hash);
    let sites = routes::convert(inputs, &mut output);

    let errors = [project.unsupported.clone(), output.errors].concat();
    anyhow::ensure!(errors.is_empty(), "the stack cannot be deployed:\n  {}", errors.join("\n  "));
    Ok(Manifests {
        objects: output.objects.into_values().collect(),
        workloads,
        external: output.external,
        warnings: output.warnings,
        sites,
        lacks_ports: !inputs.routes.services_without_port().is_empty(),
        literal_forms: output.literal_forms,
    })
}

/// Notes the hash of a Job's spec, by which a later deployment tells whether the Job has changed.
pub(crate) fn set_spec_hash(job: &mut Value) {
    let hash = short_hash(job["spec"].to_string().as_bytes());
    job["metadata"]["annotations"][SPEC_HASH] = json!(hash);
}

#[derive(Default)]
struct Output {
    /// By kind and name.
    objects: BTreeMap<(String, String), Value>,
    external: Vec<External>,
    warnings: Vec<String>,
    errors: Vec<String>,
    literal_forms: BTreeMap<String, LiteralForm>,
}

impl Output {
    /// Adds an object. Several services may add the same one.
    fn add(&mut self, location: &str, object: Value) {
        let key = (kind(&object).to_owned(), meta::name(&object).to_owned());
        if *self.objects.entry(key.clone()).or_insert_with(|| object.clone()) != object {
            let (kind, name) = key;
            let text =
                format!("{location}: another entry also becomes the {kind} {name:?}; rename one");
            push_new(&mut self.errors, text);
        }
    }
}

/// The conversion of one service.
struct Converter<'a> {
    project: &'a Project,
    inputs: &'a Inputs,
    index: &'a Index<'a>,
    name: &'a str,
    service: &'a Service,
    output: &'a mut Output,
    /// The pod template, without its container.
    template: Value,
    container: Value,
    /// Whether the pods need an image that only the local node has.
    needs_local_image: bool,
    needs_local_files: bool,
    needs_hardware: bool,
    /// Whether a new pod cannot run beside the old one, because of a volume or a port of the host.
    is_exclusive: bool,
}

impl Converter<'_> {
    fn convert(&mut self) -> Workload {
        self.template = json!({
            "metadata": {"labels": self.selector()},
            // Variables such as DB_PORT=tcp://… would override the defaults of many images.
            "spec": {"enableServiceLinks": false, "automountServiceAccountToken": false},
        });
        self.convert_container();
        self.convert_storage();
        self.convert_devices();
        self.convert_network();
        self.convert_placement();
        self.convert_workload()
    }

    /// Names a key of the service, such as `deploy.mode`, with its file and line.
    fn locate(&self, key: &str) -> String {
        let keys = key.split('.').filter(|key| !key.is_empty());
        let path: Vec<&str> = ["services", self.name].into_iter().chain(keys).collect();
        self.project.locate(&path)
    }

    fn warn(&mut self, key: &str, text: &str) {
        let location = self.locate(key);
        push_new(&mut self.output.warnings, format!("{location}: {text}"));
    }

    fn refuse(&mut self, key: &str, text: &str) {
        self.refuse_at(&self.locate(key), text);
    }

    fn refuse_at(&mut self, location: &str, text: &str) {
        push_new(&mut self.output.errors, format!("{location}: {text}"));
    }

    /// Returns the labels that select the service's pods.
    fn selector(&self) -> Value {
        json!({STACK_LABEL: self.inputs.stack, SERVICE_LABEL: label_value(self.name)})
    }

    /// Returns an object that belongs to the service, and is named after it.
    fn service_object(&self, api_version: &str, kind: &str, suffix: &str) -> Value {
        let mut object =
            self.inputs.stack_object(api_version, kind, &(object_name(self.name) + suffix));
        object["metadata"]["labels"] = self.selector();
        object
    }

    fn add(&mut self, location: &str, object: Value) {
        self.output.add(location, object);
    }

    /// Whether a route leads to the service.
    fn has_route(&self) -> bool {
        self.index.routed_ports.contains_key(self.name)
    }

    /// Adds Docker labels to an object. One that cannot be a Kubernetes label becomes an annotation.
    fn add_labels(&mut self, location: &str, object: &mut Value, labels: &Pairs) {
        for (key, value) in labels {
            if !names::validate_qualified_name(key).is_empty() || key.contains("stack.clusterd.io/")
            {
                let text = format!("{location}: {key:?} is not a valid key, and is left out");
                push_new(&mut self.output.warnings, text);
                continue;
            }
            let is_label =
                names::validate_label_value(value).is_empty() && !key.starts_with("clusterd.io/");
            let field = if is_label { "labels" } else { "annotations" };
            object["metadata"][field][key] = json!(value);
        }
    }
}

fn kind(object: &Value) -> &str {
    meta::text(object, &["kind"])
}

/// Returns the items of a list, or none if the value is something else.
fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn push_new(list: &mut Vec<String>, text: String) {
    if !list.contains(&text) {
        list.push(text);
    }
}

/// Appends to a list, which is created if it is missing. An item that it has is not added again.
fn push(list: &mut Value, item: Value) {
    if !items(list).contains(&item) {
        append(list, item);
    }
}

/// Like [`push`], in constant time, for an item that is known to be new.
fn append(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) => items.push(item),
        _ => *list = json!([item]),
    }
}

/// Rounds milliseconds up to seconds.
fn seconds(milliseconds: u64) -> u64 {
    milliseconds.div_ceil(1000)
}

/// Formats bytes as a quantity, in the largest unit that divides them.
fn quantity(bytes: u64) -> String {
    let mut units = [("Gi", 30), ("Mi", 20), ("Ki", 10)].into_iter();
    let unit = units.find(|(_, shift)| bytes > 0 && bytes.trailing_zeros() >= *shift);
    unit.map_or(bytes.to_string(), |(unit, shift)| format!("{}{unit}", bytes >> shift))
}
