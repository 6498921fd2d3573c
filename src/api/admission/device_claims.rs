//! Decides who may ask for administrative access to devices, and who may write which part of a
//! ResourceClaim's status.
//!
//! Upstream makes these checks during validation, so a refusal is a 422 that names the field.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use serde_json::json;

use super::{Operation, Plugin, Request, list_at_path};
use crate::api::authz::{Authorizer, Decision, forbidden};
use crate::api::context::Attributes;
use crate::api::objects::SharedObjects;
use crate::client::User;
use crate::object::device_quota::GROUP;
use crate::object::status::{FieldError, Result, Status};
use crate::object::well_known::user_extra;
use crate::object::{Value, meta};

/// "true" on a namespace whose claims may use devices that are allocated to others.
const ADMIN_LABEL: &str = "resource.kubernetes.io/admin-access";

pub(super) struct DeviceClaimAccess {
    pub(super) objects: SharedObjects,
    pub(super) authorizer: Arc<dyn Authorizer>,
}

/// Returns the path of the first request for administrative access in a claim's spec.
fn admin_request(spec: &Value) -> Option<String> {
    let requests = list_at_path(spec, &["devices", "requests"]);
    let index = requests.iter().position(|request| request["exactly"]["adminAccess"] == true)?;
    Some(format!("spec.devices.requests[{index}].adminAccess"))
}

/// Returns the path of the first device that a claim's status gives administrative access to.
fn admin_result(status: &Value) -> Option<String> {
    let results = list_at_path(status, &["allocation", "devices", "results"]);
    let index = results.iter().position(|result| result["adminAccess"] == true)?;
    Some(format!("status.allocation.devices.results[{index}].adminAccess"))
}

/// Returns the drivers whose entries of `status.devices` differ, in whatever order they are.
fn changed_drivers<'a>(new: &'a Value, old: &'a Value) -> BTreeSet<&'a str> {
    let [new, old] = [new, old].map(|status| -> BTreeMap<String, &str> {
        let entries = list_at_path(status, &["devices"]).iter();
        entries.map(|entry| (entry.to_string(), meta::text(entry, &["driver"]))).collect()
    });

    let all = new.iter().chain(&old);
    let changed = all.filter(|(entry, _)| new.contains_key(*entry) != old.contains_key(*entry));
    changed.map(|(_, driver)| *driver).collect()
}

/// Whether the user is a pod on the one node that an allocation is for.
fn runs_on_allocated_node(user: &User, allocation: &Value) -> bool {
    let Some([node]) = user.extra.get(user_extra::NODE_NAME).map(Vec::as_slice) else {
        return false;
    };
    let by_name = json!({"key": "metadata.name", "operator": "In", "values": [node]});

    user.name.starts_with("system:serviceaccount:")
        && allocation["nodeSelector"]["nodeSelectorTerms"] == json!([{"matchFields": [by_name]}])
}

impl DeviceClaimAccess {
    fn check_admin_access(&self, request: &Request, field: Option<String>) -> Option<FieldError> {
        let field = field?;
        let namespace = self.objects.get("namespaces", "", "", &request.attributes.namespace);
        if namespace.is_some_and(|namespace| namespace["metadata"]["labels"][ADMIN_LABEL] == "true")
        {
            return None;
        }

        let detail = format!(
            "admin access to devices requires the `{ADMIN_LABEL}: true` label on the containing \
             namespace"
        );
        Some(FieldError::forbidden(field, detail))
    }

    async fn is_allowed(&self, attributes: &Attributes) -> bool {
        matches!(self.authorizer.authorize(attributes).await, Decision::Allow(_))
    }

    /// Devices belong to the cluster, so a permission in the claim's namespace is not enough.
    async fn check_binding(&self, request: &Request) -> Option<FieldError> {
        let attributes = Attributes {
            subresource: "binding".to_owned(),
            namespace: String::new(),
            name: String::new(),
            ..request.attributes.clone()
        };
        if self.is_allowed(&attributes).await {
            return None;
        }

        let detail = format!(
            "changing status.allocation or status.reservedFor requires \
             resource=\"resourceclaims/binding\", verb={:?} permission: {}",
            attributes.verb,
            forbidden(&attributes, "").message
        );
        Some(FieldError::forbidden("status.allocation", detail))
    }

    async fn check_driver(
        &self,
        request: &Request,
        driver: &str,
        allocation: &Value,
    ) -> Option<FieldError> {
        let verb = &request.attributes.verb;
        let mut verbs = vec![format!("arbitrary-node:{verb}")];
        if runs_on_allocated_node(&request.attributes.user, allocation) {
            verbs.insert(0, format!("associated-node:{verb}"));
        }

        let mut attributes = Attributes {
            subresource: "driver".to_owned(),
            name: driver.to_owned(),
            ..request.attributes.clone()
        };
        for verb in &verbs {
            attributes.verb.clone_from(verb);
            if self.is_allowed(&attributes).await {
                return None;
            }
        }

        let detail = format!(
            "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" \
             permission: {}",
            verbs.join(" "),
            forbidden(&attributes, "").message
        );
        Some(FieldError::forbidden("status.devices", detail))
    }

    async fn check_status(&self, request: &Request, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();

        // Access that was granted outlasts the label, so that the claim can still be released.
        if admin_result(old).is_none() {
            errors.extend(self.check_admin_access(request, admin_result(new)));
        }

        let allocation = &new["allocation"];
        if *allocation != old["allocation"]
            || list_at_path(new, &["reservedFor"]) != list_at_path(old, &["reservedFor"])
        {
            errors.extend(self.check_binding(request).await);
        }

        // Whoever frees the devices also removes their drivers' entries.
        if !allocation.is_null() {
            for driver in changed_drivers(new, old) {
                errors.extend(self.check_driver(request, driver, allocation).await);
            }
        }
        errors
    }
}

#[async_trait]
impl Plugin for DeviceClaimAccess {
    fn name(&self) -> &'static str {
        "DeviceClaimAccess"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        let Some(object) = &request.object else { return Ok(()) };
        let is_new = request.operation == Operation::Create;

        let mut errors = Vec::new();
        if is_new && request.is(GROUP, "resourceclaims") {
            errors.extend(self.check_admin_access(request, admin_request(&object["spec"])));
        } else if is_new && request.is(GROUP, "resourceclaimtemplates") {
            errors.extend(self.check_admin_access(request, admin_request(&object["spec"]["spec"])));
        } else if request.is_sub(GROUP, "resourceclaims", "status")
            && let Some(old) = &request.old
        {
            errors = self.check_status(request, &object["status"], &old["status"]).await;
        }

        if errors.is_empty() {
            return Ok(());
        }
        Err(Status::invalid(GROUP, &request.gvk.kind, &request.name, &errors))
    }
}
