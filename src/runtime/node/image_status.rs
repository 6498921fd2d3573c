//! The images in a Node's status.
//!
//! To list them, Docker adds up the layers of every image, so the list is not read for each heartbeat.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::runtime::Host;
use crate::runtime::engine::Image;
use crate::stdx::sort::StableSort;

/// Maximum number of images in the Node's status (as upstream).
const IMAGES_MAX: usize = 50;
/// Maximum number of names of one image in the Node's status (as upstream).
const NAMES_MAX: usize = 5;
/// How long an image that no pod uses can be added or removed unnoticed.
const AGE_MAX: Duration = Duration::from_secs(60);

/// The last list of the engine's images.
#[derive(Default)]
pub(super) struct ImageStatus(Mutex<Option<Listing>>);

struct Listing {
    images: Value,
    at: Duration,
    /// The images of the pods at that time. A change suggests that an image was pulled.
    in_use: BTreeSet<String>,
}

impl ImageStatus {
    /// Returns `status.images`, or `None` if the engine has failed.
    pub(super) async fn get(&self, host: &Host) -> Option<Value> {
        let now = host.clock.monotonic();
        let in_use = images_in_use(host);

        let mut last = self.0.lock().await;
        if last.as_ref().is_none_or(|last| last.in_use != in_use || now >= last.at + AGE_MAX) {
            let images = image_list(host.engine.images().await.ok()?);
            *last = Some(Listing { images, at: now, in_use });
        }
        last.as_ref().map(|last| last.images.clone())
    }
}

fn images_in_use(host: &Host) -> BTreeSet<String> {
    let pods = host.pods.list("");
    let statuses = pods.iter().filter_map(|pod| pod.status.as_ref()?.container_statuses.as_ref());
    statuses.flatten().map(|container| container.image_id.clone()).collect()
}

fn image_list(mut images: Vec<Image>) -> Value {
    let named = |list: &[String]| -> Vec<String> {
        list.iter().filter(|name| !name.contains("<none>")).cloned().collect()
    };
    images.sort_stable_by(|a, b| b.size.cmp(&a.size).then_with(|| a.id.cmp(&b.id)));
    let shown = images.iter().filter_map(|image| {
        let mut names = [named(&image.digests), named(&image.tags)].concat();
        names.truncate(NAMES_MAX);
        (!names.is_empty()).then(|| json!({"names": names, "sizeBytes": image.size}))
    });
    shown.take(IMAGES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fifty_largest_images_are_listed_with_five_names_each() {
        let images = (1..=60).map(|size| {
            let tags = (0..9).map(|tag| format!("app-{size}:{tag}")).collect();
            Image { size, tags, ..Image::default() }
        });

        let list = image_list(images.collect());
        assert_eq!(list.as_array().unwrap().len(), 50);
        assert_eq!(list[0]["sizeBytes"], 60);
        assert_eq!(list[0]["names"].as_array().unwrap().len(), 5);
    }
}
