//! The news that is no alert: a stack's tag has a new image.
//!
//! It travels as a topic, so that it has a namespace's allowance of messages and a place in the ledger.
//! Unlike an alert, it has no reminder and no end.

use std::collections::BTreeMap;

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::watch;

use super::message::{DESCRIPTION_BYTES_MAX, next_line, one_line};
use super::topic::{AlertId, Firing, FiringAlert, Mention, News, Rank, Source, Standing, Topic};
use crate::model::finding::Subject;
use crate::model::stack::command;
use crate::model::stack::new_images::Notice;
use crate::object::annotations::STACK_LABEL;
use crate::object::stack::PLURAL;
use crate::observability::monitoring::rules::{RuleContext, Shared};
use crate::reconcile::definitions::watch_while_needed;
use crate::reconcile::{Informer, Object, custom_kind};
use crate::stdx::tasks::Tasks;

const TOPIC: &str = "New images";
/// A receiver that was added or has been down gets no older notices.
const AGE_MAX: SignedDuration = SignedDuration::from_hours(3 * 24);
/// With the heading and the last lines, a topic then fits into a message.
const LISTED_BYTES_MAX: usize = 1400;

/// The parts of a Stack that have its notices.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Stack {
    metadata: ObjectMeta,
    status: Status,
}

custom_kind!(Stack, "stack.clusterd.io", "v1alpha1", PLURAL, NamespaceResourceScope);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    new_images: Checks,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Checks {
    images: BTreeMap<String, Image>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Image {
    notice: Option<Notice>,
}

/// The Stacks, which are watched only once the cluster has a receiver.
#[derive(Clone)]
pub(in crate::observability::monitoring::rules) struct Notices {
    stacks: Informer<Stack>,
    is_needed: watch::Sender<bool>,
}

impl Notices {
    pub(in crate::observability::monitoring::rules) fn new(
        context: &RuleContext,
        tasks: &Tasks,
    ) -> Self {
        let (is_needed, wanted) = watch::channel(false);
        Self { stacks: watch_while_needed(wanted, context.client.clone(), tasks), is_needed }
    }

    pub(super) fn start_watching(&self) {
        self.is_needed.send_if_modified(|is_needed| !std::mem::replace(is_needed, true));
    }
}

pub(super) fn is_notice(topic: &Topic) -> bool {
    topic.name == TOPIC && topic.source.rank != Rank::ByTenant
}

/// Adds a topic for each namespace that has recent notices.
pub(super) fn add_topics(shared: &Shared, topics: &mut BTreeMap<Topic, Firing>) {
    let now = shared.context.clock.now();
    for stack in shared.notices.stacks.list("") {
        let name = stack.label(STACK_LABEL).unwrap_or(stack.name());
        let namespace = stack.namespace().to_owned();

        for (image, Image { notice }) in &stack.status.new_images.images {
            let is_recent = |notice: &&Notice| now.duration_since(notice.time) < AGE_MAX;
            let Some(notice) = notice.as_ref().filter(is_recent) else { continue };

            let hash = Sha256::digest(format!("{name} {image} {}", notice.id));
            let subject = Subject {
                name: name.to_owned(),
                namespace: namespace.clone(),
                ..Subject::default()
            };
            let mention = Mention {
                id: AlertId::from_le_bytes([hash[0], hash[1], hash[2], hash[3]]),
                description: one_line(
                    &format!("{name} has {}", notice.text),
                    DESCRIPTION_BYTES_MAX,
                ),
                subject: Some(subject),
                is_critical: false,
            };

            let source = Source { rank: Rank::AboutTenant, namespace: namespace.clone() };
            let firing = topics.entry(Topic { source, name: TOPIC.to_owned() }).or_default();
            let fired_at = notice.time.as_millisecond();
            firing.insert(mention.id, FiringAlert { mention, fired_at, standing: Standing::Due });
        }
    }
}

/// Writes the paragraph about some new images.
pub(super) fn describe(news: &News) -> String {
    let mut text = TOPIC.to_uppercase();
    for (position, mention) in news.alerts.iter().enumerate() {
        if text.len() + mention.description.len() > LISTED_BYTES_MAX {
            text += &format!("\n- and {} more", news.alerts.len() - position);
            break;
        }
        text += &format!("\n- {}", mention.description);
    }

    let stack = news.alerts.first().and_then(|mention| mention.subject.as_ref());
    let is_of_one = news.alerts.iter().all(|mention| mention.subject.as_ref() == stack);
    let next = match stack.filter(|_stack| is_of_one) {
        Some(stack) => command("update", &stack.name, &stack.namespace) + " --check",
        None => "clusterd ctl stack ls".to_owned(),
    };
    format!("{text}\n{}", next_line(&next))
}
