//! `clusterd member`: lists, promotes and removes masters; and the way back when most are lost.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bytes::Bytes;
use clap::{Args, Subcommand};
use http::{Method, Request, header};
use http_body_util::Full;
use serde_json::json;

use crate::api::masters::files::{self, STORE};
use crate::client::http::Http;
use crate::ctl::Global;
use crate::membership::endpoints::members::MEMBERS;
use crate::membership::endpoints::version;
use crate::object::{Value, meta};
use crate::stdx::tasks::Tasks;
use crate::{config, store};

/// Options of every verb.
#[derive(Args, Debug)]
pub struct Member {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the masters, who leads, and how far behind the others are
    List,
    /// Give a master that follows a vote; it asks for it by itself when it has caught up
    Promote {
        /// Its name or number, as `list` shows them
        member: String,
    },
    /// Remove a master for good, also a dead one
    Remove {
        /// Its name or number, as `list` shows them
        member: String,
    },
    /// Show the cluster version and the newest version that each master supports
    Version {
        /// Raise the cluster version to the newest that all masters support. This enables new data
        /// formats and cannot be undone: older releases can no longer run a master
        #[arg(long)]
        raise: bool,
    },
    /// On a master that is stopped, when most of the others are lost for ever or its own log is damaged:
    /// say how far this one got, and with --others-are-gone go on with it alone. What only the others
    /// had is lost with them, and none of them can come back but by joining
    Recover(Recover),
}

#[derive(Args, Debug)]
struct Recover {
    /// The master's directory of all data
    #[arg(long, value_name = "DIR", env = "CLUSTERD_DATA_DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
    /// Go on with this one. The others are off and stay off: two halves that both serve are two
    /// clusters
    #[arg(long)]
    others_are_gone: bool,
    /// If its log cannot be read, go on from its state as it was written last. After a stop in order
    /// nothing is missing there; after a crash everything since the last flush is: minutes where much is
    /// written, days where little is
    #[arg(long, requires = "others_are_gone")]
    without_log: bool,
}

/// How to go on, with a sound log …
const FURTHEST: &str = "\
    Run the same on each of the other masters that are left. Go on with the one that has the \
    highest term, and among several with that term the highest index: run this there again with \
    --others-are-gone, while all others are off.";
/// … and with a damaged one.
const ONLY_STATE: &str = "\
    Where other masters run, remove this one and let it join anew. If there is none with a sound \
    log, run this again with --others-are-gone --without-log: what came after that index is lost \
    then. Look if a snapshot is newer.";

/// Runs one verb.
pub async fn run(options: Member) -> anyhow::Result<i32> {
    let (method, body) = match &options.verb {
        Verb::Recover(recover) => {
            println!("{}", self::recover(recover)?);
            return Ok(0);
        }
        Verb::Version { raise } => (Method::POST, json!({"raise": raise})),
        Verb::List => (Method::GET, Value::Null),
        Verb::Promote { member } => (Method::POST, json!({"promote": member})),
        Verb::Remove { member } => (Method::DELETE, json!({"member": member})),
    };
    let is_version = matches!(options.verb, Verb::Version { .. });
    let agent = concat!("clusterd-member/", env!("CARGO_PKG_VERSION"));
    let http = Http::new(&options.global.access()?, agent, Tasks::new())?;
    let body = if body.is_null() { Bytes::new() } else { serde_json::to_vec(&body)?.into() };
    let request = Request::builder()
        .method(method)
        .uri(if is_version { version::PATH } else { MEMBERS })
        .header(header::CONTENT_TYPE, "application/json")
        .body(Full::new(body))?;
    let answer: Value = serde_json::from_slice(&http.call(request).await?)?;
    let text = if is_version { version_table(&answer)? } else { table(&answer)? };
    std::io::stdout().write_all(text.as_bytes())?;
    Ok(0)
}

/// Gives what there is to say.
fn recover(options: &Recover) -> anyhow::Result<String> {
    crate::stdx::format::check(&options.data_dir)?;
    let dir = options.data_dir.join(STORE);
    let (mut reached, next) = match store::look_alone(&dir) {
        Err(store::Error::Corrupt(damage)) => {
            (format!("Its log cannot be read: {damage}.\n{}", state_reached(&dir)?), ONLY_STATE)
        }
        found => {
            let store::Position { term, index } = found?;
            (format!("This master got as far as term {term}, index {index}."), FURTHEST)
        }
    };
    if !options.others_are_gone {
        return Ok(format!("{reached} Nothing was changed.\n{next}"));
    }
    files::leave_cluster(&options.data_dir)?;
    let id = match store::recover_alone(&dir) {
        Err(store::Error::Corrupt(_)) if options.without_log => {
            reached = state_reached(&dir)?;
            store::recover_without_log(&dir, files::member_id(&options.data_dir)?)?
        }
        Err(damage @ store::Error::Corrupt(_)) => {
            anyhow::bail!("{damage}; see --without-log, or restore a snapshot");
        }
        done => done?,
    };
    files::rename_cluster(&options.data_dir, &id)?;
    Ok(format!(
        "{reached}\n\
         It goes on alone, as cluster {id}. Start it; then on each of the others move `store` in \
         the data directory away and join again: clusterd server --join URL --token-file FILE"
    ))
}

/// How far a master got without its log.
fn state_reached(dir: &Path) -> anyhow::Result<String> {
    let found = store::look_without_log(dir);
    let found = found.context("the state cannot be read either: restore a snapshot")?;
    let store::Position { term, index } = found;
    Ok(format!("Its state on the disk got as far as term {term}, index {index}."))
}

/// The answer for people.
fn table(answer: &Value) -> anyhow::Result<String> {
    let mut table = tabwriter::TabWriter::new(Vec::new()).padding(3);
    writeln!(table, "NAME\tID\tROLE\tSTATE\tBEHIND\tCOPY\tURL")?;
    for member in answer["members"].as_array().into_iter().flatten() {
        let text = |name: &str| meta::text(member, &[name]);
        let state = match (member["leader"].as_bool(), member["active"].as_bool()) {
            (Some(true), _) => "leads",
            (_, Some(true)) => "follows",
            (_, Some(false)) => "silent",
            _ => "unknown",
        };
        let behind = member["behind"].as_u64().map_or("-".to_owned(), |count| count.to_string());
        let copy = match member["consistent"].as_bool() {
            Some(true) => "same",
            Some(false) => "DIFFERS",
            None => "-",
        };
        let (name, id, role, url) = (text("name"), text("id"), text("role"), text("url"));
        let name = if name.is_empty() { "-" } else { name };
        writeln!(table, "{name}\t{id}\t{role}\t{state}\t{behind}\t{copy}\t{url}")?;
    }
    Ok(String::from_utf8(table.into_inner()?)?)
}

/// Formats the endpoint's response.
fn version_table(response: &Value) -> anyhow::Result<String> {
    let mut table = tabwriter::TabWriter::new(Vec::new()).padding(3);
    writeln!(table, "Cluster version: {}\nNAME\tID\tSUPPORTS", response["clusterVersion"])?;
    for member in response["members"].as_array().into_iter().flatten() {
        let (name, id) = (meta::text(member, &["name"]), meta::text(member, &["id"]));
        let supports = member["supports"].as_u64().map(|version| version.to_string());
        writeln!(table, "{name}\t{id}\t{}", supports.as_deref().unwrap_or("unknown"))?;
    }
    Ok(String::from_utf8(table.into_inner()?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A data directory whose store has been open.
    async fn stopped() -> tempfile::TempDir {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        open(dir.path(), &tasks).await;
        tasks.shutdown().await;
        dir
    }

    async fn open(dir: &Path, tasks: &Tasks) {
        let config = store::Config { ballast_bytes: 0, ..store::Config::new(dir.join(STORE)) };
        drop(store::Store::open(config, tasks).await.unwrap());
    }

    #[tokio::test]
    async fn a_damaged_log_is_left_behind_only_where_that_is_asked_for() {
        let dir = stopped().await;
        let mut files = std::fs::read_dir(dir.path().join(STORE).join("journal")).unwrap();
        let log = files.next().unwrap().unwrap().path();
        let mut bytes = std::fs::read(&log).unwrap();
        bytes[100] ^= 1;
        std::fs::write(log, bytes).unwrap();
        let run = |others_are_gone, without_log| {
            recover(&Recover { data_dir: dir.path().to_owned(), others_are_gone, without_log })
        };
        let looked = run(false, false).unwrap();
        assert!(looked.contains("cannot be read") && looked.contains("--without-log"), "{looked}");
        let refused = run(true, false).unwrap_err().to_string();
        assert!(refused.contains("is damaged") && refused.contains("--without-log"), "{refused}");
        assert!(!dir.path().join("cluster-id").exists());
        let told = run(true, true).unwrap();
        let reached = looked.lines().nth(1).and_then(|line| line.split_once(". ")).unwrap().0;
        assert!(told.contains(reached) && told.contains("goes on alone"), "{told}");
        let tasks = Tasks::new();
        open(dir.path(), &tasks).await;
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn only_who_says_that_the_others_are_gone_changes_anything() {
        let dir = stopped().await;
        let run = |others_are_gone| {
            let data_dir = dir.path().to_owned();
            recover(&Recover { data_dir, others_are_gone, without_log: false }).unwrap()
        };
        let renamed = || dir.path().join("cluster-id").exists();
        let looked = run(false);
        assert!(looked.contains("term") && looked.contains("--others-are-gone"), "{looked}");
        assert_eq!(run(false), looked);
        assert!(!renamed());
        // It had not quite joined, and the next start would do so.
        let joining = dir.path().join("joining.json");
        std::fs::write(&joining, "{}").unwrap();
        assert!(run(true).contains("goes on alone") && renamed());
        assert!(!joining.exists());
    }

    #[test]
    fn the_table_tells_who_leads_and_who_is_silent() {
        let member = |name: &str, leader: bool, active: Option<bool>| {
            json!({"name": name, "id": "0000000000000001", "role": "voter", "leader": leader,
                "active": active, "behind": 3, "url": "https://a:1"})
        };
        let members = [
            member("a", true, Some(true)),
            member("b", false, Some(false)),
            member("c", false, None),
        ];
        let text = table(&json!({"members": members})).unwrap();
        let states: Vec<&str> =
            text.lines().skip(1).filter_map(|line| line.split_whitespace().nth(3)).collect();
        assert_eq!(states, ["leads", "silent", "unknown"]);
    }
}
