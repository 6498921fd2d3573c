//! `ctl debug`: adds an ephemeral container to a pod, starts a changed copy of it, or starts a pod on a node.

mod manifests;
mod profile;

use std::ops::ControlFlow;

use anyhow::Context as _;
use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use crate::cli::ctl::commands::attach;
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::resource::watcher::{Watcher, WatcherEvent};
use crate::cli::ctl::session::Session;
use crate::client::{Client, DeleteOptions, PatchKind, Target, WriteOptions};
use crate::model::view;
use crate::model::view::pods::ContainerState;
use crate::object::{Gvr, meta};
use crate::reconcile::Object as _;
use crate::stdx::ids;
use manifests::{ContainerFlags, CopyFlags};

const SUFFIX_LENGTH: usize = 5;

/// Arguments of `ctl debug`.
#[derive(Args, Clone, Debug)]
pub struct DebugCommand {
    /// Pod or node to debug
    #[arg(value_name = "POD | node/NAME")]
    subject: String,
    /// Name of the new container, or with --copy-to of a container to change
    #[arg(long, short = 'c', value_name = "NAME")]
    container: Option<String>,
    /// Container whose processes the ephemeral container sees
    #[arg(long, value_name = "CONTAINER", conflicts_with = "copy_to")]
    target: Option<String>,
    /// Attach to the container once it is running [default: true with -i]
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    attach: Option<bool>,
    /// Print only the container's output
    #[arg(long, short = 'q')]
    quiet: bool,
    /// Debug a copy of the pod that has this name
    #[arg(long, value_name = "NAME")]
    copy_to: Option<String>,
    /// Delete the original pod once the copy exists
    #[arg(long, requires = "copy_to")]
    replace: bool,
    #[command(flatten)]
    copy: CopyFlags,
    #[command(flatten)]
    debugger: ContainerFlags,
}

/// The container that was added or changed.
struct Debugger {
    pod: String,
    container: String,
}

impl DebugCommand {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let (type_name, name) = self.subject.split_once('/').unwrap_or(("pods", &self.subject));
        let kind = session.kind(type_name).await?;
        let subject = session.get(&session.target(kind, &session.namespace, name)).await?;

        let debugger = match (kind.qualified_name().as_str(), &self.copy_to) {
            ("node", _) => self.start_on_node(session, name).await?,
            ("pod", None) => self.add_to_pod(session, &Pod::from_value(subject)?).await?,
            ("pod", Some(copy)) => {
                self.start_copy(session, Pod::from_value(subject)?, copy).await?
            }
            _ => anyhow::bail!("only pods and nodes can be debugged, not {}", self.subject),
        };

        if self.attach.unwrap_or(self.debugger.stdin) {
            self.attach_to(session, &debugger).await?;
        }
        Ok(0)
    }

    fn inform(&self, message: &str) -> anyhow::Result<()> {
        if self.quiet { Ok(()) } else { output::print(&format!("{message}\n")) }
    }

    fn container_name(&self) -> anyhow::Result<String> {
        if let Some(name) = &self.container {
            return Ok(name.clone());
        }

        let name = format!("debugger-{}", ids::suffix(SUFFIX_LENGTH));
        self.inform(&format!("Defaulting debug container name to {name}."))?;
        Ok(name)
    }

    async fn add_to_pod(&self, session: &Session, pod: &Pod) -> anyhow::Result<Debugger> {
        self.debugger.require_image()?;
        let name = self.container_name()?;

        let existing = pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
        let mut order: Vec<&str> = existing.map(|container| container.name.as_str()).collect();
        anyhow::ensure!(
            !order.contains(&name.as_str()),
            "the pod already has a container {name:?}: attach to it, or choose another name"
        );
        order.push(&name);

        let mut container = serde_json::to_value(self.debugger.ephemeral_container(&name))?;
        if let Some(target) = &self.target {
            meta::set(&mut container, &["targetContainerName"], target.as_str());
        }

        let order: Vec<_> = order.iter().map(|name| json!({ "name": name })).collect();
        let patch = json!({"spec": {
            "$setElementOrder/ephemeralContainers": order,
            "ephemeralContainers": [container],
        }});

        let pod = pod.metadata.name.clone().unwrap_or_default();
        let target = pod_target(session, &pod).sub("ephemeralcontainers");
        session.http.patch(&target, PatchKind::Strategic, patch, &write_options()).await?;
        Ok(Debugger { pod, container: name })
    }

    async fn start_copy(
        &self,
        session: &Session,
        original: Pod,
        name: &str,
    ) -> anyhow::Result<Debugger> {
        let original_name = original.metadata.name.clone().unwrap_or_default();
        let mut copy = self.copy.copy_of(original, name)?;
        let spec = copy.spec.get_or_insert_default();

        let container = if self.container.is_some() || self.debugger.image.is_some() {
            let container = self.container_name()?;
            self.debugger.add_to_copy(spec, &container)?;
            container
        } else {
            anyhow::ensure!(
                self.copy.changes_images() && self.debugger.is_unused(),
                "pass --image for a new container, or --container to change one"
            );
            spec.containers.first().map(|first| first.name.clone()).unwrap_or_default()
        };

        create_pod(session, &copy).await?;
        if self.replace {
            let at_once = DeleteOptions { grace_period_seconds: Some(0), ..Default::default() };
            session.http.delete(&pod_target(session, &original_name), &at_once).await?;
        }
        Ok(Debugger { pod: name.to_owned(), container })
    }

    async fn start_on_node(&self, session: &Session, node: &str) -> anyhow::Result<Debugger> {
        self.debugger.require_image()?;
        anyhow::ensure!(
            self.copy_to.is_none() && self.target.is_none(),
            "--copy-to and --target apply only to pods"
        );

        let pod = format!("node-debugger-{node}-{}", ids::suffix(SUFFIX_LENGTH));
        let container = self.container.clone().unwrap_or_else(|| "debugger".to_owned());
        self.inform(&format!(
            "Creating debugging pod {pod} with container {container} on node {node}."
        ))?;

        create_pod(session, &self.debugger.node_pod(&pod, &container, node)).await?;
        Ok(Debugger { pod, container })
    }

    /// Prints the log instead if the container ends before it can be attached to.
    async fn attach_to(&self, session: &Session, debugger: &Debugger) -> anyhow::Result<()> {
        let Debugger { pod: name, container } = debugger;
        let pod = self.wait_until_started(session, debugger).await?;

        if container_state(&pod, container).is_some_and(|state| state.running.is_some()) {
            match attach::attach(session, &pod, container, self.debugger.stdin, self.quiet).await {
                Ok(()) => return Ok(()),
                Err(error) => notice!(
                    "warning: couldn't attach to pod/{name}, falling back to its log: {error}"
                ),
            }
        }

        let path = crate::client::http::object_path(&pod_target(session, name).sub("log"))?;
        let path = crate::client::http::with_query(path, &[("container", container)]);
        output::bytes(&session.bytes(&path, "*/*").await?)
    }

    async fn wait_until_started(
        &self,
        session: &Session,
        debugger: &Debugger,
    ) -> anyhow::Result<view::pods::Pod> {
        let Debugger { pod: name, container } = debugger;
        let kind = session.kind("pods").await?;
        let watcher = Watcher::for_object(session, kind, &session.namespace, name);

        let mut reported = String::new();
        watcher
            .run(|event| {
                let pod: view::pods::Pod = match event {
                    WatcherEvent::Applied(pod) => view::read(&pod),
                    WatcherEvent::Deleted(_) => anyhow::bail!("pod {name:?} was deleted"),
                    WatcherEvent::InitDone => return Ok(ControlFlow::Continue(())),
                };

                let state = container_state(&pod, container);
                if state.is_some_and(|it| it.running.is_some() || it.terminated.is_some()) {
                    return Ok(ControlFlow::Break(pod));
                }
                anyhow::ensure!(!pod.is_finished(), "pod {name:?} has ended: use --copy-to");

                // Without this, a misspelt image would look like a hang.
                let message = state.map_or("", |state| &state.waiting.message);
                if !self.quiet && !message.is_empty() && message != reported {
                    notice!("Warning: container {container}: {message}");
                    message.clone_into(&mut reported);
                }
                Ok(ControlFlow::Continue(()))
            })
            .await
    }
}

fn container_state<'a>(pod: &'a view::pods::Pod, name: &str) -> Option<&'a ContainerState> {
    let status = &pod.status;
    let lists = [
        &status.container_statuses,
        &status.init_container_statuses,
        &status.ephemeral_container_statuses,
    ];
    lists.into_iter().flatten().find(|it| it.name == name).map(|it| &it.state)
}

fn pod_target(session: &Session, name: &str) -> Target {
    Target::object(&Gvr::new("", "v1", "pods"), &session.namespace, name)
}

fn write_options() -> WriteOptions {
    WriteOptions { field_manager: "kubectl-debug".to_owned(), ..WriteOptions::default() }
}

async fn create_pod(session: &Session, pod: &Pod) -> anyhow::Result<()> {
    let pod = serde_json::to_value(pod).context("cannot encode the pod")?;
    session.http.create(&pod_target(session, ""), pod, &write_options()).await?;
    Ok(())
}
