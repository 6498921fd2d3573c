//! Groups alerts into topics, and writes the plain text about them.
//!
//! A message fits the smallest limit of all services. Users' text is cut, and never starts a line, so it
//! cannot pass for another alert or for the next command. Only built-in rules have their subject diagnosed.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout_at};

use super::notices::{self, is_notice};
use super::topic::{
    AlertId, Change, Firing, FiringAlert, Mention, News, Rank, Source, Standing, Topic,
};
use crate::model::finding::{Diagnose, Finding, Severity, Subject};
use crate::observability::monitoring::rules::alerts::{ALERT_NAME, Alert};
use crate::observability::monitoring::rules::{RuleOptions, Shared};
use crate::observability::monitoring::storage::{Labels, NAMESPACE};
use crate::stdx::encoding::excerpt;

/// The size limit of the topics in one message. With the title and the last line, it stays below Discord's
/// 2,000 characters. One topic always fits.
const TOPICS_BYTES_MAX: usize = 1700;
const TITLE_BYTES_MAX: usize = 200;
const NAME_BYTES_MAX: usize = 64;
pub(super) const DESCRIPTION_BYTES_MAX: usize = 300;
const CAUSE_BYTES_MAX: usize = 240;
/// The size limit of a quoted log line. Only the first example has one, so that one topic still fits.
const LOG_BYTES_MAX: usize = 120;
const COMMAND_BYTES_MAX: usize = 200;
const EXAMPLES_MAX: usize = 2;
/// Stands for the description of an ended alert if the previous leader had no room to save it.
const UNKNOWN_DESCRIPTION: &str = "an alert of an earlier message";
/// The time for all diagnoses of one message.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(10);

/// The labels that name a workload, with its kind.
const WORKLOAD_LABELS: [(&str, &str); 6] = [
    ("deployment", "Deployment"),
    ("statefulset", "StatefulSet"),
    ("daemonset", "DaemonSet"),
    ("cronjob", "CronJob"),
    ("job_name", "Job"),
    ("pod", "Pod"),
];
/// The values of the label `kind` that are believed. A tenant's pods can write any.
const ROUTE_KINDS: [&str; 4] = ["Ingress", "HTTPRoute", "GRPCRoute", "IngressRoute"];
/// The alerts that are about a node itself. In other alerts, `node` only says where something else has
/// failed.
const NODE_ALERTS: [&str; 3] = ["KubeNodeNotReady", "KubeNodePressure", "NodeCheckFailing"];

#[derive(Default)]
pub(in crate::observability::monitoring::rules) struct Message {
    /// The title, which has no characters that are special in a header.
    pub(super) title: String,
    pub(in crate::observability::monitoring::rules) body: String,
    pub(super) is_critical: bool,
}

impl Message {
    /// Creates a message. The title starts with the external labels, which tell the clusters of one chat
    /// apart.
    pub(super) fn new(options: &RuleOptions, title: &str, body: String) -> Self {
        let values: Vec<_> = options.alert_external_labels.iter().map(|it| it.1.as_str()).collect();
        let cluster = if values.is_empty() { "clusterd".to_owned() } else { values.join(" ") };

        let title = format!("[{}] {title}", one_line(&cluster, NAME_BYTES_MAX));
        let title = title
            .replace(|one: char| !one.is_ascii_alphanumeric() && !" []:,.-".contains(one), "_");
        Self { title: one_line(&title, TITLE_BYTES_MAX), body, is_critical: false }
    }
}

/// Cuts text, and removes whatever breaks a line or changes its direction.
pub(super) fn one_line(text: &str, bytes_max: usize) -> String {
    let mut text = text.trim().to_owned();
    if text.len() > bytes_max {
        text = format!("{}...", excerpt::first_bytes(&text, bytes_max - 3));
    }
    text.replace(is_layout, " ")
}

fn is_layout(one: char) -> bool {
    one.is_control() || excerpt::changes_layout(one)
}

/// Returns the topics that have a firing alert.
pub(super) fn firing_topics(shared: &Shared) -> BTreeMap<Topic, Firing> {
    let silences = shared.silences();
    let trusted = &shared.context.trusted_namespaces;

    let mut topics: BTreeMap<Topic, Firing> = BTreeMap::new();
    for group in shared.reports.all() {
        let origin = &group.definition.origin;
        for (rule, alert) in group.alerts().filter(|(_, alert)| alert.fired_at.is_some()) {
            let namespace = one_line(alert.labels.value(NAMESPACE), NAME_BYTES_MAX);
            let rank = if origin.confinement().is_some() {
                Rank::ByTenant
            } else if namespace.is_empty() || trusted.contains(&namespace) {
                Rank::Cluster
            } else {
                Rank::AboutTenant
            };

            let standing = if silences.until(origin, &alert.labels).is_some() {
                Standing::Silenced
            } else if alert.is_restored {
                Standing::Unconfirmed
            } else {
                Standing::Due
            };
            let mention = mention_of(alert, origin.namespace.is_none());
            let fired_at = alert.fired_at.unwrap_or_default();

            let name = one_line(&rule.name, NAME_BYTES_MAX);
            let topic = Topic { source: Source { rank, namespace }, name };
            let firing = topics.entry(topic).or_default();

            // Two rules can raise equal alerts, of which a silence may cover only one.
            if standing == Standing::Due || !firing.contains_key(&mention.id) {
                firing.insert(mention.id, FiringAlert { mention, fired_at, standing });
            }
        }
    }
    notices::add_topics(shared, &mut topics);
    topics
}

fn mention_of(alert: &Alert, is_built_in: bool) -> Mention {
    let hash = Sha256::digest(alert.labels.to_string());
    let keys = ["description", "message", "summary"];
    let text = keys.into_iter().find_map(|key| alert.annotations.get(key));
    let text = text.map_or_else(|| alert.labels.to_string(), str::to_owned);

    Mention {
        id: AlertId::from_le_bytes([hash[0], hash[1], hash[2], hash[3]]),
        description: one_line(&text, DESCRIPTION_BYTES_MAX),
        subject: if is_built_in { subject_of(&alert.labels) } else { None },
        is_critical: alert.labels.value("severity") == "critical",
    }
}

/// Returns the object that an alert is about, which is always in the alert's namespace.
pub(super) fn subject_of(labels: &Labels) -> Option<Subject> {
    let namespace = labels.value(NAMESPACE);
    let (label, kind) = if namespace.is_empty() {
        NODE_ALERTS.contains(&labels.value(ALERT_NAME)).then_some(("node", "Node"))?
    } else if ROUTE_KINDS.contains(&labels.value("kind")) {
        ("name", labels.value("kind"))
    } else {
        WORKLOAD_LABELS.into_iter().find(|(label, _)| labels.get(label).is_some())?
    };

    Some(Subject {
        api_version: String::new(),
        kind: kind.to_owned(),
        namespace: namespace.to_owned(),
        name: labels.get(label).filter(|name| !name.contains(['/', '%', '?']))?.to_owned(),
    })
}

/// Returns the route that an alert is about, if it is about one.
pub(in crate::observability::monitoring::rules) fn route_of(labels: &Labels) -> Option<Subject> {
    subject_of(labels).filter(|subject| ROUTE_KINDS.contains(&subject.kind.as_str()))
}

/// Writes a message about `news`, which must not be empty, and removes what is left for the next one.
pub(super) async fn compose(
    news: &mut Vec<News>,
    options: &RuleOptions,
    diagnose: &dyn Diagnose,
) -> Message {
    let deadline = Instant::now() + DIAGNOSIS_TIMEOUT;
    let mut body = String::new();
    let mut shown = 0;
    for one in news.iter() {
        let paragraph = describe(one, options, diagnose, deadline).await + "\n\n";
        if shown > 0 && body.len() + paragraph.len() > TOPICS_BYTES_MAX {
            break;
        }
        body += &paragraph;
        shown += 1;
    }

    // A namespace can have hundreds of rules, which are not worth a message for every few.
    if news[0].topic.source.rank == Rank::ByTenant && shown < news.len() {
        body += &format!("{} more have changed. See: clusterd ctl alerts", news.len() - shown);
    } else {
        news.truncate(shown);
    }

    let message = Message::new(options, &title(news), body.trim_end().to_owned());
    Message { is_critical: news.iter().any(News::is_critical), ..message }
}

fn title(news: &[News]) -> String {
    let Topic { source, name } = &news[0].topic;
    let state = match news[0].change {
        _ if is_notice(&news[0].topic) => "Notice",
        Change::Ended if news[0].total == 0 => "Resolved",
        Change::Ended => "Partly resolved",
        _ => "Firing",
    };
    let place = match source.rank {
        _ if source.namespace.is_empty() => String::new(),
        Rank::ByTenant => format!(" in the rules of {}", source.namespace),
        _ => format!(" in {}", source.namespace),
    };

    let topics: BTreeSet<&Topic> = news.iter().map(|one| &one.topic).collect();
    match topics.len() - 1 {
        0 => format!("{state}{place}: {name}"),
        others => format!("{state}{place}: {name} and {others} more"),
    }
}

fn heading(news: &News) -> String {
    let name = &news.topic.name;
    let count = news.alerts.len();
    let total = news.total;

    match news.change {
        Change::Began | Change::Grew if count == total => format!("FIRING {name}"),
        Change::Began | Change::Grew => format!("FIRING {name} ({count} new, {total} in all)"),
        Change::Unsilenced => format!("STILL FIRING {name} (no longer silenced)"),
        Change::Lasts => format!("STILL FIRING {name}"),
        Change::Ended if total == 0 => format!("RESOLVED {name}"),
        Change::Ended => format!("RESOLVED {name} ({total} still firing)"),
    }
}

async fn describe(
    news: &News,
    options: &RuleOptions,
    diagnose: &dyn Diagnose,
    deadline: Instant,
) -> String {
    if is_notice(&news.topic) {
        return notices::describe(news);
    }

    let mut lines = vec![heading(news)];
    let examples = &news.alerts[..news.alerts.len().min(EXAMPLES_MAX)];
    for (position, example) in examples.iter().enumerate() {
        if news.change == Change::Ended {
            let is_known = !example.description.is_empty();
            let description = if is_known { &example.description } else { UNKNOWN_DESCRIPTION };
            lines.push(format!("- Was: {description}"));
            continue;
        }

        lines.push(format!("- {}", example.description));
        let Some(subject) = &example.subject else { continue };
        let Some(finding) = find_cause(subject, diagnose, deadline).await else {
            lines.push(next_line(&subject.command("why")));
            continue;
        };
        lines.push(format!("  Cause: {}", one_line(&finding.summary, CAUSE_BYTES_MAX)));

        // A chat has more readers than a log, which may hold passwords and personal data.
        if options.alert_log_lines
            && let Some(error) = finding.log.as_ref().and_then(|log| log.error.as_ref())
            && position == 0
        {
            lines.push(format!("  Log: {}", one_line(error, LOG_BYTES_MAX)));
        }

        lines.push(next_line(&finding.command));
    }

    if news.alerts.len() > examples.len() {
        lines.push(format!("- and {} more", news.alerts.len() - examples.len()));
    }
    lines.join("\n")
}

pub(super) fn next_line(command: &str) -> String {
    // A command that has been cut may do something else.
    let is_whole = !command.is_empty() && one_line(command, COMMAND_BYTES_MAX) == command;
    format!("  Next: {}", if is_whole { command } else { "clusterd ctl status" })
}

/// Asks the diagnosis for the cause of an alert. Returns `None` if the diagnosis hangs or panics, because the
/// alert must be sent anyway.
async fn find_cause(
    subject: &Subject,
    diagnose: &dyn Diagnose,
    deadline: Instant,
) -> Option<Finding> {
    if Instant::now() >= deadline {
        return None;
    }

    let search = AssertUnwindSafe(diagnose.cause(subject)).catch_unwind();
    let finding = timeout_at(deadline, search).await.ok()?.ok()?;
    finding.filter(|finding| finding.severity != Severity::Risk)
}
