//! Reads the `/etc/passwd` and `/etc/group` of images.
//!
//! Docker gives access to an image's files only through a container, so they are cached by image id.

use std::sync::Arc;

use super::account_cache::Accounts;
use crate::reconcile::Object;
use crate::runtime::engine::{ContainerSpec, EngineError};
use crate::runtime::pod::model::PodModel;
use crate::runtime::{Kubelet, labels};
use crate::stdx::ids;

/// Returns the accounts of an image that a pod is about to run.
pub(in crate::runtime) async fn read(
    kubelet: &Kubelet,
    model: &PodModel,
    image_id: &str,
) -> Result<Arc<Accounts>, EngineError> {
    // Replicas that start together read the files once.
    let _reading = kubelet.images.lock_pull(&format!("accounts {image_id}")).await;
    if let Some(known) = kubelet.images.accounts.get(image_id) {
        return Ok(known);
    }

    // With these labels the container is removed with its pod if this process dies.
    let uid = model.pod.uid();
    let labels = [(labels::NODE, kubelet.config.name.as_str()), (labels::POD_UID, uid)];
    let reader = ContainerSpec {
        name: format!("k8s_image-accounts_{uid}_{}", ids::suffix(10)),
        image: image_id.to_owned(),
        labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        command: vec!["/never-started".to_owned()],
        ..ContainerSpec::default()
    };
    let permit = kubelet.turns.container().await;
    let files = permit
        .run(kubelet.engine.read_image_files(&reader, &["/etc/passwd", "/etc/group"]))
        .await?;

    let mut texts = files.iter().map(|file| String::from_utf8_lossy(file).into_owned());
    let accounts = Arc::new(Accounts {
        passwd: texts.next().unwrap_or_default(),
        group: texts.next().unwrap_or_default(),
    });
    kubelet.images.accounts.insert(image_id, accounts.clone());
    Ok(accounts)
}
