//! The RBAC authorizer. Permissions are additive: it allows or has no opinion, and never denies.

pub(crate) mod aggregation;
pub(crate) mod escalation;
pub(crate) mod index;
pub(crate) mod rule;

use std::sync::Arc;

use arc_swap::ArcSwap;
use async_trait::async_trait;
use futures::StreamExt;
use futures::stream;
use tokio_util::sync::CancellationToken;

use self::index::{Index, Source, State};
use self::rule::Rule;
use super::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::api::objects::{Change, SharedObjects};
use crate::client::User;
use crate::interfaces::service::{Namespaces, Permission};
use crate::object::Gvr;
use crate::stdx::tasks::{RESTART, Tasks};

/// The maximum number of role and binding events applied before the RBAC index is rebuilt.
const CHANGES_PER_INDEX_MAX: usize = 256;

/// Authorizes requests from roles and bindings.
#[derive(Default)]
pub(crate) struct Rbac {
    index: ArcSwap<Index>,
}

impl Rbac {
    /// Builds the index once from the current objects.
    pub fn load(objects: &SharedObjects) -> Self {
        let mut state = State::default();
        for source in Source::ALL {
            let all = objects.list(source.resource(), index::GROUP, "");
            state.apply(source, Change::Reset(all));
        }
        Self { index: ArcSwap::from_pointee(state.compile()) }
    }

    /// Builds the index and starts a task that keeps it up to date.
    pub fn start(objects: &SharedObjects, tasks: &Tasks) -> Arc<Self> {
        let this = Arc::new(Self::load(objects));
        let rbac = this.clone();
        let objects = objects.clone();
        tasks.spawn("rbac-index", RESTART, move |stop| {
            rbac.clone().keep_indexed(objects.clone(), stop)
        });
        this
    }

    async fn keep_indexed(
        self: Arc<Self>,
        objects: SharedObjects,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let streams = Source::ALL.map(|source| {
            let changes = objects.follow(source.resource(), index::GROUP);
            changes.map(move |change| (source, change)).boxed()
        });
        let mut changes = stream::select_all(streams).ready_chunks(CHANGES_PER_INDEX_MAX);
        let mut state = State::default();
        let mut synced = Vec::new();

        loop {
            let batch = tokio::select! {
                batch = changes.next() => batch,
                () = stop.cancelled() => return Ok(()),
            };
            let Some(batch) = batch else { anyhow::bail!("the RBAC watches ended") };

            for (source, change) in batch {
                if !synced.contains(&source) {
                    synced.push(source);
                }
                state.apply(source, change);
            }

            // Publish the index only after all four RBAC resources have synced. A partial index would
            // deny permitted requests.
            if synced.len() == Source::ALL.len() {
                self.index.store(Arc::new(state.compile()));
            }
        }
    }

    /// Returns the current index.
    pub fn index(&self) -> Arc<Index> {
        self.index.load_full()
    }

    /// Returns all rules that a user has in a namespace, and the errors from resolving roles.
    pub(crate) fn rules_for(&self, user: &User, namespace: &str) -> (Vec<Rule>, Vec<String>) {
        let mut rules = Vec::new();
        let mut errors = Vec::new();
        let mut listed = std::collections::HashSet::new();

        for grant in self.index.load().grants(user, namespace) {
            match &grant.rules {
                // Many small bindings of one large role would otherwise each copy it.
                Ok(more) if !listed.insert(more.as_ptr()) => {}
                Ok(more) => rules.extend(more.iter().cloned()),
                Err(error) if !errors.contains(error) => errors.push(error.clone()),
                Err(_) => {}
            }
        }

        (rules, errors)
    }

    /// Returns the namespaces in which a user has a permission. Rules for named objects do not count.
    pub(crate) fn namespaces_with(&self, user: &User, permission: Permission) -> Namespaces {
        let request = Attributes {
            user: Arc::default(),
            verb: permission.verb.to_owned(),
            gvr: Some(Gvr::new(permission.group, "v1", permission.resource)),
            subresource: permission.subresource.to_owned(),
            namespace: String::new(),
            name: String::new(),
            path: String::new(),
            field_selector: String::new(),
            label_selector: String::new(),
        };

        let index = self.index();
        let is_allowed_in = |namespace: &str| {
            let mut roles = index.grants(user, namespace).filter_map(|it| it.rules.as_ref().ok());
            roles.any(|rules| rules.iter().any(|rule| rule.allows(&request)))
        };

        if is_allowed_in("") {
            return Namespaces::All;
        }
        let allowed = index.namespaces().filter(|namespace| is_allowed_in(namespace));
        Namespaces::Only(allowed.map(str::to_owned).collect())
    }
}

/// Formats several errors as Go's aggregate error does.
fn join_errors(errors: &[String]) -> String {
    match errors {
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    }
}

#[async_trait]
impl Authorizer for Rbac {
    async fn authorize(&self, attrs: &Attributes) -> Decision {
        let index = self.index.load();
        let mut errors = Vec::new();
        for grant in index.grants(&attrs.user, &attrs.namespace) {
            match &grant.rules {
                Ok(rules) if rules.iter().any(|rule| rule.allows(attrs)) => {
                    return Decision::Allow(format!("RBAC: allowed by {}", grant.reason));
                }
                Err(error) if !errors.contains(error) => errors.push(error.clone()),
                _ => {}
            }
        }

        if errors.is_empty() {
            return Decision::NoOpinion(String::new());
        }
        Decision::NoOpinion(format!("RBAC: {}", join_errors(&errors)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::authz::tests::{path, resource, user};
    use crate::api::objects::MemoryObjects;
    use serde_json::{Value, json};

    fn binding(kind: &str, role: (&str, &str), name: &str, subject: Value) -> Value {
        let namespace = if kind == "RoleBinding" { "ns" } else { "" };
        json!({"kind": kind, "metadata": {"name": name, "namespace": namespace},
            "roleRef": {"apiGroup": index::GROUP, "kind": role.0, "name": role.1},
            "subjects": [subject]})
    }

    fn fixture_objects() -> MemoryObjects {
        let reader = json!([{"apiGroups": [""], "resources": ["pods", "pods/log"],
            "verbs": ["get", "list"]}, {"nonResourceURLs": ["/logs/*"], "verbs": ["get"]}]);
        let one_map = json!([{"apiGroups": [""], "resources": ["configmaps"],
            "resourceNames": ["only"], "verbs": ["update"]}]);
        let group = |name: &str| json!({"kind": "Group", "name": name});
        let sa = json!({"kind": "ServiceAccount", "name": "sa"});
        MemoryObjects::with([
            (
                "clusterroles",
                index::GROUP,
                json!({"metadata": {"name": "reader"}, "rules": reader}),
            ),
            (
                "roles",
                index::GROUP,
                json!({"metadata": {"name": "map", "namespace": "ns"}, "rules": one_map}),
            ),
            (
                "clusterrolebindings",
                index::GROUP,
                binding("ClusterRoleBinding", ("ClusterRole", "reader"), "crb", group("readers")),
            ),
            (
                "rolebindings",
                index::GROUP,
                binding("RoleBinding", ("ClusterRole", "reader"), "rb", sa.clone()),
            ),
            ("rolebindings", index::GROUP, binding("RoleBinding", ("Role", "map"), "map", sa)),
            (
                "rolebindings",
                index::GROUP,
                binding("RoleBinding", ("Role", "gone"), "broken", group("lost")),
            ),
        ])
    }

    #[tokio::test]
    async fn decisions_and_reasons_match_upstream() {
        let objects: SharedObjects = Arc::new(fixture_objects());
        let rbac = Rbac::load(&objects);
        let reader = user("ada", &["readers"]);
        let sa = user("system:serviceaccount:ns:sa", &[]);
        let by_crb = "RBAC: allowed by ClusterRoleBinding \"crb\" of ClusterRole \"reader\" to \
                      Group \"readers\"";
        let by_rb = "RBAC: allowed by RoleBinding \"rb/ns\" of ClusterRole \"reader\" to \
                     ServiceAccount \"sa/ns\"";
        let by_map = "RBAC: allowed by RoleBinding \"map/ns\" of Role \"map\" to ServiceAccount \
                      \"sa/ns\"";
        for (who, attrs, allowed_by) in [
            (&reader, resource("get", "", "pods", "", "any", "p"), Some(by_crb)),
            (&reader, resource("get", "", "pods", "log", "any", "p"), Some(by_crb)),
            (&reader, resource("list", "", "pods", "", "", ""), Some(by_crb)),
            (&reader, resource("delete", "", "pods", "", "any", "p"), None),
            (&reader, resource("get", "", "pods", "exec", "any", "p"), None),
            (&reader, resource("get", "metrics.k8s.io", "pods", "", "any", "p"), None),
            (&reader, path("get", "/logs/x"), Some(by_crb)),
            (&reader, path("get", "/metrics"), None),
            (&sa, resource("get", "", "pods", "", "ns", "p"), Some(by_rb)),
            (&sa, resource("get", "", "pods", "", "other", "p"), None),
            (&sa, resource("list", "", "pods", "", "", ""), None),
            (&sa, path("get", "/logs/x"), None),
            (&sa, resource("update", "", "configmaps", "", "ns", "only"), Some(by_map)),
            (&sa, resource("update", "", "configmaps", "", "ns", "more"), None),
            (&sa, resource("create", "", "configmaps", "", "ns", ""), None),
            (&user("sa", &[]), resource("get", "", "pods", "", "ns", "p"), None),
        ] {
            let attrs = Attributes { user: Arc::new(who.clone()), ..attrs };
            let expected = match allowed_by {
                Some(reason) => Decision::Allow(reason.to_owned()),
                None => Decision::NoOpinion(String::new()),
            };
            assert_eq!(rbac.authorize(&attrs).await, expected, "{attrs:?}");
        }
        let lost = Attributes {
            user: Arc::new(user("x", &["lost"])),
            ..resource("get", "", "pods", "", "ns", "p")
        };
        let reason = "RBAC: role.rbac.authorization.k8s.io \"gone\" not found";
        assert_eq!(rbac.authorize(&lost).await, Decision::NoOpinion(reason.to_owned()));
    }

    #[test]
    fn a_permission_is_cluster_wide_or_limited_to_the_bound_namespaces() {
        let objects: SharedObjects = Arc::new(fixture_objects());
        let rbac = Rbac::load(&objects);
        let (reader, sa) = (user("ada", &["readers"]), user("system:serviceaccount:ns:sa", &[]));
        assert_eq!(rbac.namespaces_with(&reader, Permission::LIST_PODS), Namespaces::All);
        let own = Namespaces::Only(["ns".to_owned()].into());
        assert_eq!(rbac.namespaces_with(&sa, Permission::GET_POD_LOGS), own);
        assert!(rbac.namespaces_with(&reader, Permission::LIST_EVENTS).is_empty());
        let named = Permission { verb: "update", resource: "configmaps", ..Permission::LIST_PODS };
        assert!(rbac.namespaces_with(&sa, named).is_empty());
    }

    #[tokio::test]
    async fn index_tracks_created_and_deleted_bindings() {
        let memory = Arc::new(fixture_objects());
        let shared: SharedObjects = memory.clone();
        let tasks = Tasks::new();
        let rbac = Rbac::start(&shared, &tasks);
        let request = |name: &str| Attributes {
            user: Arc::new(user(name, &[])),
            ..resource("get", "", "pods", "", "a", "p")
        };
        let wait_until = async |allowed: bool| {
            while matches!(rbac.authorize(&request("eve")).await, Decision::Allow(_)) != allowed {
                tokio::task::yield_now().await;
            }
        };
        let role = ("ClusterRole", "reader");
        let subject = json!({"kind": "User", "name": "eve"});
        let new = binding("ClusterRoleBinding", role, "new", subject);
        memory.put("clusterrolebindings", index::GROUP, new);
        wait_until(true).await;
        memory.remove("clusterrolebindings", index::GROUP, "", "new");
        wait_until(false).await;
        tasks.shutdown().await;
    }
}
