//! Describes a service whose deployment has failed: the cause, the end of its log, and what serves now.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;

use super::SERVICE_LABEL;
use super::objects::Stack;
use crate::cli::ctl::diagnosis;
use crate::cli::ctl::diagnosis::text::{line, log_line};
use crate::client::Target;
use crate::client::http::{object_path, with_query};
use crate::compose::names::label_value;
use crate::compose::routes::ports;
use crate::model::finding;
use crate::model::stack::kind::ServiceProgress;
use crate::model::stack::one_off::is_one_off;
use crate::model::stack::pods;
use crate::object::annotations::{TRIAL, trial_ports};
use crate::object::time;
use crate::reconcile::Object;

const LOG_LINES: &str = "15";
const LOG_BYTES_MAX: &str = "100000";

/// The end of the log of a service's new version. An automatic rollback deletes the pod, so the log is read
/// before that.
#[derive(Default)]
pub(super) struct LastLog(Option<String>);

impl LastLog {
    /// Reads the log of a pod. What was read before stays if the pod is gone.
    pub(super) async fn read(&mut self, stack: &Stack<'_>, pod: &str) {
        if !pod.is_empty()
            && let Some(text) = read_log(stack, pod).await
        {
            self.0 = Some(text);
        }
    }

    fn describe(&self) -> String {
        match self.0.as_deref().map(str::trim) {
            None => String::new(),
            Some("") => line(2, "Its log is empty."),
            Some(text) => {
                line(2, "Its log ends with:") + &text.lines().map(log_line).collect::<String>()
            }
        }
    }
}

async fn read_log(stack: &Stack<'_>, name: &str) -> Option<String> {
    let target = Target::object(&Pod::gvr(), stack.namespace, name);
    let pod = Pod::from_value(stack.session.get(&target).await.ok()?).ok()?;
    let container = pods::current_step(&pod).or(pods::container(&pod))?;
    container.container_id.as_ref()?;

    // A container that has just been restarted has not yet logged why it crashes.
    let previous =
        if pods::is_running(&pod) && pods::previous_run(&pod).is_some() { "true" } else { "" };
    let query = [
        ("container", container.name.as_str()),
        ("tailLines", LOG_LINES),
        ("limitBytes", LOG_BYTES_MAX),
        ("previous", previous),
    ];
    let path = with_query(object_path(&target.sub("log")).ok()?, &query);

    let bytes = diagnosis::get(stack.session, &path).await.ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the lines about one failed service. `all_pods` are those of the stack.
pub(super) async fn describe(
    stack: &Stack<'_>,
    service: &str,
    progress: &ServiceProgress,
    log: &LastLog,
    all_pods: &[Pod],
) -> String {
    let mut text = line(0, &format!("{service}: {}", progress.message));
    let suspect = all_pods.iter().find(|pod| pod.name() == progress.pod);

    if let Some(pod) = suspect {
        let restarts = pods::previous_run(pod).map(|run| {
            format!(
                "Restarts: {}. The last run exited with code {}.",
                pods::restart_count(pod),
                run.exit_code
            )
        });
        match restarts {
            Some(restarts) => text += &line(2, &restarts),
            None => text.extend(closed_ports(stack, pod).await.map(|advice| line(2, &advice))),
        }
    }

    text += &log.describe();
    if suspect.and_then(Object::controller).is_none_or(|owner| owner.kind != "Job") {
        text += &line(2, &what_serves(service, progress, all_pods));
    }
    text
}

/// Returns advice if a pod on trial does not listen on one of the ports that its trial requires.
async fn closed_ports(stack: &Stack<'_>, pod: &Pod) -> Option<String> {
    let mut wanted = trial_ports(pod.annotation(TRIAL).filter(|_ports| pods::is_on_trial(pod))?);
    let query = [("namespace", stack.namespace), ("name", pod.name())];
    let response =
        diagnosis::get(stack.session, &with_query(format!("{}/ports", finding::PATH), &query))
            .await;
    let open: BTreeSet<u16> = serde_json::from_slice(&response.ok()?).ok()?;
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

fn what_serves(service: &str, progress: &ServiceProgress, all_pods: &[Pod]) -> String {
    let own_label = label_value(service);
    let own = all_pods.iter().filter(|pod| pod.label(SERVICE_LABEL) == Some(&own_label));
    let ready = own.filter(|pod| pods::is_ready(pod) && !pod.is_deleting() && !is_one_off(*pod));
    let ready = Vec::from_iter(ready);
    let created = |pod: &Pod| {
        pod.metadata.creation_timestamp.as_ref().map(|created| time::seconds(created.0))
    };

    match ready.iter().min_by_key(|pod| created(pod)) {
        Some(oldest) => format!(
            "Still serving: {} of {service}, since {} with the image {}.",
            if ready.len() == 1 { "1 pod".to_owned() } else { format!("{} pods", ready.len()) },
            created(oldest).unwrap_or_default(),
            pods::image(oldest)
        ),
        None if !progress.nodes.is_empty() => format!(
            "Nothing serves {service} now, because its old version had to stop first. The new \
             version may have changed its data, so check that before you go back."
        ),
        None => format!("Nothing serves {service} now."),
    }
}
