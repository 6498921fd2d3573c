//! Finds what this release closes in a cluster that release 0.4.0 has run. It only reads.
//!
//! `upgrade check` prints the result before the upgrade, and the first new leader stores it.

mod access;
mod ports;
mod routes;
mod stacks;

use crate::client::{Client, ListOptions, Target};
use crate::model::closings::Closing;
use crate::object::status::{Result, Status};
use crate::object::{Gvr, Value, meta};
use crate::stdx::tasks::blocking::spawn_blocking;

/// The kinds that are examined, each with its API version and its resource.
const KINDS: [[&str; 3]; 17] = [
    ["Namespace", "v1", "namespaces"],
    ["Node", "v1", "nodes"],
    ["Service", "v1", "services"],
    ["ServiceAccount", "v1", "serviceaccounts"],
    ["Deployment", "apps/v1", "deployments"],
    ["DaemonSet", "apps/v1", "daemonsets"],
    ["Job", "batch/v1", "jobs"],
    ["Ingress", "networking.k8s.io/v1", "ingresses"],
    ["IngressClass", "networking.k8s.io/v1", "ingressclasses"],
    ["NetworkPolicy", "networking.k8s.io/v1", "networkpolicies"],
    ["RoleBinding", "rbac.authorization.k8s.io/v1", "rolebindings"],
    ["IngressRoute", "traefik.io/v1alpha1", "ingressroutes"],
    ["Middleware", "traefik.io/v1alpha1", "middlewares"],
    ["ServiceMonitor", "monitoring.coreos.com/v1", "servicemonitors"],
    ["PodMonitor", "monitoring.coreos.com/v1", "podmonitors"],
    ["PrometheusRule", "monitoring.coreos.com/v1", "prometheusrules"],
    ["Pod", "v1", "pods"],
];

/// The cluster's objects, each with its `kind`.
#[derive(Default)]
struct Objects(Vec<Value>);

impl Objects {
    async fn read(client: &dyn Client) -> Result<Self> {
        let mut objects = Self::default();
        for [kind, api_version, resource] in KINDS {
            let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
            let target = Target::all(&Gvr::new(group, version, resource), "");
            let listed = match client.list(&target, &ListOptions::default()).await {
                Err(status) if status.is_not_found() => continue,
                listed => listed?,
            };

            for json in listed.items {
                let mut object: Value = serde_json::from_slice(&json).map_err(Status::internal)?;
                object["apiVersion"] = api_version.into();
                object["kind"] = kind.into();
                objects.0.push(object);
            }
        }
        Ok(objects)
    }

    fn of<'a>(&'a self, kinds: &'a [&str]) -> impl Iterator<Item = &'a Value> {
        self.0.iter().filter(|object| kinds.iter().any(|kind| object["kind"] == *kind))
    }

    fn find(&self, kind: &str, namespace: &str, name: &str) -> Option<&Value> {
        self.0.iter().find(|object| {
            object["kind"] == kind
                && meta::namespace(object) == namespace
                && meta::name(object) == name
        })
    }
}

/// Returns what closes in the cluster, and on this host.
pub(crate) async fn survey(client: &dyn Client) -> anyhow::Result<Vec<Closing>> {
    let objects = Objects::read(client).await?;

    Ok(spawn_blocking(move || {
        [stacks::find, ports::find, routes::find, access::find].map(|find| find(&objects)).concat()
    })
    .await?)
}

fn annotation<'a>(object: &'a Value, key: &str) -> &'a str {
    meta::text(object, &["metadata", "annotations", key])
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a name such as `Ingress shop/web`.
fn describe(object: &Value) -> String {
    format!("{} {}/{}", meta::text(object, &["kind"]), meta::namespace(object), meta::name(object))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::annotations::{ACCESS_UNCONFINED, SERVICE_LABEL, STACK_LABEL};

    fn object(kind: &str, namespace: &str, name: &str, rest: Value) -> Value {
        let mut object = rest;
        object["kind"] = kind.into();
        object["metadata"]["namespace"] = namespace.into();
        object["metadata"]["name"] = name.into();
        object
    }

    #[test]
    fn a_stack_is_listed_once_with_its_services() {
        let workload = |name: &str| {
            let labels = json!({STACK_LABEL: "shop", SERVICE_LABEL: name});
            object("Deployment", "shop", name, json!({"metadata": {"labels": labels}}))
        };
        let plain = object("Deployment", "default", "plain", json!({}));

        let found = stacks::find(&Objects(vec![workload("db"), workload("web"), plain]));
        assert_eq!(found.len(), 1);
        assert!(found[0].what.contains("shop (db, web)"), "{found:?}");
    }

    #[test]
    fn a_grant_is_listed_only_if_it_would_lose_its_writes() {
        for (role, annotations, expected) in [
            ("edit", json!({}), 1),
            ("view", json!({}), 0),
            ("edit", json!({ACCESS_UNCONFINED: "true"}), 0),
        ] {
            let account = json!({"metadata": {"annotations": annotations}});
            let binding = json!({"roleRef": {"name": role}});
            let objects = Objects(vec![
                object("Namespace", "", "shop", json!({})),
                object("ServiceAccount", "clusterd-access", "shop.ci", account),
                object("RoleBinding", "shop", "clusterd-access:ci", binding),
            ]);
            assert_eq!(access::find(&objects).len(), expected, "{role}");
        }
    }
}
