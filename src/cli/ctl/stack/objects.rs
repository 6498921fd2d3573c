//! Lists the objects of one stack.

use std::time::Duration;

use anyhow::{Result, anyhow};
use k8s_openapi::api::core::v1::Pod;

use super::STACK_LABEL;
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::client::{ListOptions, Target};
use crate::model::stack::default_namespace;
use crate::model::stack::one_off::{ONE_OFF, RUN_BY};
use crate::model::stack::pods::phase;
use crate::object::status::Status;
use crate::object::{Value, meta, names};
use crate::reconcile::Object;

pub(super) const WORKLOADS: [&str; 3] = ["deployments.apps", "daemonsets.apps", "jobs.batch"];
const INGRESSES: &str = "ingresses.networking.k8s.io";
/// A cluster serves these only once their definitions are installed.
pub(super) const TRAEFIK_ROUTES: [&str; 2] = ["ingressroutes.traefik.io", "middlewares.traefik.io"];
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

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

/// Lists objects of several resources. An empty `namespace` means all.
pub(super) async fn list(
    session: &Session,
    resources: &[&str],
    namespace: &str,
    selector: &str,
) -> Result<Vec<Value>> {
    let options = ListOptions { label_selector: selector.to_owned(), ..ListOptions::default() };
    let mut found = Vec::new();
    for resource in resources {
        let kind = session.kind(resource).await?;
        found.extend(session.list(kind, &session.target(kind, namespace, ""), &options).await?.0);
    }
    Ok(found)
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
        let selector = format!("{},!{ONE_OFF}", self.selector());
        decode(list(self.session, &["pods"], self.namespace, &selector).await?)
    }

    /// Lists the pods of `stack run` that have not ended.
    pub(super) async fn running_commands(&self) -> Result<Vec<Pod>> {
        let selector = format!("{},{RUN_BY}", self.selector());
        let mut pods: Vec<Pod> =
            decode(list(self.session, &["pods"], self.namespace, &selector).await?)?;
        pods.retain(|pod| !pod.is_deleting() && matches!(phase(pod), "Pending" | "Running"));
        Ok(pods)
    }

    /// Lists the stack's Ingresses, IngressRoutes and Middlewares. A user who may not read a kind has none of
    /// it.
    pub(super) async fn routes(&self) -> Result<Vec<Value>> {
        let mut found = Vec::new();
        for resource in [&[INGRESSES][..], &TRAEFIK_ROUTES[..]].concat() {
            if self.session.kind(resource).await.is_err() {
                continue;
            }

            match self.list(&[resource]).await {
                Err(error) if is_forbidden(&error) => {}
                listed => found.extend(listed?),
            }
        }
        Ok(found)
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
