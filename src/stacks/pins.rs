//! Pins the images of pods whose template names only a tag, without restarting them.
//!
//! Such pods are those of a stack that the controller has taken over, and those whose image only a pod can
//! pull.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::error::Result;
use super::history;
use super::live::Live;
use super::nodes;
use super::scope::Scope;
use crate::compose::record::ImageRecord;
use crate::model::stack::images::{PINNED_IMAGES, Pin, Pins, pins_in};
use crate::model::stack::kind::StackStatus;
use crate::model::stack::node_calls::{Answer, ImageAction, ImageQuestion, Question};
use crate::model::stack::pods;
use crate::object::well_known::annotation::RESTART_TIME;
use crate::reconcile::Object;

/// Returns a revision's pin as the pods with this mark of `rollout restart` get it.
pub(super) fn for_pods(pin: &Pin, restart_mark: Option<&str>) -> Pin {
    let mark = restart_mark.filter(|_mark| !pin.pushed.is_empty());
    Pin { restarted_at: mark.unwrap_or("").to_owned(), ..pin.clone() }
}

/// Returns the pin of a name in the annotation `pins`, unless a restart has asked for a newer push since.
pub(super) fn in_force(pins: Option<&str>, restart_mark: Option<&str>, name: &str) -> Option<Pin> {
    pins_in(pins).remove(name).filter(|pin| *pin == for_pods(pin, restart_mark))
}

/// Returns the image that a pod runs, if its annotation or its node tells.
pub(super) async fn of_pod(scope: &Scope, pod: &Pod) -> Option<Pin> {
    let name = pods::image(pod);
    if let Some(pin) = in_force(pod.annotation(PINNED_IMAGES), pod.annotation(RESTART_TIME), name) {
        return Some(pin);
    }

    let question = Question::Image(ImageQuestion {
        namespace: scope.namespace.clone(),
        name: name.to_owned(),
        action: ImageAction::OfPod,
        pull_secrets: Vec::new(),
        pod: Some(pod.name().to_owned()),
    });
    match nodes::ask(&scope.context.nodes, &[pods::node(pod).to_owned()], &question)
        .await
        .pop_first()?
    {
        (_, Answer::Image(pin)) => Some(pin),
        _ => None,
    }
}

/// Pins the pods that have started. Returns whether a running pod is left, because its node has not answered.
pub(super) async fn pin_started_pods(
    scope: &Scope,
    live: &Live,
    status: &mut StackStatus,
) -> Result<bool> {
    let has_started =
        |pod: &&Pod| pods::container(pod).is_some_and(|container| !container.image_id.is_empty());
    let unpinned =
        live.all_pods().filter(|pod| pod.annotation(PINNED_IMAGES).is_none() && !pod.is_deleting());

    let mut found = Vec::new();
    let mut silent_nodes = BTreeSet::new();
    for pod in unpinned.filter(has_started) {
        if silent_nodes.contains(pods::node(pod)) {
            continue;
        }
        match of_pod(scope, pod).await {
            Some(pin) => found.push((pod, pin)),
            None => silent_nodes.extend(pods::is_running(pod).then(|| pods::node(pod))),
        }
    }

    // A pinned pod is not looked at again, so the status with the new records is stored first.
    let images = found.iter().map(|(pod, pin)| (pods::image(pod), pin));
    if !found.is_empty() && !add_to_records(scope, &images.collect(), status).await? {
        for (pod, pin) in &found {
            let pins = Pins::from([(
                pods::image(pod).to_owned(),
                for_pods(pin, pod.annotation(RESTART_TIME)),
            )]);
            scope
                .annotate(&pod.target(), pod.uid(), PINNED_IMAGES, &json!(pins).to_string())
                .await?;
        }
    }
    Ok(!silent_nodes.is_empty())
}

/// Gives the latest revision, and those from before the controller, the images that they lack. Returns
/// whether any has changed.
async fn add_to_records(
    scope: &Scope,
    images: &BTreeMap<&str, &Pin>,
    status: &mut StackStatus,
) -> Result<bool> {
    let taken_over = status.history.iter().filter(|revision| revision.author.is_empty());
    let mut all = Vec::from_iter(
        taken_over.chain(status.latest_accepted()).filter_map(|revision| revision.record.clone()),
    );
    all.dedup();

    let mut has_changed = false;
    for parts in all {
        let Some(mut record) = scope.read_record_if_whole(Some(&parts)).await? else { continue };
        let count = record.images.len();
        for service in record.services.values() {
            if let Some(&pin) = images.get(service.image.as_str()) {
                let image = ImageRecord { pin: pin.clone(), ..ImageRecord::default() };
                record.images.entry(service.image.clone()).or_insert(image);
            }
        }

        if record.images.len() > count {
            history::replace_record(status, &parts, &scope.write_record(record).await?);
            has_changed = true;
        }
    }
    Ok(has_changed)
}
