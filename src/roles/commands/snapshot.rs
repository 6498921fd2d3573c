//! `clusterd snapshot`: takes, lists, looks at, prunes and deletes snapshots, and restores one.
//!
//! Why the passphrase is put on here and not by the master: it never leaves the machine on which it
//! is typed. On the way a snapshot travels in TLS.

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
use crate::backup::storage::{Name, Place, open_file};
use crate::backup::{self, restore};
use crate::client::http::{Http, failure};
use crate::config::Places;
use crate::ctl::Global;
use crate::object::Value;
use crate::roles::settings::Cluster;
use crate::stdx::limits::REQUEST_BODY_BYTES_MAX;
use crate::stdx::tasks::Tasks;

/// Options of every verb.
#[derive(Args, Debug)]
pub struct Snapshot {
    #[command(flatten)]
    global: Global,
    /// Where snapshots are kept: a directory, or s3://BUCKET/PREFIX?endpoint=URL&region=NAME
    /// [default: as this machine's configuration file says, else snapshots in its data directory]
    #[arg(long, global = true, value_name = "PLACE", env = "CLUSTERD_SNAPSHOT_DIR")]
    dir: Option<String>,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Take a snapshot of the running cluster and print its name
    Save {
        /// File with a passphrase, without which the snapshot cannot be read
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        /// Take what the master knows, also when most of the other masters are gone
        #[arg(long)]
        stale: bool,
    },
    /// List the snapshots that are there
    Ls,
    /// Say what a snapshot holds, and whether it is whole
    Inspect {
        /// Its name as `ls` shows it, or a file
        snapshot: String,
    },
    /// Delete all but the newest snapshots of each cluster, also of those taken with `save`
    Prune {
        /// How many stay
        #[arg(long, value_name = "N")]
        keep: usize,
    },
    /// Delete snapshots
    Delete {
        /// Their names as `ls` shows them
        #[arg(required = true, value_name = "SNAPSHOT")]
        snapshots: Vec<String>,
    },
    /// Make a new first master's data directory of a snapshot; other masters then join it
    Restore {
        /// Its name as `ls` shows it, or a file
        snapshot: String,
        /// The directory, which holds no cluster yet [default: as this machine's configuration file
        /// says, else /var/lib/clusterd]
        #[arg(long, value_name = "DIR", env = "CLUSTERD_DATA_DIR")]
        data_dir: Option<PathBuf>,
        /// File with the snapshot's passphrase
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
    },
}

/// Runs one verb.
pub async fn run(options: Snapshot) -> anyhow::Result<i32> {
    let place = match options.dir {
        Some(place) => Place::parse(&place)?,
        None => {
            let Places { data_dir, snapshot_dir } = Places::find()?;
            Place::parse(&backup::address(snapshot_dir, &data_dir))?
        }
    };
    match options.verb {
        Verb::Save { passphrase_file, stale } => {
            save(&options.global, &place, passphrase_file.as_deref(), stale).await
        }
        Verb::Ls => list(&place).await,
        Verb::Inspect { snapshot } => inspect(open(&place, &snapshot).await?).await,
        Verb::Prune { keep } => {
            ensure!(
                keep > 0,
                "--keep 0 would delete every snapshot: use `clusterd snapshot delete`"
            );
            for name in place.prune(keep, None).await? {
                println!("deleted {name}");
            }
            Ok(())
        }
        Verb::Delete { snapshots } => {
            let names: Vec<Name> =
                snapshots.iter().map(|text| named(text)).collect::<Result<_, _>>()?;
            for name in names {
                place.delete(&name).await?;
                println!("deleted {name}");
            }
            Ok(())
        }
        Verb::Restore { snapshot, data_dir, passphrase_file } => {
            let input = open(&place, &snapshot).await?;
            // A server that is then started finds it there.
            let data_dir = data_dir.map_or_else(|| Places::find().map(|here| here.data_dir), Ok)?;
            restored(input, data_dir, passphrase_file.as_deref()).await
        }
    }?;
    Ok(0)
}

fn named(text: &str) -> anyhow::Result<Name> {
    Name::parse(text).with_context(|| {
        format!("{text:?} is no snapshot's name: `clusterd snapshot ls` shows them")
    })
}

/// What the argument of a verb that reads means: a name there, else a file.
async fn open(place: &Place, text: &str) -> anyhow::Result<Box<dyn Read + Send>> {
    match Name::parse(text) {
        Some(name) if !Path::new(text).exists() => place.open(&name).await,
        _ => open_file(Path::new(text)),
    }
}

async fn save(
    global: &Global,
    place: &Place,
    passphrase_file: Option<&Path>,
    stale: bool,
) -> anyhow::Result<()> {
    let passphrase = passphrase(passphrase_file)?;
    let agent = concat!("clusterd-snapshot/", env!("CARGO_PKG_VERSION"));
    let http = Http::new(&global.access()?, agent, Tasks::new())?;
    let path = format!("{}{}", backup::PATH, if stale { "?stale=true" } else { "" });
    let answer = http.send(Request::builder().uri(path).body(Full::default())?).await?;
    let code = answer.status();
    if !code.is_success() {
        let body = Limited::new(answer.into_body(), REQUEST_BODY_BYTES_MAX).collect().await;
        let body = body.map_err(|error| anyhow::anyhow!("the answer broke off: {error}"))?;
        return Err(failure(code.as_u16(), &body.to_bytes()).into());
    }
    let input = reader(answer);
    let mut reader = tokio::task::spawn_blocking(move || Reader::open(input)).await??;
    let header = reader.header().clone();
    let name = Name { manual: true, ..Name::of(&header)? };
    let copy = move |out: &mut dyn Write| {
        let mut writer = Writer::begin(out, &header, passphrase.as_ref())?;
        while let Some(packed) = reader.packed()? {
            writer.packed(&packed)?;
        }
        writer.end().map(drop)
    };
    place.save(&name, Box::new(copy)).await?;
    println!("{name}");
    eprintln!("kept in {place}");
    Ok(())
}

async fn list(place: &Place) -> anyhow::Result<()> {
    eprintln!("snapshots in {place}:");
    let now = jiff::Timestamp::now().as_second();
    let mut table = tabwriter::TabWriter::new(Vec::new()).padding(3);
    writeln!(table, "NAME\tREVISION\tSIZE\tAGE")?;
    for (name, size) in place.list().await? {
        let age = human_duration(now - name.taken_at.as_second());
        writeln!(table, "{name}\t{}\t{}\t{age}", name.revision, bytes(size))?;
    }
    std::io::stdout().write_all(&table.into_inner()?)?;
    Ok(())
}

/// A size as people read it.
fn bytes(size: u64) -> String {
    match size {
        0..10_000 => format!("{size} B"),
        10_000..10_000_000 => format!("{} kB", size / 1000),
        _ => format!("{} MB", size / 1_000_000),
    }
}

async fn inspect(input: Box<dyn Read + Send>) -> anyhow::Result<()> {
    let looked = tokio::task::spawn_blocking(move || {
        let reader = Reader::open(input)?;
        let header = reader.header().clone();
        anyhow::Ok((header, reader.verify()))
    });
    let (header, checked) = looked.await??;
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

/// Names and addresses of the masters.
fn names(header: &Header) -> String {
    let names: Vec<&str> = header.names.iter().map(String::as_str).collect();
    if names.is_empty() { "unknown".to_owned() } else { names.join(", ") }
}

async fn restored(
    input: Box<dyn Read + Send>,
    data: PathBuf,
    passphrase_file: Option<&Path>,
) -> anyhow::Result<()> {
    let passphrase = passphrase(passphrase_file)?;
    let target = data.clone();
    crate::stdx::format::check(&data)?;
    ensure!(!host::is_running(&data)?, "a server runs on {}: stop it first", data.display());
    let validate = |settings: &Value| Cluster::read(settings).map(drop);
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
