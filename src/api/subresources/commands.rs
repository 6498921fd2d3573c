//! Checks the options that a stack's commands add to `exec`; see [`crate::object::container_commands`].
//!
//! Another user or more capabilities give a command more than its container has. So they need what a pod with
//! those settings would need: the right to create it, and its namespace's Pod Security level.

use http::HeaderMap;
use http::header::SEC_WEBSOCKET_PROTOCOL;

use crate::api::authorize::authorize;
use crate::api::context::Attributes;
use crate::api::object_store;
use crate::api::query::Query;
use crate::api::state::Call;
use crate::api::storage;
use crate::object::container_commands::{ARCHIVE, DETACH, PRIVILEGED, PROTOCOL, USER, WORKING_DIR};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta, pod_security};
use crate::stdx::encoding::percent;

/// The options of a request that has asked for [`PROTOCOL`].
#[derive(Debug, Default)]
pub(super) struct Options {
    user: String,
    working_dir: String,
    is_privileged: bool,
    is_detached: bool,
    is_archive: bool,
}

impl Options {
    /// Returns `None` for a plain request of Kubernetes' API.
    pub(super) fn of(headers: &HeaderMap, query: &Query) -> Option<Self> {
        (headers.get(SEC_WEBSOCKET_PROTOCOL)? == PROTOCOL).then(|| Self {
            user: query.get(USER).to_owned(),
            working_dir: query.get(WORKING_DIR).to_owned(),
            is_privileged: query.flag(PRIVILEGED),
            is_detached: query.flag(DETACH),
            is_archive: query.flag(ARCHIVE),
        })
    }

    /// Returns the parameters for the node, which thus gets exactly what has been checked.
    pub(super) fn to_query(&self) -> String {
        let user = percent::encode(&self.user);
        let directory = percent::encode(&self.working_dir);
        format!(
            "{USER}={user}&{WORKING_DIR}={directory}&{PRIVILEGED}={}&{DETACH}={}&{ARCHIVE}={}",
            self.is_privileged, self.is_detached, self.is_archive
        )
    }

    pub(super) async fn check(&self, call: &Call, pod: &Value, container: &str) -> Result<()> {
        let changes_rights = self.is_privileged || !self.user.is_empty();
        // The engine copies files as root, whatever the container's user.
        let mut volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
        let copies_from_host =
            self.is_archive && volumes.any(|volume| !volume["hostPath"].is_null());
        if !changes_rights && !copies_from_host {
            return Ok(());
        }

        let create_pods = Attributes {
            verb: "create".to_owned(),
            subresource: String::new(),
            name: String::new(),
            ..call.attributes.clone()
        };
        authorize(&call.api, &create_pods).await?;
        if !changes_rights {
            return Ok(());
        }

        let namespace = read_namespace(call).await?;
        let changed = self.applied_to(pod, container);
        pod_security::enforce(meta::labels(&namespace), &changed).map_err(|violation| {
            let message = format!("a command with this user or these privileges {violation}");
            Status::failure(403, "Forbidden", message)
        })
    }

    /// Returns the pod with the command's settings in place of the container's.
    fn applied_to(&self, pod: &Value, name: &str) -> Value {
        let mut pod = pod.clone();
        for list in ["containers", "initContainers", "ephemeralContainers"] {
            let containers = pod["spec"].get_mut(list).and_then(Value::as_array_mut);
            for container in containers.into_iter().flatten().filter(|one| one["name"] == name) {
                if self.is_privileged {
                    meta::set(container, &["securityContext", "privileged"], true);
                }
                if !self.user.is_empty() {
                    // Only the image knows which user a name stands for, and it may be root.
                    let user = self.user.split(':').next().unwrap_or_default();
                    let id = user.parse::<i32>().unwrap_or(0).max(0);
                    meta::set(container, &["securityContext", "runAsUser"], id);
                }
            }
        }
        pod
    }
}

async fn read_namespace(call: &Call) -> Result<Value> {
    let name = &call.attributes.namespace;
    let view = call.api.data.fresh().await?;
    let entry = view
        .get(&storage::key("namespaces", "", "", name))
        .ok_or_else(|| Status::unavailable(format!("the namespace {name} is gone")))?;
    object_store::decode(&entry.value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn is_admitted(level: &str, options: &Options) -> bool {
        let context = json!({"runAsNonRoot": true, "runAsUser": 1000,
            "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"}});
        let pod = json!({"spec": {"containers": [{"name": "app", "securityContext": context}]}});
        let labels = json!({"pod-security.kubernetes.io/enforce": level});
        pod_security::enforce(labels.as_object(), &options.applied_to(&pod, "app")).is_ok()
    }

    #[test]
    fn a_command_gets_no_more_than_a_pod_of_its_namespace() {
        let privileged = Options { is_privileged: true, ..Options::default() };
        assert!(is_admitted("privileged", &privileged));
        assert!(!is_admitted("baseline", &privileged));

        let user = |user: &str| Options { user: user.to_owned(), ..Options::default() };
        assert!(is_admitted("baseline", &user("root")));
        assert!(is_admitted("restricted", &user("70:70")));
        for may_be_root in ["0", "0:70", ":70", "root", "postgres", "4294967296"] {
            assert!(!is_admitted("restricted", &user(may_be_root)), "{may_be_root}");
        }
    }
}
