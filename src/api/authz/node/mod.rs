//! The Node authorizer: a node may access its own Node object and the objects that its pods use.
//!
//! RBAC cannot express this, because it depends on where pods are scheduled. The denial reasons are
//! upstream's (`plugin/pkg/auth/authorizer/node`).

mod graph;

use std::sync::Arc;

use async_trait::async_trait;

pub(crate) use self::graph::{Graph, ReferenceKind, references};
use super::rbac::rule::Rule;
use super::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::client::User;
use crate::object::annotations::STACK_LABEL;
use crate::object::selector::parse_fields;
use crate::object::stack::is_implied_claim;
use crate::object::well_known::{NODE_LEASE_NAMESPACE, NODE_USER_PREFIX, NODES_GROUP};

/// The group of all nodes.
pub const NODES: &str = NODES_GROUP;
/// The prefix of a node's user name.
pub(crate) const NODE_PREFIX: &str = NODE_USER_PREFIX;
/// The resources that a node may access if one of its pods refers to them.
const REFERENCED_RESOURCES: [&str; 6] = [
    "configmaps",
    "persistentvolumeclaims",
    "persistentvolumes",
    "resourceclaims",
    "secrets",
    "serviceaccounts",
];

/// Returns the node name if the user is a node. The name is empty for the user `system:node:`.
pub fn node_of(user: &User) -> Option<&str> {
    let name = user.name.strip_prefix(NODE_PREFIX)?;
    user.groups.iter().any(|group| group == NODES).then_some(name)
}

/// Authorizes nodes, and has no opinion on other users.
pub(crate) struct NodeAuthorizer {
    graph: Arc<Graph>,
    /// The rules of the role `system:node`, which apply to every node.
    rules: Vec<Rule>,
}

/// Why a node may not make a request.
#[derive(Debug, thiserror::Error)]
enum Denial {
    /// No rule covers the request. The empty reason is left out of the 403.
    #[error("")]
    NoRule,
    /// The request breaks a rule for its resource.
    #[error("{0}")]
    Rule(&'static str),
    #[error("no relationship found between node '{node}' and this object")]
    Unrelated { node: String },
    #[error("node '{node}' cannot read all nodes, only its own Node object")]
    AllNodes { node: String },
    #[error("node '{node}' cannot read '{other}', only its own Node object")]
    OtherNode { node: String, other: String },
    #[error("can only access leases in the {NODE_LEASE_NAMESPACE:?} system namespace")]
    LeaseNamespace,
}

type CheckResult = Result<(), Denial>;

fn deny(rule: &'static str) -> CheckResult {
    Err(Denial::Rule(rule))
}

impl NodeAuthorizer {
    /// Creates the Node authorizer. `rules` are those of the default ClusterRole `system:node`.
    pub fn new(graph: Arc<Graph>, rules: Vec<Rule>) -> Self {
        Self { graph, rules }
    }

    fn authorize_node_request(&self, node: &str, attrs: &Attributes) -> CheckResult {
        if let Some(gvr) = &attrs.gvr {
            match (gvr.group.as_str(), gvr.resource.as_str()) {
                ("", "secrets") => {
                    return self.authorize_referenced_read(node, ReferenceKind::Secret, attrs);
                }
                ("", "configmaps") => {
                    return self.authorize_referenced_read(node, ReferenceKind::ConfigMap, attrs);
                }
                ("", "persistentvolumeclaims") if attrs.subresource == "status" => {
                    return self.authorize_claim_status(node, attrs);
                }
                ("", "persistentvolumeclaims") if self.is_for_stack(node, attrs) => return Ok(()),
                ("", "persistentvolumeclaims") => {
                    return self.get(node, attrs, |graph| {
                        !attrs.namespace.is_empty()
                            && graph.needs(
                                node,
                                ReferenceKind::Claim,
                                &attrs.namespace,
                                &attrs.name,
                            )
                    });
                }
                // The NodeRestriction admission plugin allows only the record of the volume's use.
                ("", "persistentvolumes")
                    if attrs.verb == "patch" && attrs.subresource.is_empty() =>
                {
                    return self.authorize_if_related(node, attrs, |graph| {
                        graph.needs_volume(node, &attrs.name)
                    });
                }
                ("", "persistentvolumes") => {
                    return self.get(node, attrs, |graph| graph.needs_volume(node, &attrs.name));
                }
                ("resource.k8s.io", "resourceclaims") => {
                    return self.get(node, attrs, |graph| {
                        graph.needs(
                            node,
                            ReferenceKind::ResourceClaim,
                            &attrs.namespace,
                            &attrs.name,
                        )
                    });
                }
                ("storage.k8s.io", "volumeattachments") => {
                    return self.get(node, attrs, |graph| {
                        graph.names_node(node, &gvr.resource, &gvr.group, "", &attrs.name)
                    });
                }
                ("", "serviceaccounts") => return self.authorize_service_account(node, attrs),
                ("coordination.k8s.io", "leases") => return authorize_lease(node, attrs),
                ("storage.k8s.io", "csinodes") => return authorize_csi_node(node, attrs),
                ("resource.k8s.io", "resourceslices") => {
                    return self.authorize_resource_slice(node, attrs);
                }
                ("certificates.k8s.io", "podcertificaterequests") => {
                    return self.authorize_pod_certificate(node, attrs);
                }
                ("", "nodes") => return check_own_node(node, attrs),
                ("", "pods") => return self.authorize_pod(node, attrs),
                _ => {}
            }
        }

        if self.rules.iter().any(|rule| rule.allows(attrs)) { Ok(()) } else { Err(Denial::NoRule) }
    }

    /// Whether a node finds or creates the PVCs that a stack's pod implies. The NodeRestriction admission
    /// plugin checks the new ones.
    fn is_for_stack(&self, node: &str, attrs: &Attributes) -> bool {
        let is_allowed = match attrs.verb.as_str() {
            "get" => is_implied_claim(&attrs.name),
            "list" => attrs.label_selector.starts_with(STACK_LABEL),
            verb => verb == "create",
        };
        is_allowed && attrs.subresource.is_empty() && self.graph.has_stack(node, &attrs.namespace)
    }

    fn authorize_if_related(
        &self,
        node: &str,
        attrs: &Attributes,
        is_related: impl Fn(&Graph) -> bool,
    ) -> CheckResult {
        if attrs.name.is_empty() {
            return deny("No Object name found");
        }
        if is_related(&self.graph) {
            return Ok(());
        }
        Err(Denial::Unrelated { node: node.to_owned() })
    }

    fn authorize_referenced_read(
        &self,
        node: &str,
        needs: ReferenceKind,
        attrs: &Attributes,
    ) -> CheckResult {
        if !["get", "list", "watch"].contains(&attrs.verb.as_str()) {
            return deny("can only read resources of this type");
        }
        if !attrs.subresource.is_empty() {
            return deny("cannot read subresource");
        }
        if attrs.namespace.is_empty() {
            return deny("can only read namespaced object of this type");
        }

        self.authorize_if_related(node, attrs, |graph| {
            graph.needs(node, needs, &attrs.namespace, &attrs.name)
        })
    }

    fn get(
        &self,
        node: &str,
        attrs: &Attributes,
        is_related: impl Fn(&Graph) -> bool,
    ) -> CheckResult {
        // Unlike upstream, a node may watch one storage object by name instead of polling it.
        let is_storage = attrs.gvr.as_ref().is_some_and(|gvr| gvr.group != "resource.k8s.io");
        let watches_by_name =
            is_storage && matches!(attrs.verb.as_str(), "list" | "watch") && !attrs.name.is_empty();
        if attrs.verb != "get" && !watches_by_name {
            return deny("can only get individual resources of this type");
        }
        if !attrs.subresource.is_empty() {
            return deny("cannot get subresource");
        }

        self.authorize_if_related(node, attrs, is_related)
    }

    fn authorize_claim_status(&self, node: &str, attrs: &Attributes) -> CheckResult {
        if !["update", "patch"].contains(&attrs.verb.as_str()) {
            return deny("can only get/update/patch this type");
        }
        self.authorize_if_related(node, attrs, |graph| {
            graph.needs(node, ReferenceKind::Claim, &attrs.namespace, &attrs.name)
        })
    }

    fn authorize_service_account(&self, node: &str, attrs: &Attributes) -> CheckResult {
        if attrs.verb == "get" && attrs.subresource.is_empty() {
            return self.authorize_referenced_read(node, ReferenceKind::ServiceAccount, attrs);
        }
        if attrs.verb != "create" || attrs.name.is_empty() {
            return deny("can only create tokens for individual service accounts");
        }
        if attrs.subresource != "token" {
            return deny("can only create token subresource of serviceaccount");
        }

        self.authorize_if_related(node, attrs, |graph| {
            graph.needs(node, ReferenceKind::ServiceAccount, &attrs.namespace, &attrs.name)
        })
    }

    fn authorize_resource_slice(&self, node: &str, attrs: &Attributes) -> CheckResult {
        if !attrs.subresource.is_empty() {
            return deny("cannot authorize ResourceSlice subresources");
        }

        match attrs.verb.as_str() {
            "create" => Ok(()),
            "get" | "update" | "patch" | "delete" => {
                self.authorize_if_related(node, attrs, |graph| {
                    graph.names_node(node, "resourceslices", "resource.k8s.io", "", &attrs.name)
                })
            }
            "watch" | "list" | "deletecollection"
                if has_field_selector(attrs, "spec.nodeName", node) =>
            {
                Ok(())
            }
            "watch" | "list" | "deletecollection" => deny(
                "can only list/watch/deletecollection resourceslices with nodeName field selector",
            ),
            _ => deny(
                "only the following verbs are allowed for a ResourceSlice: get, watch, list, \
                 create, update, patch, delete, deletecollection",
            ),
        }
    }

    fn authorize_pod_certificate(&self, node: &str, attrs: &Attributes) -> CheckResult {
        match (attrs.subresource.as_str(), attrs.verb.as_str()) {
            // The NodeRestriction admission plugin checks the pod and the signer.
            ("", "create") => Ok(()),
            ("", "get") => self.authorize_if_related(node, attrs, |graph| {
                let group = "certificates.k8s.io";
                let resource = "podcertificaterequests";
                graph.names_node(node, resource, group, &attrs.namespace, &attrs.name)
            }),
            ("", "list" | "watch") if has_field_selector(attrs, "spec.nodeName", node) => Ok(()),
            ("", "list" | "watch") => {
                deny("can only list/watch podcertificaterequests with nodeName field selector")
            }
            _ => deny("nodes may only create and read podcertificaterequests"),
        }
    }

    fn authorize_pod(&self, node: &str, attrs: &Attributes) -> CheckResult {
        let own = |graph: &Graph| graph.has_pod(node, &attrs.namespace, &attrs.name);
        match (attrs.subresource.as_str(), attrs.verb.as_str()) {
            ("", "get") => self.authorize_if_related(node, attrs, own),
            ("", "list" | "watch") if has_field_selector(attrs, "spec.nodeName", node) => Ok(()),
            ("", "list" | "watch") if !attrs.name.is_empty() => {
                self.authorize_if_related(node, attrs, own)
            }
            ("", "list" | "watch") => {
                deny("can only list/watch pods with spec.nodeName field selector")
            }
            ("", "create" | "delete") | ("status", "update" | "patch") => Ok(()),
            ("eviction", "create") => Ok(()),
            _ => Err(Denial::NoRule),
        }
    }
}

/// Returns whether the request's field selector requires `field=value`.
fn has_field_selector(attrs: &Attributes, field: &str, value: &str) -> bool {
    let parsed = parse_fields(&attrs.field_selector).unwrap_or_default();
    parsed.iter().any(|one| one.field == field && one.value == value && !one.negated)
}

fn check_own_node(node: &str, attrs: &Attributes) -> CheckResult {
    match (attrs.subresource.as_str(), attrs.verb.as_str()) {
        // The NodeRestriction admission plugin checks that this is the node's own object.
        ("", "create" | "update" | "patch") | ("status", "update" | "patch") => Ok(()),
        ("", "get" | "list" | "watch") if attrs.name == node => Ok(()),
        ("", "get" | "list" | "watch") if attrs.name.is_empty() => {
            Err(Denial::AllNodes { node: node.to_owned() })
        }
        ("", "get" | "list" | "watch") => {
            Err(Denial::OtherNode { node: node.to_owned(), other: attrs.name.clone() })
        }
        _ => Err(Denial::NoRule),
    }
}

const OWN_OBJECT_VERBS: [&str; 5] = ["get", "create", "update", "patch", "delete"];

fn authorize_lease(node: &str, attrs: &Attributes) -> CheckResult {
    if !OWN_OBJECT_VERBS.contains(&attrs.verb.as_str()) {
        return deny("can only get, create, update, patch, or delete a node lease");
    }
    if attrs.namespace != NODE_LEASE_NAMESPACE {
        return Err(Denial::LeaseNamespace);
    }
    if attrs.verb != "create" && attrs.name != node {
        return deny("can only access node lease with the same name as the requesting node");
    }
    Ok(())
}

fn authorize_csi_node(node: &str, attrs: &Attributes) -> CheckResult {
    if !OWN_OBJECT_VERBS.contains(&attrs.verb.as_str()) {
        return deny("can only get, create, update, patch, or delete a CSINode");
    }
    if !attrs.subresource.is_empty() {
        return deny("cannot authorize CSINode subresources");
    }
    if attrs.verb != "create" && attrs.name != node {
        return deny("can only access CSINode with the same name as the requesting node");
    }
    Ok(())
}

#[async_trait]
impl Authorizer for NodeAuthorizer {
    async fn authorize(&self, attrs: &Attributes) -> Decision {
        let Some(node) = node_of(&attrs.user) else {
            return Decision::NoOpinion(String::new());
        };
        if node.is_empty() {
            let name = &attrs.user.name;
            return Decision::NoOpinion(format!("unknown node for user {name:?}"));
        }

        if attrs.gvr.as_ref().is_some_and(|gvr| REFERENCED_RESOURCES.contains(&&*gvr.resource)) {
            self.graph.wait_for_index().await;
        }

        match self.authorize_node_request(node, attrs) {
            Ok(()) => Decision::Allow(String::new()),
            Err(denial) => Decision::NoOpinion(denial.to_string()),
        }
    }
}

#[cfg(test)]
mod tests;
