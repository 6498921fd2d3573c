//! Turns the status of a NodeDrain into the lines that kubectl prints for a drain.

use std::collections::HashSet;

use indicatif::ProgressBar;

use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::resource::mutation::DryRun;
use crate::cli::ctl::volumes::follow::Observer;
use crate::cli::ctl::volumes::progress::Progress;
use crate::model::node_drain::{
    DrainPhase, DrainedPod, DrainedVolume, NodeDrain, PodAction, PodState, VolumeState,
};
use crate::model::volume_operations::VolumeOperation;
use crate::stdx::progress;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Line {
    /// For standard output. Pods of two namespaces can have the same text.
    Result { namespace: String, text: String },
    /// For standard error.
    Notice(String),
}

/// Prints each line about a drain once.
pub(super) struct Report {
    dry_run: DryRun,
    printed: HashSet<Line>,
    evictions: Option<ProgressBar>,
    moves: Progress,
    /// The first failure to write to standard output.
    error: Option<anyhow::Error>,
}

impl Report {
    pub(super) fn new(dry_run: DryRun) -> Self {
        let moves = Progress::default();
        Self { dry_run, printed: HashSet::new(), evictions: None, moves, error: None }
    }

    pub(super) fn finish(self) -> anyhow::Result<()> {
        self.error.map_or(Ok(()), Err)
    }

    fn print(&mut self, line: &Line) {
        match line {
            Line::Notice(text) => self.print_line(text),
            Line::Result { text, .. } => {
                let print = || output::print(&format!("{text}\n"));
                let result = self.evictions.as_ref().map_or_else(print, |bar| bar.suspend(print));
                self.error = self.error.take().or(result.err());
            }
        }
    }

    fn draw_evictions(&mut self, drain: &NodeDrain) {
        let pods = &drain.status.pods;
        if !pods.iter().any(|pod| matches!(pod.state, PodState::Refused | PodState::Terminating)) {
            self.evictions = None;
            return;
        }

        let total = pods.iter().filter(|pod| pod.action == PodAction::Evict).count();
        let pending = pods.iter().filter(|pod| pod.is_pending()).count();
        let bar = self.evictions.get_or_insert_with(|| {
            progress::item_progress_bar(&format!("Draining {}", drain.spec.node), total as u64)
        });
        bar.set_position((total - pending) as u64);
    }
}

impl Observer<NodeDrain> for Report {
    fn show(&mut self, all: &[NodeDrain]) {
        for drain in all {
            let volumes = drain.status.volumes.iter();
            let moving = volumes.filter(|volume| volume.state == VolumeState::Moving);
            let operations: Vec<_> = moving.map(as_operation).collect();
            // The bar of a finished move has to go before its result is printed.
            if operations.iter().all(|operation| operation.status.message.is_empty()) {
                self.moves.show(&[]);
            }

            for line in lines(drain, self.dry_run) {
                if self.printed.insert(line.clone()) {
                    self.print(&line);
                }
            }
            self.moves.show(&operations);
            self.draw_evictions(drain);
        }
    }

    fn print_line(&self, line: &str) {
        match &self.evictions {
            Some(bar) => bar.suspend(|| notice!("{line}")),
            None => self.moves.print_line(line),
        }
    }
}

/// Returns the part of a move's VolumeOperation that [`Progress`] shows.
fn as_operation(volume: &DrainedVolume) -> VolumeOperation {
    let mut operation = VolumeOperation::default();
    operation.metadata.namespace = Some(volume.namespace.clone());
    operation.metadata.uid = Some(volume.volume.clone());
    operation.spec.claim.clone_from(&volume.claim);
    operation.status.message.clone_from(&volume.message);
    operation.status.done_bytes = volume.done_bytes;
    operation.status.total_bytes = volume.total_bytes;
    operation
}

/// Returns the lines about all that a drain has done so far, in the order of its steps.
fn lines(drain: &NodeDrain, dry_run: DryRun) -> Vec<Line> {
    let status = &drain.status;
    let warnings = status.warnings.iter();
    let mut lines: Vec<_> = warnings.map(|text| Line::Notice(format!("Warning: {text}"))).collect();
    if dry_run == DryRun::Client && status.phase != DrainPhase::Succeeded {
        return lines;
    }

    for volume in status.volumes.iter().filter(|volume| !volume.after_eviction) {
        lines.extend(volume_lines(volume, dry_run));
    }
    for pod in status.pods.iter().filter(|pod| pod.action == PodAction::Evict) {
        lines.extend(pod_lines(pod, drain.spec.disable_eviction, dry_run));
    }
    for volume in status.volumes.iter().filter(|volume| volume.after_eviction) {
        lines.extend(volume_lines(volume, dry_run));
    }

    if status.phase == DrainPhase::Suspended {
        lines.push(Line::Notice(format!("{}: {}", drain.spec.node, status.message)));
    }
    lines
}

fn volume_lines(volume: &DrainedVolume, dry_run: DryRun) -> Vec<Line> {
    let result = |text| Line::Result { namespace: volume.namespace.clone(), text };
    let claim = volume.claim_key();
    let message = &volume.message;

    let mut lines = Vec::new();
    let has_begun = !matches!(volume.state, VolumeState::Waiting | VolumeState::Gone);
    if has_begun || dry_run == DryRun::Client {
        lines.push(result(format!("moving PVC {claim}{}", dry_run.suffix())));
    }

    if volume.state == VolumeState::Moved && dry_run == DryRun::None {
        lines.push(result(format!("{claim}: {message}")));
    } else if volume.state == VolumeState::Failed {
        lines.push(Line::Notice(format!("error: move of PVC {claim} failed: {message}")));
    }
    lines
}

fn pod_lines(pod: &DrainedPod, is_deleted: bool, dry_run: DryRun) -> Vec<Line> {
    let result = |text| Line::Result { namespace: pod.namespace.clone(), text };
    let DrainedPod { namespace, name, message, .. } = pod;

    let mut lines = Vec::new();
    let has_begun = !matches!(pod.state, PodState::Waiting | PodState::Gone);
    if (has_begun && !is_deleted) || dry_run == DryRun::Client {
        lines.push(result(format!("evicting pod {}{}", pod.key(), dry_run.suffix())));
    }

    if pod.state == PodState::Refused {
        lines.push(Line::Notice(format!(
            "error when evicting pods/{name:?} -n {namespace:?} (will retry after 5s): {message}"
        )));
    } else if pod.state == PodState::Evicted && dry_run == DryRun::None {
        let operation = if is_deleted { "deleted" } else { "evicted" };
        lines.push(result(format!("pod/{name} {operation}")));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn texts(status: serde_json::Value, dry_run: DryRun) -> Vec<String> {
        let drain = serde_json::from_value(json!({"status": status})).unwrap();
        let text = |(Line::Result { text, .. } | Line::Notice(text)): Line| text;
        lines(&drain, dry_run).into_iter().map(text).collect()
    }

    #[test]
    fn the_status_becomes_the_lines_of_kubectl() {
        let pod = |name: &str, state: &str| {
            json!({"namespace": "shop", "name": name, "action": "Evict", "state": state,
                "message": "no"})
        };
        let volume =
            json!({"namespace": "shop", "claim": "db", "state": "Moved", "message": "moved"});
        let pods = [pod("db", "Gone"), pod("web", "Evicted"), pod("api", "Refused")];
        let status =
            json!({"phase": "Running", "warnings": ["w"], "pods": pods, "volumes": [volume]});

        let expected = [
            "Warning: w",
            "moving PVC shop/db",
            "shop/db: moved",
            "evicting pod shop/web",
            "pod/web evicted",
            "evicting pod shop/api",
            r#"error when evicting pods/"api" -n "shop" (will retry after 5s): no"#,
        ];
        assert_eq!(texts(status, DryRun::None), expected);

        let plan = |phase: &str| json!({"phase": phase, "pods": [pod("web", "Waiting")]});
        assert_eq!(texts(plan("Succeeded"), DryRun::Client), ["evicting pod shop/web (dry run)"]);
        assert!(texts(plan("Failed"), DryRun::Client).is_empty());
    }
}
