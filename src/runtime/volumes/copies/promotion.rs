//! Puts a copy in the place of a volume's live data, completely or not at all.
//!
//! That takes two renames, so the plan is written down first. If the copy has left its place, the promotion
//! has happened, and the plan's file becomes the record of its token. Otherwise the live data is put back.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::store::{self, PROMOTED, Store};
use crate::runtime::volumes::system::remove_file;

const PENDING: &str = "pending";

/// Its paths are relative to the storage directory.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Promotion {
    pub token: String,
    pub copy: PathBuf,
    /// The slot or the kept copy that is used up.
    pub copy_dir: PathBuf,
    pub live: PathBuf,
    /// Where the earlier live data goes, if there is any.
    pub displaced: Option<PathBuf>,
}

impl Promotion {
    pub fn run(&self, store: &Store, handle: &str) -> Result<()> {
        let plan = self.write_plan(store, handle)?;
        let renamed = self.displace(store).and_then(|()| self.install(store));

        renamed.and(self.conclude(store, &plan))
    }

    pub fn write_plan(&self, store: &Store, handle: &str) -> Result<PathBuf> {
        let plan = record_path(store, handle).with_extension(PENDING);
        store::write_record(&plan, self)?;
        Ok(plan)
    }

    pub fn displace(&self, store: &Store) -> Result<()> {
        let Some(displaced) = &self.displaced else { return Ok(()) };
        store::rename(&store.storage.join(&self.live), &store.storage.join(displaced))
    }

    pub fn install(&self, store: &Store) -> Result<()> {
        store::rename(&store.storage.join(&self.copy), &store.storage.join(&self.live))
    }

    fn conclude(&self, store: &Store, plan: &Path) -> Result<()> {
        let live = store.storage.join(&self.live);
        let has_live = live.try_exists()?;
        if has_live && !store.storage.join(&self.copy).try_exists()? {
            store.discard(&store.storage.join(&self.copy_dir))?;
            return store::rename(plan, &plan.with_extension(""));
        }

        if let Some(displaced) = self.displaced.as_ref().map(|path| store.storage.join(path))
            && !has_live
            && displaced.try_exists()?
        {
            store::rename(&displaced, &live)?;
        }

        remove_file(plan)?;
        store::sync_parent(plan)
    }
}

fn record_path(store: &Store, handle: &str) -> PathBuf {
    store.area(PROMOTED).join(handle)
}

/// Completes or reverts the promotions that a kill or an I/O error has interrupted.
pub(super) fn recover(store: &Store) -> Result<()> {
    for plan in store::entries(&store.area(PROMOTED))? {
        if plan.extension().is_some_and(|extension| extension == PENDING) {
            let promotion = store::read_record::<Promotion>(&plan);
            let promotion = promotion.with_context(|| format!("cannot read {}", plan.display()))?;
            promotion.conclude(store, &plan)?;
        }
    }

    Ok(())
}

pub(super) fn last_token(store: &Store, handle: &str) -> Result<Option<String>> {
    let path = record_path(store, handle);
    match store::read_record::<Promotion>(&path) {
        Ok(promotion) => Ok(Some(promotion.token)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

pub(super) fn forget_token(store: &Store, handle: &str) -> Result<()> {
    remove_file(&record_path(store, handle))
}
