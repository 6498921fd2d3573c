//! `ctl why`: prints the path of a request or a workload, and the first thing on it that fails.
//!
//! The log and the changes are read with the user's own permissions. The cause is printed before them, and
//! does not depend on them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use jiff::Timestamp;
use serde::Deserialize;
use tokio::time::timeout;

use crate::cli::ctl::diagnosis::text::{self, line};
use crate::cli::ctl::diagnosis::{self, Format, health};
use crate::cli::ctl::errors::EXIT_FAILURE;
use crate::cli::ctl::session::Session;
use crate::cli::ctl::{changes, output};
use crate::client::Target;
use crate::client::http::{object_path, with_query};
use crate::model::finding::{Explanation, Finding, Outcome, STACK_KIND, Severity, Step, Subject};
use crate::model::stack::default_namespace;
use crate::object::changes::Action;
use crate::object::stack::is_stack;
use crate::object::{Gvr, Value, time};

const LOG_LINES: &str = "10";
const LOG_BYTES_MAX: &str = "1000000";
/// How long before a failure a change is worth showing.
const CHANGE_WINDOW: Duration = Duration::from_secs(3600);
const LATER_CHANGES_MAX: usize = 20;
const USAGE: &str = "name an object or a URL, such as deploy/web, stack/shop or shop.example.com";

/// Arguments of `ctl why`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Why {
    /// An object such as deploy/web, a stack such as stack/shop, or a URL or host name that the cluster
    /// serves
    #[arg(value_name = "TYPE/NAME | TYPE | URL")]
    target: String,
    /// The object's name, after a TYPE
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Output format
    #[arg(long, short, value_enum, value_name = "FORMAT")]
    output: Option<Format>,
}

impl Why {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let response = self.ask(session).await?;
        let explanation = Explanation::deserialize(&response)?;

        match self.output {
            Some(format) => format.print(&response)?,
            None => print(session, &explanation, &proxy_hint(&self.target)).await?,
        }

        let has_failed = explanation.findings.iter().any(|it| it.severity != Severity::Risk);
        Ok(if has_failed { EXIT_FAILURE } else { 0 })
    }

    async fn ask(&self, session: &Session) -> anyhow::Result<Value> {
        if self.target.contains("://") {
            ensure!(self.name.is_none(), USAGE);
            return diagnosis::request(session, "why", &[("url", &self.target)]).await;
        }

        let (type_name, name) = match &self.name {
            Some(name) => (self.target.as_str(), name.as_str()),
            None => self.target.split_once('/').unwrap_or((&self.target, "")),
        };

        // A kind wins, because its full name looks like a host, and a custom kind may be named Stack.
        let kind = timeout(diagnosis::time_limit(session), session.kind(type_name))
            .await
            .context("the server does not answer; see `clusterd ctl status`")?;
        if kind.is_err() && self.name.is_none() && type_name.contains(['.', ':']) {
            return diagnosis::request(session, "why", &[("url", &self.target)]).await;
        }

        ensure!(!name.is_empty(), USAGE);
        if kind
            .as_ref()
            .map_or(["stack", "stacks"].contains(&type_name), |kind| is_stack(&kind.gvr))
        {
            return ask_about_stack(session, name).await;
        }

        let kind = kind.context(USAGE)?;
        let namespace = if kind.namespaced { session.namespace.as_str() } else { "" };
        let api_version = kind.gvk().api_version();
        let query = [
            ("apiVersion", api_version.as_str()),
            ("resource", kind.gvr.resource.as_str()),
            ("kind", kind.kind.as_str()),
            ("namespace", namespace),
            ("name", name),
        ];
        diagnosis::request(session, "why", &query).await
    }
}

async fn ask_about_stack(session: &Session, name: &str) -> anyhow::Result<Value> {
    let own = default_namespace(name);
    let namespace = if session.namespace_is_explicit { &session.namespace } else { &own };
    let query = [("kind", STACK_KIND), ("namespace", namespace), ("name", name)];
    diagnosis::request(session, "why", &query).await
}

/// Names a variable that sets a proxy for a URL. Its value may contain a password.
fn proxy_hint(target: &str) -> String {
    let Some((scheme, _)) = target.split_once("://") else { return String::new() };
    let own = format!("{scheme}_proxy");
    let names = [own.to_lowercase(), own.to_uppercase(), "all_proxy".into(), "ALL_PROXY".into()];

    let found = names.iter().find(|name| std::env::var_os(name).is_some_and(|it| !it.is_empty()));
    let Some(name) = found else { return String::new() };

    let fact = format!("{name} is set in your environment, so clients may use a proxy.");
    line(2, &fact) + &line(4, "If the proxy cannot reach this host, check that no_proxy lists it.")
}

async fn print(session: &Session, explanation: &Explanation, proxy: &str) -> anyhow::Result<()> {
    output::print(&path(&explanation.steps))?;

    let (risks, failures): (Vec<&Finding>, Vec<&Finding>) =
        explanation.findings.iter().partition(|it| it.severity == Severity::Risk);
    // A hint that has become a cause is shown as that.
    let unconfirmed = risks.into_iter().filter(|hint| hint.cause.is_none());
    let hints: String = unconfirmed.map(text::in_full).collect();
    let hints = section("Worth checking", &(hints + proxy));

    let Some((&cause, others)) = failures.split_first() else {
        output::print(verdict_without_cause(&explanation.steps))?;
        output::print(&application(session, explanation).await)?;
        return output::print(&hints);
    };

    output::print(&format!("Cause:\n{}{}", line(2, &text::title(cause)), text::evidence(cause)))?;
    output::print(&last_log_lines(session, cause).await?)?;

    let changes = changes_before(session, cause, &explanation.related);
    let changes = timeout(diagnosis::time_limit(session), changes).await.unwrap_or_default();
    output::print(&section("Recent changes", &changes))?;

    let others: String = others.iter().map(|other| line(2, &text::title(other))).collect();
    output::print(&section("Also found", &others))?;
    output::print(&application(session, explanation).await)?;
    output::print(&hints)?;
    output::print(&section("Next", &(line(2, &cause.advice) + &text::command(cause))))
}

async fn application(session: &Session, explanation: &Explanation) -> String {
    section("Application", &health::around(session, &explanation.related).await)
}

fn section(heading: &str, lines: &str) -> String {
    if lines.is_empty() { String::new() } else { format!("\n{heading}:\n{lines}") }
}

fn path(steps: &[Step]) -> String {
    let Some(width) = steps.iter().map(|step| step.name.len()).max() else { return String::new() };

    let mut text = String::new();
    for step in steps {
        let mark = match step.outcome {
            Outcome::Passed => "ok",
            Outcome::Failed => "FAIL",
            Outcome::NotChecked => "?",
        };
        text += &line(0, &format!("{mark:4}  {:width$}  {}", step.name, step.detail));
    }
    text + "\n"
}

fn verdict_without_cause(steps: &[Step]) -> &'static str {
    if steps.is_empty() {
        "There are no checks for this object. `clusterd ctl describe` shows its events.\n"
    } else if steps.iter().all(|step| step.outcome == Outcome::Passed) {
        "No failure was found.\n"
    } else {
        "No failure was found, but the steps with a ? were not checked.\n"
    }
}

async fn last_log_lines(session: &Session, cause: &Finding) -> anyhow::Result<String> {
    let Some(subject) = &cause.subject else { return Ok(String::new()) };
    let Some(log) = &cause.log else { return Ok(String::new()) };
    if !log.lines.is_empty() {
        let heading = format!("Log of {} in pod {}, at the last error", log.container, log.pod);
        let lines: String = log.lines.iter().map(|line| text::log_line(line)).collect();
        return Ok(section(&heading, &lines));
    }

    let target = Target::object(&Gvr::new("", "v1", "pods"), &subject.namespace, &log.pod);
    let query = [
        ("container", log.container.as_str()),
        ("previous", if log.previous { "true" } else { "" }),
        ("tailLines", LOG_LINES),
        ("limitBytes", LOG_BYTES_MAX),
    ];
    let path = with_query(object_path(&target.sub("log"))?, &query);

    let lines = match diagnosis::get(session, &path).await {
        Ok(bytes) if bytes.is_empty() => line(2, "It is empty."),
        Ok(bytes) => String::from_utf8_lossy(&bytes).lines().map(text::log_line).collect(),
        Err(status) => line(2, &format!("It cannot be read: {}", status.message)),
    };
    Ok(section(&format!("Log of {} in pod {}", log.container, log.pod), &lines))
}

async fn changes_before(session: &Session, cause: &Finding, related: &[Subject]) -> String {
    let began = cause.since.as_deref().and_then(time::parse);
    // The start of a failure is rounded down to a second.
    let until = began.and_then(|it| it.checked_add(Duration::from_secs(1)).ok());
    let until = after_creation(session, cause, until).await.or(until);
    let began = began.unwrap_or_else(Timestamp::now);
    let since = began.checked_sub(CHANGE_WINDOW).unwrap_or(began);

    let mut by_namespace: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for Subject { kind, namespace, name, .. } in related.iter().chain(&cause.subject) {
        by_namespace.entry(namespace).or_default().push(format!("{kind}/{name}"));
    }

    let mut text = String::new();
    for (namespace, objects) in by_namespace {
        text += &changes::recent(session, namespace, &objects, since, until).await;

        // Attempts at a repair have their own limit, so that they cannot displace the cause.
        let Some(until) = until else { continue };
        let later = changes::recent(session, namespace, &objects, until, None).await;
        if !later.is_empty() {
            text += &line(2, "After the failure began:");
            text += &later;
        }
    }
    text
}

/// Returns the time just after the failing object was created, if the creation is the object's first change
/// at or after `since`.
///
/// A change is recorded only once it is stored. So the creation can have a later time than a failure that
/// began with the creation.
async fn after_creation(
    session: &Session,
    cause: &Finding,
    since: Option<Timestamp>,
) -> Option<Timestamp> {
    let Subject { kind, namespace, name, .. } = cause.subject.as_ref()?;
    let objects = [format!("{kind}/{name}")];
    let filter = changes::Filter {
        namespace,
        objects: &objects,
        since: Some(since?),
        until: None,
        limit: LATER_CHANGES_MAX,
    };

    let list = changes::fetch(session, &filter).await.ok()?;
    let creation = list.items.last().filter(|it| matches!(it.action, Action::Create))?;
    creation.time.checked_add(Duration::from_millis(1)).ok()
}
