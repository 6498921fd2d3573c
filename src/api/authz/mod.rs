//! Authorization: `system:masters`, then the Node authorizer, then RBAC.
//!
//! The first authorizer with an opinion decides. Like upstream's defaults, these never deny explicitly,
//! so permissions are purely additive.

pub mod node;
pub(crate) mod rbac;
pub(crate) mod review;

use std::sync::Arc;

use async_trait::async_trait;

use self::node::{Graph, NodeAuthorizer};
use self::rbac::Rbac;
use self::rbac::rule::Rule;
use super::authn::{ANONYMOUS, MASTERS};
use super::context::Attributes;
use super::objects::SharedObjects;
use crate::client::User;
use crate::interfaces::service::{AccessReview, Namespaces, Permission};
use crate::object::drain::is_drain;
use crate::object::selector::parse_fields;
use crate::object::stack::is_stack;
use crate::object::{Gvr, Status};
use crate::stdx::tasks::Tasks;

/// An authorizer's decision, with its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The request is allowed.
    Allow(String),
    /// The request is denied, and no later authorizer is consulted.
    Deny(String),
    /// The next authorizer decides. The reason is shown if none allows the request.
    NoOpinion(String),
}

/// Decides whether a user may perform a request.
#[async_trait]
pub trait Authorizer: Send + Sync {
    /// Returns the authorization decision for one request.
    async fn authorize(&self, attrs: &Attributes) -> Decision;
}

/// The union of all authorizers.
pub(crate) struct Authorization {
    node: NodeAuthorizer,
    rbac: Arc<Rbac>,
    graph: Arc<Graph>,
}

impl Authorization {
    /// Starts the authorizers, which watch `objects` for changes. `node_rules` are the rules of the
    /// default role `system:node`.
    pub fn start(objects: &SharedObjects, node_rules: Vec<Rule>, tasks: &Tasks) -> Self {
        let graph = Arc::new(Graph::load(objects.clone()));
        let node = NodeAuthorizer::new(graph.clone(), node_rules);
        Self { node, rbac: Rbac::start(objects, tasks), graph }
    }

    /// Returns the RBAC authorizer, for escalation checks and rules reviews.
    pub fn rbac(&self) -> Arc<Rbac> {
        self.rbac.clone()
    }

    /// Returns the Node authorizer's graph of nodes and the objects that their pods use.
    pub(crate) fn graph(&self) -> Arc<Graph> {
        self.graph.clone()
    }
}

#[async_trait]
impl Authorizer for Authorization {
    async fn authorize(&self, attrs: &Attributes) -> Decision {
        if attrs.user.groups.iter().any(|group| group == MASTERS) {
            return Decision::Allow(String::new());
        }

        let named = with_selected_name(attrs);
        let attrs = named.as_ref().unwrap_or(attrs);

        let mut reasons = Vec::new();
        for authorizer in [&self.node as &dyn Authorizer, &*self.rbac] {
            match authorizer.authorize(attrs).await {
                Decision::NoOpinion(reason) if reason.is_empty() => {}
                Decision::NoOpinion(reason) => reasons.push(reason),
                decided => return decided,
            }
        }

        if let Some(implying) = as_request_for_deployments(attrs)
            && let allowed @ Decision::Allow(_) = self.rbac.authorize(&implying).await
        {
            return allowed;
        }
        if let Some([for_pods, for_nodes]) = as_requests_for_pods_and_nodes(attrs)
            && let Decision::Allow(_) = self.rbac.authorize(&for_pods).await
            && let allowed @ Decision::Allow(_) = self.rbac.authorize(&for_nodes).await
        {
            return allowed;
        }
        Decision::NoOpinion(reasons.join("\n"))
    }
}

impl AccessReview for Authorization {
    fn namespaces(&self, user: &User, permission: Permission) -> Namespaces {
        match user.groups.iter().any(|group| group == MASTERS) {
            true => Namespaces::All,
            false => self.rbac.namespaces_with(user, permission),
        }
    }
}

/// A list or watch with `metadata.name=X` is authorized for the name X (upstream's RequestInfo).
fn with_selected_name(attrs: &Attributes) -> Option<Attributes> {
    let is_read = matches!(attrs.verb.as_str(), "list" | "watch");
    if !is_read || !attrs.name.is_empty() || attrs.field_selector.is_empty() {
        return None;
    }
    let fields = parse_fields(&attrs.field_selector).ok()?;
    let name = fields.into_iter().find(|one| one.field == "metadata.name" && !one.negated)?.value;
    Some(Attributes { name, ..attrs.clone() })
}

/// Returns the request for Deployments whose permission implies that for a request for Stacks.
///
/// A Stack acts with the rights of its author, so it gives nobody a new right. Roles that were written for a
/// stack's objects therefore need no rule for the Stack itself.
fn as_request_for_deployments(attrs: &Attributes) -> Option<Attributes> {
    if !attrs.gvr.as_ref().is_some_and(is_stack) || !attrs.subresource.is_empty() {
        return None;
    }

    let verb = match attrs.verb.as_str() {
        "get" | "list" | "watch" => "list",
        "create" | "update" | "patch" => "patch",
        "delete" => "delete",
        _ => return None,
    };
    let gvr = Some(Gvr::new("apps", "v1", "deployments"));
    Some(Attributes { verb: verb.to_owned(), gvr, name: String::new(), ..attrs.clone() })
}

/// Returns the requests whose permissions together imply that for a request for NodeDrains.
///
/// A NodeDrain acts with the rights of its author, and its status names pods of all namespaces. A role that
/// was written for `kubectl drain` therefore needs no rule for the NodeDrain itself.
fn as_requests_for_pods_and_nodes(attrs: &Attributes) -> Option<[Attributes; 2]> {
    if !attrs.gvr.as_ref().is_some_and(is_drain) || !attrs.subresource.is_empty() {
        return None;
    }

    let node_verb = match attrs.verb.as_str() {
        "get" | "list" | "watch" => "get",
        "create" | "update" | "patch" | "delete" => "patch",
        _ => return None,
    };
    let request = |verb: &str, resource| Attributes {
        verb: verb.to_owned(),
        gvr: Some(Gvr::new("", "v1", resource)),
        namespace: String::new(),
        name: String::new(),
        ..attrs.clone()
    };
    Some([request("list", "pods"), request(node_verb, "nodes")])
}

/// No authorizer allowed the request. The reason may be empty.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct Denied {
    pub(crate) reason: String,
}

/// Returns the reason why a request is allowed. The first authorizer with an opinion decides.
pub(crate) async fn decide(
    authorizers: &[Arc<dyn Authorizer>],
    attrs: &Attributes,
) -> Result<String, Denied> {
    let mut reasons: Vec<String> = Vec::new();
    for authorizer in authorizers {
        match authorizer.authorize(attrs).await {
            Decision::Allow(reason) => return Ok(reason),
            Decision::Deny(reason) => return Err(Denied { reason }),
            Decision::NoOpinion(reason) if reason.is_empty() => {}
            Decision::NoOpinion(reason) => reasons.push(reason),
        }
    }

    Err(Denied { reason: reasons.join("\n") })
}

/// Builds the 403 for a request that no authorizer allowed, with upstream's message.
pub fn forbidden(attrs: &Attributes, reason: &str) -> Status {
    let user = if attrs.user.name.is_empty() { ANONYMOUS } else { attrs.user.name.as_str() };
    let verb = &attrs.verb;
    let mut text = match &attrs.gvr {
        None => format!("User {user:?} cannot {verb} path {:?}", attrs.path),
        Some(gvr) => {
            let resource = match attrs.subresource.as_str() {
                "" => gvr.resource.clone(),
                subresource => format!("{}/{subresource}", gvr.resource),
            };
            let scope = match attrs.namespace.as_str() {
                "" => "at the cluster scope".to_owned(),
                namespace => format!("in the namespace {namespace:?}"),
            };
            let group = &gvr.group;
            format!(
                "User {user:?} cannot {verb} resource {resource:?} in API group {group:?} {scope}"
            )
        }
    };

    text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    if !reason.is_empty() {
        text.push_str(": ");
        text.push_str(reason);
    }

    match &attrs.gvr {
        Some(gvr) => Status::forbidden(gvr, &attrs.name, &text),
        None => Status::failure(403, "Forbidden", format!("forbidden: {text}")),
    }
}

#[cfg(test)]
#[allow(missing_docs)]
pub(crate) mod tests {
    use super::*;
    use crate::api::objects::MemoryObjects;

    pub fn user(name: &str, groups: &[&str]) -> User {
        let groups = groups.iter().map(|group| (*group).to_owned()).collect();
        User { name: name.to_owned(), groups, ..User::default() }
    }

    pub fn resource(
        verb: &str,
        group: &str,
        resource: &str,
        subresource: &str,
        namespace: &str,
        name: &str,
    ) -> Attributes {
        Attributes {
            gvr: Some(crate::object::Gvr::new(group, "v1", resource)),
            subresource: subresource.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            ..path(verb, "")
        }
    }

    pub fn path(verb: &str, path: &str) -> Attributes {
        Attributes {
            user: Arc::default(),
            verb: verb.to_owned(),
            gvr: None,
            subresource: String::new(),
            namespace: String::new(),
            name: String::new(),
            path: path.to_owned(),
            field_selector: String::new(),
            label_selector: String::new(),
        }
    }

    #[tokio::test]
    async fn masters_are_allowed_and_denials_match_upstream() {
        let objects: SharedObjects = Arc::new(MemoryObjects::default());
        let tasks = Tasks::new();
        let all = Authorization::start(&objects, Vec::new(), &tasks);
        let delete = resource("delete", "apps", "deployments", "", "ns", "web");
        let by =
            |who: User, attrs: &Attributes| Attributes { user: Arc::new(who), ..attrs.clone() };
        let root = all.authorize(&by(user("root", &[MASTERS]), &delete)).await;
        assert_eq!(root, Decision::Allow(String::new()));
        let eve = by(user("eve", &[]), &delete);
        assert_eq!(all.authorize(&eve).await, Decision::NoOpinion(String::new()));
        assert_eq!(
            forbidden(&eve, "").message,
            "deployments.apps \"web\" is forbidden: User \"eve\" cannot delete resource \
             \"deployments\" in API group \"apps\" in the namespace \"ns\""
        );
        let log = by(user("eve", &[]), &resource("get", "", "pods", "log", "", "p"));
        assert!(forbidden(&log, "RBAC: x").message.ends_with(
            "cannot get resource \"pods/log\" in API group \"\" at the cluster scope: RBAC: x"
        ));
        let metrics = by(User::default(), &path("get", "/metrics"));
        assert_eq!(
            forbidden(&metrics, "").message,
            "forbidden: User \"system:anonymous\" cannot get path \"/metrics\""
        );
        tasks.shutdown().await;
    }

    #[test]
    fn only_rights_for_the_whole_cluster_imply_those_for_a_drain() {
        let implying = |verb: &str, subresource: &str| {
            let request =
                resource(verb, "node.clusterd.io", "nodedrains", subresource, "shop", "d");
            let describe = |one: Attributes| {
                format!("{} {}{}{}", one.verb, one.gvr.unwrap().resource, one.namespace, one.name)
            };
            as_requests_for_pods_and_nodes(&request).map(|both| both.map(describe).join(", "))
        };

        assert_eq!(implying("watch", "").unwrap(), "list pods, get nodes");
        assert_eq!(implying("create", "").unwrap(), "list pods, patch nodes");
        assert_eq!(implying("patch", "status"), None);
    }

    #[test]
    fn list_by_name_is_authorized_for_that_name() {
        let mut attrs = resource("list", "", "secrets", "", "ns", "");
        assert!(with_selected_name(&attrs).is_none());
        attrs.field_selector = "metadata.name=tls".to_owned();
        assert_eq!(with_selected_name(&attrs).unwrap().name, "tls");
    }
}
