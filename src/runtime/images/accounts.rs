//! Reads the `/etc/passwd` and `/etc/group` of images.
//!
//! Docker gives access to an image's files only through a container, so they are cached by image id.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::reconcile::Object;
use crate::runtime::engine::{ContainerSpec, EngineError};
use crate::runtime::pod::model::PodModel;
use crate::runtime::{Host, labels};
use crate::stdx::ids;

/// The cache is emptied beyond this size. The two files of a usual image have 2 KiB.
const CACHE_BYTES_MAX: usize = 1 << 20;
/// What an entry counts besides its files.
const ENTRY_BYTES: usize = 256;

/// The text of an image's account files.
#[derive(Debug, Default)]
pub(in crate::runtime) struct Accounts {
    pub passwd: String,
    pub group: String,
}

impl Accounts {
    fn size(&self) -> usize {
        ENTRY_BYTES + self.passwd.len() + self.group.len()
    }
}

#[derive(Default)]
pub(super) struct AccountCache(Mutex<BTreeMap<String, Arc<Accounts>>>);

impl AccountCache {
    fn get(&self, image_id: &str) -> Option<Arc<Accounts>> {
        self.0.lock().get(image_id).cloned()
    }

    fn insert(&self, image_id: &str, accounts: Arc<Accounts>) {
        let mut cache = self.0.lock();
        let size: usize = cache.values().map(|known| known.size()).sum();
        if size + accounts.size() > CACHE_BYTES_MAX {
            cache.clear();
        }
        cache.insert(image_id.to_owned(), accounts);
    }
}

/// Returns the accounts of an image that a pod is about to run.
pub(in crate::runtime) async fn read(
    host: &Host,
    model: &PodModel,
    image_id: &str,
) -> Result<Arc<Accounts>, EngineError> {
    // Replicas that start together read the files once.
    let _reading = host.images.lock_pull(&format!("accounts {image_id}")).await;
    if let Some(known) = host.images.accounts.get(image_id) {
        return Ok(known);
    }

    // With these labels the container is removed with its pod if this process dies.
    let uid = model.pod.uid();
    let labels = [(labels::NODE, host.config.name.as_str()), (labels::POD_UID, uid)];
    let reader = ContainerSpec {
        name: format!("k8s_image-accounts_{uid}_{}", ids::suffix(10)),
        image: image_id.to_owned(),
        labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        command: vec!["/never-started".to_owned()],
        ..ContainerSpec::default()
    };
    let permit = host.turns.container().await;
    let files =
        permit.run(host.engine.read_image_files(&reader, &["/etc/passwd", "/etc/group"])).await?;

    let mut texts = files.iter().map(|file| String::from_utf8_lossy(file).into_owned());
    let accounts = Arc::new(Accounts {
        passwd: texts.next().unwrap_or_default(),
        group: texts.next().unwrap_or_default(),
    });
    host.images.accounts.insert(image_id, accounts.clone());
    Ok(accounts)
}
