//! The output of `clusterd certificate rotate-ca`.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use serde_json::json;

use crate::api::masters::ca_rotation::{Outcome, Rotation};
use crate::certificates::replacement::Stage;
use crate::cli::commands::output::align_columns;
use crate::cluster::ca_rotation::endpoint::Overview;
use crate::cluster::ca_rotation::hosts::Host;
use crate::object::Value;

/// How many hosts a line of progress names.
const NAMES_MAX: usize = 8;

pub(super) enum Progress {
    NeverRun,
    /// Holds the stage and what it waits for.
    Running(String),
    Paused,
    /// Holds the names of the nodes.
    Contested(String),
    /// Holds the names of the hosts.
    Refused(String),
    Complete,
}

impl Progress {
    pub(super) fn of(overview: &Overview) -> Self {
        let Some(rotation) = &overview.rotation else { return Self::NeverRun };
        match &rotation.outcome {
            Some(Outcome::Complete) => return Self::Complete,
            Some(Outcome::Refused(hosts)) => return Self::Refused(hosts.join(",")),
            None => {}
        }

        let contested = join(rotation.contested.difference(&rotation.choices.left_behind), ",");
        if !contested.is_empty() {
            return Self::Contested(contested);
        }

        let is_reissued = rotation.stage == Stage::Reissue
            && rotation.confirmed_at.is_some()
            && rotation.pod_grace_left(overview.now) == 0;
        if is_reissued && rotation.choices.pause_before_drop {
            return Self::Paused;
        }
        Self::Running(format!("{}: {}", rotation.stage.as_str(), activity(rotation, overview)))
    }

    fn name(&self) -> &'static str {
        match self {
            Self::NeverRun => "neverRun",
            Self::Running(_) => "running",
            Self::Paused => "paused",
            Self::Contested(_) => "contested",
            Self::Refused(_) => "refused",
            Self::Complete => "complete",
        }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NeverRun => out.write_str("The CAs have never been replaced."),
            Self::Running(line) => out.write_str(line),
            Self::Paused => out.write_str(
                "Paused: the old and the new credentials both work. To drop the old ones, run \
                 `clusterd certificate rotate-ca`.",
            ),
            Self::Contested(nodes) => write!(
                out,
                "two different keys asked for the new certificate of {nodes}, so someone else may \
                 hold it. Run the command with --leave-behind {nodes} to finish this rotation, and \
                 then once more with that flag to revoke the certificate"
            ),
            Self::Refused(hosts) => write!(
                out,
                "nothing was changed, because these hosts are offline: \
                 {hosts}. Start them; or go on without an agent (--leave-behind) or a \
                 master (`clusterd member remove`)"
            ),
            Self::Complete => out.write_str(
                "The CAs and the service account key have been replaced, and the old ones are refused.",
            ),
        }
    }
}

fn join<'a>(names: impl IntoIterator<Item = &'a String>, separator: &str) -> String {
    names.into_iter().map(String::as_str).collect::<Vec<_>>().join(separator)
}

/// Says what the current stage waits for.
fn activity(rotation: &Rotation, overview: &Overview) -> String {
    if let Some(obstacle) = &rotation.obstacle {
        return format!("no master may reload, because {obstacle}");
    }
    let is_reloading = |host: &&Host| host.member.is_some() && host.member == rotation.reloading;
    if let Some(master) = overview.hosts.iter().find(is_reloading) {
        return format!("reloading the master {}", describe(master));
    }

    let awaited: Vec<&Host> = overview.hosts.iter().filter(|it| it.is_awaited(rotation)).collect();
    if awaited.is_empty() {
        return match rotation.stage {
            Stage::TrustBoth | Stage::Reissue => format!(
                "all hosts have confirmed; pods get {} s to read their new files",
                rotation.choices.pod_grace_seconds
            ),
            Stage::Check | Stage::DropOld => "all hosts have confirmed".to_owned(),
        };
    }

    let mut names: Vec<String> = awaited.iter().take(NAMES_MAX).map(|it| describe(it)).collect();
    if awaited.len() > NAMES_MAX {
        names.push(format!("{} more", awaited.len() - NAMES_MAX));
    }
    format!("waiting for {}", names.join(", "))
}

fn describe(host: &Host) -> String {
    let name = &host.name;
    match problem(host) {
        Some(problem) => format!("{name} ({problem})"),
        None => name.clone(),
    }
}

fn problem(host: &Host) -> Option<String> {
    match (&host.report.error, host.member) {
        (_, None) if host.is_offline => Some("offline: start it, or use --leave-behind".to_owned()),
        (Some(error), _) => Some(printable(error)),
        (None, _) => None,
    }
}

/// Nodes choose the text of their errors, which must not control the terminal.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Lists what stops working.
pub(super) fn consequences(overview: &Overview, left_behind: &BTreeSet<String>) -> String {
    let masters = overview.hosts.iter().filter(|host| host.member.is_some());
    let masters = join(masters.map(|host| &host.name), ", ");
    let affected = overview.affected.clone().unwrap_or_default();

    let mut items = vec![
        format!(
            "copies of the administrator's kubeconfig of {masters} (each master rewrites its own)"
        ),
        "kubeconfigs with any other client certificate of this cluster".to_owned(),
    ];
    if !affected.users.is_empty() {
        items[1] += &format!("; these users have roles: {}", join(&affected.users, ", "));
    }
    if !affected.token_secrets.is_empty() {
        let secrets = join(&affected.token_secrets, ", ");
        items.push(format!(
            "kubeconfigs with the token of these Secrets, which get new ones: {secrets}"
        ));
    }
    items.push("tokens from `kubectl create token`, and dashboard sessions".to_owned());
    items.push(format!("all join tokens ({})", affected.join_tokens));
    if !left_behind.is_empty() {
        items.push(format!("the nodes that are left behind: {}", join(left_behind, ", ")));
    }

    let list: String = items.iter().map(|item| format!("  - {}\n", printable(item))).collect();
    format!("A rotation ends these credentials:\n{list}")
}

fn notes(rotation: &Rotation) -> String {
    let contested = rotation.contested.iter().map(|node| {
        format!("someone else may hold the new certificate of {node}: rotate again without it")
    });
    let all = rotation.notes.iter().cloned().chain(contested);
    all.map(|note| format!("Check: {}\n", printable(&note))).collect()
}

/// The text after a rotation has completed or paused.
pub(super) fn ending(overview: &Overview, kubeconfig: &Path) -> String {
    let mut text = format!("{}\n", Progress::of(overview));
    let Some(rotation) = &overview.rotation else { return text };

    text += &format!("The new administrator's kubeconfig is {}.\n", kubeconfig.display());
    if !rotation.is_running() {
        text += "Earlier snapshots would bring back the old keys: run `clusterd snapshot save`.\n";
        text += &left_behind(rotation, &overview.hosts);
    }
    text + &notes(rotation)
}

fn left_behind(rotation: &Rotation, hosts: &[Host]) -> String {
    let left = hosts.iter().filter(|host| host.is_left_behind(rotation));
    let (reissued, refused): (Vec<&Host>, Vec<&Host>) =
        left.partition(|host| host.report.key.is_some());

    let mut text = String::new();
    if !refused.is_empty() {
        let names = join(refused.iter().map(|host| &host.name), ", ");
        text +=
            &format!("Restart these agents with a token from `clusterd token create`: {names}.\n");
    }
    if !reissued.is_empty() {
        let names = join(reissued.iter().map(|host| &host.name), ", ");
        text +=
            &format!("These were left behind too late, and have a valid certificate: {names}.\n");
    }
    text
}

pub(super) fn status(overview: &Overview) -> anyhow::Result<String> {
    let rotation = overview.rotation.clone().unwrap_or_default();

    let mut lines = vec!["HOST\tROLE\tCONFIRMED\tSTATE".to_owned()];
    for host in &overview.hosts {
        let confirmed = host.report.confirmed.map_or("-", Stage::as_str);
        let state = match &host.report.error {
            _ if host.is_left_behind(&rotation) => "left behind".to_owned(),
            _ if host.is_offline => "offline".to_owned(),
            Some(error) => printable(error),
            None => "ok".to_owned(),
        };
        lines.push(format!("{}\t{}\t{confirmed}\t{state}", host.name, role(host)));
    }

    let table = align_columns(&lines)?;
    let consequences = consequences(overview, &BTreeSet::new());
    Ok(format!("{}\n{}\n{table}\n{consequences}", Progress::of(overview), notes(&rotation)))
}

fn role(host: &Host) -> &'static str {
    if host.member.is_some() { "master" } else { "agent" }
}

pub(super) fn to_json(overview: &Overview) -> Value {
    let rotation = overview.rotation.clone().unwrap_or_default();
    let host = |host: &Host| {
        json!({
            "name": host.name,
            "role": role(host),
            "confirmed": host.report.confirmed,
            "offline": host.is_offline,
            "leftBehind": host.is_left_behind(&rotation),
            "error": host.report.error,
        })
    };

    json!({
        "state": Progress::of(overview).name(),
        "stage": overview.rotation.as_ref().map(|rotation| rotation.stage),
        "hosts": overview.hosts.iter().map(host).collect::<Value>(),
        "contested": rotation.contested,
        "notes": rotation.notes,
        "affected": overview.affected,
    })
}
