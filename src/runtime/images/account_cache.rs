//! The users and groups of the images that were read most recently.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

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
    pub(super) fn get(&self, image_id: &str) -> Option<Arc<Accounts>> {
        self.0.lock().get(image_id).cloned()
    }

    pub(super) fn insert(&self, image_id: &str, accounts: Arc<Accounts>) {
        let mut cache = self.0.lock();
        let size: usize = cache.values().map(|known| known.size()).sum();
        if size + accounts.size() > CACHE_BYTES_MAX {
            cache.clear();
        }
        cache.insert(image_id.to_owned(), accounts);
    }
}

/// The cache is emptied beyond this size. The two files of a usual image have 2 KiB.
const CACHE_BYTES_MAX: usize = 1 << 20;

/// What an entry counts besides its files.
const ENTRY_BYTES: usize = 256;
