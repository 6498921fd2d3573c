//! `clusterd snapshot`: saves, lists, inspects, prunes, deletes and restores snapshots.
//!
//! The command encrypts a snapshot itself, so the passphrase never leaves this machine. TLS protects the
//! download from the master.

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

use super::host;
use super::output::Output;
use crate::api::kind::human_duration;
use crate::api::masters::files::SETTINGS;
use crate::client::http::status_from_response;
use crate::cluster_settings::ClusterSettings;
use crate::config::{LocalPaths, snapshot_passphrase_path};
use crate::ctl::GlobalFlags;
use crate::object::Value;
use crate::object::{rehearsal, time};
use crate::process::ShutdownSignals;
use crate::snapshots::format::{Header, Reader, Writer, read_passphrase_file};
use crate::snapshots::storage::{Name, OpenedSnapshot, Producer, Storage, open_file};
use crate::snapshots::{self, restore};
use crate::stdx::limits::REQUEST_BODY_BYTES_MAX;
use crate::stdx::progress;
use crate::stdx::tasks::blocking::spawn_blocking;

const USER_AGENT: &str = concat!("clusterd-snapshot/", env!("CARGO_PKG_VERSION"));
const DIR_VARIABLE: &str = "CLUSTERD_SNAPSHOT_DIR";
const DELAY_NOTICE_INTERVAL: Duration = Duration::from_secs(30);

const REHEARSAL_NOTE: &str = "\
This is a rehearsal. It takes no floating address, and holds back ACME, exports, alerts, \
federation, CronJobs and snapshots to shared storage. Its pods reach nothing outside the cluster.
Inherited volume backups are restorable. It only reads their repository, and expires none.
";
const TAKE_OVER_NOTE: &str = "\
If the server finds the original cluster running, it takes no floating address. Inherited volume \
backups stay restorable, and expire only after the take-over. Once the original is gone for \
good, run:
  clusterd snapshot take-over
";

/// The arguments of `clusterd snapshot`.
#[derive(Args, Debug)]
pub struct Snapshot {
    #[command(flatten)]
    global: GlobalFlags,
    /// Snapshot location: a directory, or s3://BUCKET/PREFIX?endpoint=URL&region=NAME
    /// [default: from this machine's configuration file, else DATA/snapshots]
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
        /// Encrypt the snapshot with the passphrase in this file [default: without --dir, the
        /// `snapshot-passphrase-file` of this machine's configuration]
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        /// Use the master's local state, which may be stale; works without a quorum
        #[arg(long)]
        stale: bool,
    },
    /// List snapshots, oldest first
    Ls,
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
    Restore {
        /// Snapshot name as shown by `ls`, or a file path
        snapshot: String,
        /// Data directory, which must not contain a cluster [default: from this machine's configuration
        /// file, else /var/lib/clusterd]
        #[arg(long, value_name = "DIR", env = "CLUSTERD_DATA_DIR")]
        data_dir: Option<PathBuf>,
        /// File with the snapshot's passphrase [default: the configured `snapshot-passphrase-file` if it
        /// fits, else `passphrase` beside the snapshot]
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        /// Make a copy that changes nothing outside itself, and can never replace the original
        #[arg(long)]
        rehearsal: bool,
    },
    /// Declare that a restored cluster replaces its original: it takes the floating addresses, and expires
    /// inherited volume backups
    TakeOver {
        /// Do it even if the original is running and has a leader
        #[arg(long)]
        force: bool,
    },
}

impl SnapshotSubcommand {
    fn writes(&self) -> bool {
        matches!(self, Self::Save { .. } | Self::Prune { .. } | Self::Delete { .. })
    }
}

/// Runs the subcommand and returns the exit code.
pub async fn run(options: Snapshot) -> anyhow::Result<i32> {
    let storage = match &options.dir {
        Some(storage) => Storage::parse(storage)?,
        None => {
            let LocalPaths { data_dir, snapshot_dir } = LocalPaths::find()?;
            // A rehearsal has its original's configuration, and must not write to that location.
            let snapshot_dir =
                snapshot_dir.filter(|_| !(options.action.writes() && is_rehearsal(&data_dir)));
            Storage::parse(&snapshots::snapshot_location(snapshot_dir, &data_dir))?
        }
    };

    let output = options.output;
    match options.action {
        SnapshotSubcommand::Save { mut passphrase_file, stale } => {
            // The configured location may be trusted only with encrypted snapshots.
            let is_configured = options.dir == std::env::var(DIR_VARIABLE).ok();
            if passphrase_file.is_none() && is_configured {
                passphrase_file = snapshot_passphrase_path()?;
            }

            save(&options.global, &storage, passphrase_file.as_deref(), stale, output).await
        }
        SnapshotSubcommand::Ls => list(&storage, output).await,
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
        SnapshotSubcommand::TakeOver { force } => take_over(&options.global, force, output).await,
        SnapshotSubcommand::Restore { snapshot, data_dir, passphrase_file, rehearsal } => {
            let passphrase_file = match passphrase_file {
                Some(file) => Some(file),
                None => fitting_configured_passphrase(&storage, &snapshot)
                    .await
                    .or_else(|| passphrase_beside(&storage, &snapshot)),
            };
            let input = open(&storage, &snapshot).await?;
            if let Some(later) = later_snapshot(&storage, &snapshot).await {
                eprintln!(
                    "warning: {storage} has a later snapshot of this cluster or its successor: {later}"
                );
            }

            // Default to the directory that `clusterd server` would use.
            let data_dir =
                data_dir.map_or_else(|| LocalPaths::find().map(|paths| paths.data_dir), Ok)?;
            restore_into_data_dir(input, data_dir, passphrase_file.as_deref(), rehearsal, output)
                .await
        }
    }?;
    Ok(0)
}

fn is_rehearsal(data_dir: &Path) -> bool {
    let settings = std::fs::read(data_dir.join(SETTINGS)).unwrap_or_default();
    serde_json::from_slice::<Value>(&settings).is_ok_and(|settings| rehearsal::is_marked(&settings))
}

async fn take_over(global: &GlobalFlags, force: bool, output: Output) -> anyhow::Result<()> {
    let path = format!(
        "{}{}",
        snapshots::identity::endpoint::PATH,
        if force { "?force=true" } else { "" }
    );
    let answer = global.client(USER_AGENT)?.call(Request::post(path).body(Full::default())?).await;
    ensure!(
        !answer.as_ref().is_err_and(|status| status.code == 404),
        "this master runs an earlier release: use the restored master's kubeconfig, or upgrade it"
    );
    let answer: Value = serde_json::from_slice(&answer?)?;

    let text = "This cluster has replaced its original. It takes the floating addresses, and inherited \
                volume backups expire like its own.\n";
    Ok(output.print(text, &answer["cluster"]["identity"])?)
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

/// Returns the latest snapshot that has the same CA as the named one, and is later by revision and time.
///
/// A restore and a quorum recovery change the cluster's ID, but keep the CA and raise the revision. Errors
/// are ignored, because the restore must also work where the storage cannot be listed.
async fn later_snapshot(storage: &Storage, text: &str) -> Option<Name> {
    let chosen = Name::parse(text)?;
    if Path::new(text).exists() {
        return None;
    }

    // The list is ordered by cluster and revision, so this leaves the latest snapshot of each cluster.
    let mut later: Vec<_> =
        storage.list().await.ok()?.into_iter().rev().map(|(name, _)| name).collect();
    later.dedup_by(|one, other| one.cluster == other.cluster);
    later.retain(|name| name.revision > chosen.revision && name.taken_at >= chosen.taken_at);
    later.sort_unstable_by_key(|name| std::cmp::Reverse(name.revision));

    for name in later {
        if name.cluster == chosen.cluster
            || ca_hash(storage, &name).await == Some(ca_hash(storage, &chosen).await?)
        {
            return Some(name);
        }
    }
    None
}

async fn ca_hash(storage: &Storage, name: &Name) -> Option<String> {
    let input = storage.open(name).await.ok()?;
    spawn_blocking(move || Some(Reader::open(input.reader).ok()?.header().cluster.clone()))
        .await
        .ok()?
}

/// Returns the configured passphrase file if it decrypts the snapshot, which may be older than the
/// setting. Errors are left to the restore, which must also work with a broken configuration.
async fn fitting_configured_passphrase(storage: &Storage, text: &str) -> Option<PathBuf> {
    let file = snapshot_passphrase_path().ok()??;
    let passphrase = read_passphrase_file(Some(&file)).ok()??;

    // A pipe can be read only once.
    if std::fs::metadata(text).is_ok_and(|metadata| !metadata.is_file()) {
        return Some(file);
    }

    let input = open(storage, text).await.ok()?;
    let first_part = spawn_blocking(move || {
        let mut reader = Reader::open(input.reader)?;
        reader.set_passphrase(&passphrase)?;
        reader.read_compressed_part()
    });
    first_part.await.ok()?.is_ok().then_some(file)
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
            None => eprintln!("it holds every Secret unencrypted: --passphrase-file encrypts it"),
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
            eprintln!("the default schedule's snapshots are encrypted: copy {file} with them");
        }
        eprintln!("snapshots in {storage}:");
    }

    let now = jiff::Timestamp::now().as_second();
    let mut table = tabwriter::TabWriter::new(Vec::new()).padding(3);
    writeln!(table, "NAME\tREVISION\tSIZE\tAGE")?;
    let mut snapshots = Vec::new();
    let mut stored = storage.list().await?;
    stored.sort_unstable_by_key(|(name, _)| (name.taken_at, name.revision));
    for (name, size) in stored {
        let age = human_duration(now - name.taken_at.as_second());
        writeln!(table, "{name}\t{}\t{}\t{age}", name.revision, format_size(size))?;
        snapshots.push(entry_json(&name, size));
    }

    let mut json = json!({"location": storage.to_string(), "snapshots": snapshots});
    if let Some(file) = passphrase {
        json["generatedPassphraseFile"] = file.into();
    }
    Ok(output.print(&String::from_utf8(table.into_inner()?)?, &json)?)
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

async fn restore_into_data_dir(
    input: OpenedSnapshot,
    data: PathBuf,
    passphrase_file: Option<&Path>,
    is_rehearsal: bool,
    output: Output,
) -> anyhow::Result<()> {
    let passphrase = read_passphrase_file(passphrase_file)?;
    let target = data.clone();

    crate::stdx::encoding::format::check_format_version(&data)?;
    ensure!(!host::is_running(&data)?, "clusterd is running on {}: stop it first", data.display());

    let validate = |settings: &Value| ClusterSettings::read(settings).map(drop);
    let bar = progress::byte_progress_bar("Restoring snapshot", input.size);
    let input = Box::new(bar.wrap_read(input.reader));
    let work =
        move || restore::restore(input, passphrase.as_ref(), &target, is_rehearsal, validate);
    let (header, old_config) = spawn_blocking(work).await??;
    bar.finish_and_clear();

    let mut text = format!(
        "Restored the snapshot taken at {}. Start the server:\n  clusterd server --data-dir {}\n",
        header.taken_at,
        data.display(),
    );
    let masters = format_master_list(&header);
    if is_rehearsal {
        text += &format!("Give this machine no address of the original's masters: {masters}\n");
        text += REHEARSAL_NOTE;
    } else {
        text += &format!(
            "Keep the old masters stopped: they belong to another cluster now. To reuse one, move \
             `store` out of its data directory and join it again.\n\
             Agents and clients reconnect automatically if a name or address that they know \
             points to this machine. The old masters were: {masters}\n{TAKE_OVER_NOTE}"
        );
    }

    let old_config = old_config.map(|path| path.display().to_string());
    if let Some(path) = &old_config {
        text += &format!("The old master's configuration file is {path}, for reference.\n");
    }

    let json = json!({
        "dataDir": data.display().to_string(),
        "takenAt": header.taken_at,
        "revision": header.revision,
        "masterNames": header.names,
        "oldConfigFile": old_config,
        "rehearsal": is_rehearsal,
    });
    Ok(output.print(&text, &json)?)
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
