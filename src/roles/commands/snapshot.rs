//! `clusterd snapshot`: saves, lists, inspects, prunes, deletes and restores snapshots.
//!
//! The command encrypts a snapshot itself, so the passphrase never leaves this machine. TLS protects the
//! download from the master.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use http::Request;
use http_body_util::{BodyExt, Full, Limited};

use super::host;
use crate::api::kind::human_duration;
use crate::backup::format::{Header, Reader, Writer, passphrase};
use crate::backup::s3::reader;
use crate::backup::storage::{Name, Storage, open_file};
use crate::backup::{self, restore};
use crate::client::http::{Http, failure};
use crate::config::LocalPaths;
use crate::ctl::Global;
use crate::object::Value;
use crate::roles::settings::ClusterSettings;
use crate::stdx::limits::REQUEST_BODY_BYTES_MAX;
use crate::stdx::tasks::Tasks;

/// The arguments of `clusterd snapshot`.
#[derive(Args, Debug)]
pub struct Snapshot {
    #[command(flatten)]
    global: Global,
    /// Snapshot location: a directory, or s3://BUCKET/PREFIX?endpoint=URL&region=NAME
    /// [default: from this machine's configuration file, else DATA/snapshots]
    #[arg(long, global = true, value_name = "PLACE", env = "CLUSTERD_SNAPSHOT_DIR")]
    dir: Option<String>,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Take a snapshot of the running cluster and print its name
    Save {
        /// Encrypt the snapshot with the passphrase in this file
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        /// Use the master's local state, which may be stale; works without a quorum
        #[arg(long)]
        stale: bool,
    },
    /// List snapshots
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
        /// File with the snapshot's passphrase
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
    },
}

/// Runs the subcommand and returns the exit code.
pub async fn run(options: Snapshot) -> anyhow::Result<i32> {
    let storage = match options.dir {
        Some(storage) => Storage::parse(&storage)?,
        None => {
            let LocalPaths { data_dir, snapshot_dir } = LocalPaths::find()?;
            Storage::parse(&backup::location(snapshot_dir, &data_dir))?
        }
    };
    match options.action {
        Action::Save { passphrase_file, stale } => {
            save(&options.global, &storage, passphrase_file.as_deref(), stale).await
        }
        Action::Ls => list(&storage).await,
        Action::Inspect { snapshot } => inspect(open(&storage, &snapshot).await?).await,
        Action::Prune { keep } => {
            ensure!(
                keep > 0,
                "--keep 0 would delete every snapshot: use `clusterd snapshot delete`"
            );
            for name in storage.prune(keep, None).await? {
                println!("deleted {name}");
            }
            Ok(())
        }
        Action::Delete { snapshots } => {
            let names: Vec<Name> =
                snapshots.iter().map(|text| parse_name(text)).collect::<Result<_, _>>()?;
            for name in names {
                storage.delete(&name).await?;
                println!("deleted {name}");
            }
            Ok(())
        }
        Action::Restore { snapshot, data_dir, passphrase_file } => {
            let input = open(&storage, &snapshot).await?;
            // Default to the directory that `clusterd server` would use.
            let data_dir =
                data_dir.map_or_else(|| LocalPaths::find().map(|here| here.data_dir), Ok)?;
            restore_into(input, data_dir, passphrase_file.as_deref()).await
        }
    }?;
    Ok(0)
}

fn parse_name(text: &str) -> anyhow::Result<Name> {
    Name::parse(text)
        .with_context(|| format!("{text:?} is not a snapshot name: see `clusterd snapshot ls`"))
}

/// Opens the snapshot named `text` in the storage, or the file at that path if there is one.
async fn open(storage: &Storage, text: &str) -> anyhow::Result<Box<dyn Read + Send>> {
    match Name::parse(text) {
        Some(name) if !Path::new(text).exists() => storage.open(&name).await,
        _ => open_file(Path::new(text)),
    }
}

async fn save(
    global: &Global,
    storage: &Storage,
    passphrase_file: Option<&Path>,
    stale: bool,
) -> anyhow::Result<()> {
    let passphrase = passphrase(passphrase_file)?;
    let agent = concat!("clusterd-snapshot/", env!("CARGO_PKG_VERSION"));
    let http = Http::new(&global.access()?, agent, Tasks::new())?;
    let path = format!("{}{}", backup::PATH, if stale { "?stale=true" } else { "" });
    let response = http.send(Request::builder().uri(path).body(Full::default())?).await?;
    let code = response.status();
    if !code.is_success() {
        let body = Limited::new(response.into_body(), REQUEST_BODY_BYTES_MAX).collect().await;
        let body = body.map_err(|error| anyhow::anyhow!("failed to read the response: {error}"))?;
        return Err(failure(code.as_u16(), &body.to_bytes()).into());
    }
    let input = reader(response);
    let mut reader = tokio::task::spawn_blocking(move || Reader::open(input)).await??;
    let header = reader.header().clone();
    let name = Name { manual: true, ..Name::of(&header)? };
    let copy = move |out: &mut dyn Write| {
        let mut writer = Writer::begin(out, &header, passphrase.as_ref())?;
        while let Some(compressed) = reader.compressed()? {
            writer.compressed(&compressed)?;
        }
        writer.end().map(drop)
    };
    storage.save(&name, Box::new(copy)).await?;
    println!("{name}");
    eprintln!("saved in {storage}");
    Ok(())
}

async fn list(storage: &Storage) -> anyhow::Result<()> {
    eprintln!("snapshots in {storage}:");
    let now = jiff::Timestamp::now().as_second();
    let mut table = tabwriter::TabWriter::new(Vec::new()).padding(3);
    writeln!(table, "NAME\tREVISION\tSIZE\tAGE")?;
    for (name, size) in storage.list().await? {
        let age = human_duration(now - name.taken_at.as_second());
        writeln!(table, "{name}\t{}\t{}\t{age}", name.revision, bytes(size))?;
    }
    std::io::stdout().write_all(&table.into_inner()?)?;
    Ok(())
}

/// Formats a size for display.
fn bytes(size: u64) -> String {
    match size {
        0..10_000 => format!("{size} B"),
        10_000..10_000_000 => format!("{} kB", size / 1000),
        _ => format!("{} MB", size / 1_000_000),
    }
}

async fn inspect(input: Box<dyn Read + Send>) -> anyhow::Result<()> {
    let inspected = tokio::task::spawn_blocking(move || {
        let reader = Reader::open(input)?;
        let header = reader.header().clone();
        anyhow::Ok((header, reader.verify()))
    });
    let (header, checked) = inspected.await??;
    println!("cluster:     {}", header.cluster);
    if let Some(id) = &header.cluster_id {
        println!("cluster id:  {id}");
    }
    println!("masters at:  {}", names(&header));
    println!("taken at:    {}", header.taken_at);
    println!("version:     {}", header.version);
    println!("revision:    {}", header.revision);
    println!("passphrase:  {}", if header.passphrase.is_some() { "needed" } else { "none" });
    println!("objects:     {}", header.objects.values().sum::<u64>());
    for (resource, count) in &header.objects {
        println!("  {resource}: {count}");
    }
    let size = checked?;
    println!("whole:       yes, {} of content", bytes(size));
    Ok(())
}

/// Formats the names and addresses of the masters.
fn names(header: &Header) -> String {
    let names: Vec<&str> = header.names.iter().map(String::as_str).collect();
    if names.is_empty() { "unknown".to_owned() } else { names.join(", ") }
}

async fn restore_into(
    input: Box<dyn Read + Send>,
    data: PathBuf,
    passphrase_file: Option<&Path>,
) -> anyhow::Result<()> {
    let passphrase = passphrase(passphrase_file)?;
    let target = data.clone();
    crate::stdx::format::check(&data)?;
    ensure!(!host::is_running(&data)?, "clusterd is running on {}: stop it first", data.display());
    let validate = |settings: &Value| ClusterSettings::read(settings).map(drop);
    let work = move || restore::restore(input, passphrase.as_ref(), &target, validate);
    let (header, old_config) = tokio::task::spawn_blocking(work).await??;
    let (data, taken_at) = (data.display(), &header.taken_at);
    println!(
        "The cluster of {taken_at} is restored. Start it:\n  clusterd server --data-dir {data}\n\
         Keep the old masters off: they are another cluster now. Move `store` in their data \
         directories away, and they join this one like new ones.\n\
         Agents and clients come back by themselves if a name or address that they know leads \
         here. The old masters had: {}",
        names(&header)
    );
    if let Some(path) = old_config {
        println!("The old master's configuration file is {}, for reference.", path.display());
    }
    Ok(())
}
