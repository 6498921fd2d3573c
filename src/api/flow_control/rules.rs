//! Matches requests against the rules of a FlowSchema.

use crate::api::router::Route;
use crate::client::User;
use crate::object::{Gvr, Value, meta};

/// One item of a FlowSchema's `spec.rules`.
pub(super) struct Rule {
    subjects: Vec<Subject>,
    resources: Vec<ResourceRule>,
    /// The verbs and the URLs of each non-resource rule.
    paths: Vec<(Names, Names)>,
}

enum Subject {
    Anybody,
    User(String),
    /// The service accounts of a namespace.
    UserPrefix(String),
    Group(String),
}

struct ResourceRule {
    verbs: Names,
    groups: Names,
    resources: Names,
    namespaces: Names,
    cluster_scope: bool,
}

/// A list of names, in which `*` matches everything.
struct Names(Vec<String>);

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

impl Names {
    fn parse(list: &Value) -> Self {
        Self(items(list).iter().filter_map(Value::as_str).map(str::to_owned).collect())
    }

    fn any(&self, matches: impl Fn(&str) -> bool) -> bool {
        self.0.iter().any(|name| name == "*" || matches(name))
    }

    fn contains(&self, wanted: &str) -> bool {
        self.any(|name| name == wanted)
    }
}

impl Subject {
    fn parse(subject: &Value) -> Self {
        let text = |member: &str, field: &str| meta::text(subject, &[member, field]);
        match (meta::text(subject, &["kind"]), text("user", "name"), text("group", "name")) {
            ("User", "*", _) | ("Group", _, "*") => Self::Anybody,
            ("User", name, _) => Self::User(name.to_owned()),
            ("Group", _, name) => Self::Group(name.to_owned()),
            _ => {
                let namespace = text("serviceAccount", "namespace");
                let prefix = format!("system:serviceaccount:{namespace}:");
                match text("serviceAccount", "name") {
                    "*" => Self::UserPrefix(prefix),
                    name => Self::User(prefix + name),
                }
            }
        }
    }

    fn matches(&self, user: &User) -> bool {
        match self {
            Self::Anybody => true,
            Self::User(name) => user.name == *name,
            Self::UserPrefix(prefix) => user.name.starts_with(prefix.as_str()),
            Self::Group(name) => user.groups.contains(name),
        }
    }
}

impl ResourceRule {
    fn parse(rule: &Value) -> Self {
        Self {
            verbs: Names::parse(&rule["verbs"]),
            groups: Names::parse(&rule["apiGroups"]),
            resources: Names::parse(&rule["resources"]),
            namespaces: Names::parse(&rule["namespaces"]),
            cluster_scope: rule["clusterScope"] == true,
        }
    }

    fn matches(&self, route: &Route, gvr: &Gvr) -> bool {
        let wanted = (gvr.resource.as_str(), route.subresource.as_str());
        self.verbs.contains(&route.verb)
            && self.groups.contains(&gvr.group)
            && self.resources.any(|name| name.split_once('/').unwrap_or((name, "")) == wanted)
            && match route.namespace.as_str() {
                "" => self.cluster_scope,
                namespace => self.namespaces.contains(namespace),
            }
    }
}

/// As upstream, a URL also matches the paths below it, with or without a trailing `/*`.
fn url_matches(url: &str, path: &str) -> bool {
    let prefix = url.trim_end_matches('*');
    let is_below = |rest: &str| prefix.ends_with('/') || rest.starts_with('/');
    url == path || path.strip_prefix(prefix).is_some_and(is_below)
}

impl Rule {
    /// Parses the rules of a FlowSchema.
    pub(super) fn parse_all(schema: &Value) -> Vec<Self> {
        items(&schema["spec"]["rules"]).iter().map(Self::parse).collect()
    }

    fn parse(rule: &Value) -> Self {
        let path_rule =
            |rule: &Value| (Names::parse(&rule["verbs"]), Names::parse(&rule["nonResourceURLs"]));
        Self {
            subjects: items(&rule["subjects"]).iter().map(Subject::parse).collect(),
            resources: items(&rule["resourceRules"]).iter().map(ResourceRule::parse).collect(),
            paths: items(&rule["nonResourceRules"]).iter().map(path_rule).collect(),
        }
    }

    pub(super) fn matches(&self, user: &User, route: &Route, path: &str) -> bool {
        self.subjects.iter().any(|subject| subject.matches(user))
            && match &route.gvr {
                Some(gvr) => self.resources.iter().any(|rule| rule.matches(route, gvr)),
                None => self.paths.iter().any(|(verbs, urls)| {
                    verbs.contains(&route.verb) && urls.any(|url| url_matches(url, path))
                }),
            }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::router::route;

    #[test]
    fn every_field_of_a_rule_narrows_it() {
        let rule = Rule::parse(&json!({
            "subjects": [
                {"kind": "User", "user": {"name": "alice"}},
                {"kind": "ServiceAccount", "serviceAccount": {"namespace": "a", "name": "*"}},
                {"kind": "ServiceAccount", "serviceAccount": {"namespace": "b", "name": "one"}}],
            "resourceRules": [
                {"verbs": ["get"], "apiGroups": [""], "resources": ["pods/log", "secrets"],
                    "namespaces": ["a"]},
                {"verbs": ["list"], "apiGroups": ["apps"], "resources": ["*"], "clusterScope": true}],
            "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/metrics", "/debug/*"]}],
        }));
        for (name, path, expected) in [
            ("alice", "/api/v1/namespaces/a/pods/p/log", true),
            ("alice", "/api/v1/namespaces/a/pods/p", false),
            ("alice", "/api/v1/namespaces/b/pods/p/log", false),
            ("alice", "/api/v1/namespaces/a/secrets/s", true),
            ("alice", "/api/v1/namespaces/a/secrets", false),
            ("alice", "/apis/other/v1/namespaces/a/secrets/s", false),
            ("alice", "/apis/apps/v1/deployments", true),
            ("alice", "/apis/apps/v1/namespaces/a/deployments", false),
            ("alice", "/metrics/slis", true),
            ("alice", "/metricsx", false),
            ("alice", "/debug/a", true),
            ("alice", "/debug", false),
            ("bob", "/metrics", false),
            ("system:serviceaccount:a:any", "/metrics", true),
            ("system:serviceaccount:ab:any", "/metrics", false),
            ("system:serviceaccount:b:one", "/metrics", true),
            ("system:serviceaccount:b:two", "/metrics", false),
        ] {
            let user = User { name: name.to_owned(), ..User::default() };
            let route = route(&http::Method::GET, path, false, None);
            assert_eq!(rule.matches(&user, &route, path), expected, "{name} {path}");
        }
    }
}
