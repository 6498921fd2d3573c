//! Enforces the rules for the pods and Services of a confined namespace, and protects the confinement itself.
//!
//! Only a user with a cluster-wide permission can change what confines a namespace. So even a tenant that is
//! bound to `cluster-admin` within the namespace cannot lift it. `confined_routes` has the rule for routes.
//!
//! A grant writes only while its namespace is confined, unless the administrator has exempted the grant.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

use crate::api::admission::{Operation, Plugin, Request};
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::api::objects::{Objects, SharedObjects};
use crate::model::confinement::{ALLOW_ANNOTATION, LABEL, allowed_destinations};
use crate::model::confinement_rules::{
    LEVEL_VERSION_LABEL, LIMITS_NAME, forbidden_in, forbids_privileged_pods, has_external_ips,
    has_label,
};
use crate::object::annotations::ACCESS_UNCONFINED;
use crate::object::status::Result;
use crate::object::well_known::label::POD_SECURITY;
use crate::object::{Value, meta};
use crate::stdx::budget::GRANTEES_NAMESPACE;

const CONFINED: [&str; 3] = ["metadata", "labels", LABEL];
const ALLOWED: [&str; 3] = ["metadata", "annotations", ALLOW_ANNOTATION];
const LEVEL: [&str; 3] = ["metadata", "labels", POD_SECURITY];
const LEVEL_VERSION: [&str; 3] = ["metadata", "labels", LEVEL_VERSION_LABEL];
const EXEMPTION: [&str; 3] = ["metadata", "annotations", ACCESS_UNCONFINED];
/// The most existing pods, and the most existing Services, that the confinement of a namespace warns about.
const WARNINGS_MAX: usize = 10;

/// Returns whether the namespace with this name is confined.
pub(super) fn is_confined(objects: &dyn Objects, namespace: &str) -> bool {
    objects.get("namespaces", "", "", namespace).is_some_and(|namespace| has_label(&namespace))
}

/// Returns whether a request confines an existing namespace, or is the dry run of doing so again.
pub(super) fn starts_confinement(request: &Request) -> bool {
    request.is("", "namespaces")
        && request.object.as_ref().is_some_and(has_label)
        && request.old.as_deref().is_some_and(|old| request.dry_run || !has_label(old))
}

pub(crate) struct Confinement {
    pub(crate) objects: SharedObjects,
    pub(crate) authorizer: Arc<dyn Authorizer>,
}

impl Confinement {
    async fn validate_namespace(&self, request: &Request) -> Result<()> {
        let Some(new) = &request.object else { return Ok(()) };
        let old = request.old.as_deref().unwrap_or(&Value::Null);
        let differs = |path: &[&str]| meta::at(new, path) != meta::at(old, path);

        let changes_level = has_label(old) && (differs(&LEVEL) || differs(&LEVEL_VERSION));
        if !(differs(&CONFINED) || differs(&ALLOWED) || changes_level) {
            return Ok(());
        }

        self.require_administrator(request).await?;
        mistake_in(new).map_or(Ok(()), |mistake| Err(request.forbidden(mistake)))
    }

    /// Fails unless the user could make the same request in every namespace.
    async fn require_administrator(&self, request: &Request) -> Result<()> {
        let everywhere = Attributes { namespace: String::new(), ..request.attributes.clone() };
        if matches!(self.authorizer.authorize(&everywhere).await, Decision::Allow(_)) {
            return Ok(());
        }

        Err(request.forbidden(
            "only an administrator of the cluster can change the confinement of a namespace",
        ))
    }

    /// Returns the name of the grantee who makes a request, if the grant needs a confinement that its
    /// namespace lacks.
    fn grantee_without_confinement<'a>(&self, request: &'a Request) -> Option<&'a str> {
        let Attributes { user, namespace, .. } = &request.attributes;
        let account = user.name.strip_prefix("system:serviceaccount:")?;
        let account = account.strip_prefix(GRANTEES_NAMESPACE)?.strip_prefix(':')?;
        let name = account.strip_prefix(namespace.as_str())?.strip_prefix('.')?;

        let stored = self.objects.get("serviceaccounts", "", GRANTEES_NAMESPACE, account);
        let is_exempt = stored.is_some_and(|stored| meta::text(&stored, &EXEMPTION) == "true");
        (!is_exempt && !is_confined(&*self.objects, namespace)).then_some(name)
    }

    /// Returns a warning for each existing pod and Service that would now be refused.
    fn existing_object_warnings(&self, namespace: &str) -> Vec<String> {
        let pods = self.objects.list("pods", "", namespace);
        let pods = pods.iter().filter_map(|pod| {
            let forbidden = forbidden_in(pod)?;
            Some(format!("pods/{} keeps {forbidden} until you delete it", meta::name(pod)))
        });

        let services = self.objects.list("services", "", namespace);
        let services = services.iter().filter(|service| has_external_ips(service)).map(|service| {
            format!("services/{} keeps its externalIPs until you remove them", meta::name(service))
        });

        pods.take(WARNINGS_MAX).chain(services.take(WARNINGS_MAX)).collect()
    }
}

/// Says what is wrong with the confinement in a Namespace's metadata.
fn mistake_in(namespace: &Value) -> Option<String> {
    let metadata = ObjectMeta::deserialize(&namespace["metadata"]).unwrap_or_default();
    if let Err(error) = allowed_destinations(&metadata) {
        return Some(format!("the annotation {ALLOW_ANNOTATION} is invalid: {error}"));
    }

    let name = meta::name(namespace);
    if meta::at(namespace, &CONFINED).is_none() {
        None
    } else if !has_label(namespace) {
        Some(format!("the label {LABEL} must be \"true\"; remove it to end the confinement"))
    } else if name.starts_with("kube-") || name == GRANTEES_NAMESPACE {
        Some("the cluster itself uses this namespace, so it cannot be confined".to_owned())
    } else if !forbids_privileged_pods(meta::text(namespace, &LEVEL)) {
        Some(format!(
            "a confined namespace needs the label {POD_SECURITY} with baseline or restricted; use \
             `clusterd ctl access confine`, with --undo to end the confinement"
        ))
    } else if !matches!(meta::text(namespace, &LEVEL_VERSION), "" | "latest") {
        Some(format!(
            "a confined namespace needs the latest rules; remove the label {LEVEL_VERSION_LABEL}"
        ))
    } else {
        None
    }
}

/// Says why a confined namespace must not have the pod or Service of a request.
fn violation(request: &Request) -> Option<String> {
    let new = request.object.as_ref()?;

    if request.is("", "pods") && request.operation == Operation::Create {
        let forbidden = forbidden_in(new)?;
        return Some(format!("its pods cannot have {forbidden}; remove that from the pod"));
    }

    // A Service that had external IPs before the confinement can change only in other ways.
    let old = request.old.as_deref().unwrap_or(&Value::Null);
    let differs = |field: &str| new["spec"][field] != old["spec"][field];
    let asks_for_addresses = request.is("", "services")
        && has_external_ips(new)
        && (differs("externalIPs") || differs("ports"));

    asks_for_addresses
        .then(|| "its Services cannot have externalIPs; publish them through an Ingress".to_owned())
}

/// Returns whether a request changes or deletes the quota or the default requests of a confinement.
fn changes_limits(request: &Request) -> bool {
    let subresource = &request.attributes.subresource;
    let has_limits = |resource| request.is_sub("", resource, subresource);

    (has_limits("resourcequotas") || has_limits("limitranges"))
        && request.old.as_deref().is_some_and(|old| meta::name(old) == LIMITS_NAME)
}

#[async_trait]
impl Plugin for Confinement {
    fn name(&self) -> &'static str {
        "Confinement"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        if starts_confinement(request) {
            let warnings = self.existing_object_warnings(&request.name);
            request.warnings.extend(warnings);
        }
        Ok(())
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        if let Some(name) = self.grantee_without_confinement(request) {
            let namespace = &request.attributes.namespace;
            return Err(request.forbidden(format!(
                "the grant of {name} can only read, because the namespace is not confined; an \
                 administrator must run `clusterd ctl access confine {namespace}`, or grant again \
                 with --unconfined"
            )));
        }

        // The subresources of a Namespace can change its labels too. The boxes keep this future small, which
        // every write of every kind allocates.
        if request.is_sub("", "namespaces", &request.attributes.subresource) {
            return Box::pin(self.validate_namespace(request)).await;
        }

        let is_confined = || is_confined(&*self.objects, &request.attributes.namespace);
        if changes_limits(request) && is_confined() {
            return Box::pin(self.require_administrator(request)).await;
        }

        match violation(request) {
            Some(violation) if is_confined() => {
                Err(request.forbidden(format!("the namespace is confined, so {violation}")))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::admission::tests::{request, update};
    use crate::api::objects::MemoryObjects;
    use crate::client::User;

    /// Allows everything within a namespace, and beyond that only if it stands for an administrator.
    struct Rights {
        is_administrator: bool,
    }

    #[async_trait]
    impl Authorizer for Rights {
        async fn authorize(&self, attributes: &Attributes) -> Decision {
            if self.is_administrator || !attributes.namespace.is_empty() {
                return Decision::Allow(String::new());
            }
            Decision::NoOpinion(String::new())
        }
    }

    fn confined(name: &str) -> Value {
        json!({"metadata": {"name": name, "labels": {LABEL: "true", POD_SECURITY: "baseline"}}})
    }

    async fn refusal(is_administrator: bool, request: &Request) -> Option<String> {
        let objects = Arc::new(MemoryObjects::with([("namespaces", "", confined("shop"))]));
        let plugin = Confinement { objects, authorizer: Arc::new(Rights { is_administrator }) };
        plugin.validate(request).await.err().map(|status| status.message)
    }

    fn with(mut object: Value, path: &[&str], value: &str) -> Value {
        meta::set(&mut object, path, value);
        object
    }

    #[tokio::test]
    async fn only_a_confined_namespace_loses_system_priorities_nfs_and_external_ips() {
        let pod = json!({"spec": {"priorityClassName": "system-node-critical"}});
        let mounting = json!({"spec": {"volumes": [{"nfs": {"server": "192.0.2.1"}}]}});
        let service = json!({"spec": {"externalIPs": ["192.0.2.1"], "ports": [{"port": 80}]}});

        for (resource, object) in [("pods", pod), ("pods", mounting), ("services", service)] {
            let in_shop = request(resource, "", "shop", object.clone());
            assert!(refusal(true, &in_shop).await.unwrap().contains("the namespace is confined"));
            assert_eq!(refusal(false, &request(resource, "", "blog", object.clone())).await, None);

            let unchanged = update(resource, "", "shop", object.clone(), object);
            assert_eq!(refusal(false, &unchanged).await, None);
        }
    }

    #[tokio::test]
    async fn a_grant_writes_only_in_a_confined_namespace_unless_it_is_exempt() {
        let account =
            json!({"metadata": {"name": "blog.trusted", "namespace": GRANTEES_NAMESPACE}});
        let objects = Arc::new(MemoryObjects::with([
            ("namespaces", "", confined("shop")),
            ("serviceaccounts", "", with(account, &EXEMPTION, "true")),
        ]));
        let authorizer = Arc::new(Rights { is_administrator: false });
        let plugin = Confinement { objects, authorizer };

        for (namespace, name, is_admitted) in
            [("shop", "ci", true), ("blog", "ci", false), ("blog", "trusted", true)]
        {
            let name = format!("system:serviceaccount:{GRANTEES_NAMESPACE}:{namespace}.{name}");
            let mut request = request("pods", "", namespace, json!({}));
            request.attributes.user = Arc::new(User { name, ..User::default() });
            assert_eq!(plugin.validate(&request).await.is_ok(), is_admitted, "{request:?}");
        }
    }

    #[tokio::test]
    async fn an_earlier_service_cannot_add_a_port_at_its_external_ip() {
        let service =
            |port: u16| json!({"spec": {"externalIPs": ["192.0.2.1"], "ports": [{"port": port}]}});
        let changed = update("services", "", "shop", service(22), service(80));

        assert!(refusal(false, &changed).await.is_some());
    }

    #[tokio::test]
    async fn no_right_within_the_namespace_lifts_its_confinement() {
        let quota = json!({"metadata": {"name": LIMITS_NAME}});
        let changed = |new| update("namespaces", "", "shop", new, confined("shop"));
        let deleted = |resource| Request {
            operation: Operation::Delete,
            object: None,
            ..update(resource, "", "shop", quota.clone(), quota.clone())
        };

        for mut request in [
            changed(json!({"metadata": {"name": "shop"}})),
            changed(with(confined("shop"), &ALLOWED, "0.0.0.0/0")),
            changed(with(confined("shop"), &LEVEL, "restricted")),
            deleted("resourcequotas"),
            deleted("limitranges"),
        ] {
            for subresource in ["", "status"] {
                request.attributes.subresource = subresource.to_owned();
                assert!(refusal(false, &request).await.is_some(), "{request:?}");
                assert_eq!(refusal(true, &request).await, None, "{request:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_confinement_that_would_not_hold_is_refused() {
        for (namespace, expected) in [
            (with(confined("shop"), &LEVEL, "privileged"), "baseline or restricted"),
            (with(confined("shop"), &LEVEL_VERSION, "v1.24"), "needs the latest rules"),
            (with(confined("shop"), &CONFINED, "yes"), "must be \"true\""),
            (with(confined("shop"), &ALLOWED, "the database"), "is not a destination"),
            (confined("kube-system"), "cannot be confined"),
        ] {
            let message = refusal(true, &request("namespaces", "", "", namespace)).await.unwrap();
            assert!(message.contains(expected), "{message}");
        }
    }
}
