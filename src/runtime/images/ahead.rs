//! Finds or fetches an image for a pod that does not exist yet, by the rules that will apply to the pod.
//!
//! A deployment asks for this before it stops anything, and pins the answer in the pod's template.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use k8s_openapi::api::core::v1 as core;

use super::pinned::remember_name;
use super::reference::Reference;
use super::{ImageRequest, embedded, newest, pull, shared, with_tag};
use crate::model::stack::images::{PINNED_IMAGES, Pin};
use crate::model::stack::node_calls::{Answer, ImageAction, ImageQuestion};
use crate::model::stack::pods::container;
use crate::reconcile::Object;
use crate::runtime::Host;
use crate::runtime::engine::Image;
use crate::runtime::pod::model::PodModel;

pub(in crate::runtime) async fn answer(host: &Host, question: &ImageQuestion) -> Result<Answer> {
    let name = match with_tag(&question.name) {
        Ok(name) => name,
        Err(_) => return Ok(Answer::No("that is not a valid name of an image".to_owned())),
    };
    let running = question.pod.as_ref().and_then(|pod| host.pods.get(&question.namespace, pod));
    if question.action == ImageAction::OfPod {
        return image_of_pod(host, &*running.context("the pod is gone")?, &name).await;
    }

    let model = PodModel::new(Arc::new(future_pod(question)?));
    let secrets = question
        .pull_secrets
        .iter()
        .map(|secret| (secret.name().to_owned(), Arc::new(secret.clone())));
    let mut request =
        ImageRequest::new(host, &model, None, &question.name, &BTreeMap::from_iter(secrets));
    request.is_ahead = true;
    request.token_pod = running.as_deref().unwrap_or(&model.pod);

    if let ImageAction::Get { pin: Some(pin), .. } = &question.action
        && !pin.pushed.is_empty()
        && !shared::learns_of(host, &question.namespace, &name, &pin.pushed).await
    {
        return Ok(Answer::No("the cluster no longer has that push".to_owned()));
    }

    let pushed = shared::resolve(host, &model.pod, &name).await?;
    let pushed = pushed.map(|pushed| Pin { pushed: pushed.id.to_string(), ..Pin::default() });
    let name = embedded::sample_name_in_docker(&name).unwrap_or(&name);

    let ensured = match (&question.action, pushed) {
        (ImageAction::Ask(about), _) => {
            return Box::pin(newest::answer(&request, name, about)).await;
        }
        (ImageAction::Get { policy, .. }, _) => match request.ensure(Some(policy)).await {
            Ok(_) => return Ok(Answer::Yes),
            failed => failed,
        },
        (_, Some(pin)) => return Ok(Answer::Image(pin)),
        (ImageAction::Pull, None) => request.ensure(Some("Always")).await,
        (_, None) => match request.find_usable_image(name).await? {
            Some(image) => Ok(image),
            None => return Ok(Answer::No("the node does not have it".to_owned())),
        },
    };

    match ensured {
        Ok(image) => pin_of(host, &image, name).await.map(Answer::Image),
        Err(_) if running.is_none() && pull::needs_pod_token(host).await? => Ok(Answer::NeedsPod),
        Err(error) => Ok(Answer::No(error.waiting.message)),
    }
}

/// Returns a pod with those parts of the real one that decide which image it gets.
fn future_pod(question: &ImageQuestion) -> Result<core::Pod> {
    let mut pod = core::Pod::default();
    pod.metadata.namespace = Some(question.namespace.clone());

    if let ImageAction::Get { pin: Some(pin), .. } = &question.action {
        let pin = Pin { restarted_at: String::new(), ..pin.clone() };
        let pins = serde_json::to_string(&BTreeMap::from([(&question.name, pin)]))?;
        pod.metadata.annotations = Some([(PINNED_IMAGES.to_owned(), pins)].into());
    }

    let names = question.pull_secrets.iter().map(|secret| secret.name().to_owned());
    let references = names.map(|name| core::LocalObjectReference { name });
    pod.spec.get_or_insert_default().image_pull_secrets = Some(references.collect());
    Ok(pod)
}

async fn image_of_pod(host: &Host, pod: &core::Pod, name: &str) -> Result<Answer> {
    if let Some(pushed) = shared::resolve(host, pod, name).await? {
        return Ok(Answer::Image(Pin { pushed: pushed.id.to_string(), ..Pin::default() }));
    }

    let reference = container(pod).map_or("", |status| &status.image_id);
    if reference.is_empty() {
        return Ok(Answer::No("the pod has not started".to_owned()));
    }
    let image = host.engine.image(reference).await?.ok_or(anyhow!("the pod's image is gone"))?;
    pin_of(host, &image, embedded::sample_name_in_docker(name).unwrap_or(name))
        .await
        .map(Answer::Image)
}

async fn pin_of(host: &Host, image: &Image, name: &str) -> Result<Pin> {
    remember_name(host, image, name).await?;

    // An image that came from a mirror has its digest under the mirror's name.
    let reference = Reference::parse(name);
    let mut sources = pull::read_registries(host).await?.mirrored_names(&reference);
    sources.insert(0, reference);

    let digests = Vec::from_iter(image.digests.iter().map(|digest| Reference::parse(digest)));
    let digest = sources.iter().find_map(|source| {
        digests
            .iter()
            .find(|digest| digest.repository() == source.repository())?
            .version
            .strip_prefix('@')
    });
    Ok(Pin {
        ids: vec![image.id.clone()],
        digest: digest.unwrap_or("").to_owned(),
        ..Pin::default()
    })
}

/// Replaces the IDs and digests of the images that garbage collection leaves alone.
pub(in crate::runtime) async fn keep(host: &Host, images: BTreeSet<String>) -> Result<()> {
    let records = host.images.records.load(&host.config.data_dir).await?;
    records.lock().kept = images;
    records.save().await
}
