//! Admission control: mutating plug-ins, then validating plug-ins.
//!
//! Order matters, because later plug-ins check what earlier ones set. It follows upstream
//! (`kubeapiserver/options/plugins.go`).

mod backup_hooks;
mod certificates;
pub(crate) mod chain;
mod device_claims;
mod drain;
mod federation;
mod helm;
mod ingress_class;
mod limit_ranger;
pub(crate) mod matching;
mod namespace_lifecycle;
mod node_restriction;
mod node_taint;
mod plugins;
mod pod_resize;
mod pod_security;
mod pod_topology;
pub(crate) mod policy;
mod priority;
mod restorer;
pub(crate) mod review;
mod runtime_class;
mod service_account;
mod stack;
mod storage_class;
mod storage_protection;
mod toleration_seconds;
mod volume_clone;
pub(crate) mod webhook;

use std::sync::Arc;

use async_trait::async_trait;

pub(crate) use node_restriction::is_forbidden_label;
pub use plugins::plugins;

use super::context::Attributes;
use crate::object::status::Result;
use crate::object::{Gvk, Gvr, Status, Value, meta};

/// The operation under admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// A new object, or a POST to a subresource.
    Create,
    /// An update or a patch.
    Update,
    /// A deletion.
    Delete,
    /// An exec, attach, port-forward or proxy request.
    Connect,
}

/// A request under admission.
#[derive(Clone, Debug)]
pub struct Request {
    /// The user, verb, resource and namespace of the request.
    pub attributes: Attributes,
    /// The operation being performed.
    pub operation: Operation,
    /// The kind of `object`.
    pub gvk: Gvk,
    /// The new object (`None` for deletes); mutating plug-ins change it.
    pub object: Option<Value>,
    /// The stored object (`None` for creates).
    pub old: Option<Arc<Value>>,
    /// The object's name. A generated name is set only after mutating admission.
    pub name: String,
    /// Whether the request is a dry run, which persists nothing.
    pub dry_run: bool,
    /// Warnings for the client.
    pub warnings: Vec<String>,
}

impl Request {
    /// Whether the request is for the given resource and not for one of its subresources.
    pub fn is(&self, group: &str, resource: &str) -> bool {
        self.is_sub(group, resource, "")
    }

    /// Whether the request is for the given subresource of the given resource.
    pub(crate) fn is_sub(&self, group: &str, resource: &str, subresource: &str) -> bool {
        let gvr = self.attributes.gvr.as_ref();
        gvr.is_some_and(|gvr| gvr.group == group && gvr.resource == resource)
            && self.attributes.subresource == subresource
    }

    /// Builds a 403 error for this request, like upstream's `admission.NewForbidden`.
    pub fn forbidden(&self, reason: impl AsRef<str>) -> Status {
        let empty_gvr = Gvr::new("", "", "");
        let gvr = self.attributes.gvr.as_ref().unwrap_or(&empty_gvr);
        let object = self.object.as_ref().unwrap_or(&Value::Null);
        let prefix = meta::text(object, &["metadata", "generateName"]);
        let name = [self.name.as_str(), self.attributes.name.as_str(), meta::name(object), prefix]
            .into_iter()
            .find(|name| !name.is_empty())
            .unwrap_or("Unknown");
        Status::forbidden(gvr, name, reason.as_ref())
    }
}

/// Returns the list at `path`, or an empty slice.
fn list_at_path<'a>(object: &'a Value, path: &[&str]) -> &'a [Value] {
    meta::at(object, path).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// Appends to the list at `path`, creating it if necessary.
fn append_at_path(object: &mut Value, path: &[&str], item: Value) {
    if let Some(slot) = meta::at_mut(object, path) {
        match slot {
            Value::Array(list) => list.push(item),
            Value::Null => *slot = Value::Array(vec![item]),
            _ => {}
        }
    }
}

/// Returns the newest IngressClass or StorageClass whose `annotation` is "true". As upstream, ties go to
/// the name that sorts first.
fn default_class(classes: Vec<Arc<Value>>, annotation: &str) -> Option<Arc<Value>> {
    let is_default =
        |class: &Arc<Value>| meta::text(class, &["metadata", "annotations", annotation]) == "true";
    let created = |class: &Value| meta::text(class, &["metadata", "creationTimestamp"]).to_owned();
    classes.into_iter().filter(is_default).min_by(|one, two| {
        created(two).cmp(&created(one)).then_with(|| meta::name(one).cmp(meta::name(two)))
    })
}

/// A built-in admission plug-in.
#[async_trait]
pub trait Plugin: Send + Sync {
    /// Returns the upstream name of the plug-in.
    fn name(&self) -> &'static str;
    /// The mutating phase. May change `request.object` or reject the request.
    async fn admit(&self, _request: &mut Request) -> Result<()> {
        Ok(())
    }
    /// The validating phase. May only reject the request.
    async fn validate(&self, _request: &Request) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
#[allow(missing_docs)]
pub(crate) mod tests {
    use super::*;
    use crate::api::authz::tests::resource;

    /// Builds a create request for `object`.
    pub fn request(name: &str, group: &str, namespace: &str, object: Value) -> Request {
        let gvk = meta::gvk(&object).unwrap_or_else(|| Gvk::new(group, "v1", ""));
        Request {
            attributes: resource("create", group, name, "", namespace, ""),
            operation: Operation::Create,
            gvk,
            name: meta::name(&object).to_owned(),
            object: Some(object),
            old: None,
            dry_run: false,
            warnings: Vec::new(),
        }
    }

    /// Builds a request that updates `old` to `object`.
    pub fn update(name: &str, group: &str, namespace: &str, object: Value, old: Value) -> Request {
        let mut request = request(name, group, namespace, object);
        request.operation = Operation::Update;
        request.attributes.verb = "update".to_owned();
        request.attributes.name = request.name.clone();
        request.old = Some(Arc::new(old));
        request
    }

    #[tokio::test]
    async fn a_refused_pod_is_named_by_its_generate_name() {
        let objects = Arc::new(crate::api::objects::MemoryObjects::default());
        let plugins: [&dyn Plugin; 3] = [
            &priority::Priority::new(objects.clone()),
            &runtime_class::RuntimeClass::new(objects.clone()),
            &service_account::ServiceAccount::new(objects),
        ];
        let pod = serde_json::json!({"metadata": {"generateName": "web-"}, "spec": {
            "priorityClassName": "x", "runtimeClassName": "x", "serviceAccountName": "x"}});

        for plugin in plugins {
            let mut request = request("pods", "", "shop", pod.clone());
            let message = plugin.admit(&mut request).await.unwrap_err().message;
            assert!(message.starts_with("pods \"web-\" is forbidden: "), "{message}");
        }
    }
}
