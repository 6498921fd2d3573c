//! `clusterd snapshot`: saves, lists, inspects, prunes, deletes and restores snapshots.
//!
//! The command encrypts a snapshot itself, so the passphrase never leaves this machine. TLS protects the
//! download from the master.

mod restore;
mod take_over;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use futures::TryStreamExt;
use http::Request;
use http_body_util::{BodyExt, Full, Limited};
use serde_json::json;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::output::{Output, align_columns};
use super::recovery_kit;
use crate::api::kind::human_duration;
use crate::api::masters::files::SETTINGS;
use crate::cli::ctl::GlobalFlags;
use crate::cli::process::ShutdownSignals;
use crate::client::http::status_from_response;
use crate::config::{LocalPaths, snapshot_passphrase_path};
use crate::object::Value;
use crate::object::{rehearsal, time};
use crate::recovery::snapshots;
use crate::recovery::snapshots::format::{Header, Reader, Writer, read_passphrase_file};
use crate::recovery::snapshots::protection::is_in_data_dir;
use crate::recovery::snapshots::storage::{Name, OpenedSnapshot, Producer, Storage, open_file};
use crate::stdx::limits::REQUEST_BODY_BYTES_MAX;
use crate::stdx::progress;
use crate::stdx::tasks::blocking::spawn_blocking;

const USER_AGENT: &str = concat!("clusterd-snapshot/", env!("CARGO_PKG_VERSION"));
const DIR_VARIABLE: &str = "CLUSTERD_SNAPSHOT_DIR";
const DELAY_NOTICE_INTERVAL: Duration = Duration::from_secs(30);

/// The arguments of `clusterd snapshot`.
#[derive(Args, Debug)]
pub struct Snapshot {
    #[command(flatten)]
    global: GlobalFlags,
    /// Snapshot location: a directory, or s3://BUCKET/PREFIX?endpoint=URL&region=NAME [default: from this
    /// host's configuration file, else DATA/snapshots]
    #[arg(long, global = true, value_name = "PLACE", env = DIR_VARIABLE)]
    dir: Option<String>,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    action: SnapshotSubcommand,
}

#[derive(Debug, Subcommand)]
enum SnapshotSubcommand {
    /// Take a snapshot of the running cluster and print its name
    Save {
        /// Encrypt the snapshot with the passphrase in this file [default: the `snapshot-passphrase-file`
        /// of this host's configuration]. A snapshot outside the data directory needs one
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        /// Use the master's local state, which may be stale; works without a quorum
        #[arg(long)]
        stale: bool,
    },
    /// List snapshots, oldest first
    Ls {
        /// List the snapshots in the place that this recovery kit names
        #[arg(long, value_name = "FILE")]
        kit: Option<PathBuf>,
    },
    /// Show a snapshot's metadata and verify its checksum
    Inspect {
        /// Snapshot name as shown by `ls`, or a file path
        snapshot: String,
    },
    /// Delete all but the newest snapshots of each cluster, including manual ones
    Prune {
        /// Number of snapshots to keep per cluster
        #[arg(long, value_name = "N")]
        keep: usize,
    },
    /// Delete snapshots
    Delete {
        /// Snapshot names as shown by `ls`
        #[arg(required = true, value_name = "SNAPSHOT")]
        snapshots: Vec<String>,
    },
    /// Restore a snapshot into the data directory of a new first master, which other masters then join
    Restore(restore::Restore),
    /// Declare that a restored cluster replaces its original. The restored cluster takes the floating
    /// addresses, and lets the original's volume backups expire
    TakeOver {
        /// Take over even if the original cluster is running and has a leader
        #[arg(long)]
        force: bool,
    },
}

impl SnapshotSubcommand {
    fn kit(&self) -> Option<&Path> {
        match self {
            Self::Ls { kit } | Self::Restore(restore::Restore { kit, .. }) => kit.as_deref(),
            _ => None,
        }
    }

    fn writes(&self) -> bool {
        matches!(self, Self::Save { .. } | Self::Prune { .. } | Self::Delete { .. })
    }
}

/// Runs the subcommand and returns the exit code.
pub async fn run(options: Snapshot) -> anyhow::Result<i32> {
    let kit = options.action.kit().map(recovery_kit::read).transpose()?;
    let storage = match (&options.dir, &kit) {
        (Some(storage), _) => Storage::parse(storage)?,
        (None, Some(kit)) => recovery_kit::snapshot_flags(kit)?.storage()?,
        (None, None) => {
            let LocalPaths { data_dir, snapshot_dir } = LocalPaths::find()?;
            // A rehearsal has its original's configuration, and must not write to that location.
            let snapshot_dir =
                snapshot_dir.filter(|_| !(options.action.writes() && is_rehearsal(&data_dir)));
            Storage::parse(&snapshots::snapshot_location(snapshot_dir, &data_dir))?
        }
    };

    let output = options.output;
    match options.action {
        SnapshotSubcommand::Save { passphrase_file, stale } => {
            let passphrase_file = match passphrase_file {
                Some(file) => Some(file),
                None => configured_passphrase_for(&storage)?,
            };
            save(&options.global, &storage, passphrase_file.as_deref(), stale, output).await
        }
        SnapshotSubcommand::Ls { .. } => list(&storage, output).await,
        SnapshotSubcommand::Inspect { snapshot } => {
            inspect(open(&storage, &snapshot).await?, output).await
        }
        SnapshotSubcommand::Prune { keep } => {
            ensure!(
                keep > 0,
                "--keep 0 would delete every snapshot: use `clusterd snapshot delete`"
            );
            print_deleted(&storage.prune(keep, None).await?, output)
        }
        SnapshotSubcommand::Delete { snapshots } => {
            let names: Vec<Name> =
                snapshots.iter().map(|text| parse_name(text)).collect::<Result<_, _>>()?;
            delete(&storage, &names, output).await
        }
        SnapshotSubcommand::TakeOver { force } => {
            take_over::run(&options.global, force, output).await
        }
        SnapshotSubcommand::Restore(restore) => restore.run(&storage, kit.as_ref(), output).await,
    }?;
    Ok(0)
}

/// Returns this host's `snapshot-passphrase-file`. Only a snapshot in the data directory may do without one,
/// since the cluster's keys are there anyway.
fn configured_passphrase_for(storage: &Storage) -> anyhow::Result<Option<PathBuf>> {
    let file = snapshot_passphrase_path()?;
    ensure!(
        file.is_some() || is_in_data_dir(storage, &LocalPaths::find()?.data_dir),
        "a snapshot in {storage} must be encrypted, because it holds every Secret and the cluster's keys: pass \
         --passphrase-file FILE, and keep a copy of that file elsewhere"
    );
    Ok(file)
}

fn is_rehearsal(data_dir: &Path) -> bool {
    let settings = std::fs::read(data_dir.join(SETTINGS)).unwrap_or_default();
    serde_json::from_slice::<Value>(&settings).is_ok_and(|settings| rehearsal::is_marked(&settings))
}

fn parse_name(text: &str) -> anyhow::Result<Name> {
    Name::parse(text)
        .with_context(|| format!("{text:?} is not a snapshot name: see `clusterd snapshot ls`"))
}

/// Opens a snapshot given as a file path or as a name in the snapshot directory or S3 bucket.
async fn open(storage: &Storage, text: &str) -> anyhow::Result<OpenedSnapshot> {
    match Name::parse(text) {
        Some(name) if !Path::new(text).exists() => storage.open(&name).await,
        _ => open_file(Path::new(text)),
    }
}

/// Returns the file with the generated passphrase in a snapshot's directory, if there is one.
fn passphrase_beside(storage: &Storage, text: &str) -> Option<PathBuf> {
    let path = Path::new(text);
    let dir = match storage {
        _ if path.exists() => path.parent()?,
        Storage::Directory(dir) => dir,
        Storage::Bucket(_) => return None,
    };

    Some(snapshots::passphrase::file_in(dir)).filter(|file| file.exists())
}

async fn save(
    global: &GlobalFlags,
    storage: &Storage,
    passphrase_file: Option<&Path>,
    stale: bool,
    output: Output,
) -> anyhow::Result<()> {
    let passphrase = read_passphrase_file(passphrase_file)?;

    let http = global.client(USER_AGENT)?;
    let path = format!("{}{}", snapshots::PATH, if stale { "?stale=true" } else { "" });
    let response = http.send(Request::builder().uri(path).body(Full::default())?).await?;
    let code = response.status();
    if !code.is_success() {
        let body = Limited::new(response.into_body(), REQUEST_BODY_BYTES_MAX).collect().await;
        let body = body.map_err(|error| anyhow::anyhow!("failed to read the response: {error}"))?;
        return Err(status_from_response(code.as_u16(), &body.to_bytes()).into());
    }

    // The snapshot is streamed to its destination, so the progress bar also covers an S3 upload.
    let bar = progress::byte_progress_bar("Saving snapshot", None);
    let body = response.into_body().into_data_stream().map_err(std::io::Error::other);
    let input = bar.wrap_read(SyncIoBridge::new(StreamReader::new(Box::pin(body))));
    let mut reader = spawn_blocking(move || Reader::open(input)).await??;
    let header = reader.header().clone();
    let name = Name { manual: true, ..Name::of(&header)? };

    let json = json!({
        "name": name.to_string(),
        "location": storage.to_string(),
        "revision": name.revision,
        "takenAt": header.taken_at,
        "encrypted": passphrase.is_some(),
    });

    let copy = move |out: &mut dyn Write| {
        let mut writer = Writer::begin(out, &header, passphrase.as_ref())?;
        while let Some(compressed) = reader.read_compressed_part()? {
            writer.write_compressed_part(&compressed)?;
        }
        writer.end().map(drop)
    };
    save_until_interrupted(storage, &name, Box::new(copy)).await?;
    bar.finish_and_clear();

    output.print(&format!("{name}\n"), &json)?;
    if !output.is_json() {
        eprintln!("saved in {storage}");
        match passphrase_file {
            Some(file) => eprintln!("encrypted with the passphrase in {}", file.display()),
            None => eprintln!("for a snapshot that may leave this host, pass --passphrase-file"),
        }
    }
    Ok(())
}

/// Saves a snapshot. SIGINT and SIGTERM abort an upload to a bucket, so that no parts stay behind.
async fn save_until_interrupted(
    storage: &Storage,
    name: &Name,
    produce: Producer,
) -> anyhow::Result<()> {
    if matches!(storage, Storage::Directory(_)) {
        return storage.save(name, produce).await;
    }
    let mut signals = ShutdownSignals::new()?;
    tokio::select! {
        saved = storage.save(name, produce) => return saved,
        () = report_delay(storage) => {}
        () = signals.next() => {}
    }
    storage.abort_incomplete_uploads().await;
    anyhow::bail!("the upload was interrupted")
}

/// Says now and then that an upload is still running, since a server that hangs gives no error for minutes.
async fn report_delay(storage: &Storage) {
    loop {
        tokio::time::sleep(DELAY_NOTICE_INTERVAL).await;
        eprintln!("still uploading to {storage}; requests that get no answer are repeated");
    }
}

async fn list(storage: &Storage, output: Output) -> anyhow::Result<()> {
    let passphrase = passphrase_beside(storage, "").map(|file| file.display().to_string());
    if !output.is_json() {
        if let Some(file) = &passphrase {
            eprintln!("the passphrase of the scheduled snapshots is in {file}");
        }
        eprintln!("snapshots in {storage}:");
    }

    let now = jiff::Timestamp::now().as_second();
    let mut lines = vec!["NAME\tREVISION\tSIZE\tAGE".to_owned()];
    let mut snapshots = Vec::new();
    let mut stored = storage.list().await?;
    stored.sort_unstable_by_key(|(name, _)| (name.taken_at, name.revision));
    for (name, size) in stored {
        let age = human_duration(now - name.taken_at.as_second());
        lines.push(format!("{name}\t{}\t{}\t{age}", name.revision, format_size(size)));
        snapshots.push(entry_json(&name, size));
    }

    let mut json = json!({"location": storage.to_string(), "snapshots": snapshots});
    if let Some(file) = passphrase {
        json["generatedPassphraseFile"] = file.into();
    }
    Ok(output.print(&align_columns(&lines)?, &json)?)
}

fn entry_json(name: &Name, size: u64) -> Value {
    json!({
        "name": name.to_string(),
        "revision": name.revision,
        "sizeBytes": size,
        "takenAt": time::seconds(name.taken_at),
        "manual": name.manual,
    })
}

/// Deletes snapshots. Stops at the first error, after printing the snapshots already deleted.
async fn delete(storage: &Storage, names: &[Name], output: Output) -> anyhow::Result<()> {
    for (count, name) in names.iter().enumerate() {
        if let Err(error) = storage.delete(name).await {
            print_deleted(&names[..count], output)?;
            return Err(error);
        }
    }
    print_deleted(names, output)
}

fn print_deleted(names: &[Name], output: Output) -> anyhow::Result<()> {
    let text: String = names.iter().map(|name| format!("deleted {name}\n")).collect();
    let names: Vec<String> = names.iter().map(Name::to_string).collect();
    Ok(output.print(&text, &json!({"deleted": names}))?)
}

/// Verifies a snapshot and prints its metadata. If verification fails, the metadata is still printed and
/// the error is returned.
async fn inspect(input: OpenedSnapshot, output: Output) -> anyhow::Result<()> {
    let bar = progress::byte_progress_bar("Verifying snapshot", input.size);
    let input = bar.wrap_read(input.reader);

    let verify = spawn_blocking(move || {
        let reader = Reader::open(input)?;
        let header = reader.header().clone();
        anyhow::Ok((header, reader.verify()))
    });
    let (header, verified) = verify.await??;

    bar.finish_and_clear();
    output.print(&inspect_text(&header, &verified)?, &inspect_json(&header, &verified))?;
    verified.map(drop)
}

fn inspect_text(header: &Header, verified: &anyhow::Result<u64>) -> anyhow::Result<String> {
    let mut text = Vec::new();
    writeln!(text, "cluster:     {}", header.cluster)?;
    if let Some(id) = &header.cluster_id {
        writeln!(text, "cluster id:  {id}")?;
    }
    writeln!(text, "masters at:  {}", format_master_list(header))?;

    writeln!(text, "taken at:    {}", header.taken_at)?;
    writeln!(text, "version:     {}", header.version)?;
    writeln!(text, "revision:    {}", header.revision)?;
    writeln!(text, "passphrase:  {}", if header.passphrase.is_some() { "needed" } else { "none" })?;

    writeln!(text, "objects:     {}", header.objects.values().sum::<u64>())?;
    for (resource, count) in &header.objects {
        writeln!(text, "  {resource}: {count}")?;
    }

    if let Ok(size) = verified {
        writeln!(text, "whole:       yes, {} of content", format_size(*size))?;
    }
    Ok(String::from_utf8(text)?)
}

fn inspect_json(header: &Header, verified: &anyhow::Result<u64>) -> Value {
    json!({
        "caHash": header.cluster,
        "clusterId": header.cluster_id,
        "masterNames": header.names,
        "takenAt": header.taken_at,
        "version": header.version,
        "revision": header.revision,
        "encrypted": header.passphrase.is_some(),
        "objectCount": header.objects.values().sum::<u64>(),
        "objects": header.objects,
        "valid": verified.is_ok(),
        "contentBytes": verified.as_ref().ok(),
        "error": verified.as_ref().err().map(|error| format!("{error:#}")),
    })
}

/// Formats a size for display.
fn format_size(size: u64) -> String {
    match size {
        0..10_000 => format!("{size} B"),
        10_000..10_000_000 => format!("{} kB", size / 1000),
        _ => format!("{} MB", size / 1_000_000),
    }
}

/// Formats the names and addresses of the masters.
fn format_master_list(header: &Header) -> String {
    let names: Vec<&str> = header.names.iter().map(String::as_str).collect();
    if names.is_empty() { "unknown".to_owned() } else { names.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_entry_has_exact_sizes_and_rfc_3339_times() {
        let text = "clusterd-01234567-20270115T080000Z-r7-manual.snapshot";
        let expected = json!({"name": text, "revision": 7, "sizeBytes": 12_345,
            "takenAt": "2027-01-15T08:00:00Z", "manual": true});
        assert_eq!(entry_json(&Name::parse(text).unwrap(), 12_345), expected);
    }

    #[test]
    fn inspect_json_reports_metadata_and_the_verification_result() {
        let header = json!({"cluster": "ab", "takenAt": "2026-01-01T00:00:00Z", "version": "1",
            "revision": 7, "objects": {"pods": 3, "nodes": 1}});
        let header: Header = serde_json::from_value(header).unwrap();
        let expected = json!({"caHash": "ab", "clusterId": null, "masterNames": [],
            "takenAt": "2026-01-01T00:00:00Z", "version": "1", "revision": 7, "encrypted": false,
            "objectCount": 4, "objects": {"pods": 3, "nodes": 1}, "valid": true, "contentBytes": 9,
            "error": null});
        assert_eq!(inspect_json(&header, &Ok(9)), expected);
        let corrupt = inspect_json(&header, &Err(anyhow::anyhow!("truncated")));
        assert!(corrupt["valid"] == false && corrupt["error"] == "truncated", "{corrupt}");
        assert!(corrupt["contentBytes"].is_null(), "{corrupt}");
    }
}
