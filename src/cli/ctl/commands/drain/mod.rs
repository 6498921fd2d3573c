//! `ctl drain`: cordons nodes, submits a NodeDrain for each, and shows their progress.
//!
//! The cluster does the work (`controllers::node_drain`), so the command may end at any time.

mod report;

use std::time::Duration;

use clap::Args;
use serde_json::json;

use self::report::Report;
use crate::cli::ctl::commands::cordon::{self, NodeSelection};
use crate::cli::ctl::errors::EXIT_FAILURE;
use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::ObjectInfo;
use crate::cli::ctl::resource::mutation::{DryRun, MutationFlags};
use crate::cli::ctl::session::Session;
use crate::cli::ctl::volumes::follow::{Followed, follow};
use crate::cli::ctl::volumes::objects::manifest;
use crate::cli::ctl::volumes::operations::EXIT_INTERRUPTED;
use crate::client::{Client, DeleteOptions, Target, WriteOptions};
use crate::model::node_drain::{DrainPhase, DrainSpec, NodeDrain, PodState, Preview, VolumeState};
use crate::reconcile::Object;
use crate::stdx::encoding::duration;

/// How long after `--timeout` the command still waits for the cluster to report that timeout.
const TIMEOUT_SLACK: Duration = Duration::from_secs(10);

/// Arguments of `ctl drain`.
#[derive(Args, Clone, Debug)]
pub struct Drain {
    #[command(flatten)]
    nodes: NodeSelection,
    /// Also evict pods that have no controller
    #[arg(long)]
    force: bool,
    /// Skip DaemonSet pods instead of failing
    #[arg(long)]
    ignore_daemonsets: bool,
    /// Also evict pods with emptyDir volumes, whose data is lost
    #[arg(long)]
    delete_emptydir_data: bool,
    /// Termination grace period in seconds; -1 uses each pod's default
    #[arg(long, default_value_t = -1, allow_hyphen_values = true)]
    grace_period: i64,
    /// Maximum time to wait; 0 waits forever
    #[arg(long, default_value = "0s", value_parser = duration::parse_flag)]
    timeout: Duration,
    /// Evict only pods that match this label selector
    #[arg(long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pod_selector: String,
    /// Delete pods instead of evicting them, bypassing PodDisruptionBudgets
    #[arg(long)]
    disable_eviction: bool,
    /// Move local-path volumes to other nodes first; this restarts their pods, bypassing
    /// PodDisruptionBudgets
    #[arg(long)]
    move_volumes: bool,
    /// Preview the drain without changing anything
    #[arg(long, value_enum, default_value = "none", hide_default_value = true)]
    #[arg(num_args = 0..=1, default_missing_value = "client")]
    dry_run: DryRun,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the server does not serve NodeDrains; upgrade every master to this release of clusterd, or use \
     `kubectl drain`"
)]
struct Unsupported;

impl Followed for NodeDrain {
    fn is_finished(&self) -> bool {
        self.status.phase.is_finished()
    }

    fn fail(&mut self, message: String) {
        self.status.phase = DrainPhase::Cancelled;
        self.status.message = message;
    }
}

impl Drain {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let mut drains = Vec::new();
        let result = tokio::select! {
            result = self.drain_nodes(session, &mut drains) => result,
            Ok(()) = tokio::signal::ctrl_c() => Ok(EXIT_INTERRUPTED),
        };

        if self.dry_run == DryRun::None {
            if let Some(advice) = cancel_advice(&drains) {
                notice!("\n{advice}");
            }
            return result;
        }

        // The cluster deletes a preview by itself after a while, so a failure here loses nothing.
        for preview in &drains {
            session.http.delete(&preview.target(), &DeleteOptions::default()).await.ok();
        }
        result
    }

    fn spec(&self, node: &str, after: Option<&NodeDrain>) -> DrainSpec {
        let seconds = u32::try_from(self.timeout.as_nanos().div_ceil(1_000_000_000));
        DrainSpec {
            node: node.to_owned(),
            force: self.force,
            ignore_daemon_sets: self.ignore_daemonsets,
            delete_empty_dir_data: self.delete_emptydir_data,
            grace_period_seconds: (self.grace_period >= 0).then_some(self.grace_period),
            timeout_seconds: seconds.ok().filter(|seconds| *seconds > 0),
            pod_selector: self.pod_selector.clone(),
            disable_eviction: self.disable_eviction,
            move_volumes: self.move_volumes,
            preview: match self.dry_run {
                DryRun::None => None,
                DryRun::Client => Some(Preview::Plan),
                DryRun::Server => Some(Preview::DryRun),
            },
            after: after.map(|earlier| earlier.name().to_owned()),
            ..DrainSpec::default()
        }
    }

    async fn drain_nodes(
        &self,
        session: &Session,
        drains: &mut Vec<NodeDrain>,
    ) -> anyhow::Result<i32> {
        let mutation = MutationFlags { dry_run: self.dry_run, ..MutationFlags::default() };
        let nodes = self.nodes.find(session).await?;

        // No node stays cordoned for a drain that the server refuses.
        if let Some(node) = nodes.first() {
            let trial = WriteOptions { dry_run: true, ..WriteOptions::default() };
            submit(&session.http, self.spec(&node.name, None), &trial).await?;
        }

        // All nodes are cordoned first, so that no pod moves to a node that is drained next.
        for node in &nodes {
            cordon::set_unschedulable(session, node, &mutation, true).await?;
        }
        for node in &nodes {
            let spec = self.spec(&node.name, drains.last());
            drains.push(submit(&session.http, spec, &WriteOptions::default()).await?);
        }

        let mut pending = Vec::new();
        for (node, drain) in nodes.iter().zip(drains) {
            let errors = self.wait(session, drain).await?;
            if errors.is_empty() {
                mutation.print_result(node.kind, &node.object, "drained")?;
            } else {
                report_failure(drain, &errors);
                pending.push(PendingNode { node, errors });
            }
        }
        if pending.is_empty() {
            return Ok(0);
        }

        notice!("There are pending nodes to be drained:");
        pending.iter().for_each(|pending| notice!(" {}", pending.node.name));
        pending.iter().flat_map(|pending| &pending.errors).for_each(|error| notice!("{error}"));
        Ok(EXIT_FAILURE)
    }

    /// Shows the progress of a drain until it ends, and returns its errors.
    async fn wait(&self, session: &Session, drain: &mut NodeDrain) -> anyhow::Result<Vec<String>> {
        let mut report = Report::new(self.dry_run);
        let following = follow(&session.http, std::slice::from_mut(drain), &mut report);

        // The cluster enforces the timeout, but not while it has no leader or the drain is stopped.
        let limit = match self.timeout {
            Duration::ZERO => Duration::MAX,
            timeout => timeout.saturating_add(TIMEOUT_SLACK),
        };
        let Ok(followed) = tokio::time::timeout(limit, following).await else {
            return Ok(vec![format!("global timeout reached: {}", duration::format(self.timeout))]);
        };
        followed?;
        report.finish()?;

        Ok(match drain.status.phase {
            DrainPhase::Succeeded => Vec::new(),
            _ if drain.status.errors.is_empty() => vec![drain.status.message.clone()],
            _ => drain.status.errors.clone(),
        })
    }
}

/// A node whose drain has not succeeded.
struct PendingNode<'a> {
    node: &'a ObjectInfo<'a>,
    errors: Vec<String>,
}

async fn submit(
    client: &dyn Client,
    spec: DrainSpec,
    options: &WriteOptions,
) -> anyhow::Result<NodeDrain> {
    let mut body = manifest(&NodeDrain { spec, ..NodeDrain::default() });
    body["metadata"] = json!({"generateName": "drain-"});

    match client.create(&Target::all(&NodeDrain::gvr(), ""), body, options).await {
        Err(status) if status.is_not_found() => Err(Unsupported.into()),
        created => Ok(NodeDrain::from_value(created?)?),
    }
}

fn report_failure(drain: &NodeDrain, errors: &[String]) {
    let node = &drain.spec.node;
    // Kubernetes formats its aggregate errors like this.
    let error = match errors {
        [only] => only.clone(),
        all => format!("[{}]", all.join(", ")),
    };

    let pending: Vec<_> = drain.status.pods.iter().filter(|pod| pod.is_pending()).collect();
    if pending.iter().any(|pod| pod.state != PodState::Waiting) {
        notice!("There are pending pods in node {node:?} when an error occurred: {error}");
        pending.iter().for_each(|pod| notice!("pod/{}", pod.name));
    }
    notice!("error: unable to drain node {node:?} due to error: {error}, continuing command...");
}

/// Says which drains and moves outlive the command.
fn cancel_advice(drains: &[NodeDrain]) -> Option<String> {
    let has_work = |drain: &&NodeDrain| {
        let mut volumes = drain.status.volumes.iter();
        match drain.status.phase {
            // A move goes on after a timeout.
            DrainPhase::Failed => volumes.any(|volume| volume.state == VolumeState::Moving),
            phase => !phase.is_finished(),
        }
    };

    // Deleting an earlier drain first would start the next one.
    let names: Vec<&str> = drains.iter().rev().filter(has_work).map(Object::name).collect();
    (!names.is_empty()).then(|| {
        format!(
            "The work goes on in the cluster. To cancel it, run:\n  clusterd ctl delete nodedrain {}",
            names.join(" ")
        )
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        drain: Drain,
    }

    fn spec_for(flags: &str) -> DrainSpec {
        let args = ["drain", "n"].into_iter().chain(flags.split_whitespace());
        Command::try_parse_from(args).ok().unwrap().drain.spec("n", None)
    }

    #[test]
    fn each_flag_reaches_the_spec() {
        assert_eq!(spec_for(""), DrainSpec { node: "n".to_owned(), ..DrainSpec::default() });

        let all = spec_for(
            "--force --ignore-daemonsets --delete-emptydir-data --grace-period 0 --timeout 1500ms \
             --pod-selector a=b --disable-eviction --move-volumes --dry-run=server",
        );
        let expected = json!({"node": "n", "force": true, "ignoreDaemonSets": true,
            "deleteEmptyDirData": true, "gracePeriodSeconds": 0, "timeoutSeconds": 2, "podSelector": "a=b",
            "disableEviction": true, "moveVolumes": true, "preview": "DryRun", "suspend": false});
        assert_eq!(json!(all), expected);
    }
}
