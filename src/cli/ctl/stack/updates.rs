//! Adapts the manifests of a deployment to what the stack runs now.
//!
//! Deploying an unchanged file restarts nothing. A pod template has parts that the file does not decide: the
//! trial, the implied restart policy, and whether private values are in a Secret, which earlier releases did
//! not use. If a template that runs differs only in those parts, it is kept.
//!
//! A real update gets a trial, unless the service stops first or nothing of it serves. The old version then
//! serves until the new one has kept running and listens.

use std::collections::BTreeSet;

use anyhow::Result;
use serde_json::json;

use super::objects::{Stack, WORKLOADS, is_same, template_of};
use super::ports;
use super::targets::{is_route, targets};
use super::{SPEC_HASH, annotation, containers, items, kind, progress};
use crate::cli::ctl::view::{self, pod::Pod};
use crate::compose::convert::{LiteralForm, Manifests, Workload, set_spec_hash};
use crate::compose::routes::ports::FIRST_EPHEMERAL;
use crate::object::annotations::{RESTART, Restart, TRIAL, TRIAL_PORTS_MAX};
use crate::object::{Value, meta};

const TEMPLATE_ANNOTATIONS: [&str; 4] = ["spec", "template", "metadata", "annotations"];
/// The label that the Deployment controller adds to the template of a ReplicaSet.
const TEMPLATE_HASH: [&str; 3] = ["metadata", "labels", "pod-template-hash"];

/// A pod template that the cluster has for a service.
struct Revision {
    template: Value,
    has_ready_pods: bool,
}

/// Changes the workloads as the module describes, and removes the Secrets that they then do not use.
pub(super) async fn adapt(stack: &Stack<'_>, manifests: &mut Manifests) -> Result<()> {
    let others = ["replicasets.apps", "pods", "services"];
    let live = stack.list(&[&WORKLOADS[..], &others[..]].concat()).await?;
    let Manifests { workloads, objects, literal_forms, .. } = manifests;

    for workload in workloads {
        let Some(current) = live.iter().find(|it| is_same(it, &workload.object)) else { continue };
        let literal = literal_forms.get(&workload.service);

        if kind(current) == "Job" {
            keep_job_if_unchanged(workload, literal, current);
        } else if !keep_if_unchanged(stack, workload, literal, current, &live).await {
            let ports = trial_ports(stack, workload, objects, &live).await;
            let ports =
                ports.map(|ports| Vec::from_iter(ports.iter().map(u16::to_string)).join(","));
            set_template_annotation(&mut workload.object, TRIAL, ports.as_deref());
        }

        if let Some(literal) = literal.filter(|_| !uses_secret(&template_of(&workload.object))) {
            objects.retain(|it| kind(it) != "Secret" || meta::name(it) != literal.secret);
        }
    }
    Ok(())
}

/// Keeps a Job's variables in its pod template, if nothing else has changed and the Job has not failed. A Job
/// must not run again only because its variables would move to a Secret.
fn keep_job_if_unchanged(workload: &mut Workload, literal: Option<&LiteralForm>, current: &Value) {
    let mut earlier_form = workload.object.clone();
    use_literals(&mut earlier_form, literal);
    set_spec_hash(&mut earlier_form);

    let status = view::read::<view::workload::Workload>(current).status;
    let runs_again = progress::is_true(&status.conditions, "Failed");
    if !runs_again && annotation(&earlier_form, SPEC_HASH) == annotation(current, SPEC_HASH) {
        workload.object = earlier_form;
    }
}

/// Reuses the pod template of an existing revision, if it differs from the workload's only in the parts that
/// the file does not decide. Returns whether that revision has ready pods, in which case its trial must stay
/// as it is.
async fn keep_if_unchanged(
    stack: &Stack<'_>,
    workload: &mut Workload,
    literal: Option<&LiteralForm>,
    current: &Value,
    live: &[Value],
) -> bool {
    for Revision { template, has_ready_pods } in revisions(current, live) {
        let candidate = in_form_of(workload, literal, &template);

        // The server adds defaults, so only it can tell whether two templates are equal. If it refuses the
        // workload, the validation reports that.
        if stack.planned_template(current, &candidate).await.is_ok_and(|it| it == template) {
            workload.object = candidate;
            return has_ready_pods;
        }
    }
    false
}

/// Returns the revisions that serve, and then the workload's own. After a failed update, these differ.
fn revisions(workload: &Value, live: &[Value]) -> Vec<Revision> {
    let mut found = Vec::new();
    for set in containers::replica_sets(workload, live) {
        if view::read::<view::workload::Workload>(set).status.ready_replicas > 0 {
            let mut template = template_of(set);
            meta::remove(&mut template, &TEMPLATE_HASH);
            found.push(Revision { template, has_ready_pods: true });
        }
    }

    let template = template_of(workload);
    if found.iter().all(|revision| revision.template != template) {
        let has_ready_pods = kind(workload) == "DaemonSet" && progress::is_ready(workload);
        found.push(Revision { template, has_ready_pods });
    }
    found
}

/// Returns the workload with the parts that the file does not decide taken from another pod template.
fn in_form_of(workload: &Workload, literal: Option<&LiteralForm>, template: &Value) -> Value {
    let mut object = workload.object.clone();
    let annotation = |key: &str| template["metadata"]["annotations"][key].as_str();
    set_template_annotation(&mut object, TRIAL, annotation(TRIAL));

    let policy = annotation(RESTART);
    let is_implied = policy.is_none_or(|it| Restart::parse(it) == Some(Restart::OnFailure(None)));
    if is_implied && !workload.has_restart_policy {
        set_template_annotation(&mut object, RESTART, policy);
    }

    if !uses_secret(template) {
        use_literals(&mut object, literal);
    }
    object
}

fn uses_secret(template: &Value) -> bool {
    let variables = items(&template["spec"]["containers"][0]["env"]);
    variables.iter().any(|variable| variable["valueFrom"]["secretKeyRef"].is_object())
}

fn use_literals(workload: &mut Value, literal: Option<&LiteralForm>) {
    if let Some(literal) = literal {
        workload["spec"]["template"]["spec"]["containers"][0]["env"] = literal.variables.clone();
    }
}

/// Sets an annotation of a workload's pods, or removes it without leaving an empty map.
pub(super) fn set_template_annotation(workload: &mut Value, key: &str, value: Option<&str>) {
    let path = [&TEMPLATE_ANNOTATIONS[..], &[key]].concat();
    if let Some(value) = value {
        return meta::set(workload, &path, value);
    }

    meta::remove(workload, &path);
    if meta::at(workload, &TEMPLATE_ANNOTATIONS) == Some(&json!({})) {
        meta::remove(workload, &TEMPLATE_ANNOTATIONS);
    }
}

/// Returns the ports on which the new version must listen, or `None` if it needs no trial.
async fn trial_ports(
    stack: &Stack<'_>,
    workload: &Workload,
    wanted: &[Value],
    live: &[Value],
) -> Option<BTreeSet<u16>> {
    let pod = ports::running_pod(live, &workload.service)?;
    if workload.stops_first() || !view::read::<Pod>(pod).is_ready() {
        return None;
    }

    let name = meta::name(&workload.object);
    let ports_of = |objects: &[Value], of_routes: bool| -> BTreeSet<u16> {
        let objects = objects.iter().filter(|object| is_route(object) == of_routes);
        objects.flat_map(targets).filter(|it| it.service == name).map(|it| it.port).collect()
    };

    let ports = match &workload.wait_for_ports {
        Some(given) => given.iter().copied().collect(),
        None => required_ports(&PortFacts {
            routed: ports_of(wanted, true),
            declared: ports_of(wanted, false),
            declared_before: ports_of(live, false),
            open: ports::open_in(stack, pod).await.unwrap_or_default(),
        }),
    };
    Some(ports.into_iter().take(TRIAL_PORTS_MAX).collect())
}

struct PortFacts {
    /// The ports to which the stack's routes lead.
    routed: BTreeSet<u16>,
    /// The ports that the new version's Service lists.
    declared: BTreeSet<u16>,
    declared_before: BTreeSet<u16>,
    /// The ports on which the old version listens.
    open: BTreeSet<u16>,
}

/// Returns the ports that the new version must open in its trial.
///
/// A file may publish a port that its program never opens, so a port is required only if a route leads to it
/// or the old version listens on it. If the routes or the file name some of these ports, only those count,
/// because the others may be incidental, such as a debugger's.
fn required_ports(facts: &PortFacts) -> BTreeSet<u16> {
    let named = &facts.routed | &(&facts.declared & &facts.open);
    if !named.is_empty() {
        return named;
    }

    let lasting = facts.open.range(..FIRST_EPHEMERAL).copied();
    lasting.filter(|port| !facts.declared_before.contains(port)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn required(
        routed: &[u16],
        declared: &[u16],
        declared_before: &[u16],
        open: &[u16],
    ) -> Vec<u16> {
        let set = |ports: &[u16]| ports.iter().copied().collect();
        let facts = PortFacts {
            routed: set(routed),
            declared: set(declared),
            declared_before: set(declared_before),
            open: set(open),
        };
        Vec::from_iter(required_ports(&facts))
    }

    #[test]
    fn a_new_version_waits_only_for_ports_that_are_routed_or_were_open() {
        assert_eq!(required(&[], &[80, 443], &[80, 443], &[80, 9229]), [80]);
        assert_eq!(required(&[], &[], &[], &[8000, 40_000]), [8000]);
        assert_eq!(required(&[9000], &[9000], &[8000], &[8000]), [9000]);
        assert_eq!(required(&[], &[9000], &[8000], &[8000]), [0; 0], "the file has moved the port");
        assert_eq!(required(&[], &[80], &[80], &[]), [0; 0]);
    }

    #[test]
    fn a_template_from_before_the_secret_is_reproduced_exactly() {
        let literals = json!([{"name": "PASSWORD", "value": "walnut"}]);
        let template = json!({"metadata": {}, "spec": {"containers": [{"env": literals}]}});

        let reference = json!({"name": "PASSWORD", "valueFrom": {"secretKeyRef": {}}});
        let wanted = json!({"metadata": {"annotations": {RESTART: "on-failure"}},
            "spec": {"containers": [{"env": [reference]}]}});
        let workload =
            Workload { object: json!({"spec": {"template": wanted}}), ..Workload::default() };
        let literal = LiteralForm { variables: literals, secret: "web-env".to_owned() };

        assert_eq!(in_form_of(&workload, Some(&literal), &template)["spec"]["template"], template);
        assert_eq!(in_form_of(&workload, Some(&literal), &wanted), workload.object);
    }
}
