//! The hub's side of a propagated workload: what the hub itself runs, and the status of all copies together.
//!
//! [`crate::object::federation::workload`] explains how the hub's controllers see their share.

mod job_status;
mod pod;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::json;

use super::members::Members;
use super::view::{Counter, WorkloadSpec, spec_of, status_of};
use crate::client::{PatchKind, SharedClient, Target, WriteOptions};
use crate::object::federation::workload::{self, HUB_COPY, HUB_STATUS, HubCopy};
use crate::object::status::Result;
use crate::object::{Gvr, Map, Value, meta, pod_security};
use crate::reconcile::Informers;
use crate::stdx::tasks::Tasks;

/// Where an object is placed, and the state of its copies.
pub(super) struct Placed {
    pub hub: HubShare,
    pub members: Vec<MemberCopy>,
    /// False if replicas have no cluster, or if a cluster cannot have its copy.
    pub is_complete: bool,
}

pub(super) enum HubShare {
    Excluded,
    /// The hub continues with what it runs.
    Keep,
    /// The hub runs the spec of this copy.
    Run(Value),
}

#[derive(Clone)]
pub(super) struct MemberCopy {
    pub cluster: String,
    /// The replicas that the cluster should run.
    pub replicas: Option<i64>,
    /// Whether the copy has the wanted content, and its controller has observed that.
    pub is_current: bool,
    /// Null if there is no copy yet.
    pub status: Value,
}

/// The name of the hub's copy in status messages.
const HUB: &str = "hub";

/// Lets the hub's autoscaler read pods and metrics in the members, until `tasks` stop.
pub(super) fn share_clients(members: &Members, informers: &Informers, tasks: &Tasks) {
    let members = members.clone();
    let shared = informers.member_clients();
    let stop = tasks.stop_token();

    shared.set(Some(Arc::new(move |name: &str| {
        let member = members.get(name).filter(|member| !member.is_hub())?;
        Some(member.connection.as_ref()?.client.clone())
    })));

    tasks.spawn_once("member clients", async move {
        stop.cancelled().await;
        shared.set(None);
    });
}

/// Returns the kind of a workload, and `None` for another group's kind of the same name.
fn workload_kind(object: &Value) -> Option<&str> {
    let is_built_in = matches!(meta::text(object, &["apiVersion"]), "v1" | "apps/v1" | "batch/v1");
    let kind = meta::text(object, &["kind"]);
    (is_built_in && workload::template_path(kind).is_some()).then_some(kind)
}

/// Returns the copy of a workload that the hub runs, in the form of a member's copy.
pub(super) fn current_copy(object: &Value) -> Option<Value> {
    let kind = workload_kind(object)?;
    match HubCopy::of(object) {
        Some(copy) => copy.runs().then(|| workload::hub_view(kind, object, &copy)),
        None => (!workload::is_gated(object)).then(|| object.clone()),
    }
}

/// Whether the hub's copy was made from `wanted`. Other objects than workloads are their own copy.
pub(super) fn is_running(object: &Value, wanted: &Value) -> bool {
    match workload_kind(object) {
        None => true,
        Some("Pod") => !workload::is_gated(object),
        Some(_) => HubCopy::of(object).is_some_and(|copy| copy.digest == digest(wanted)),
    }
}

/// Returns the FNV-1a hash of a copy's spec.
fn digest(copy: &Value) -> String {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    format!("{:016x}", spec_of(copy).to_string().bytes().fold(0xcbf2_9ce4_8422_2325, step))
}

/// Why a copy must not be sent to a member.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error("an override may not change {}", path.join("."))]
    Changed { path: &'static [&'static str] },
    #[error(transparent)]
    PodSecurity(pod_security::NotAdmitted),
}

/// Refuses a copy that overrides have made a different object, or whose pods the hub's namespace would not
/// admit. Members cannot check either: they see only the hub's service account.
pub(super) fn check_copy(
    object: &Value,
    copy: &Value,
    namespace_labels: Option<&Map>,
) -> std::result::Result<(), CopyError> {
    let identity: [&[&str]; 4] =
        [&["apiVersion"], &["kind"], &["metadata", "name"], &["metadata", "namespace"]];
    let mut changed = identity.into_iter().find(|it| meta::at(object, it) != meta::at(copy, it));
    if !meta::owners(copy).is_empty() {
        changed = Some(&["metadata", "ownerReferences"]);
    }

    let kind = workload_kind(object);
    // A Job's generated selector is not copied.
    if kind.is_some_and(|kind| kind != "Job")
        && object["spec"]["selector"] != copy["spec"]["selector"]
    {
        changed = Some(&["spec", "selector"]);
    }
    if let Some(path) = changed {
        return Err(CopyError::Changed { path });
    }

    match kind.and_then(workload::template_path).and_then(|path| meta::at(copy, path)) {
        Some(template) => {
            pod_security::enforce(namespace_labels, template).map_err(CopyError::PodSecurity)
        }
        None => Ok(()),
    }
}

/// Stores the hub's share of a workload and the status of all its copies, if they changed. Without
/// `placed`, the object becomes an ordinary workload of the hub again.
pub(super) async fn sync(
    client: &SharedClient,
    gvr: &Gvr,
    object: &Value,
    placed: Option<&Placed>,
    now: Timestamp,
) -> Result<()> {
    let Some(kind) = workload::kind_of(gvr) else { return Ok(()) };
    let target = Target::object(gvr, meta::namespace(object), meta::name(object));
    if kind == "Pod" {
        return pod::sync(client, &target, object, placed, now).await;
    }

    let stored = HubCopy::of(object);
    let mut annotations = Map::new();
    let Some(placed) = placed else {
        if stored.is_none() {
            return Ok(());
        }
        annotations.extend([HUB_COPY, HUB_STATUS].map(|key| (key.to_owned(), Value::Null)));
        let status = status::released(kind, object);
        return write(client, &target, object, annotations, status).await.map(drop);
    };

    let is_finished = kind == "Job" && job_status::is_finished(status_of(object));
    if is_finished || (stored.is_none() && matches!(placed.hub, HubShare::Keep)) {
        return Ok(());
    }

    let mut own_status = workload::hub_status(object);
    if stored.is_none() && status_of(object).is_object() {
        own_status = status_of(object).clone();
        annotations.insert(HUB_STATUS.to_owned(), own_status.to_string().into());
    }

    let mut copy = stored.clone().unwrap_or_default();
    let next = next_copy(client, gvr, object, &copy, &placed.hub).await;
    if let Ok(Some(next)) = &next {
        copy = next.clone();
    } else if stored.is_none() {
        return next.map(drop);
    }

    let shares = placed.members.iter().filter(|it| it.replicas.is_some_and(|share| share > 0));
    copy.members = shares.map(|it| (it.cluster.clone(), it.replicas.into())).collect();
    if stored.as_ref() != Some(&copy) {
        annotations.insert(HUB_COPY.to_owned(), copy.encode().into());
    }

    let mut copies = placed.members.clone();
    if copy.runs() {
        copies.push(MemberCopy {
            cluster: HUB.to_owned(),
            replicas: Counter::Replicas.get(&copy.spec),
            is_current: matches!(placed.hub, HubShare::Run(_))
                && Counter::ObservedGeneration.get(&own_status) == Some(copy.generation),
            status: own_status.clone(),
        });
    }

    let is_complete = placed.is_complete && copy.is_decided() && next.is_ok() && !copies.is_empty();
    let all = status::Copies { object, copies: &copies, is_complete, now };
    write(client, &target, object, annotations, all.status(kind, &own_status)).await?;
    next.map(drop)
}

/// Returns the hub's copy if it has to change.
async fn next_copy(
    client: &SharedClient,
    gvr: &Gvr,
    object: &Value,
    current: &HubCopy,
    share: &HubShare,
) -> Result<Option<HubCopy>> {
    let generation = current.generation.max(meta::generation(object)) + 1;
    Ok(match share {
        HubShare::Excluded if current.runs() || !current.is_decided() => {
            Some(HubCopy { generation, ..HubCopy::default() })
        }
        HubShare::Run(wanted) if current.digest != digest(wanted) => {
            let spec = complete_spec(client, gvr, object, wanted).await?;
            Some(HubCopy { generation, digest: digest(wanted), spec, members: Map::new() })
        }
        _ => None,
    })
}

/// Returns the spec of a copy with what the API server would add. A dry run validates an overridden spec
/// and adds its defaults, without which a Deployment would not recognize its own ReplicaSet.
async fn complete_spec(
    client: &SharedClient,
    gvr: &Gvr,
    object: &Value,
    wanted: &Value,
) -> Result<Value> {
    let own = spec_of(object);
    let mut spec = spec_of(wanted).clone();

    let is_job = gvr.resource == "jobs";
    // The copy lacks the selector and the labels that the API server has generated for the Job.
    if is_job && WorkloadSpec::of(object).manual_selector != Some(true) {
        meta::set(&mut spec, &["selector"], own["selector"].clone());
        for (key, value) in meta::labels(&own["template"]).into_iter().flatten() {
            if key.ends_with("controller-uid") || key.ends_with("job-name") {
                meta::set(&mut spec, &["template", "metadata", "labels", key], value.clone());
            }
        }
    }

    let mut fields = spec.as_object().into_iter().flatten();
    if spec["template"] == own["template"]
        && fields.all(|(key, value)| key == "replicas" || own[key] == *value)
    {
        return Ok(spec);
    }

    let mut trial = json!({"metadata": {"generateName": "hub-copy-"}, "spec": spec});
    if is_job {
        meta::set(&mut trial, &["spec", "manualSelector"], true);
    }

    let target = Target::all(gvr, meta::namespace(object));
    let options = WriteOptions { dry_run: true, ..WriteOptions::default() };
    let mut created = client.create(&target, trial, &options).await.map_err(|mut error| {
        // The trial has another name at each attempt, which would make each a new problem.
        if let Some(details) = error.details.as_ref().filter(|it| !it.name.is_empty()) {
            error.message = error.message.replace(&details.name, meta::name(object));
        }
        error
    })?;
    Ok(created["spec"].take())
}

/// Replaces the status and patches annotations, unless nothing changes. Returns the new resource version.
async fn write(
    client: &SharedClient,
    target: &Target,
    object: &Value,
    annotations: Map,
    mut status: Value,
) -> Result<String> {
    let version = meta::resource_version(object);
    if annotations.is_empty() && status == *status_of(object) {
        return Ok(version.to_owned());
    }

    for key in status_of(object).as_object().into_iter().flat_map(Map::keys) {
        // A null removes the field.
        meta::at_mut(&mut status, &[key]);
    }

    let mut patch = json!({"metadata": {"resourceVersion": version}, "status": status});
    if !annotations.is_empty() {
        patch["metadata"]["annotations"] = annotations.into();
    }

    let target = target.clone().sub("status");
    let written = client.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await?;
    Ok(meta::resource_version(&written).to_owned())
}
