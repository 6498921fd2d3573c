//! `clusterd member`: lists, promotes and removes masters, and recovers from quorum loss.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bytes::Bytes;
use clap::{Args, Subcommand};
use http::{Method, Request, header};
use http_body_util::Full;
use serde_json::json;

use super::output::{Output, align_columns};
use crate::api::masters::files::{self, STORE};
use crate::cli::ctl::GlobalFlags;
use crate::cluster::membership::endpoints::members::MEMBERS;
use crate::cluster::membership::endpoints::version;
use crate::object::{Value, meta};
use crate::{config, store};

/// The arguments of `clusterd member`.
#[derive(Args, Debug)]
pub struct Member {
    #[command(flatten)]
    global: GlobalFlags,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    action: MemberSubcommand,
}

#[derive(Debug, Subcommand)]
enum MemberSubcommand {
    /// List the masters with their Raft role and replication lag
    List,
    /// Promote a learner to voter; a learner does this automatically once it has caught up
    Promote {
        /// Name or ID of the master, as shown by `list`
        member: String,
    },
    /// Permanently remove a master, even an unreachable one
    Remove {
        /// Name or ID of the master, as shown by `list`
        member: String,
    },
    /// Show the cluster version and the newest version that each master supports
    Version {
        /// Raise the cluster version to the newest that all masters support, after saving a snapshot.
        /// This enables new data formats: older releases can no longer run a master
        #[arg(long)]
        raise: bool,
    },
    /// Recover from permanent quorum loss or a corrupt Raft log. Run it on a stopped master to show its
    /// log position; add --others-are-gone to make it the only member. Writes that only the other masters
    /// had are lost, and those masters must rejoin
    Recover(RecoverOptions),
}

#[derive(Args, Debug)]
struct RecoverOptions {
    /// The master's data directory
    #[arg(long, value_name = "DIR", env = "CLUSTERD_DATA_DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
    /// Make this master the only member. The other masters must stay stopped, or the cluster splits in
    /// two
    #[arg(long)]
    others_are_gone: bool,
    /// If the Raft log is unreadable, recover from the last flushed state. After a graceful shutdown
    /// nothing is lost. After a crash all writes since the last flush are lost: minutes on a busy
    /// cluster, days on an idle one
    #[arg(long, requires = "others_are_gone")]
    without_log: bool,
}

/// Instructions printed by `member recover` if the Raft log is intact.
const NEXT_STEPS: &str = "\
    Run this command on each remaining master. Choose the one with the highest term, and among \
    those the highest index. With all others stopped, run it there again with --others-are-gone.";
/// Instructions printed by `member recover` if the Raft log is corrupt.
const NEXT_STEPS_WITHOUT_LOG: &str = "\
    If other masters are running, remove this one and join it again. If no master has an intact \
    log, run this again with --others-are-gone --without-log; writes after that index are lost. \
    Check first whether a snapshot is newer.";

/// Runs the subcommand and returns the exit code.
pub async fn run(options: Member) -> anyhow::Result<i32> {
    let (method, body) = match &options.action {
        MemberSubcommand::Recover(recover) => {
            let recovery = self::recover(recover)?;
            options.output.print(&recovery.text(), &recovery.json())?;
            return Ok(0);
        }
        MemberSubcommand::Version { raise } => (Method::POST, json!({"raise": raise})),
        MemberSubcommand::List => (Method::GET, Value::Null),
        MemberSubcommand::Promote { member } => (Method::POST, json!({"promote": member})),
        MemberSubcommand::Remove { member } => (Method::DELETE, json!({"member": member})),
    };

    let is_version = matches!(options.action, MemberSubcommand::Version { .. });
    let agent = concat!("clusterd-member/", env!("CARGO_PKG_VERSION"));
    let http = options.global.client(agent)?;

    let body = if body.is_null() { Bytes::new() } else { serde_json::to_vec(&body)?.into() };
    let request = Request::builder()
        .method(method)
        .uri(if is_version { version::PATH } else { MEMBERS })
        .header(header::CONTENT_TYPE, "application/json")
        .body(Full::new(body))?;
    let response: Value = serde_json::from_slice(&http.call(request).await?)?;

    match is_version {
        true => options.output.print(&version_table(&response)?, &version_json(&response))?,
        false => {
            options.output.print(&format_member_table(&response)?, &members_json(&response))?
        }
    }
    Ok(0)
}

/// The result of `member recover`.
#[derive(Debug)]
struct RecoveryReport {
    /// The last position in the Raft log or, if the log is corrupt, of the state last flushed to disk.
    position: store::Position,
    log_error: Option<String>,
    /// The ID of the new cluster; `None` if nothing was changed.
    cluster_id: Option<String>,
}

impl RecoveryReport {
    /// Builds the recovery report from the state last flushed to disk, because the Raft log is corrupt.
    fn from_flushed_state(dir: &Path, log_error: String) -> anyhow::Result<Self> {
        let position = store::last_flushed_position(dir)
            .context("the state cannot be read either: restore a snapshot")?;
        Ok(Self { position, log_error: Some(log_error), cluster_id: None })
    }

    fn text(&self) -> String {
        let position = format!("term {}, index {}", self.position.term, self.position.index);

        let (summary, next_steps) = match &self.log_error {
            Some(error) => (
                format!(
                    "The Raft log cannot be read: {error}.\nThe flushed state is at {position}."
                ),
                NEXT_STEPS_WITHOUT_LOG,
            ),
            None => (format!("This master's log ends at {position}."), NEXT_STEPS),
        };

        match &self.cluster_id {
            None => format!("{summary} Nothing was changed.\n{next_steps}\n"),
            Some(id) => format!(
                "{summary}\n\
                 It is now the only member of cluster {id}. Start it; then on each other master, \
                 move `store` out of the data directory and join again: \
                 clusterd server --join URL --token-file FILE\n"
            ),
        }
    }

    fn json(&self) -> Value {
        json!({
            "term": self.position.term,
            "index": self.position.index,
            "logError": self.log_error,
            "recovered": self.cluster_id.is_some(),
            "clusterId": self.cluster_id,
        })
    }
}

fn recover(options: &RecoverOptions) -> anyhow::Result<RecoveryReport> {
    crate::stdx::encoding::format::check_format_version(&options.data_dir)?;
    let dir = options.data_dir.join(STORE);
    let mut recovery = match store::last_log_position(&dir) {
        Err(store::Error::Corrupt(error)) => {
            RecoveryReport::from_flushed_state(&dir, error.to_string())?
        }
        position => RecoveryReport { position: position?, log_error: None, cluster_id: None },
    };

    if !options.others_are_gone {
        return Ok(recovery);
    }

    files::prepare_recovery(&options.data_dir)?;
    let id = match store::force_new_cluster(&dir) {
        Err(store::Error::Corrupt(error)) if options.without_log => {
            recovery = RecoveryReport::from_flushed_state(&dir, error.to_string())?;
            store::recover_without_log(&dir, files::member_id(&options.data_dir)?)?
        }
        Err(error @ store::Error::Corrupt(_)) => {
            anyhow::bail!("{error}; see --without-log, or restore a snapshot");
        }
        result => result?,
    };

    files::set_cluster_id(&options.data_dir, &id)?;
    Ok(RecoveryReport { cluster_id: Some(id), ..recovery })
}

fn members_json(response: &Value) -> Value {
    let members: Vec<Value> =
        response["members"].as_array().into_iter().flatten().map(member_json).collect();

    json!({"clusterId": response["clusterId"], "members": members})
}

fn member_json(member: &Value) -> Value {
    let state = match (member["leader"].as_bool(), member["active"].as_bool()) {
        (Some(true), _) => Some("leader"),
        (_, Some(true)) if member["role"] == "learner" => Some("learner"),
        (_, Some(true)) => Some("follower"),
        (_, Some(false)) => Some("unreachable"),
        _ => None,
    };

    json!({
        "name": member["name"].as_str().filter(|name| !name.is_empty()),
        "id": member["id"],
        "url": member["url"].as_str().filter(|url| !url.is_empty()),
        "role": member["role"],
        "state": state,
        "lagEntries": member["behind"],
        "consistent": member["consistent"],
    })
}

fn version_json(response: &Value) -> Value {
    let member = |member: &Value| json!({"name": member["name"], "id": member["id"], "supportedVersion": member["supports"]});
    let members: Vec<Value> =
        response["members"].as_array().into_iter().flatten().map(member).collect();

    let mut json = json!({"clusterVersion": response["clusterVersion"], "members": members});
    if response["snapshot"].is_object() {
        json["snapshot"] = response["snapshot"].clone();
    }
    json
}

/// Formats the member list.
fn format_member_table(response: &Value) -> anyhow::Result<String> {
    let mut lines = vec!["NAME\tID\tROLE\tSTATE\tBEHIND\tCOPY\tURL".to_owned()];

    for member in response["members"].as_array().into_iter().flatten() {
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

        let name = text("name");
        let id = text("id");
        let role = text("role");
        let url = text("url");
        let name = if name.is_empty() { "-" } else { name };
        lines.push(format!("{name}\t{id}\t{role}\t{state}\t{behind}\t{copy}\t{url}"));
    }

    align_columns(&lines)
}

/// Formats the cluster version and the version that each master supports.
fn version_table(response: &Value) -> anyhow::Result<String> {
    let mut lines =
        vec![format!("Cluster version: {}\nNAME\tID\tSUPPORTS", response["clusterVersion"])];

    for member in response["members"].as_array().into_iter().flatten() {
        let name = meta::text(member, &["name"]);
        let id = meta::text(member, &["id"]);
        let supports = member["supports"].as_u64().map(|version| version.to_string());
        lines.push(format!("{name}\t{id}\t{}", supports.as_deref().unwrap_or("unknown")));
    }

    if response["snapshot"].is_object() {
        let [master, path] = ["master", "path"].map(|key| meta::text(response, &["snapshot", key]));
        lines.push(format!("The state before the version was raised is in {path} on {master}."));
    }
    align_columns(&lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::tasks::Tasks;

    /// Returns the data directory of a stopped master.
    async fn stopped_master_data_dir() -> tempfile::TempDir {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        open_and_close_store(dir.path(), &tasks).await;
        tasks.shutdown().await;
        dir
    }

    async fn open_and_close_store(dir: &Path, tasks: &Tasks) {
        let config = store::Config { ballast_bytes: 0, ..store::Config::new(dir.join(STORE)) };
        drop(store::Store::open(config, tasks).await.unwrap());
    }

    #[tokio::test]
    async fn a_corrupt_log_is_discarded_only_with_without_log() {
        let dir = stopped_master_data_dir().await;
        let mut files = std::fs::read_dir(dir.path().join(STORE).join("journal")).unwrap();
        let log = files.next().unwrap().unwrap().path();
        let mut bytes = std::fs::read(&log).unwrap();
        bytes[100] ^= 1;
        std::fs::write(log, bytes).unwrap();
        let run = |others_are_gone, without_log| {
            recover(&RecoverOptions {
                data_dir: dir.path().to_owned(),
                others_are_gone,
                without_log,
            })
        };
        let dry_run = run(false, false).unwrap();
        assert!(dry_run.json()["logError"].is_string() && dry_run.json()["recovered"] == false);
        let dry_run = dry_run.text();
        assert!(
            dry_run.contains("cannot be read") && dry_run.contains("--without-log"),
            "{dry_run}"
        );
        let rejected = run(true, false).unwrap_err().to_string();
        assert!(
            rejected.contains("is damaged") && rejected.contains("--without-log"),
            "{rejected}"
        );
        assert!(!dir.path().join("cluster-id").exists());
        let recovered = run(true, true).unwrap();
        let id = std::fs::read_to_string(dir.path().join("cluster-id")).unwrap();
        assert!(recovered.json()["recovered"] == true && recovered.json()["clusterId"] == id);
        let recovered = recovered.text();
        let position = dry_run.lines().nth(1).and_then(|line| line.split_once(". ")).unwrap().0;
        assert!(
            recovered.contains(position) && recovered.contains("the only member"),
            "{recovered}"
        );
        let tasks = Tasks::new();
        open_and_close_store(dir.path(), &tasks).await;
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn recover_changes_nothing_without_others_are_gone() {
        let dir = stopped_master_data_dir().await;
        let run = |others_are_gone| {
            let data_dir = dir.path().to_owned();
            recover(&RecoverOptions { data_dir, others_are_gone, without_log: false })
                .unwrap()
                .text()
        };
        let renamed = || dir.path().join("cluster-id").exists();
        let dry_run = run(false);
        assert!(dry_run.contains("term") && dry_run.contains("--others-are-gone"), "{dry_run}");
        assert_eq!(run(false), dry_run);
        assert!(!renamed());
        // Recovery must delete the state of an unfinished join, or it resumes at the next start.
        let joining = dir.path().join("joining.json");
        std::fs::write(&joining, "{}").unwrap();
        assert!(run(true).contains("the only member") && renamed());
        assert!(!joining.exists());
    }

    #[test]
    fn the_table_shows_each_members_state() {
        let member = |name: &str, leader: bool, active: Option<bool>| {
            json!({"name": name, "id": "0000000000000001", "role": "voter", "leader": leader,
                "active": active, "behind": 3, "url": "https://a:1"})
        };
        let members = [
            member("a", true, Some(true)),
            member("b", false, Some(false)),
            member("c", false, None),
        ];
        let text = format_member_table(&json!({"members": members})).unwrap();
        let states: Vec<&str> =
            text.lines().skip(1).filter_map(|line| line.split_whitespace().nth(3)).collect();
        assert_eq!(states, ["leads", "silent", "unknown"]);
    }

    #[test]
    fn json_uses_raft_terms_and_null_for_unknown_values() {
        let response = json!({"clusterId": "c", "members": [
            {"role": "voter", "leader": true, "active": true, "behind": 0, "consistent": true},
            {"role": "voter", "leader": false, "active": true, "behind": 3, "consistent": false},
            {"role": "learner", "leader": false, "active": true},
            {"role": "voter", "leader": false, "active": false},
            {"id": "5", "name": "", "url": "", "role": "voter", "leader": false},
        ]});
        let output = members_json(&response);
        let members = output["members"].as_array().unwrap();
        let states: Value = members.iter().map(|member| member["state"].clone()).collect();
        assert_eq!(states, json!(["leader", "follower", "learner", "unreachable", null]));
        assert!(members[1]["lagEntries"] == 3 && members[1]["consistent"] == false);
        let unknown = json!({"id": "5", "name": null, "url": null, "role": "voter", "state": null,
            "lagEntries": null, "consistent": null});
        assert_eq!(members[4], unknown);
    }

    #[test]
    fn version_json_has_null_for_a_master_that_did_not_report() {
        let response = json!({"clusterVersion": 1, "members": [{"name": "a", "id": "1"}]});
        let member = json!({"name": "a", "id": "1", "supportedVersion": null});
        assert_eq!(version_json(&response), json!({"clusterVersion": 1, "members": [member]}));
    }
}
