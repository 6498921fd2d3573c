//! Describes a Deployment, including its ReplicaSets, which show where a rollout is stuck.

use super::pod;
use super::writer::{DescribeWriter, format_scalar, format_time, items, number, text};
use crate::client::ListOptions;
use crate::ctl::resource::pods;
use crate::ctl::session::Session;
use crate::object::{Value, meta};

const REVISION: &str = "deployment.kubernetes.io/revision";

pub async fn describe(session: &Session, object: &Value) -> anyhow::Result<DescribeWriter> {
    let (spec, status) = (&object["spec"], &object["status"]);
    let selector = pods::selector(&spec["selector"]);
    let mut out = DescribeWriter::default();
    out.field(0, "Name", meta::name(object));
    out.field(0, "Namespace", meta::namespace(object));
    let created = format_time(meta::text(object, &["metadata", "creationTimestamp"]));
    out.field(0, "CreationTimestamp", created);
    out.write_string_map("Labels", meta::at(object, &["metadata", "labels"]), "=");
    out.annotations(meta::at(object, &["metadata", "annotations"]));
    out.field(0, "Selector", &selector);
    let count = |field: &str| number(status, &[field]);
    let replicas = format!(
        "{} desired | {} updated | {} total | {} available | {} unavailable",
        number(spec, &["replicas"]),
        count("updatedReplicas"),
        count("replicas"),
        count("availableReplicas"),
        count("unavailableReplicas")
    );
    out.field(0, "Replicas", replicas);
    out.field(0, "StrategyType", meta::text(spec, &["strategy", "type"]));
    out.field(0, "MinReadySeconds", number(spec, &["minReadySeconds"]));
    if let Some(rolling) = meta::at(spec, &["strategy", "rollingUpdate"]) {
        let (unavailable, surge) =
            (format_scalar(&rolling["maxUnavailable"]), format_scalar(&rolling["maxSurge"]));
        let text = format!("{unavailable} max unavailable, {surge} max surge");
        out.field(0, "RollingUpdateStrategy", text);
    }
    pod::write_template(&mut out, &spec["template"]);
    let mut conditions = items(status, &["conditions"]).peekable();
    if conditions.peek().is_some() {
        out.write_line(0, "Conditions:\n  Type\tStatus\tReason");
        out.write_line(1, "----\t------\t------");
        for condition in conditions {
            let [kind, state, reason] =
                ["type", "status", "reason"].map(|field| text(condition, field));
            out.write_line(1, &format!("{kind} \t{state}\t{reason}"));
        }
    }
    let (old, new) = old_and_new_replica_sets(session, object, selector).await?;
    if !old.is_empty() || !new.is_empty() {
        out.field(0, "OldReplicaSets", format_replica_sets(&old));
        out.field(0, "NewReplicaSet", format_replica_sets(&new));
    }
    Ok(out)
}

async fn old_and_new_replica_sets(
    session: &Session,
    object: &Value,
    selector: String,
) -> anyhow::Result<(Vec<Value>, Vec<Value>)> {
    let kind = session.kind("replicasets.apps").await?;
    let target = session.target(kind, meta::namespace(object), "");
    let options = ListOptions { label_selector: selector, ..ListOptions::default() };
    let (sets, _) = session.list(kind, &target, &options).await?;
    let revision =
        |object: &Value| meta::text(object, &["metadata", "annotations", REVISION]).to_owned();
    let current_revision = revision(object);
    let owned = sets.into_iter().filter(|set| {
        meta::controller_of(set).is_some_and(|owner| text(owner, "uid") == meta::uid(object))
    });
    Ok(owned.partition(|set| revision(set) != current_revision))
}

fn format_replica_sets(sets: &[Value]) -> String {
    let summaries = sets.iter().map(|set| {
        let (current, desired) =
            (number(set, &["status", "replicas"]), number(set, &["spec", "replicas"]));
        format!("{} ({current}/{desired} replicas created)", meta::name(set))
    });
    let summaries: Vec<String> = summaries.collect();
    if summaries.is_empty() { "<none>".to_owned() } else { summaries.join(", ") }
}
