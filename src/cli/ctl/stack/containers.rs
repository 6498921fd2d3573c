//! Finds the containers of a service, and opens sessions in them. `exec`, `run`, `cp` and `logs` share this.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use http::Request;
use k8s_openapi::api::core::v1::Pod;

use super::objects::{self, Stack};
use super::{SERVICE_LABEL, STACK_LABEL};
use crate::cli::ctl::output::notice;
use crate::cli::ctl::streaming::remote_command::{self, Socket, StreamOptions};
use crate::client::http::{escape, object_path};
use crate::compose::names::label_value;
use crate::model::stack::kind::{Phase, Stack as StackObject};
use crate::model::stack::one_off::is_one_off;
use crate::model::stack::{command, pods};
use crate::object::Status;
use crate::object::container_commands::{PROTOCOL, VARIABLES_HEADER, encode_variables};
use crate::reconcile::Object;

/// How long a command waits for the container that a deployment is starting.
const START_PATIENCE: Duration = Duration::from_secs(120);

/// A request for a session in the container of a service's pod.
pub(super) struct SessionRequest<'a> {
    pub pod: &'a Pod,
    pub streams: StreamOptions,
    /// Without one, the session attaches to the container before it starts.
    pub command: &'a [String],
    /// The parameters of [`crate::object::container_commands`].
    pub options: Vec<(&'static str, &'a str)>,
    pub variables: &'a [String],
}

/// Returns the instances of a service in the order in which `--index` counts them: the oldest first.
pub(super) fn instances(all: &[Pod]) -> Vec<&Pod> {
    let is_instance = |pod: &&Pod| !is_one_off(*pod) && !pod.is_deleting();
    let mut instances = Vec::from_iter(all.iter().filter(is_instance));
    instances.sort_unstable_by_key(|pod| {
        (pod.metadata.creation_timestamp.as_ref().map(|time| time.0), pod.name())
    });
    instances
}

/// Returns the instance with an index from 1. Without an index, it is the one that is best fit to serve.
pub(super) fn instance<'a>(all: &'a [Pod], service: &str, index: Option<u32>) -> Result<&'a Pod> {
    let instances = instances(all);
    let count = instances.len();
    let Some(index) = index else {
        let best = instances.into_iter().min_by_key(|pod| {
            (!pods::is_ready(pod), !pods::is_running(pod), pods::phase(pod) == "Failed")
        });
        return best.with_context(|| format!("the service {service:?} has no container"));
    };

    let found = instances.into_iter().nth((index as usize).saturating_sub(1));
    found.with_context(|| {
        format!("the service {service:?} has no container {index}, because it has only {count}")
    })
}

fn keep_newest_version(all: &mut Vec<Pod>) {
    let owner = |pod: &Pod| pod.controller().map(|owner| owner.uid.clone());
    let newest = instances(all).into_iter().rfind(|pod| pods::is_running(pod)).map(owner);
    all.retain(|pod| is_one_off(pod) || newest.as_ref().is_none_or(|newest| owner(pod) == *newest));
}

/// Returns how far the deployment in progress has come with a service, if it changes that.
fn phase_of_update(stack: &StackObject, service: &str) -> Option<Phase> {
    let progress = stack.status.deployment.as_ref()?.services.get(service)?;
    (stack.status.is_deploying() && progress.is_changed).then_some(progress.phase)
}

impl Stack<'_> {
    /// Waits until a service that is being deployed has a new container, so that a script can run a command
    /// right after `deploy --detach`. Returns whether the earlier version may run beside that.
    async fn wait_for_new_container(&self, service: &str) -> bool {
        let Ok(Some(mut object)) = self.find().await else { return false };
        let is_ready =
            |stack: &StackObject| phase_of_update(stack, service) != Some(Phase::Starting);

        if !is_ready(&object) {
            notice!("Waiting until {service} has started.");
            let waited =
                tokio::time::timeout(START_PATIENCE, self.wait_for(&object, is_ready)).await;
            let Ok(Ok(latest)) = waited else { return false };
            object = latest;
        }
        phase_of_update(&object, service) == Some(Phase::Started)
    }

    /// Lists the pods of a service's newest version, and those of its one-off commands. Fails if there are
    /// none.
    pub(super) async fn pods_of_service(&self, service: &str) -> Result<Vec<Pod>> {
        let Self { session, name, namespace } = self;
        let has_two_versions = self.wait_for_new_container(service).await;

        let selector = format!("{STACK_LABEL}={name},{SERVICE_LABEL}={}", label_value(service));
        let mut found: Vec<Pod> = objects::list_of(session, namespace, &selector).await?;
        if has_two_versions {
            keep_newest_version(&mut found);
        }

        if found.is_empty() {
            bail!(
                "the stack {name:?} has no container of a service {service:?}; see `{}`",
                command("ps", name, namespace)
            );
        }
        Ok(found)
    }

    pub(super) async fn open(&self, request: &SessionRequest<'_>) -> Result<Socket> {
        let SessionRequest { pod, streams, command, options, variables } = request;
        let container = pod.spec.as_ref().and_then(|spec| spec.containers.first());
        let container = container.context("the pod has no container")?;

        let mut query = streams.parameters(&container.name, command);
        query.extend(options);
        let query = query.iter().map(|(name, value)| format!("{name}={}", escape(value)));
        let verb = if command.is_empty() { "attach" } else { "exec" };
        let path = object_path(&pod.target().sub(verb))?;
        let head = Request::builder().uri(format!("{path}?{}", Vec::from_iter(query).join("&")));

        // A plain command also works on a node of an earlier release.
        if !command.is_empty() && options.is_empty() && variables.is_empty() {
            return remote_command::open_websocket(self.session, head, remote_command::PROTOCOL)
                .await;
        }

        let head = head.header(VARIABLES_HEADER, encode_variables(variables));
        match remote_command::open_websocket(self.session, head, PROTOCOL).await {
            Err(error) if error.downcast_ref().is_some_and(is_from_earlier_release) => bail!(
                "the node {} or a master runs a release that cannot do this; upgrade the cluster",
                pods::node(pod)
            ),
            opened => opened,
        }
    }
}

fn is_from_earlier_release(status: &Status) -> bool {
    status.message == Status::no_such_path().message || status.message.contains("subprotocol")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::stack::one_off::ONE_OFF;

    #[test]
    fn instances_are_counted_by_age_and_a_ready_one_is_preferred() {
        let pod = |name: &str, second: u32, ready: &str| {
            let created = format!("2026-01-01T00:00:0{second}Z");
            let pod = json!({"metadata": {"name": name, "creationTimestamp": created},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}});
            Pod::from_value(pod).unwrap()
        };
        let mut all = [pod("a", 3, "True"), pod("b", 2, "False"), pod("run", 1, "True")];
        all[2].metadata.labels = Some([(ONE_OFF.to_owned(), "web".to_owned())].into());

        let name = |index| instance(&all, "web", index).ok().map(Object::name);
        assert_eq!(
            [None, Some(1), Some(2), Some(3)].map(name),
            [Some("a"), Some("b"), Some("a"), None]
        );
    }
}
