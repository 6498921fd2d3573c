//! Finds, validates, applies and deletes the objects of one stack.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::updates::set_template_annotation;
use super::{
    SERVICE_LABEL, SPEC_HASH, STACK_LABEL, annotation, containers, items, kind, label, progress,
};
use crate::cli::ctl::names::STORAGE_CLASS;
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::session::Session;
use crate::cli::ctl::view;
use crate::cli::ctl::view::service::Service;
use crate::client::{
    Client, DeleteOptions, ListOptions, PatchKind, Propagation, Target, WriteOptions,
};
use crate::compose::convert::{External, Manifests};
use crate::compose::names::label_value;
use crate::object::quantity::Quantity;
use crate::object::rollout::ROLLED_BACK;
use crate::object::status::{self, Status};
use crate::object::well_known::annotation::RESTART_TIME;
use crate::object::{Value, meta};

pub(crate) const WORKLOADS: [&str; 3] = ["deployments.apps", "daemonsets.apps", "jobs.batch"];
const NETWORK: [&str; 2] = ["services", "networkpolicies.networking.k8s.io"];
const INGRESSES: &str = "ingresses.networking.k8s.io";
/// A cluster serves these only once their definitions are installed.
pub(super) const TRAEFIK_ROUTES: [&str; 2] = ["ingressroutes.traefik.io", "middlewares.traefik.io"];
const DATA: [&str; 2] = ["secrets", "configmaps"];
pub(crate) const CLAIMS: &str = "persistentvolumeclaims";
const FIELD_MANAGER: &str = "clusterd-stack";
/// Where `rollout restart` marks a workload. The mark is part of a revision, so it selects a pushed build.
pub(super) const RESTARTED_AT: [&str; 5] =
    ["spec", "template", "metadata", "annotations", RESTART_TIME];
const DELETION_TIMEOUT: Duration = Duration::from_secs(300);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Lists objects of several resources. An empty `namespace` means all.
pub(crate) async fn list(
    session: &Session,
    resources: &[&str],
    namespace: &str,
    selector: &str,
) -> Result<Vec<Value>> {
    let options = ListOptions { label_selector: selector.to_owned(), ..ListOptions::default() };
    let mut found = Vec::new();
    for resource in resources {
        let kind = session.kind(resource).await?;
        found.extend(session.list(kind, &session.target(kind, namespace, ""), &options).await?.0);
    }
    Ok(found)
}

pub(super) fn display_name(object: &Value) -> String {
    format!("{}/{}", kind(object).to_lowercase(), meta::name(object))
}

pub(super) fn is_same(a: &Value, b: &Value) -> bool {
    kind(a) == kind(b) && meta::name(a) == meta::name(b)
}

fn if_found<T>(result: status::Result<T>) -> status::Result<Option<T>> {
    match result {
        Err(status) if status.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

pub(super) fn template_of(workload: &Value) -> Value {
    view::read::<view::workload::Workload>(workload).spec.template
}

/// Whether an object must be deleted before `wanted` is applied, because it cannot be updated to that.
fn needs_replacement(live: &Value, wanted: &Value) -> bool {
    let is_headless = |service: &Value| view::read::<Service>(service).spec.is_headless();
    match kind(wanted) {
        _ if meta::is_deleting(live) => true,
        "Job" => {
            let status = view::read::<view::workload::Workload>(live).status;
            annotation(live, SPEC_HASH) != annotation(wanted, SPEC_HASH)
                || progress::is_true(&status.conditions, "Failed")
        }
        "Service" => is_headless(live) != is_headless(wanted),
        _ => false,
    }
}

/// Returns the object to apply. An existing PVC keeps its class, and never shrinks.
fn adapted_to(live: Option<&Value>, wanted: &Value) -> Value {
    const SIZE: [&str; 4] = ["spec", "resources", "requests", "storage"];
    let mut object = wanted.clone();
    if let Some(live) = live.filter(|live| kind(live) == "PersistentVolumeClaim") {
        // Applying a class that the server chose would be a write, which makes the stack its owner.
        let is_applied = items(&live["metadata"]["managedFields"]).iter().any(|entry| {
            entry["manager"] == FIELD_MANAGER
                && entry["fieldsV1"]["f:spec"]["f:storageClassName"].is_object()
        });
        let needs_class = is_applied || meta::at(wanted, &STORAGE_CLASS).is_some();
        if let Some(class) = meta::at(live, &STORAGE_CLASS).filter(|_| needs_class) {
            meta::set(&mut object, &STORAGE_CLASS, class.clone());
        }

        let bytes = |claim: &Value| Quantity::parse(meta::text(claim, &SIZE)).map(|it| it.units());
        if bytes(wanted).is_ok_and(|wanted| bytes(live).is_ok_and(|live| live > wanted)) {
            meta::set(&mut object, &SIZE, meta::text(live, &SIZE));
        }
    }

    if let Some(live) = live {
        clear_literal_values(live, &mut object);
    }
    object
}

/// Empties the value of each variable that moves to a Secret. After `rollout undo` or an automatic rollback,
/// another manager owns the value, so an apply would keep it, and the server refuses a variable with two
/// sources.
fn clear_literal_values(live: &Value, wanted: &mut Value) {
    const VARIABLES: &str = "/spec/template/spec/containers/0/env";
    let literals = live.pointer(VARIABLES).map_or(&[][..], items).iter();
    let literals = literals.filter(|variable| variable["value"].is_string());
    let names: BTreeSet<&str> = literals.map(|variable| meta::text(variable, &["name"])).collect();

    for variable in
        wanted.pointer_mut(VARIABLES).and_then(Value::as_array_mut).into_iter().flatten()
    {
        if variable["valueFrom"].is_object() && names.contains(meta::text(variable, &["name"])) {
            variable["value"] = json!("");
        }
    }
}

/// Returns the JSON patch that makes the stack the only owner of a pod template. After a rollback the
/// controller owns the fields that it restored, so neither this apply nor a later one would remove them.
fn take_template(applied: &Value, wanted: &Value) -> Value {
    let mut managers = items(&applied["metadata"]["managedFields"]).to_vec();
    managers.retain(|entry| {
        entry["manager"] == FIELD_MANAGER || entry["fieldsV1"]["f:spec"]["f:template"].is_null()
    });

    let wanted = with_restart_time(wanted.clone(), meta::text(applied, &RESTARTED_AT));
    json!([
        {"op": "replace", "path": "/spec/template", "value": template_of(&wanted)},
        {"op": "add", "path": "/metadata/managedFields", "value": managers},
    ])
}

/// Sets the mark of `rollout restart`, or removes it if `time` is empty.
fn with_restart_time(mut workload: Value, time: &str) -> Value {
    set_template_annotation(
        &mut workload,
        RESTART_TIME,
        Some(time).filter(|time| !time.is_empty()),
    );
    workload
}

/// A stack in a cluster.
pub(crate) struct Stack<'s> {
    pub session: &'s Session,
    pub name: &'s str,
    pub namespace: &'s str,
}

impl Stack<'_> {
    pub(crate) async fn list(&self, resources: &[&str]) -> Result<Vec<Value>> {
        list(self.session, resources, self.namespace, &format!("{STACK_LABEL}={}", self.name)).await
    }

    /// Lists the stack's Ingresses, IngressRoutes and Middlewares. A user who may not read a kind has none of
    /// it.
    pub(crate) async fn routes(&self) -> Result<Vec<Value>> {
        let mut found = Vec::new();
        for resource in [&[INGRESSES][..], &TRAEFIK_ROUTES[..]].concat() {
            if self.session.kind(resource).await.is_err() {
                continue;
            }

            match self.list(&[resource]).await {
                Err(error) if is_forbidden(&error) => {}
                listed => found.extend(listed?),
            }
        }
        Ok(found)
    }

    pub(super) async fn target(&self, object: &Value) -> Result<Target> {
        let kind = self.session.kind_of(object).await?;
        Ok(self.session.target(kind, self.namespace, meta::name(object)))
    }

    /// Returns the live object of the same kind and name.
    pub(super) async fn get(&self, object: &Value) -> Result<Option<Value>> {
        Ok(if_found(self.session.get(&self.target(object).await?).await)?)
    }

    pub(crate) async fn create_namespace(&self) -> Result<()> {
        let namespace = namespace(self.namespace);
        let target = self.target(&namespace).await?;
        // A user who may not read namespaces can still deploy to their own.
        if self.session.get(&target).await.is_err_and(|status| status.is_not_found()) {
            self.patch(&target, PatchKind::Apply, namespace, false).await?;
        }
        Ok(())
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchKind,
        body: Value,
        dry_run: bool,
    ) -> Result<Value, Status> {
        let options = WriteOptions {
            dry_run,
            field_manager: FIELD_MANAGER.to_owned(),
            force: kind == PatchKind::Apply,
            field_validation: "Strict".to_owned(),
        };
        self.session.http.patch(target, kind, body, &options).await
    }

    /// Fails if the server would refuse an object, if one belongs to somebody else, or if one is missing.
    pub(super) async fn validate(&self, manifests: &Manifests) -> Result<()> {
        let mut errors = BTreeSet::new();
        for object in manifests.all() {
            let target = self.target(object).await?;
            let name = display_name(object);
            match if_found(self.session.get(&target).await)? {
                Some(live) if label(&live, STACK_LABEL) != self.name => {
                    errors.insert(format!("{name} exists and is not part of this stack"));
                }
                live => {
                    let mut object = adapted_to(live.as_ref(), object);
                    if live.is_some_and(|live| needs_replacement(&live, &object)) {
                        // Under its own name, it would be validated as an update.
                        object["metadata"]["name"] =
                            json!(format!("{}-dry-run", meta::name(&object)));
                    }

                    let target = self.target(&object).await?;
                    let result = self.patch(&target, PatchKind::Apply, object, true).await;
                    errors.extend(result.err().map(|status| format!("{name}: {}", status.message)));
                }
            }
        }

        for external in &manifests.external {
            errors.extend(self.check_external(external).await?);
        }

        let errors = Vec::from_iter(errors).join("\n  ");
        ensure!(errors.is_empty(), "the stack cannot be deployed:\n  {errors}");
        Ok(())
    }

    async fn check_external(&self, external: &External) -> Result<Option<String>> {
        let External { kind, name, key, location } = external;
        let object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}});
        let live = self.get(&object).await?;
        let has_key =
            |live: &Value, key| ["data", "binaryData"].iter().any(|it| live[it][key].is_string());
        if live.is_some_and(|live| key.as_deref().is_none_or(|key| has_key(&live, key))) {
            return Ok(None);
        }

        let key = key.as_ref().map(|key| format!(" with the key {key:?}")).unwrap_or_default();
        let namespace = self.namespace;
        Ok(Some(format!(
            "{location}: create the {kind} {name:?}{key} in the namespace {namespace}"
        )))
    }

    pub(super) async fn apply(&self, object: &Value) -> Result<Value> {
        let target = self.target(object).await?;
        let mut live = if_found(self.session.get(&target).await)?;
        if let Some(old) = live.take_if(|live| needs_replacement(live, object)) {
            if meta::is_deleting(&old) {
                output::print(&format!("waiting until {} is deleted\n", display_name(&old)))?;
            } else {
                self.delete(&old, Propagation::Foreground).await?;
            }
            self.wait_until_gone(&old).await?;
        }

        let adapted = adapted_to(live.as_ref(), object);
        let applied = self.patch(&target, PatchKind::Apply, adapted, false).await;
        let applied = applied.with_context(|| format!("cannot apply {}", display_name(object)))?;

        if live.is_none_or(|live| annotation(&live, ROLLED_BACK).is_empty()) {
            return Ok(applied);
        }
        Ok(self.patch(&target, PatchKind::Json, take_template(&applied, object), false).await?)
    }

    /// Returns the pod template that a workload would have after [`Self::apply`].
    pub(super) async fn planned_template(&self, live: &Value, wanted: &Value) -> Result<Value> {
        let target = self.target(wanted).await?;
        let planned = match annotation(live, ROLLED_BACK) {
            "" => {
                self.patch(&target, PatchKind::Apply, adapted_to(Some(live), wanted), true).await?
            }
            _ => self.patch(&target, PatchKind::Json, take_template(live, wanted), true).await?,
        };
        Ok(template_of(&planned))
    }

    /// Undoes any `rollout restart` after the one at `time`, whose mark an apply would keep. The rest of
    /// the spec changes in the same write, or the earlier settings would start with the latest build.
    pub(super) async fn undo_restarts(&self, wanted: &Value, time: &str) -> Result<()> {
        let live = self.get(wanted).await?;
        if live.is_none_or(|live| meta::text(&live, &RESTARTED_AT) == time) {
            return Ok(());
        }

        let target = self.target(wanted).await?;
        let planned = self.patch(&target, PatchKind::Apply, wanted.clone(), true).await?;
        let planned = with_restart_time(planned, time);
        let spec = json!([{"op": "replace", "path": "/spec", "value": planned["spec"]}]);
        self.patch(&target, PatchKind::Json, spec, false).await?;

        // That patch now owns the fields that it changed, so no later apply would remove them.
        let managers = items(&planned["metadata"]["managedFields"]);
        let owners = json!([{"op": "add", "path": "/metadata/managedFields", "value": managers}]);
        self.patch(&target, PatchKind::Json, owners, false).await?;
        Ok(())
    }

    /// Returns the specs of the live workloads, Services, policies and routes.
    pub(super) async fn specs(&self) -> Result<Vec<Value>> {
        let mut live = self.list(&[&WORKLOADS[..], &NETWORK[..]].concat()).await?;
        live.extend(self.routes().await?);
        Ok(live.iter().map(|object| object["spec"].clone()).collect())
    }

    /// Replaces the pods of a workload whose containers have stopped, or wait to be restarted.
    pub(super) async fn start_stopped_pods(&self, workload: &Value) -> Result<()> {
        for pod in self.list(&["pods"]).await? {
            let is_own = label(&pod, SERVICE_LABEL) == label(workload, SERVICE_LABEL);
            if is_own && containers::needs_new_start(&pod) {
                self.delete(&pod, Propagation::Background).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete(&self, object: &Value, propagation: Propagation) -> Result<()> {
        let uid = Some(meta::uid(object).to_owned());
        let options = DeleteOptions { uid, propagation: Some(propagation), ..Default::default() };
        if_found(self.session.http.delete(&self.target(object).await?, &options).await)?;
        Ok(())
    }

    async fn wait_until_gone(&self, object: &Value) -> Result<()> {
        let target = self.target(object).await?;
        let started = tokio::time::Instant::now();
        while if_found(self.session.get(&target).await)?.is_some() {
            let name = display_name(object);
            ensure!(started.elapsed() < DELETION_TIMEOUT, "{name} is still being deleted");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn delete_and_report(&self, object: &Value, propagation: Propagation) -> Result<()> {
        self.delete(object, propagation).await?;
        output::print(&format!("{} deleted\n", display_name(object)))
    }

    /// Deletes the routes that the stack no longer has. A Middleware stays as long as a route names it,
    /// because a route that waits for a new version would answer 503 without it.
    pub(super) async fn delete_obsolete_routes(&self, manifests: &Manifests) -> Result<()> {
        // Manifests that lack ports also lack the routes to those ports.
        if manifests.lacks_ports {
            return Ok(());
        }

        let (kept, obsolete): (Vec<_>, Vec<_>) =
            self.routes().await?.into_iter().partition(|live| {
                !is_ours(live) || manifests.objects.iter().any(|wanted| is_same(wanted, live))
            });

        let rules = kept.iter().flat_map(|route| items(&route["spec"]["routes"]));
        let named = rules.flat_map(|rule| items(&rule["middlewares"]));
        let named: BTreeSet<&str> = named.map(|entry| meta::text(entry, &["name"])).collect();

        for live in &obsolete {
            if kind(live) != "Middleware" || !named.contains(meta::name(live)) {
                self.delete_and_report(live, Propagation::Background).await?;
            }
        }
        Ok(())
    }

    /// Deletes what the services no longer need, and the `replaced` services. With `prune`, it also deletes
    /// the other services that the file no longer has.
    pub(super) async fn delete_obsolete(
        &self,
        manifests: &Manifests,
        prune: bool,
        replaced: &[String],
    ) -> Result<()> {
        let wanted = manifests.all().map(|object| label(object, SERVICE_LABEL).to_owned());
        let services: BTreeSet<String> =
            wanted.chain(replaced.iter().map(|name| label_value(name))).collect();
        let mut kept = BTreeSet::new();
        let mut deleted = Vec::new();

        for live in self.list(&[&WORKLOADS[..], &NETWORK[..]].concat()).await? {
            let service = label(&live, SERVICE_LABEL);
            if !is_ours(&live) || manifests.all().any(|wanted| is_same(wanted, &live)) {
                continue;
            }

            if prune || services.contains(service) {
                let has_pods = template_of(&live).is_object();
                let propagation =
                    if has_pods { Propagation::Foreground } else { Propagation::Background };
                self.delete_and_report(&live, propagation).await?;
                deleted.push(live.clone());
            } else if kept.insert(service.to_owned()) {
                notice!("Warning: {service} is no longer in the file; --prune removes it");
            }
        }

        // A renamed service must not start while its old pod has the volume or the port.
        for object in &deleted {
            self.wait_until_gone(object).await?;
        }
        Ok(())
    }

    /// Deletes the versions of secrets and configs that are not `needed`, and that no pod, revision or route
    /// uses.
    pub(super) async fn delete_unused_data(&self, needed: &[Value]) -> Result<()> {
        let mut old = self.list(&DATA).await?;
        old.retain(|live| is_ours(live) && !needed.iter().any(|wanted| is_same(wanted, live)));
        if old.is_empty() {
            return Ok(());
        }

        let revisions = ["replicasets.apps", "controllerrevisions.apps", "pods"];
        let mut users = self.list(&[WORKLOADS, revisions].concat()).await?;
        users.extend(self.routes().await?);
        let specs = Value::from(users).to_string();
        for unused in old.iter().filter(|live| !specs.contains(meta::name(live))) {
            self.delete(unused, Propagation::Background).await?;
        }
        Ok(())
    }

    /// Deletes the stack, and waits until its pods are gone.
    pub(crate) async fn remove(&self, with_volumes: bool, wait: Duration) -> Result<()> {
        let mut all = self.routes().await?;
        all.extend(self.list(&[&WORKLOADS[..], &NETWORK, &DATA, &[CLAIMS]].concat()).await?);
        all.retain(is_ours);
        let Self { name, namespace, .. } = self;
        ensure!(!all.is_empty(), "there is no stack {name:?} in the namespace {namespace}");

        for object in &all {
            if kind(object) == "PersistentVolumeClaim" && !with_volumes {
                output::print(&format!("{} kept; --volumes deletes it\n", display_name(object)))?;
            } else {
                self.delete_and_report(object, Propagation::Background).await?;
            }
        }

        let deadline = tokio::time::Instant::now() + wait;
        while !wait.is_zero() && !self.list(&["pods"]).await?.is_empty() {
            let is_in_time = tokio::time::Instant::now() < deadline;
            ensure!(is_in_time, "pods are still terminating; see `ctl stack ps {name}`");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

pub(crate) fn is_forbidden(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Status>().is_some_and(|status| status.code == 403)
}

/// Whether this command created an object. Controllers copy labels to the objects that they create.
fn is_ours(object: &Value) -> bool {
    meta::owners(object).is_empty()
}

pub(crate) fn namespace(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_undone_exactly_and_survives_taking_the_template() {
        let plain = json!({"spec": {"template": {"metadata": {"labels": {"a": "b"}}}}});
        let restarted = with_restart_time(plain.clone(), "noon");
        assert_eq!(meta::text(&restarted, &RESTARTED_AT), "noon");

        assert_eq!(take_template(&restarted, &plain)[0]["value"], template_of(&restarted));
        assert_eq!(with_restart_time(restarted, ""), plain);
    }

    #[test]
    fn an_object_that_is_being_deleted_is_replaced() {
        let wanted = json!({"kind": "PersistentVolumeClaim"});
        let mut live = wanted.clone();
        assert!(!needs_replacement(&live, &wanted));
        live["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        assert!(needs_replacement(&live, &wanted));
    }

    #[test]
    fn after_a_rollback_nobody_else_owns_the_template() {
        let entry = |by: &str, key: &str| json!({"manager": by, "fieldsV1": {"f:spec": {key: {}}}});
        let (own, scaler) = (entry(FIELD_MANAGER, "f:template"), entry("scaler", "f:replicas"));
        let managers = json!([own, entry("controller", "f:template"), scaler]);
        let patch = take_template(&json!({"metadata": {"managedFields": managers}}), &json!({}));
        assert_eq!(patch[1]["value"], json!([own, scaler]));
    }

    #[test]
    fn an_existing_claim_keeps_its_class_and_only_grows() {
        let claim = |class: &str, size: &str| {
            json!({"kind": "PersistentVolumeClaim", "spec":
                {"storageClassName": class, "resources": {"requests": {"storage": size}}}})
        };
        let live = claim("fast", "5Gi");
        assert_eq!(adapted_to(Some(&live), &claim("slow", "1Gi")), live);
        assert_eq!(adapted_to(Some(&live), &claim("slow", "10Gi")), claim("fast", "10Gi"));
        assert_eq!(adapted_to(None, &claim("slow", "1Gi")), claim("slow", "1Gi"));
        let plain = json!({"kind": "PersistentVolumeClaim"});
        assert_eq!(adapted_to(Some(&live), &plain), plain);
        let (mut owned, fields) = (live, json!({"f:spec": {"f:storageClassName": {}}}));
        owned["metadata"]["managedFields"] =
            json!([{"manager": FIELD_MANAGER, "fieldsV1": fields}]);
        assert_eq!(adapted_to(Some(&owned), &plain)["spec"]["storageClassName"], "fast");
    }
}
