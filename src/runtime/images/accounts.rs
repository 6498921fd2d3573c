//! Reads the `/etc/passwd` and `/etc/group` of images.
//!
//! Docker gives access to an image's files only through a container, so they are cached by image id.

use std::sync::Arc;

use super::account_cache::Accounts;
use super::temporary::never_started_container;
use crate::runtime::Kubelet;
use crate::runtime::engine::EngineError;
use crate::runtime::pod::model::PodModel;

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

    let reader = never_started_container(kubelet, model, "image-accounts", image_id);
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
