//! `ctl volume ls`: the VolumeBackups, oldest first.

use std::collections::HashMap;

use clap::Args;
use indicatif::HumanBytes;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};

use super::request::{format_list, parse_claim};
use crate::cli::ctl::output::{self, ColumnWidths, OutputFormat, notice};
use crate::cli::ctl::volumes::objects;
use crate::client::Client;
use crate::model::restore_testing::{LAST_RESTORE, LastRestore};
use crate::model::volume_operations::{ORPHANS_NAMESPACE, Ownership, VolumeBackup};
use crate::object::time;
use crate::reconcile::{Object, ObjectKey, get};
use crate::stdx::sort::StableSort;

const HEADER: [&str; 9] =
    ["NAMESPACE", "ID", "CLAIM", "TYPE", "TIME", "AGE", "SIZE", "NODE", "EXPIRES"];
const WIDE_HEADER: [&str; 7] =
    ["VOLUME", "GENERATION", "CLUSTER", "WITH", "NOTE", "PVC-RESTORED", "TOOK"];

/// The last restore of each PVC that has had one.
pub(super) type Restores = HashMap<ObjectKey, LastRestore>;

#[derive(Args, Debug)]
pub(super) struct List {
    /// List only the backups of this PVC, which may have been deleted
    #[arg(value_parser = parse_claim)]
    claim: Option<String>,
    /// List the backups of all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Output format: wide, json, yaml or name
    #[arg(long, short = 'o', value_name = "FORMAT", default_value = "", hide_default_value = true)]
    output: OutputFormat,
}

impl List {
    pub(super) async fn run(&self, client: &dyn Client, namespace: &str) -> anyhow::Result<i32> {
        let backups = self.find(client, namespace).await?;

        if let Some(text) = format_list(&backups, self.output)? {
            output::print_data(&text)?;
        } else if !backups.is_empty() {
            let restores = self.restores(client, namespace).await?;
            output::print(&self.table(&backups, &restores, Timestamp::now()))?;

            let has_foreign = backups.iter().any(|it| it.spec.ownership == Ownership::Foreign);
            if has_foreign && self.output != OutputFormat::Wide {
                notice!("Some of these are another cluster's: see -o wide.");
            }
            if backups.iter().any(|backup| note(backup).is_some())
                && self.output != OutputFormat::Wide
            {
                notice!("Some of these are damaged, or on another branch: see -o wide.");
            }
        } else if self.all_namespaces {
            notice!("No backups found.");
        } else if let Ok(None) = get::<Namespace>(client, "", namespace).await {
            notice!(
                "Namespace {namespace} does not exist. If it was deleted, create it again to list \
                 its backups."
            );
        } else {
            notice!("No backups found in {namespace} namespace.");
        }
        Ok(0)
    }

    pub(super) async fn find(
        &self,
        client: &dyn Client,
        namespace: &str,
    ) -> anyhow::Result<Vec<VolumeBackup>> {
        let namespace = if self.all_namespaces { "" } else { namespace };
        let listed = objects::list::<VolumeBackup>(client, namespace, "").await;
        let mut backups = listed.map_err(objects::explain_missing_kind)?;

        // Only administrators may see what a deleted namespace has left.
        if !self.all_namespaces {
            if backups.is_empty() {
                backups = objects::list(client, ORPHANS_NAMESPACE, "").await.unwrap_or_default();
            }
            backups
                .retain(|it| it.spec.namespace.as_deref().unwrap_or(it.namespace()) == namespace);
        }

        if let Some(claim) = &self.claim {
            backups.retain(|backup| backup.spec.claim == *claim);
        }
        backups.sort_stable_by_key(|backup| backup.spec.time);
        Ok(backups)
    }

    async fn restores(&self, client: &dyn Client, namespace: &str) -> anyhow::Result<Restores> {
        if self.output != OutputFormat::Wide {
            return Ok(Restores::new());
        }

        let namespace = if self.all_namespaces { "" } else { namespace };
        let claims = match objects::list::<PersistentVolumeClaim>(client, namespace, "").await {
            Err(status) if status.code == 403 => {
                notice!("The last restores are not shown, because you may not list PVCs.");
                Vec::new()
            }
            claims => claims?,
        };

        let restores = claims.iter().filter_map(|claim| {
            Some((claim.key(), LastRestore::parse(claim.annotation(LAST_RESTORE)?)?))
        });
        Ok(restores.collect())
    }

    pub(super) fn table(
        &self,
        backups: &[VolumeBackup],
        restores: &Restores,
        now: Timestamp,
    ) -> String {
        let mut rows =
            vec![HEADER.into_iter().chain(WIDE_HEADER).map(str::to_owned).collect::<Vec<_>>()];
        rows.extend(backups.iter().map(|backup| cells(backup, restores, now)));

        for row in &mut rows {
            if !self.all_namespaces {
                row.remove(0);
            }
            if self.output != OutputFormat::Wide {
                row.truncate(row.len() - WIDE_HEADER.len());
            }
        }
        ColumnWidths::default().lines(&rows)
    }
}

fn cells(backup: &VolumeBackup, restores: &Restores, now: Timestamp) -> Vec<String> {
    let spec = &backup.spec;
    let namespace = spec.namespace.as_deref().unwrap_or(backup.namespace());
    let restore = restores.get(&ObjectKey::new(namespace, &spec.claim));
    let size = spec.bytes.map(|bytes| HumanBytes(bytes).to_string().replace(' ', ""));

    vec![
        namespace.to_owned(),
        spec.id.clone(),
        spec.claim.clone(),
        if spec.checkpoint { "Checkpoint".to_owned() } else { format!("{:?}", spec.kind) },
        time::seconds(spec.time),
        time::human_duration((now.as_second() - spec.time.as_second()).max(0)),
        size.unwrap_or_else(|| "<unknown>".to_owned()),
        spec.node.clone(),
        spec.expires.map_or_else(|| "<none>".to_owned(), time::seconds),
        spec.volume.clone(),
        spec.generation.map_or_else(|| "<unknown>".to_owned(), |number| number.to_string()),
        format!("{:?}", spec.ownership),
        if spec.companions.is_empty() { "<none>".to_owned() } else { spec.companions.join(",") },
        note(backup).unwrap_or("<none>").to_owned(),
        restore.map_or_else(|| "<none>".to_owned(), |restore| time::seconds(restore.time)),
        restore.map_or_else(|| "<none>".to_owned(), LastRestore::took),
    ]
}

/// Returns why a restore does not take this copy unless it is told to.
fn note(backup: &VolumeBackup) -> Option<&'static str> {
    match (backup.spec.other_branch, backup.spec.damaged) {
        (true, true) => Some("OtherBranch,Damaged"),
        (true, false) => Some("OtherBranch"),
        (false, true) => Some("Damaged"),
        (false, false) => None,
    }
}
