//! Lists the objects of one stack.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::Pod;

use super::STACK_LABEL;
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::client::changes::Changes;
use crate::client::http::list_path;
use crate::client::{ListOptions, Target};
use crate::model::stack::default_namespace;
use crate::model::stack::one_off::{ONE_OFF, RUN_BY};
use crate::model::stack::pods::phase;
use crate::object::status::Status;
use crate::object::{Gvr, Value, meta, names, raw_json};
use crate::reconcile::Object;

pub(super) const WORKLOADS: [&str; 3] = ["deployments.apps", "daemonsets.apps", "jobs.batch"];
const INGRESSES: &str = "ingresses.networking.k8s.io";
/// A cluster serves these only once their definitions are installed.
pub(super) const TRAEFIK_ROUTES: [&str; 2] = ["ingressroutes.traefik.io", "middlewares.traefik.io"];
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The resources that the commands list, each with its version and kind. Discovery would take longer than
/// most of the commands themselves.
const RESOURCES: [(&str, &str, &str); 14] = [
    ("configmaps", "v1", "ConfigMap"),
    ("daemonsets.apps", "v1", "DaemonSet"),
    ("deployments.apps", "v1", "Deployment"),
    (INGRESSES, "v1", "Ingress"),
    (TRAEFIK_ROUTES[0], "v1alpha1", "IngressRoute"),
    ("jobs.batch", "v1", "Job"),
    (TRAEFIK_ROUTES[1], "v1alpha1", "Middleware"),
    ("networkpolicies.networking.k8s.io", "v1", "NetworkPolicy"),
    ("nodes", "v1", "Node"),
    ("persistentvolumeclaims", "v1", "PersistentVolumeClaim"),
    ("pods", "v1", "Pod"),
    ("secrets", "v1", "Secret"),
    ("services", "v1", "Service"),
    ("stacks.stack.clusterd.io", "v1alpha1", "Stack"),
];

pub(crate) fn parse_name(name: &str) -> Result<String> {
    match names::validate_dns_label(&name.replace('_', "-")).is_empty() {
        true => Ok(name.to_owned()),
        false => Err(anyhow!("use up to 63 lower-case letters and digits, with - or _ between")),
    }
}

pub(super) fn explicit_namespace(global: &GlobalFlags) -> Option<&str> {
    global.namespace.as_deref().filter(|namespace| !namespace.is_empty())
}

pub(crate) fn namespace_of(global: &GlobalFlags, stack: &str) -> String {
    explicit_namespace(global).map_or_else(|| default_namespace(stack), str::to_owned)
}

/// Opens a session whose requests share one connection. A command that attaches to a container should not use
/// it, because that needs a connection of its own.
pub(crate) fn open_session(global: &GlobalFlags) -> Result<Session> {
    let session = Session::open(global)?;
    session.http.share_connection_between(1);
    Ok(session)
}

fn selecting(selector: &str) -> ListOptions {
    ListOptions { label_selector: selector.to_owned(), ..ListOptions::default() }
}

async fn fetch(session: &Session, gvr: &Gvr, namespace: &str, selector: &str) -> Result<Bytes> {
    let path = list_path(&Target::all(gvr, namespace), &selecting(selector), false);
    Ok(session.bytes(&path, "application/json").await?)
}

/// Lists the objects of one type. An empty `namespace` means all.
pub(super) async fn list_of<T: Object>(
    session: &Session,
    namespace: &str,
    selector: &str,
) -> Result<Vec<T>> {
    let json = fetch(session, &T::gvr(), namespace, selector).await?;
    let items = raw_json::member(&json, "items").unwrap_or_default();
    Ok(raw_json::items(items).map(T::from_json).collect::<serde_json::Result<_>>()?)
}

/// Lists objects of several [`RESOURCES`] at the same time. An empty `namespace` means all.
pub(super) async fn list(
    session: &Session,
    resources: &[&str],
    namespace: &str,
    selector: &str,
) -> Result<Vec<Value>> {
    let mut lists = Vec::new();
    for resource in resources {
        lists.push(list_one(session, resource, namespace, selector));
    }
    Ok(try_join_all(lists).await?.into_iter().flatten().collect())
}

async fn list_one(
    session: &Session,
    resource: &str,
    namespace: &str,
    selector: &str,
) -> Result<Vec<Value>> {
    let known = RESOURCES.iter().find(|(name, _, _)| *name == resource);
    let &(_, version, kind) = known.with_context(|| format!("a stack has no {resource}"))?;
    let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
    let api_version =
        if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };

    let json = fetch(session, &Gvr::new(group, version, plural), namespace, selector).await?;
    let items = raw_json::member(&json, "items").unwrap_or(b"[]");
    let mut objects: Vec<Value> = serde_json::from_slice(items)?;
    for object in &mut objects {
        meta::set(object, &["apiVersion"], api_version.as_str());
        meta::set(object, &["kind"], kind);
    }
    Ok(objects)
}

/// For a list that only refines the result, and that the user may not be allowed to read.
pub(super) fn empty_if_unreadable<T>(list: Result<Vec<T>>) -> Vec<T> {
    list.inspect_err(|error| tracing::debug!(%error, "failed to list objects")).unwrap_or_default()
}

pub(super) fn decode<T: Object>(objects: Vec<Value>) -> Result<Vec<T>> {
    Ok(objects.into_iter().map(T::from_value).collect::<serde_json::Result<_>>()?)
}

/// A stack in a cluster.
pub(crate) struct Stack<'s> {
    pub session: &'s Session,
    pub name: &'s str,
    pub namespace: &'s str,
}

impl Stack<'_> {
    pub(super) fn selector(&self) -> String {
        format!("{STACK_LABEL}={}", self.name)
    }

    pub(super) async fn list(&self, resources: &[&str]) -> Result<Vec<Value>> {
        list(self.session, resources, self.namespace, &self.selector()).await
    }

    /// Lists the instances of the stack's services, without the pods of one-off commands.
    pub(super) async fn pods(&self) -> Result<Vec<Pod>> {
        list_of(self.session, self.namespace, &format!("{},!{ONE_OFF}", self.selector())).await
    }

    /// Lists the pods of `stack run` that have not ended.
    pub(super) async fn running_commands(&self) -> Result<Vec<Pod>> {
        let selector = format!("{},{RUN_BY}", self.selector());
        let mut pods: Vec<Pod> = list_of(self.session, self.namespace, &selector).await?;
        pods.retain(|pod| !pod.is_deleting() && matches!(phase(pod), "Pending" | "Running"));
        Ok(pods)
    }

    /// Watches the pods of the stack's namespace that have some labels.
    pub(super) async fn changes_of_pods(&self, selector: &str) -> Changes {
        let pods = Target::all(&Pod::gvr(), self.namespace);
        Changes::of(&self.session.http, &pods, &selecting(selector)).await
    }

    /// Lists the stack's Ingresses, IngressRoutes and Middlewares.
    pub(super) async fn routes(&self) -> Result<Vec<Value>> {
        let resources = [INGRESSES, TRAEFIK_ROUTES[0], TRAEFIK_ROUTES[1]];
        let lists = try_join_all(resources.map(|resource| self.list_if_readable(resource))).await?;
        Ok(lists.into_iter().flatten().collect())
    }

    /// A kind that the cluster does not serve, or that the user may not read, has no objects.
    async fn list_if_readable(&self, resource: &str) -> Result<Vec<Value>> {
        match self.list(&[resource]).await {
            Err(error) if is_forbidden(&error) => Ok(Vec::new()),
            Err(error) if error.downcast_ref().is_some_and(Status::is_not_found) => Ok(Vec::new()),
            listed => listed,
        }
    }

    pub(super) async fn target(&self, object: &Value) -> Result<Target> {
        let kind = self.session.kind_of(object).await?;
        Ok(self.session.target(kind, self.namespace, meta::name(object)))
    }

    pub(super) async fn create_namespace(&self) -> Result<()> {
        Ok(self.requests().create_namespace().await?)
    }
}

pub(super) fn is_forbidden(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Status>().is_some_and(|status| status.code == 403)
}
