//! Describes a Deployment, including its ReplicaSets, which show where a rollout is stuck.

use super::pod;
use super::writer::{DescribeWriter, format_time, none_placeholder_if_empty};
use crate::cli::ctl::resource::pods;
use crate::cli::ctl::session::Session;
use crate::client::ListOptions;
use crate::model::view::workloads::Workload;
use crate::model::view::{self, Condition, Metadata};
use crate::object::Value;
use crate::object::well_known::annotation::REVISION;

pub async fn describe(session: &Session, object: &Value) -> anyhow::Result<DescribeWriter> {
    let Workload { metadata, spec, status } = view::read(object);
    let selector = pods::selector(&spec.selector);

    let mut out = DescribeWriter::default();
    out.field(0, "Name", &metadata.name);
    out.field(0, "Namespace", &metadata.namespace);
    out.field(0, "CreationTimestamp", format_time(metadata.creation_timestamp));
    out.labels_and_annotations(&metadata);
    out.field(0, "Selector", &selector);

    let replicas = format!(
        "{} desired | {} updated | {} total | {} available | {} unavailable",
        spec.replicas.unwrap_or(0),
        status.updated_replicas,
        status.replicas,
        status.available_replicas,
        status.unavailable_replicas
    );
    out.field(0, "Replicas", replicas);

    out.field(0, "StrategyType", &spec.strategy.kind);
    out.field(0, "MinReadySeconds", spec.min_ready_seconds);
    if let Some(rolling) = &spec.strategy.rolling_update {
        let text =
            format!("{} max unavailable, {} max surge", rolling.max_unavailable, rolling.max_surge);
        out.field(0, "RollingUpdateStrategy", text);
    }
    pod::write_template(&mut out, &object["spec"]["template"]);

    if !status.conditions.is_empty() {
        out.write_line(0, "Conditions:\n  Type\tStatus\tReason");
        out.write_line(1, "----\t------\t------");
        for Condition { kind, status, reason, .. } in &status.conditions {
            out.write_line(1, &format!("{kind} \t{status}\t{reason}"));
        }
    }

    let sets = owned_replica_sets(session, &metadata, selector).await?;
    if !sets.is_empty() {
        let revision = metadata.annotation(REVISION);
        let (new, old): (Vec<_>, Vec<_>) =
            sets.into_iter().partition(|set| set.metadata.annotation(REVISION) == revision);
        out.field(0, "OldReplicaSets", format_replica_sets(&old));
        out.field(0, "NewReplicaSet", format_replica_sets(&new));
    }
    Ok(out)
}

async fn owned_replica_sets(
    session: &Session,
    deployment: &Metadata,
    selector: String,
) -> anyhow::Result<Vec<Workload>> {
    let kind = session.kind("replicasets.apps").await?;
    let target = session.target(kind, &deployment.namespace, "");
    let options = ListOptions { label_selector: selector, ..ListOptions::default() };
    let (sets, _) = session.list(kind, &target, &options).await?;

    let mut sets: Vec<Workload> = view::read_all(&sets);
    sets.retain(|set| set.metadata.controller().is_some_and(|owner| owner.uid == deployment.uid));
    Ok(sets)
}

fn format_replica_sets(sets: &[Workload]) -> String {
    let summaries = sets.iter().map(|set| {
        let desired = set.spec.replicas.unwrap_or(0);
        format!("{} ({}/{desired} replicas created)", set.metadata.name, set.status.replicas)
    });
    none_placeholder_if_empty(&summaries.collect::<Vec<_>>().join(", ")).to_owned()
}
