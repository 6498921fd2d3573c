//! Asks the nodes about tags, so that a registry gets each question once and only one at a time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, ServiceAccount};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use crate::compose::record::ServiceRecord;
use crate::model::shared_images::reference::Reference;
use crate::model::stack::images::Pin;
use crate::model::stack::new_images::{ImageCheck, NewImage};
use crate::model::stack::node_calls::{Answer, ImageAction, Question, TagQuestion};
use crate::stacks::error::{Error, Result};
use crate::stacks::live::Live;
use crate::stacks::nodes;
use crate::stacks::objects::pod_of;
use crate::stacks::scope::Scope;
use crate::stacks::wanted::Wanted;
use crate::stdx::crypto::sha256_hex;
use crate::stdx::encoding::excerpt;

/// How long an answer serves other stacks. It outlasts the span over which their checks are spread, and has
/// expired when a failed check is repeated.
pub(super) const ANSWER_LIFETIME: Duration = Duration::from_secs(50 * 60);
/// The pause after a 429 without `Retry-After`, and the longest one.
const PAUSE_DEFAULT: Duration = Duration::from_secs(3600);
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Without this pause, each image of a stack would wait anew for a node that is down.
const PAUSE_WITHOUT_NODE: Duration = Duration::from_secs(5);
const REASON_LENGTH_MAX: usize = 400;

/// What a tag stands for.
pub(in crate::stacks) struct Newest {
    pub digest: String,
    /// `None` if it is the image that runs.
    pub update: Option<NewImage>,
}

/// What is remembered of one registry, for one set of pull secrets.
#[derive(Default)]
struct Memory {
    answers: HashMap<String, Remembered>,
    pause: Option<Pause>,
}

struct Remembered {
    answer: Answer,
    time: Instant,
}

struct Pause {
    until: Instant,
    reason: String,
}

/// The recent answers of registries. Losing them costs only requests.
#[derive(Default)]
pub(in crate::stacks) struct Registries(Mutex<HashMap<String, Arc<tokio::sync::Mutex<Memory>>>>);

impl Registries {
    fn memory(&self, key: String) -> Arc<tokio::sync::Mutex<Memory>> {
        let now = Instant::now();
        let mut all = self.0.lock();
        all.retain(|_, shared| {
            let Ok(mut memory) = shared.try_lock() else { return true };
            memory.answers.retain(|_, answer| now < answer.time + ANSWER_LIFETIME);
            memory.pause.take_if(|pause| pause.until <= now);
            Arc::strong_count(shared) > 1 || !memory.answers.is_empty() || memory.pause.is_some()
        });
        all.entry(key).or_default().clone()
    }
}

/// One round of questions about the images of one stack.
pub(in crate::stacks) struct Round<'a> {
    pub registries: &'a Registries,
    pub scope: &'a Scope,
    pub live: &'a Live,
    pub nodes: &'a [Node],
    /// Whether a person has asked, so that no earlier answer will do.
    pub is_fresh: bool,
}

impl Round<'_> {
    /// Finds out what the tag of a service stands for. [`Error::Refused`] says why that is not known.
    pub(in crate::stacks) async fn newest(
        &self,
        service: &ServiceRecord,
        running: &Pin,
        earlier: Option<&ImageCheck>,
    ) -> Result<Newest> {
        let pods = self.live.running_pods(&service.manifest);
        let mut pod = pods.first().map_or_else(|| pod_of(&service.manifest), |pod| (*pod).clone());
        if pods.is_empty() {
            let account =
                self.scope.get::<ServiceAccount>(&self.scope.namespace, "default").await?;
            pod.spec.get_or_insert_default().image_pull_secrets =
                account.and_then(|account| account.image_pull_secrets);
        }
        let name = &service.image;
        let wanted = Wanted { service: &service.workload.service, pod: &pod, running: pods, name };

        let Answer::Digest(digest) = self.ask(&wanted, TagQuestion::Digest).await? else {
            return Err(unexpected());
        };
        if digest == running.digest {
            return Ok(Newest { digest, update: None });
        }

        // A comparison downloads manifests, which registries count, so each is made only once.
        if let Some(earlier) =
            earlier.filter(|earlier| earlier.running == running.digest && earlier.newest == digest)
        {
            return Ok(Newest { digest, update: earlier.update.clone() });
        }
        let update = self.compare(&wanted, running, &digest).await?;
        Ok(Newest { digest, update })
    }

    /// Returns the image of a digest, unless that is the one that runs.
    pub(in crate::stacks) async fn compare(
        &self,
        wanted: &Wanted<'_>,
        running: &Pin,
        digest: &str,
    ) -> Result<Option<NewImage>> {
        let question = TagQuestion::Compare { running: running.clone(), digest: digest.to_owned() };
        match self.ask(wanted, question).await? {
            Answer::Yes => Ok(None),
            Answer::NewImage(image) => Ok(Some(image)),
            _ => Err(unexpected()),
        }
    }

    async fn ask(&self, wanted: &Wanted<'_>, about: TagQuestion) -> Result<Answer> {
        let reference = Reference::parse(wanted.name);
        let key = format!("{reference} {}", json!(about));
        let question = wanted.question(self.scope, ImageAction::Ask(about)).await?;

        // An answer is shared only among those who have the same logins.
        let logins = Vec::from_iter(question.pull_secrets.iter().map(|secret| &secret.data));
        let logins = sha256_hex(json!([reference.registry, logins]).to_string());
        let memory = self.registries.memory(logins);
        let mut memory = memory.lock().await;

        if self.is_fresh || !memory.answers.contains_key(&key) {
            if let Some(pause) = &memory.pause {
                return Err(Error::Refused(pause.reason.clone()));
            }

            let node = Vec::from_iter(wanted.nodes(self.nodes).into_iter().take(1));
            let question = Question::Image(question);
            let answers = nodes::insist(&self.scope.context.nodes, &node, &question).await;
            let answer = match answers.map(|answers| answers.into_values().next()) {
                Ok(Some(Answer::RateLimited { seconds })) => {
                    let asked = Duration::from_secs(seconds).min(PAUSE_MAX);
                    let reason = format!("{} limits the rate of requests", reference.registry);
                    return Err(
                        memory.pause(if seconds == 0 { PAUSE_DEFAULT } else { asked }, reason)
                    );
                }
                Ok(Some(answer)) => answer,
                Ok(None) => return Err(Error::Refused("no node is ready".to_owned())),
                Err(error) => return Err(memory.pause(PAUSE_WITHOUT_NODE, error.to_string())),
            };
            memory.answers.insert(key.clone(), Remembered { answer, time: Instant::now() });
        }

        match &memory.answers[&key].answer {
            Answer::No(reason) => Err(Error::Refused(excerpt::one_line(reason, REASON_LENGTH_MAX))),
            answer => Ok(answer.clone()),
        }
    }
}

fn unexpected() -> Error {
    Error::Refused("the node's answer is not understood".to_owned())
}

impl Memory {
    fn pause(&mut self, length: Duration, reason: String) -> Error {
        self.pause = Some(Pause { until: Instant::now() + length, reason: reason.clone() });
        Error::Refused(reason)
    }
}
