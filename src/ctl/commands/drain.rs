//! `ctl drain`: closes a node, then evicts its pods and waits until they are gone.
//!
//! Why one watch for all: the pods of the node end in any order, and a watch each would be as many
//! connections as there are pods. A refused eviction is tried again, as the server asks for.

use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::ops::ControlFlow;
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use indicatif::ProgressBar;
use serde_json::json;
use tokio::sync::watch;

use crate::client::{Client, DeleteOptions, ListOptions, Target, WriteOptions};
use crate::ctl::commands::cordon::{self, Nodes};
use crate::ctl::output;
use crate::ctl::resource::Found;
use crate::ctl::resource::mutation::{Change, DryRun};
use crate::ctl::resource::watcher::{Follow, Seen};
use crate::ctl::session::Session;
use crate::object::status::Status;
use crate::object::{Gvr, Value, meta};
use crate::stdx::{duration, progress};

/// How long to wait after a budget refused an eviction.
const RETRY: Duration = Duration::from_secs(5);

/// Close nodes and move their pods away
#[derive(Args, Clone, Debug)]
pub struct Drain {
    #[command(flatten)]
    nodes: Nodes,
    /// Also pods that no controller would make again
    #[arg(long)]
    force: bool,
    /// Leave pods of DaemonSets where they are, and go on
    #[arg(long)]
    ignore_daemonsets: bool,
    /// Also pods with emptyDir volumes, whose content is lost
    #[arg(long)]
    delete_emptydir_data: bool,
    /// Seconds each pod gets to end; -1 for its own
    #[arg(long, default_value_t = -1, allow_hyphen_values = true)]
    grace_period: i64,
    /// Give up after this long; 0 never does
    #[arg(long, default_value = "0s", value_parser = duration::parse_flag)]
    timeout: Duration,
    /// Only pods with these labels
    #[arg(long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pod_selector: String,
    /// Delete instead of evict: disruption budgets are not asked
    #[arg(long)]
    disable_eviction: bool,
    /// server: check everything, store nothing; client: send nothing
    #[arg(long, value_enum, default_value = "none", hide_default_value = true)]
    dry_run: DryRun,
}

/// What is to become of a pod.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    /// It goes; the warning may be "".
    Goes(String),
    /// It stays; the warning may be "".
    Stays(String),
    /// It forbids the drain.
    Forbids(String),
}

/// Everything that went wrong with a node, not only the first of it.
#[derive(Debug, thiserror::Error)]
#[error("{}", match .0.as_slice() { [one] => one.clone(), all => format!("[{}]", all.join(", ")) })]
struct Faults(Vec<String>);

impl Drain {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let change = Change { dry_run: self.dry_run, ..Change::default() };
        let nodes = self.nodes.find(session).await?;
        for node in &nodes {
            cordon::set(session, node, &change, true).await?;
        }
        let mut left = Vec::new();
        for node in &nodes {
            match self.empty(session, node).await {
                Ok(()) => change.tell(node.kind, &node.object, "drained")?,
                Err(error) => {
                    eprintln!(
                        "error: unable to drain node {:?} due to error: {error}, continuing \
                         command...",
                        node.name
                    );
                    left.push((node.name.as_str(), error));
                }
            }
        }
        if left.is_empty() {
            return Ok(0);
        }
        eprintln!("There are pending nodes to be drained:");
        left.iter().for_each(|(name, _)| eprintln!(" {name}"));
        for (_, error) in &left {
            match error.downcast_ref::<Faults>() {
                Some(Faults(all)) => all.iter().for_each(|fault| eprintln!("{fault}")),
                None => eprintln!("{error}"),
            }
        }
        Ok(crate::ctl::EXIT_FAILURE)
    }

    async fn empty(&self, session: &Session, node: &Found<'_>) -> anyhow::Result<()> {
        let pods = self.going(session, &node.name).await?;
        if self.dry_run == DryRun::Client {
            for pod in &pods {
                self.say(pod)?;
            }
            return Ok(());
        }
        if pods.is_empty() {
            return Ok(());
        }
        let result = self.evict_all(session, &node.name, &pods).await;
        if let Err(error) = &result {
            let left = self.going(session, &node.name).await.unwrap_or_default();
            if !left.is_empty() {
                eprintln!(
                    "There are pending pods in node {:?} when an error occurred: {error}",
                    node.name
                );
                left.iter().for_each(|pod| eprintln!("pod/{}", meta::name(pod)));
            }
        }
        result
    }

    /// The pods of a node that must go; an error names those that forbid it.
    async fn going(&self, session: &Session, node: &str) -> anyhow::Result<Vec<Value>> {
        let kind = session.kind("pods").await?;
        let options = ListOptions {
            label_selector: self.pod_selector.clone(),
            field_selector: format!("spec.nodeName={node}"),
            ..ListOptions::default()
        };
        let (pods, _) = session.list(kind, &Target::all(&kind.gvr, ""), &options).await?;
        let mut going = Vec::new();
        let mut warnings = BTreeMap::<String, Vec<String>>::new();
        let mut faults = BTreeMap::<String, Vec<String>>::new();
        for pod in pods {
            let of_daemon_set = match daemon_set(&pod) {
                Some(name) => Some(has_daemon_set(session, &pod, name).await),
                None => None,
            };
            let place = place(&pod);
            match self.fate(&pod, of_daemon_set) {
                Fate::Goes(warning) => {
                    warnings.entry(warning).or_default().push(place);
                    going.push(pod);
                }
                Fate::Stays(warning) => warnings.entry(warning).or_default().push(place),
                Fate::Forbids(why) => faults.entry(why).or_default().push(place),
            }
        }
        let line = |(why, pods): (&String, &Vec<String>)| format!("{why}: {}", pods.join(", "));
        let faults: Vec<String> =
            faults.iter().map(|fault| format!("cannot delete {}", line(fault))).collect();
        if !faults.is_empty() {
            return Err(Faults(faults).into());
        }
        let warnings = warnings.iter().filter(|(why, _)| !why.is_empty()).map(line);
        let warnings: Vec<String> = warnings.collect();
        if !warnings.is_empty() {
            eprintln!("Warning: {}", warnings.join("; "));
        }
        Ok(going)
    }

    /// What becomes of a pod; `of_daemon_set` is whether the DaemonSet it belongs to is there.
    fn fate(&self, pod: &Value, of_daemon_set: Option<Result<(), Status>>) -> Fate {
        let finished = matches!(meta::text(pod, &["status", "phase"]), "Succeeded" | "Failed");
        let mut warning = String::new();
        match of_daemon_set {
            _ if finished => {}
            None => {}
            Some(Err(status)) if status.is_not_found() && self.force => warning = status.message,
            Some(Err(status)) => return Fate::Forbids(status.message),
            Some(Ok(())) if self.ignore_daemonsets => {
                return Fate::Stays("ignoring DaemonSet-managed Pods".to_owned());
            }
            Some(Ok(())) => {
                let why = "DaemonSet-managed Pods (use --ignore-daemonsets to ignore)";
                return Fate::Forbids(why.to_owned());
            }
        }
        let mirror = "kubernetes.io/config.mirror";
        if meta::annotations(pod).is_some_and(|all| all.contains_key(mirror)) {
            return Fate::Stays(String::new());
        }
        if finished {
            return Fate::Goes(String::new());
        }
        let volumes = meta::at(pod, &["spec", "volumes"]).and_then(Value::as_array);
        if volumes.into_iter().flatten().any(|volume| volume.get("emptyDir").is_some()) {
            if !self.delete_emptydir_data {
                let why = "Pods with local storage (use --delete-emptydir-data to override)";
                return Fate::Forbids(why.to_owned());
            }
            "deleting Pods with local storage".clone_into(&mut warning);
        }
        if meta::controller_of(pod).is_none() {
            if !self.force {
                let why = "Pods that declare no controller (use --force to override)";
                return Fate::Forbids(why.to_owned());
            }
            "deleting Pods that declare no controller".clone_into(&mut warning);
        }
        Fate::Goes(warning)
    }

    fn say(&self, pod: &Value) -> anyhow::Result<()> {
        output::print(&format!("evicting pod {}{}\n", place(pod), self.dry_run.note()))
    }

    async fn evict_all(&self, session: &Session, node: &str, pods: &[Value]) -> anyhow::Result<()> {
        let (tell, told) = watch::channel(None);
        let bar = progress::items(&format!("Draining {node}"), pods.len() as u64);
        let ends = pods.iter().map(|pod| self.end(session, pod, told.clone(), &bar));
        let all = async {
            let faults = join_all(ends).await.into_iter().filter_map(Result::err);
            let faults: Vec<String> = faults.map(|error| error.to_string()).collect();
            if faults.is_empty() { Ok(()) } else { Err(Faults(faults).into()) }
        };
        tokio::select! {
            result = all => result,
            result = present(session, node, tell) => result,
        }
    }

    /// Takes one pod away and waits for its end.
    async fn end(
        &self,
        session: &Session,
        pod: &Value,
        mut present: watch::Receiver<Option<Present>>,
        bar: &ProgressBar,
    ) -> anyhow::Result<()> {
        let (name, namespace) = (meta::name(pod), meta::namespace(pod));
        let limit = if self.timeout.is_zero() { Duration::MAX } else { self.timeout };
        let given_up = || {
            anyhow::anyhow!(
                "error when evicting pods/{name:?} -n {namespace:?}: global timeout reached: {}",
                duration::format(limit)
            )
        };
        let work = async {
            if self.disable_eviction {
                self.delete(session, pod).await?;
            } else {
                self.evict(session, pod, bar).await?;
            }
            if self.dry_run == DryRun::Server {
                return Ok(());
            }
            let (at, uid) = (place(pod), meta::uid(pod));
            let gone = |now: &Option<Present>| {
                now.as_ref().is_some_and(|all| all.get(&at).is_none_or(|other| other != uid))
            };
            present.wait_for(gone).await.map(drop)?;
            let did = if self.disable_eviction { "deleted" } else { "evicted" };
            bar.inc(1);
            bar.suspend(|| output::print(&format!("pod/{name} {did}\n")))
        };
        within(limit, work).await.unwrap_or_else(|| Err(given_up()))
    }

    fn options(&self) -> DeleteOptions {
        DeleteOptions {
            grace_period_seconds: (self.grace_period >= 0).then_some(self.grace_period),
            dry_run: self.dry_run == DryRun::Server,
            ..DeleteOptions::default()
        }
    }

    async fn delete(&self, session: &Session, pod: &Value) -> anyhow::Result<()> {
        match session.http.delete(&target(pod), &self.options()).await {
            Err(status) if !status.is_not_found() => Err(status.into()),
            _ => Ok(()),
        }
    }

    /// Evicts, as often as it takes.
    async fn evict(&self, session: &Session, pod: &Value, bar: &ProgressBar) -> anyhow::Result<()> {
        let (name, namespace) = (meta::name(pod), meta::namespace(pod));
        let mut options = json!({});
        if self.grace_period >= 0 {
            options["gracePeriodSeconds"] = self.grace_period.into();
        }
        if self.dry_run == DryRun::Server {
            options["dryRun"] = json!(["All"]);
        }
        let body = json!({"apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": {"name": name, "namespace": namespace}, "deleteOptions": options});
        let target = target(pod).sub("eviction");
        loop {
            bar.suspend(|| self.say(pod))?;
            let sent = session.http.create(&target, body.clone(), &WriteOptions::default()).await;
            let Err(status) = sent else { return Ok(()) };
            let retry = duration::format(RETRY);
            if status.is_not_found() {
                return Ok(());
            } else if status.code == 429 {
                bar.suspend(|| {
                    eprintln!(
                        "error when evicting pods/{name:?} -n {namespace:?} (will retry after \
                     {retry}): {}",
                        status.message
                    )
                });
            } else if is_namespace_ending(&status) {
                if meta::is_deleting(pod) {
                    return Ok(());
                }
                bar.suspend(|| {
                    eprintln!(
                        "error when evicting pod {name:?} from terminating namespace {namespace:?} \
                     (will retry after {retry}): {}",
                        status.message
                    )
                });
            } else {
                anyhow::bail!(
                    "error when evicting pods/{name:?} -n {namespace:?}: {}",
                    status.message
                );
            }
            tokio::time::sleep(RETRY).await;
        }
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    if limit == Duration::MAX {
        return Some(work.await);
    }
    tokio::time::timeout(limit, work).await.ok()
}

/// The uids of the pods on a node, by "namespace/name".
type Present = HashMap<String, String>;

/// Keeps telling which pods are on a node.
async fn present(
    session: &Session,
    node: &str,
    tell: watch::Sender<Option<Present>>,
) -> anyhow::Result<()> {
    let kind = session.kind("pods").await?;
    let options =
        ListOptions { field_selector: format!("spec.nodeName={node}"), ..ListOptions::default() };
    let follow = Follow { session, kind, target: Target::all(&kind.gvr, ""), options };
    let mut now = Present::new();
    let mut listed = false;
    let on = |seen: Seen| {
        match seen {
            Seen::Is(pod) => drop(now.insert(place(&pod), meta::uid(&pod).to_owned())),
            Seen::Gone(pod) => drop(now.remove(&place(&pod))),
            Seen::Listed => listed = true,
        }
        if listed {
            tell.send_replace(Some(now.clone()));
        }
        Ok(ControlFlow::Continue(()))
    };
    follow.run(on).await
}

fn place(pod: &Value) -> String {
    format!("{}/{}", meta::namespace(pod), meta::name(pod))
}

fn target(pod: &Value) -> Target {
    Target::object(&Gvr::new("", "v1", "pods"), meta::namespace(pod), meta::name(pod))
}

/// The name of the DaemonSet that a pod belongs to.
fn daemon_set(pod: &Value) -> Option<&str> {
    let owner = meta::controller_of(pod)?;
    let is = meta::gvk(owner).is_some_and(|gvk| gvk.kind == "DaemonSet" && gvk.group == "apps");
    is.then(|| meta::text(owner, &["name"]))
}

async fn has_daemon_set(session: &Session, pod: &Value, name: &str) -> Result<(), Status> {
    let gvr = Gvr::new("apps", "v1", "daemonsets");
    session.get(&Target::object(&gvr, meta::namespace(pod), name)).await.map(drop)
}

fn is_namespace_ending(status: &Status) -> bool {
    let causes = status.details.iter().flat_map(|details| &details.causes);
    status.code == 403 && causes.into_iter().any(|cause| cause.reason == "NamespaceTerminating")
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        drain: Drain,
    }

    fn fate(flags: &str, pod: &Value, of_daemon_set: Option<Result<(), Status>>) -> Fate {
        let words = ["drain", "n"].into_iter().chain(flags.split_whitespace());
        Line::try_parse_from(words).ok().unwrap().drain.fate(pod, of_daemon_set)
    }

    #[test]
    fn pods_forbid_a_drain_until_it_is_said_that_they_may_go() {
        let owner = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r",
            "controller": true}]);
        let owned = json!({"metadata": {"name": "p", "ownerReferences": owner}});
        assert_eq!(fate("", &owned, None), Fate::Goes(String::new()));

        let bare = json!({"metadata": {"name": "p"}});
        let Fate::Forbids(why) = fate("", &bare, None) else { panic!("it may not go") };
        assert_eq!(why, "Pods that declare no controller (use --force to override)");
        assert!(matches!(fate("--force", &bare, None), Fate::Goes(why) if !why.is_empty()));

        let mut local = owned.clone();
        local["spec"] = json!({"volumes": [{"name": "v", "emptyDir": {}}]});
        assert!(matches!(fate("--force", &local, None), Fate::Forbids(_)));
        assert!(matches!(fate("--delete-emptydir-data", &local, None), Fate::Goes(_)));
        local["status"] = json!({"phase": "Succeeded"});
        assert_eq!(fate("", &local, None), Fate::Goes(String::new()));

        assert!(matches!(fate("--force", &owned, Some(Ok(()))), Fate::Forbids(_)));
        assert!(matches!(fate("--ignore-daemonsets", &owned, Some(Ok(()))), Fate::Stays(_)));
        let lost = || Some(Err(Status::not_found(&Gvr::new("apps", "v1", "daemonsets"), "d")));
        assert!(matches!(fate("--ignore-daemonsets", &owned, lost()), Fate::Forbids(_)));
        assert!(matches!(fate("--force", &owned, lost()), Fate::Goes(_)));
    }
}
