//! `clusterd snapshot take-over`: declares that the original cluster is gone, and warns of the data that the
//! original has and the restored cluster lacks.

use http::Request;
use http_body_util::Full;
use k8s_openapi::api::core::v1::PersistentVolume;

use super::USER_AGENT;
use crate::cli::commands::output::Output;
use crate::cli::ctl::GlobalFlags;
use crate::cli::ctl::volumes::objects;
use crate::client::Client;
use crate::model::volume_copies::{origin_of, recorded_lineage};
use crate::model::volume_operations::{BackupKind, BackupSpec, Ownership, VolumeBackup};
use crate::object::{Value, time};
use crate::recovery::snapshots;
use crate::volume_worker::lineage::Lineage;

pub(super) async fn run(global: &GlobalFlags, force: bool, output: Output) -> anyhow::Result<()> {
    let path = format!(
        "{}{}",
        snapshots::identity::endpoint::PATH,
        if force { "?force=true" } else { "" }
    );
    let client = global.client(USER_AGENT)?;
    let answer = client.call(Request::post(path).body(Full::default())?).await?;
    let answer: Value = serde_json::from_slice(&answer)?;

    match unrestored_backups(&client).await {
        Ok(warnings) => warnings.iter().for_each(|warning| eprintln!("warning: {warning}")),
        Err(error) => {
            eprintln!("warning: cannot tell whether the original has made later backups: {error:#}")
        }
    }

    let text = "This cluster has replaced its original. It takes the floating addresses, and inherited \
                volume backups expire like its own.\n";
    Ok(output.print(text, &answer["cluster"]["identity"])?)
}

/// Returns a warning for each volume of which the original has a later backup than the one that was restored.
async fn unrestored_backups(client: &dyn Client) -> anyhow::Result<Vec<String>> {
    let backups = objects::list::<VolumeBackup>(client, "", "").await?;

    let mut warnings = Vec::new();
    for volume in objects::list::<PersistentVolume>(client, "", "").await? {
        let Some((origin, lineage)) = origin_of(&volume).zip(recorded_lineage(&volume)) else {
            continue;
        };
        let own = backups
            .iter()
            .map(|backup| &backup.spec)
            .filter(|backup| backup.volume == origin.handle);
        let Some(later) =
            own.filter(|backup| is_unrestored(backup, &lineage)).max_by_key(|backup| backup.time)
        else {
            continue;
        };

        let BackupSpec { id, claim, .. } = later;
        let namespace = &origin.namespace;
        warnings.push(format!(
            "the original cluster has backed up PVC {namespace}/{claim} again at {}. This cluster \
             may lack those writes, and that backup will expire. To keep its data, run now: \
             clusterd ctl volume restore {claim} -n {namespace} --backup {id} --to {claim}-{id}",
            time::seconds(later.time)
        ));
    }
    Ok(warnings)
}

fn is_unrestored(backup: &BackupSpec, live: &Lineage) -> bool {
    let generation = &live.generation;
    let restored = generation.base.as_ref().and_then(|base| base.time).unwrap_or(generation.since);

    matches!(backup.kind, BackupKind::Scheduled | BackupKind::Manual)
        && backup.ownership == Ownership::Inherited
        && backup.cluster.as_ref() != Some(&live.cluster)
        && backup.time > restored
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::volume_worker::lineage::Base;

    #[test]
    fn only_a_later_backup_of_the_original_is_named() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut live = Lineage { cluster: "restored".to_owned(), ..Lineage::default() };
        live.generation.since = at(30);
        live.generation.base = Some(Base { generation: "g".to_owned(), time: Some(at(10)) });

        let backup =
            |ownership, second| BackupSpec { ownership, time: at(second), ..BackupSpec::default() };
        assert!(is_unrestored(&backup(Ownership::Inherited, 20), &live));
        assert!(!is_unrestored(&backup(Ownership::Inherited, 10), &live));
        assert!(!is_unrestored(&backup(Ownership::Own, 40), &live));
    }
}
