//! Prints the state of an upgrade, once or as it changes.

use std::collections::HashMap;
use std::io::Write;
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use super::client::UpgradeClient;
use crate::cli::commands::output::Output;
use crate::cluster::upgrades::state::{Direction, Host, Phase, Step, Upgrade};
use crate::object::Value;
use crate::stdx::sort::StableSort;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn noun(direction: Direction) -> &'static str {
    match direction {
        Direction::Upgrade => "upgrade",
        Direction::Rollback => "rollback",
    }
}

fn step_name(step: Step) -> &'static str {
    match step {
        Step::Pending => "pending",
        Step::Installing => "installing",
        Step::Done => "done",
        Step::Skipped => "skipped",
        Step::Failed => "failed",
    }
}

fn role(host: &Host) -> &'static str {
    if host.member.is_some() { "master" } else { "agent" }
}

/// Prints each change of a host to standard error, and returns the final state.
pub(super) async fn follow(
    client: &UpgradeClient,
    mut upgrade: Upgrade,
) -> anyhow::Result<Upgrade> {
    let what = noun(upgrade.plan.direction);
    if upgrade.plan.phase == Phase::Running {
        eprintln!("The {what} is running, and goes on if you interrupt this command");
    }

    let patience = Duration::from_secs(upgrade.plan.policy.timeout_seconds);
    let mut answered_at = Instant::now();
    while upgrade.plan.phase == Phase::Running {
        tokio::time::sleep(POLL_INTERVAL).await;

        let latest = match client.latest().await {
            Ok(latest) => latest.filter(|latest| latest.plan.id == upgrade.plan.id),
            // The API pauses while the only master reloads.
            Err(_) if answered_at.elapsed() < patience => continue,
            Err(error) => return Err(error.context(format!("cannot follow the {what}"))),
        };
        let Some(latest) = latest else {
            anyhow::bail!("another command has ended the {what}; see `clusterd upgrade status`");
        };

        print_changes(&upgrade, &latest);
        upgrade = latest;
        answered_at = Instant::now();
    }
    Ok(upgrade)
}

fn print_changes(before: &Upgrade, after: &Upgrade) {
    let before: HashMap<_, _> = before.hosts.iter().map(|host| (host.id(), host)).collect();

    let mut changed: Vec<&Host> = after.hosts.iter().collect();
    changed.retain(|host| {
        before.get(&host.id()).is_none_or(|it| it.step != host.step || it.message != host.message)
    });
    // A host that has finished did so before the next one began.
    changed.sort_stable_by(|a, b| (a.step != Step::Done).cmp(&(b.step != Step::Done)));

    for host in changed {
        match host.message.as_str() {
            message if message.is_empty() || host.step == Step::Failed => {
                eprintln!("{}: {}", host.name, step_name(host.step));
            }
            message => eprintln!("{}: {} ({message})", host.name, step_name(host.step)),
        }
    }
}

/// Says where an upgrade has stopped, and what to do.
pub(super) fn describe_failure(upgrade: &Upgrade) -> String {
    let what = noun(upgrade.plan.direction);
    let Some(host) = upgrade.hosts.iter().find(|host| host.step == Step::Failed) else {
        return format!("the {what} has stopped");
    };

    let advice = match upgrade.plan.direction {
        Direction::Upgrade => ", or run `clusterd upgrade rollback`",
        Direction::Rollback => "",
    };
    format!(
        "the {what} stopped at {}: {}\nRemove the cause and run the command again{advice}.",
        host.name, host.message
    )
}

pub(super) fn print(upgrade: Option<&Upgrade>, output: Output) -> anyhow::Result<()> {
    let Some(upgrade) = upgrade else {
        let json = json!({"operation": null, "state": null, "hosts": []});
        return Ok(output.print("`clusterd upgrade` has not run in this cluster.\n", &json)?);
    };

    let mut hosts: Vec<&Host> = upgrade.hosts.iter().collect();
    hosts.sort_stable_by(|a, b| (a.member.is_none(), &a.name).cmp(&(b.member.is_none(), &b.name)));
    Ok(output.print(&to_table(upgrade, &hosts)?, &to_json(upgrade, &hosts))?)
}

fn to_table(upgrade: &Upgrade, hosts: &[&Host]) -> anyhow::Result<String> {
    let plan = &upgrade.plan;
    let phase = match plan.phase {
        Phase::Running => "is running",
        Phase::Failed => "has stopped",
        Phase::Complete => "is complete",
    };

    let mut table = tabwriter::TabWriter::new(Vec::new()).padding(3);
    let what = noun(plan.direction);
    writeln!(table, "The {what} that {} started at {} {phase}.", plan.started_by, plan.started_at)?;

    writeln!(table, "HOST\tROLE\tVERSION\tSTATE\tMESSAGE")?;
    for host in hosts {
        let version = host.version.as_deref().unwrap_or("unknown");
        let step = step_name(host.step);
        let message = host.message.lines().next().unwrap_or_default();
        writeln!(table, "{}\t{}\t{version}\t{step}\t{message}", host.name, role(host))?;
    }

    let text = String::from_utf8(table.into_inner()?)?;
    Ok(text.lines().flat_map(|line| [line.trim_end(), "\n"]).collect())
}

fn to_json(upgrade: &Upgrade, hosts: &[&Host]) -> Value {
    let plan = &upgrade.plan;
    let hosts = hosts.iter().map(|host| {
        json!({
            "name": host.name,
            "role": role(host),
            "architecture": host.architecture,
            "version": host.version,
            "state": host.step,
            "message": host.message,
        })
    });

    json!({
        "operation": plan.direction,
        "state": plan.phase,
        "startedBy": plan.started_by,
        "startedAt": plan.started_at,
        "snapshot": plan.snapshot,
        "hosts": hosts.collect::<Value>(),
    })
}
