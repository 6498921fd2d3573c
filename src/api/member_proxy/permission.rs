//! Decides what a user may do in a member: no more than on the hub.
//!
//! Reads are authorized as if they addressed the hub, and exec, attach and port-forward also pass the
//! hub's admission. Writes cannot be checked that way, because admission and RBAC's escalation check
//! depend on the stored objects. They are reserved for users who may do everything on the hub.

use std::sync::Arc;

use crate::api::authorize::{authorize, forbidden};
use crate::api::context::{Attributes, Incoming};
use crate::api::handlers::Request;
use crate::api::query::Query;
use crate::api::router::{self, Route};
use crate::api::state::{Api, Call};
use crate::api::{audit, custom, subresources};
use crate::object::status::{Result, Status};
use crate::object::well_known::RBAC_GROUP;
use crate::object::{Gvr, grants};
use crate::stdx::budget::GRANTEES_NAMESPACE;
use crate::stdx::encoding::percent;

/// The first segments of the non-resource paths that RBAC alone protects. Others, such as log search,
/// filter their results by the caller, who in the member is the hub.
const PLAIN_PATHS: [&str; 8] =
    ["api", "apis", "healthz", "livez", "metrics", "openapi", "readyz", "version"];

/// Converts a request for `clusters/NAME/proxy/PATH` into the request for `PATH`, if its user may send it.
pub(super) async fn authorize_inner_request(api: &Arc<Api>, outer: Incoming) -> Result<Incoming> {
    let Incoming { parts, body, query, route: outer, attributes, context } = outer;
    let path = if outer.rest.is_empty() { "/".to_owned() } else { outer.rest };
    let decoded = percent::decode(&path);
    if first_segment(&decoded) == "ui" {
        let text = "a member's dashboard is not served through the hub: use the hub's dashboard";
        return Err(Status::bad_request(text));
    }

    let named = query.selected_name();
    let route = router::route(&parts.method, &decoded, query.flag("watch"), named.as_deref());
    let attributes = Attributes {
        verb: route.verb.clone(),
        gvr: route.gvr.clone(),
        subresource: route.subresource.clone(),
        namespace: route.namespace.clone(),
        name: route.name.clone(),
        path,
        field_selector: query.get("fieldSelector").to_owned(),
        label_selector: query.get("labelSelector").to_owned(),
        user: attributes.user,
    };

    let decision = check(api, &route, &attributes, &query).await;
    audit::annotate("federation.clusterd.io/decision", || {
        if decision.is_ok() { "allow" } else { "forbid" }.to_owned()
    });
    decision?;

    let mut request = Request { parts, body: None, query, rest: String::new() };
    if let Some(pods) = route.gvr.as_ref().filter(|_| is_pod_stream(&route)) {
        let kind = custom::find_stored_kind(api, pods).await.ok_or_else(Status::no_such_path)?;
        let call = Call::new(api.clone(), kind, attributes.clone(), context.clone())?;
        subresources::admit_stream(&call, &mut request).await?;
    }

    let Request { parts, query, .. } = request;
    Ok(Incoming { parts, body, query, route, attributes, context })
}

async fn check(api: &Api, route: &Route, attributes: &Attributes, query: &Query) -> Result<()> {
    let everything = Attributes::everything(attributes.user.clone());
    if authorize(api, &everything).await.is_ok() {
        return Ok(());
    }

    if is_ambiguous(&attributes.path) {
        let text = "the path may not contain '.', '..' or empty segments, or an encoded '/' or '%'";
        return Err(Status::bad_request(text));
    }

    if attributes.path == grants::PATH && route.verb == "get" {
        for read in reads_of_grant_list(attributes, query) {
            authorize(api, &read).await?;
        }
        return Ok(());
    }

    authorize(api, attributes).await?;
    if needs_administrator(route, &attributes.path) {
        let reason = "in a member cluster, only the hub's administrators may do more than read, \
                      exec, attach and port-forward; change the object on the hub instead";
        return Err(forbidden(attributes, reason));
    }
    Ok(())
}

/// Returns the reads that a member makes for a list of grants. It makes them as the hub, not as the user.
fn reads_of_grant_list(request: &Attributes, query: &Query) -> Vec<Attributes> {
    let list = |group: &str, resource: &str, namespace: &str| Attributes {
        verb: "list".to_owned(),
        gvr: Some(Gvr::new(group, "v1", resource)),
        namespace: namespace.to_owned(),
        // The member ignores selectors here, so they must not narrow what is authorized.
        field_selector: String::new(),
        label_selector: String::new(),
        ..request.clone()
    };

    let mut reads = vec![list("", "serviceaccounts", GRANTEES_NAMESPACE)];
    if query.get(grants::WITHOUT_ROLES) != "true" {
        reads.push(list(RBAC_GROUP, "rolebindings", query.get("namespace")));
    }
    reads
}

fn first_segment(path: &str) -> &str {
    path.trim_start_matches('/').split('/').next().unwrap_or("")
}

/// Returns whether a member could resolve the path to something other than what was authorized.
fn is_ambiguous(path: &str) -> bool {
    path.contains("//")
        || path
            .split('/')
            .map(percent::decode)
            .any(|segment| matches!(segment.as_str(), "." | "..") || segment.contains(['/', '%']))
}

fn needs_administrator(route: &Route, path: &str) -> bool {
    let is_read = matches!(route.verb.as_str(), "get" | "list" | "watch");
    if route.gvr.is_none() {
        return !is_read || !PLAIN_PATHS.contains(&first_segment(path));
    }
    route.subresource == "proxy" || !(is_read || is_pod_stream(route) || is_self_review(route))
}

fn is_pod_stream(route: &Route) -> bool {
    matches!(route.subresource.as_str(), "exec" | "attach" | "portforward")
        && route.gvr.as_ref().is_some_and(|gvr| gvr.group.is_empty() && gvr.resource == "pods")
}

/// Returns whether a request asks who its user is, or what they may do.
pub(super) fn is_self_review(route: &Route) -> bool {
    route.gvr.as_ref().is_some_and(|gvr| {
        matches!(
            (gvr.group.as_str(), gvr.resource.as_str()),
            ("authentication.k8s.io", "selfsubjectreviews")
                | ("authorization.k8s.io", "selfsubjectaccessreviews" | "selfsubjectrulesreviews")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Method;

    #[test]
    fn only_reads_and_streams_are_open_to_ordinary_users() {
        for (method, path, is_reserved) in [
            (Method::GET, "/apis", false),
            (Method::GET, "/openapi/v3/api/v1", false),
            (Method::GET, "/api/v1/namespaces/a/pods", false),
            (Method::GET, "/api/v1/namespaces/a/pods/b/log", false),
            (Method::POST, "/api/v1/namespaces/a/pods/b/exec", false),
            (Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", false),
            (Method::POST, "/api/v1/namespaces/a/pods", true),
            (Method::DELETE, "/api/v1/namespaces/a/pods/b", true),
            (Method::POST, "/api/v1/namespaces/a/serviceaccounts/b/token", true),
            (Method::POST, "/apis/rbac.authorization.k8s.io/v1/namespaces/a/rolebindings", true),
            (Method::GET, "/api/v1/nodes/a/proxy/pods", true),
            (Method::GET, "/apis/federation.clusterd.io/v1alpha1/clusters/a/proxy/api", true),
            (Method::GET, "/clusterd/v1/logs/search", true),
            (Method::POST, "/version", true),
        ] {
            let route = router::route(&method, path, false, None);
            assert_eq!(needs_administrator(&route, path), is_reserved, "{method} {path}");
        }
    }

    #[test]
    fn a_list_of_grants_needs_the_rights_for_what_it_shows() {
        let reads = |query: &str| {
            let request = crate::api::authz::tests::path("get", grants::PATH);
            let reads = reads_of_grant_list(&request, &Query::parse(query)).into_iter();
            Vec::from_iter(
                reads.map(|read| format!("{}/{}", read.namespace, read.gvr.unwrap().resource)),
            )
        };

        let accounts = "clusterd-access/serviceaccounts";
        assert_eq!(reads(""), [accounts, "/rolebindings"]);
        assert_eq!(reads("namespace=shop"), [accounts, "shop/rolebindings"]);
        assert_eq!(reads("withoutRoles=true"), [accounts]);
    }

    #[test]
    fn ambiguous_paths_are_recognized() {
        assert!(!is_ambiguous("/apis/rbac.authorization.k8s.io/v1/clusterroles/system%3Anode"));
        for path in ["/api/v1%2Fsecrets", "/api//v1", "/api/v1/a/%2e%2E/b", "/api/v1/a/%2561"] {
            assert!(is_ambiguous(path), "{path}");
        }
    }
}
