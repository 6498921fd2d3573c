//! Decides which of a snapshot's objects come back, in which order, and without which fields.
//!
//! What a built-in controller derives is left to it. What an operator has generated is restored, and before
//! its owner, because a new password would not open the restored database.

use super::fields::{group_kind, remove_from_spec};
use super::request::{Problem, Request};
use super::{copy, helm};
use crate::cli::ctl::idle;
use crate::cli::ctl::resource::discovery::Kind;
use crate::model::confinement_rules::LIMITS_NAME;
use crate::model::saved_namespace::SavedNamespace;
use crate::model::stack::claims::is_host_path;
use crate::model::stack::kind::RESTORING;
use crate::model::stack::one_off::SECRET_PREFIX;
use crate::model::storage::{BIND_COMPLETED, BOUND_BY_CONTROLLER};
use crate::model::volume_operations::{CREATED_BY, IMPORTING, RESTORE_FROM};
use crate::object::well_known::{annotation, label, secret_type};
use crate::object::{Gvr, Value, federation, meta, stack};

const KEPT_METADATA: [&str; 5] = ["annotations", "finalizers", "labels", "name", "namespace"];
/// Prefixes of the annotations and labels that are dropped, because they were true only of the former object.
const FORMER_KEYS: [&str; 11] = [
    "deployment.kubernetes.io/",
    "volume.kubernetes.io/",
    BIND_COMPLETED,
    BOUND_BY_CONTROLLER,
    CREATED_BY,
    IMPORTING,
    RESTORE_FROM,
    annotation::BETA_STORAGE_PROVISIONER,
    annotation::SERVICE_ACCOUNT_UID,
    label::JOB_CONTROLLER_UID,
    label::LEGACY_JOB_CONTROLLER_UID,
];

/// The stages in which objects are created, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// ServiceAccounts come first, because the token Secret of a missing account would be deleted.
    Accounts,
    Configuration,
    Claims,
    /// LimitRanges give defaults to pods. They follow the PVCs, which may be older than their limits.
    Limits,
    Workloads,
    /// Custom resources come after the PVCs, because any of them may start pods.
    Custom,
    /// ResourceQuotas come last, because they admit nothing until their usage has been counted.
    Quotas,
}

pub(super) struct Item {
    /// The object's name in the plan, such as `deployment.apps/web`.
    pub name: String,
    pub gvr: Gvr,
    pub stage: Stage,
    pub saved: Value,
    pub manifest: Value,
    pub exists: bool,
}

impl Item {
    /// Whether an existing object is reset. Most fields of pods and Jobs cannot change, and the limits of a
    /// confinement may have been lowered since the snapshot.
    pub fn is_overwritten(&self, request: &Request) -> bool {
        match group_kind(&self.saved) {
            ("", "Pod") | ("batch", "Job") => false,
            ("", "ResourceQuota" | "LimitRange") if meta::name(&self.saved) == LIMITS_NAME => false,
            _ => request.overwrite,
        }
    }

    pub fn action(&self, request: &Request) -> &'static str {
        match group_kind(&self.saved) {
            _ if self.exists && self.is_overwritten(request) => "overwrite",
            _ if self.exists => "keep as it is",
            ("batch", "CronJob") if request.is_copy() => "create suspended",
            ("batch", "Job") if is_finished_job(&self.saved) => "create as finished",
            ("batch", "Job") => "create suspended, since it may have finished later",
            _ => "create",
        }
    }
}

#[derive(Default)]
pub(super) struct ObjectPlan {
    pub items: Vec<Item>,
    pub notes: Vec<String>,
    pub problems: Vec<Problem>,
}

pub(super) fn plan(request: &Request, saved: &SavedNamespace, kinds: &[Kind]) -> ObjectPlan {
    let mut plan = ObjectPlan::default();
    let mut unused = request.exclude.clone();

    for object in saved.objects.iter().filter(|object| comes_back(object, saved)) {
        let kind = type_name(object);
        let name = format!("{kind}/{}", meta::name(object));

        // A StatefulSet would replace an excluded PVC with an empty one.
        let is_excluded = request.exclude.contains(&kind) || request.exclude.contains(&name);
        if is_excluded && stage(object) != Stage::Claims {
            unused.retain(|pattern| *pattern != kind && *pattern != name);
            continue;
        }
        if let Some(reason) = copy::reason_to_omit(object).filter(|_| request.is_copy()) {
            plan.notes.push(format!("{name} is left out, because {reason}"));
            continue;
        }

        let gvk = meta::gvk(object);
        let Some(served) = kinds.iter().find(|served| Some(served.gvk()) == gvk) else {
            let version = meta::text(object, &["apiVersion"]).to_owned();
            let is_defined =
                kinds.iter().any(|it| (&*it.gvr.group, it.kind.as_str()) == group_kind(object));
            plan.problems.push(if is_defined {
                Problem::RetiredVersion { kind, version }
            } else {
                Problem::UnknownKind { kind, version }
            });
            continue;
        };

        let mut awake = object.clone();
        idle::wake(&mut awake, saved.objects.iter());

        let mut item = Item {
            name,
            gvr: served.gvr.clone(),
            stage: stage(object),
            saved: object.clone(),
            manifest: manifest(request, &awake),
            exists: false,
        };
        if request.is_copy() {
            plan.separate_from_original(request, &mut item, kinds);
        }
        plan.items.push(item);
    }

    if request.is_copy() {
        plan.close_egress(request);
    }

    plan.items.sort_by_key(|item| item.stage);
    plan.problems.dedup();
    plan.problems.extend(unused.into_iter().map(Problem::UnknownExclusion));
    plan
}

impl ObjectPlan {
    fn close_egress(&mut self, request: &Request) {
        let policy = copy::egress_policy(request);
        let name = format!("{}/{}", type_name(&policy), copy::EGRESS_POLICY);
        self.notes.push(format!(
            "the pods have the original's credentials, so they reach only each other and DNS; to \
             end that, run `clusterd ctl delete -n {} {name}`",
            request.target()
        ));

        self.items.push(Item {
            name,
            gvr: Gvr::new("networking.k8s.io", "v1", "networkpolicies"),
            stage: stage(&policy),
            saved: policy.clone(),
            manifest: policy,
            exists: false,
        });
    }

    fn separate_from_original(&mut self, request: &Request, item: &mut Item, kinds: &[Kind]) {
        let name = &item.name;
        if let Err(error) = helm::relocate_record(request, &mut item.manifest, kinds) {
            let reason = format!("{error:#}");
            self.problems.push(Problem::HelmRecord { object: name.clone(), reason });
        }
        if let Some(volume) = copy::shared_volume(&item.saved) {
            self.problems.push(Problem::SharedVolume { object: name.clone(), volume });
        }
        if copy::has_host_network(&item.saved) {
            self.problems.push(Problem::HostNetwork(name.clone()));
        }

        if item.saved["spec"]["egress"] != item.manifest["spec"]["egress"] {
            self.notes.push(format!("{name} loses its egress rules"));
        }
        if item.saved["spec"]["type"] != item.manifest["spec"]["type"] {
            self.notes.push(format!("{name} becomes a ClusterIP Service"));
        }
        let domain = format!(".{}.svc", request.name);
        if copy::mentions(&item.manifest, &domain) {
            self.notes.push(format!("{name} still names a Service of the original, in {domain}"));
        }
    }
}

fn type_name(object: &Value) -> String {
    match group_kind(object) {
        ("", kind) => kind.to_lowercase(),
        (group, kind) => format!("{}.{group}", kind.to_lowercase()),
    }
}

/// Returns whether an object is restored. Objects that the cluster derives from others, and records of past
/// activity, are not.
pub(super) fn comes_back(object: &Value, saved: &SavedNamespace) -> bool {
    let name = meta::name(object);
    let controller = meta::controller_of(object).map(group_kind);
    if meta::is_deleting(object) || controller == Some(("", "Pod")) {
        return false;
    }

    match group_kind(object) {
        ("storage.clusterd.io" | "coordination.k8s.io", _) | ("apps", "ControllerRevision") => {
            false
        }
        ("certificates.k8s.io", "PodCertificateRequest") => false,
        ("apps", "ReplicaSet") | ("discovery.k8s.io", "EndpointSlice") => controller.is_none(),
        // A stack's one-off command would run again.
        ("batch", "Job") => {
            !matches!(controller, Some(("batch", "CronJob") | (stack::GROUP, "Stack")))
        }
        ("", "Secret")
            if name.starts_with(SECRET_PREFIX) && controller == Some(("batch", "Job")) =>
        {
            false
        }
        ("", "ConfigMap") => name != "kube-root-ca.crt",
        // `outside` decides about the files at a path of a host.
        ("", "PersistentVolumeClaim") if is_host_path(name) => false,
        ("", "Pod") => {
            let phase = meta::text(object, &["status", "phase"]);
            controller.is_none() && !["Succeeded", "Failed"].contains(&phase)
        }
        ("", "Endpoints") => !saved.objects.iter().any(|service| {
            group_kind(service) == ("", "Service")
                && meta::name(service) == name
                && service["spec"]["selector"].is_object()
        }),
        _ => true,
    }
}

pub(super) fn stage(object: &Value) -> Stage {
    match group_kind(object) {
        ("", "ServiceAccount") => Stage::Accounts,
        ("", "PersistentVolumeClaim") => Stage::Claims,
        ("", "LimitRange") => Stage::Limits,
        ("", "ResourceQuota") => Stage::Quotas,
        ("", "Pod" | "ReplicationController") | ("apps" | "batch", _) => Stage::Workloads,
        ("" | "rbac.authorization.k8s.io" | "networking.k8s.io" | federation::GROUP, _) => {
            Stage::Configuration
        }
        // It comes before its workloads, or the stack controller would take them over as another stack.
        (stack::GROUP, _) => Stage::Configuration,
        // It needs its author's RoleBinding, and its chart must not be installed without it.
        ("helm.cattle.io", "HelmChartConfig") => Stage::Workloads,
        _ => Stage::Custom,
    }
}

pub(super) fn is_finished_job(object: &Value) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    group_kind(object) == ("batch", "Job")
        && conditions.any(|it| {
            it["status"] == "True" && (it["type"] == "Complete" || it["type"] == "Failed")
        })
}

/// Returns what is sent to create the object. Its owners and field managers follow later.
pub(super) fn manifest(request: &Request, saved: &Value) -> Value {
    let mut object = saved.clone();
    meta::remove(&mut object, &["status"]);
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        metadata.retain(|field, _| KEPT_METADATA.contains(&field.as_str()));
    }
    remove_former_keys(&mut object, "/metadata/annotations");

    match group_kind(saved) {
        ("", "PersistentVolumeClaim") => remove_from_spec(&mut object, &["volumeName"]),
        ("", "Secret") if saved["type"] == secret_type::SERVICE_ACCOUNT_TOKEN => {
            meta::remove(&mut object, &["data"]);
        }
        ("", "Pod") => {
            remove_from_spec(&mut object, &["ephemeralContainers"]);

            // The scheduler's choice has no field manager.
            let mut managers = saved["metadata"]["managedFields"].as_array().into_iter().flatten();
            if !managers.any(|entry| entry["fieldsV1"]["f:spec"]["f:nodeName"].is_object()) {
                remove_from_spec(&mut object, &["nodeName"]);
            }
        }
        // Without its status, the controller would deploy it again, with the rights of whoever restores it.
        (stack::GROUP, _) => {
            meta::set(&mut object, &["metadata", "annotations", RESTORING], "true")
        }
        // If it were left out, the next `apply` or `helm upgrade` would run it again.
        ("batch", "Job") => {
            meta::set(&mut object, &["spec", "suspend"], true);
            if saved["spec"]["manualSelector"] != true {
                remove_from_spec(&mut object, &["selector"]);
                remove_former_keys(&mut object, "/metadata/labels");
                remove_former_keys(&mut object, "/spec/template/metadata/labels");
            }
        }
        _ => {}
    }

    if request.is_copy() {
        copy::relocate(request, &mut object);
    }
    object
}

fn remove_former_keys(object: &mut Value, pointer: &str) {
    if let Some(Value::Object(map)) = object.pointer_mut(pointer) {
        map.retain(|key, _| !FORMER_KEYS.iter().any(|prefix| key.starts_with(prefix)));
    }
}
