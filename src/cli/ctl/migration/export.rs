//! Writes the objects to files whose names sort in the order in which to apply them.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context as _, bail};

use super::entry::{Entry, Handling, Source, Stage};
use crate::cli::ctl::output::notice;
use crate::object::schema::encode;
use crate::stdx::os::files;

pub(super) fn write(directory: &Path, source: &Source) -> anyhow::Result<()> {
    // Its owner may be about to remove the cluster, so an export has everything or does not exist.
    if let Some(unread) = source.unread.first().filter(|_| source.is_cluster) {
        let reason = &unread.finding.reason;
        bail!("nothing was exported, because {} cannot be listed: {reason}", unread.name);
    }

    let mut texts: BTreeMap<&str, String> = BTreeMap::new();
    for entry in source.entries.iter().filter(|entry| entry.handling != Handling::Omit) {
        let text = texts.entry(file_name(entry)).or_default();
        text.push_str("---\n");
        text.push_str(&encode::yaml(&entry.object));
    }

    let path = directory.display();
    DirBuilder::new()
        .mode(0o700)
        .create(directory)
        .with_context(|| format!("cannot create {path}"))?;
    if let Err(error) = write_files(directory, &texts) {
        std::fs::remove_dir_all(directory)
            .with_context(|| format!("{path} is incomplete: {error}"))?;
        bail!("nothing was exported, because {path} cannot be written: {error}");
    }

    notice!("Exported to {path}. Its Secrets are not encrypted.");
    Ok(())
}

fn write_files(directory: &Path, texts: &BTreeMap<&str, String>) -> io::Result<()> {
    for (name, text) in texts {
        let path = directory.join(name);
        std::fs::create_dir_all(path.parent().unwrap_or(directory))?;
        files::replace(&path, text.as_bytes())?;
    }
    Ok(())
}

fn file_name(entry: &Entry) -> &'static str {
    match entry.stage() {
        // `apply -f` of the directory does not descend.
        _ if entry.handling == Handling::HoldBack => "held-back/objects.yaml",
        Stage::Definitions => "1-definitions.yaml",
        Stage::Configuration => "2-configuration.yaml",
        Stage::Workloads => "3-workloads.yaml",
        Stage::CustomResources => "4-custom-resources.yaml",
        Stage::Webhooks => "5-webhooks.yaml",
    }
}
