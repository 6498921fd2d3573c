//! PodSecurity: enforces the Pod Security Standard selected by a namespace's labels.
//!
//! Violating pods are rejected. Workloads only get a warning, because a Deployment may be written before
//! its template or the namespace's policy is final.

use std::collections::BTreeMap;

use async_trait::async_trait;

use super::{Operation, Plugin, Request, list_at_path};
use crate::api::audit;
use crate::api::objects::SharedObjects;
use crate::object::annotations::LOCALHOST;
use crate::object::pod_security::policy::{
    self, Level, Policy, VersionedLevel, evaluate, format_violations, is_stricter,
};
use crate::object::pod_security::to_check_input;
use crate::object::status::Result;
use crate::object::{Status, Value, meta};

/// Maximum number of existing pods to check when a namespace's policy becomes stricter.
const PODS_CHECKED_MAX: usize = 3000;

/// Pod subresources that cannot change the pod spec.
const IGNORED: [&str; 8] =
    ["exec", "attach", "binding", "eviction", "log", "portforward", "proxy", "status"];

/// The group, resource and pod template path of each workload kind.
const WORKLOADS: [(&str, &str, &[&str]); 8] = [
    ("", "replicationcontrollers", &["spec", "template"]),
    ("", "podtemplates", &["template"]),
    ("apps", "replicasets", &["spec", "template"]),
    ("apps", "deployments", &["spec", "template"]),
    ("apps", "statefulsets", &["spec", "template"]),
    ("apps", "daemonsets", &["spec", "template"]),
    ("batch", "jobs", &["spec", "template"]),
    ("batch", "cronjobs", &["spec", "jobTemplate", "spec", "template"]),
];

pub(super) struct PodSecurity {
    objects: SharedObjects,
}

impl PodSecurity {
    pub(super) fn new(objects: SharedObjects) -> Self {
        Self { objects }
    }

    fn namespace_policy(&self, namespace: &str) -> Policy {
        let object = self.objects.get("namespaces", "", "", namespace);
        policy::parse_namespace_labels(object.as_deref().and_then(meta::labels)).0
    }

    /// A port on the nodes' loopback address is a host port, which the baseline level forbids. The Service
    /// works without it, so a stack can still be deployed.
    fn remove_localhost_ports(&self, request: &mut Request) {
        const PATH: [&str; 3] = ["metadata", "annotations", LOCALHOST];

        let Some(service) = &mut request.object else { return };
        if meta::at(service, &PATH).is_none() {
            return;
        }

        let standard = self.namespace_policy(&request.attributes.namespace).enforce;
        if standard.level > Level::Privileged {
            meta::remove(service, &PATH);
            request.warnings.push(format!(
                "the annotation {LOCALHOST} is removed, because PodSecurity \"{standard}\" allows no \
                 host ports"
            ));
        }
    }

    /// Returns warnings for existing pods that violate a namespace's new enforce level.
    fn existing_pod_warnings(&self, namespace: &str, standard: VersionedLevel) -> Vec<String> {
        let pods = self.objects.list("pods", "", namespace);
        // For each combination of reasons: the first pod that has it, and the number of such pods.
        let mut found: BTreeMap<String, (String, usize)> = BTreeMap::new();
        for pod in pods.iter().take(PODS_CHECKED_MAX) {
            let violations = evaluate(standard, &to_check_input(pod));
            if violations.is_empty() {
                continue;
            }
            let reasons: Vec<&str> = violations.iter().map(|one| one.reason.as_str()).collect();
            let (_, count) =
                found.entry(reasons.join(", ")).or_insert_with(|| (meta::name(pod).to_owned(), 0));
            *count += 1;
        }

        let mut warnings = Vec::new();
        if pods.len() > PODS_CHECKED_MAX {
            warnings.push(format!(
                "new PodSecurity enforce level only checked against the first {PODS_CHECKED_MAX} \
                 of {} existing pods",
                pods.len()
            ));
        }
        if !found.is_empty() {
            let standard = standard.to_string();
            warnings.push(format!(
                "existing pods in namespace {namespace:?} violate the new PodSecurity enforce \
                 level {standard:?}"
            ));
        }

        let mut texts: Vec<String> = found
            .into_iter()
            .map(|(reasons, (name, count))| match count {
                1 => format!("{name}: {reasons}"),
                2 => format!("{name} (and 1 other pod): {reasons}"),
                count => format!("{name} (and {} other pods): {reasons}", count - 1),
            })
            .collect();
        texts.sort();
        warnings.extend(texts);
        warnings
    }
}

/// Returns the pod or pod template in the request's object, and `true` if it is a pod.
fn pod_or_template(request: &Request) -> Option<(&Value, bool)> {
    let gvr = request.attributes.gvr.as_ref()?;
    let object = request.object.as_ref()?;
    let is_write = matches!(request.operation, Operation::Create | Operation::Update);
    if !is_write {
        return None;
    }

    let subresource = request.attributes.subresource.as_str();
    if gvr.group.is_empty() && gvr.resource == "pods" {
        return (!IGNORED.contains(&subresource)).then_some((object, true));
    }

    let (_, _, template_path) = WORKLOADS
        .iter()
        .find(|(group, resource, _)| *group == gvr.group && *resource == gvr.resource)?;
    let template = subresource.is_empty().then(|| meta::at(object, template_path)).flatten()?;
    Some((template, false))
}

/// Returns whether a pod update changes containers or images, and so must be evaluated again.
fn is_significant_update(new: &Value, old: &Value) -> bool {
    let images = |pod: &Value, field: &str| -> Vec<(String, String)> {
        let text = |container: &Value, field: &str| meta::text(container, &[field]).to_owned();
        list_at_path(pod, &["spec", field])
            .iter()
            .map(|container| (text(container, "name"), text(container, "image")))
            .collect()
    };
    ["containers", "initContainers", "ephemeralContainers"]
        .into_iter()
        .any(|field| images(new, field) != images(old, field))
}

#[async_trait]
impl Plugin for PodSecurity {
    fn name(&self) -> &'static str {
        "PodSecurity"
    }

    /// Adds the warnings that upstream's PodSecurity plug-in returns in the validating phase.
    async fn admit(&self, request: &mut Request) -> Result<()> {
        // A write of the status can change annotations too.
        let gvr = request.attributes.gvr.as_ref();
        if gvr.is_some_and(|gvr| gvr.group.is_empty() && gvr.resource == "services") {
            self.remove_localhost_ports(request);
            return Ok(());
        }

        if request.is("", "namespaces") && request.operation == Operation::Update {
            let enforced =
                |object: &Value| policy::parse_namespace_labels(meta::labels(object)).0.enforce;
            if let (Some(new), Some(old)) = (&request.object, request.old.as_deref())
                && is_stricter(enforced(new), enforced(old))
            {
                let warnings = self.existing_pod_warnings(meta::name(new), enforced(new));
                request.warnings.extend(warnings);
            }
            return Ok(());
        }

        let Some((pod, is_pod)) = pod_or_template(request) else { return Ok(()) };
        let Policy { enforce, warn: standard, .. } =
            self.namespace_policy(&request.attributes.namespace);

        // Skip the warning if the pod is about to be rejected.
        let will_be_rejected = is_pod && !evaluate(enforce, &to_check_input(pod)).is_empty();
        let violations = evaluate(standard, &to_check_input(pod));
        if !violations.is_empty() && !will_be_rejected {
            let standard = standard.to_string();
            let details = format_violations(&violations);
            let text = format!("would violate PodSecurity {standard:?}: {details}");
            request.warnings.push(text);
        }
        Ok(())
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        if request.is("", "namespaces") {
            return check_labels(request);
        }

        let Some((pod, is_pod)) = pod_or_template(request) else { return Ok(()) };
        if is_pod && request.old.as_deref().is_some_and(|old| !is_significant_update(pod, old)) {
            return Ok(());
        }

        let policy = self.namespace_policy(&request.attributes.namespace);
        annotate_audit_violations(policy.audit, pod);
        if !is_pod {
            return Ok(());
        }

        let standard = policy.enforce;
        audit::annotate("pod-security.kubernetes.io/enforce-policy", || standard.to_string());
        let violations = evaluate(standard, &to_check_input(pod));
        if violations.is_empty() {
            return Ok(());
        }

        let standard = standard.to_string();
        let message =
            format!("violates PodSecurity {standard:?}: {}", format_violations(&violations));
        Err(request.forbidden(message))
    }
}

/// Adds a pod's or template's violations of the namespace's audit level to the audit log.
fn annotate_audit_violations(standard: VersionedLevel, pod: &Value) {
    if !audit::is_recording() {
        return;
    }
    let violations = evaluate(standard, &to_check_input(pod));
    if !violations.is_empty() {
        let standard = standard.to_string();
        let details = format_violations(&violations);
        audit::annotate("pod-security.kubernetes.io/audit-violations", || {
            format!("would violate PodSecurity {standard:?}: {details}")
        });
    }
}

/// Rejects invalid pod security labels on a namespace, unless it already had the same errors.
fn check_labels(request: &Request) -> Result<()> {
    let Some(new) = &request.object else { return Ok(()) };
    let (_, errors) = policy::parse_namespace_labels(meta::labels(new));
    let before =
        request.old.as_deref().map(|old| policy::parse_namespace_labels(meta::labels(old)).1);
    if errors.is_empty() || before.as_ref() == Some(&errors) {
        return Ok(());
    }
    Err(Status::invalid("", "Namespace", meta::name(new), &errors))
}

#[cfg(test)]
mod tests;
