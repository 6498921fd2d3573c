//! Describes a service whose deployment has failed: the cause, the end of its log, and what serves now.

use anyhow::Result;

use super::objects::{Stack, is_same};
use super::ports;
use super::{SERVICE_LABEL, containers, kind, label};
use crate::cli::ctl::diagnosis;
use crate::cli::ctl::diagnosis::text::{line, log_line};
use crate::cli::ctl::view::{self, pod::Pod};
use crate::client::http::{object_path, with_query};
use crate::compose::convert::Workload;
use crate::object::annotations::{TRIAL, trial_ports};
use crate::object::{Value, meta};

const LOG_LINES: &str = "15";
const LOG_BYTES_MAX: &str = "100000";

/// The last pod of the new version that a deployment has seen, and the end of its log. An automatic rollback
/// deletes the pod, so the log is read before that.
#[derive(Default)]
pub(super) struct LastLog {
    /// Identifies one run of the pod's container. It changes each time the container ends.
    run: String,
    text: String,
}

impl LastLog {
    /// Reads the log of a pod that is not ready, unless it is known for this run of its container.
    pub(super) async fn follow(
        &mut self,
        stack: &Stack<'_>,
        pods: &[&Value],
        is_last_chance: bool,
    ) -> Result<()> {
        let Some(pod) = pods.iter().find(|pod| !view::read::<Pod>(pod).is_ready()).or(pods.first())
        else {
            return Ok(());
        };

        let status = &pod["status"]["containerStatuses"][0];
        let is_running = status["state"]["running"].is_object();
        let run = format!("{} {}", meta::uid(pod), status["restartCount"]);
        if !is_last_chance && (is_running || run == self.run) {
            return Ok(());
        }

        // A container that has just been restarted has not yet logged why it crashes.
        let wants_previous = is_running && status["lastState"]["terminated"].is_object();
        let previous = if wants_previous { "true" } else { "" };
        let query =
            [("tailLines", LOG_LINES), ("limitBytes", LOG_BYTES_MAX), ("previous", previous)];
        let path = with_query(object_path(&stack.target(pod).await?.sub("log"))?, &query);

        if status["containerID"].is_string()
            && let Ok(bytes) = diagnosis::get(stack.session, &path).await
        {
            self.text = String::from_utf8_lossy(&bytes).into_owned();
            self.run = run;
        }
        Ok(())
    }

    fn describe(&self) -> String {
        match self.text.trim() {
            _ if self.run.is_empty() => String::new(),
            "" => line(2, "Its log is empty."),
            text => line(2, "Its log ends with:") + &text.lines().map(log_line).collect::<String>(),
        }
    }
}

/// Returns the lines about one failed service. `live` has the stack's workloads, ReplicaSets and pods.
pub(super) async fn describe(
    stack: &Stack<'_>,
    workload: &Workload,
    cause: &str,
    log: &LastLog,
    live: &[Value],
) -> String {
    let mut text = line(0, &format!("{}: {cause}", workload.service));
    let Some(current) = live.iter().find(|object| is_same(object, &workload.object)) else {
        return text + &log.describe();
    };

    let pods = containers::suspect_pods(current, live);
    match pods.iter().find_map(|pod| containers::describe_restarts(&view::read(pod))) {
        Some(restarts) => text += &line(2, &restarts),
        None => text.extend(closed_ports(stack, &pods).await.map(|advice| line(2, &advice))),
    }
    text += &log.describe();
    if kind(current) != "Job" {
        text += &line(2, &what_serves(workload, current, live));
    }
    text
}

/// Returns advice if a pod on trial does not listen on one of the ports that its trial requires.
async fn closed_ports(stack: &Stack<'_>, pods: &[&Value]) -> Option<String> {
    let pod = pods.iter().find(|pod| containers::is_on_trial(&view::read(pod)))?;
    let open = ports::open_in(stack, pod).await?;
    let mut wanted = trial_ports(meta::text(pod, &["metadata", "annotations", TRIAL]));
    let closed = wanted.find(|port| !open.contains(port))?;

    let found = match open.is_empty() {
        true => "no port, or only on 127.0.0.1".to_owned(),
        false => ports::joined(&open),
    };
    Some(format!(
        "It listens on {found}. If it is meant to give up port {closed}, name the new port in \
         `expose` and in its routes, or in `x-clusterd: {{wait_for_ports: [PORT]}}`. If it is \
         slow, raise --start-timeout; it takes over once it listens."
    ))
}

fn what_serves(workload: &Workload, current: &Value, live: &[Value]) -> String {
    let own_label = label(current, SERVICE_LABEL);
    let pods = live.iter().filter(|it| kind(it) == "Pod" && label(it, SERVICE_LABEL) == own_label);
    let ready =
        pods.map(view::read::<Pod>).filter(|pod| pod.is_ready() && !pod.metadata.is_deleting());
    let ready = Vec::from_iter(ready);

    let service = &workload.service;
    let is_update = containers::replica_sets(current, live).count() > 1;
    match ready.iter().min_by_key(|pod| &pod.metadata.creation_timestamp) {
        Some(oldest) => format!(
            "Still serving: {} of {service}, since {} with the image {}.",
            if ready.len() == 1 { "1 pod".to_owned() } else { format!("{} pods", ready.len()) },
            oldest.metadata.creation_timestamp,
            oldest.first_image()
        ),
        None if is_update && workload.stops_first() => format!(
            "Nothing serves {service} now, because its old version had to stop first. The new \
             version may have changed its data, so check that before you go back."
        ),
        None => format!("Nothing serves {service} now."),
    }
}

/// Returns the command that restores the last successful deployment.
pub(super) fn rollback_command(stack: &Stack<'_>) -> String {
    crate::model::stack::command("rollback", stack.name, stack.namespace)
}
