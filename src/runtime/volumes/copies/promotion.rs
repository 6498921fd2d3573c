//! Puts copies in the place of the live data of a set of volumes, for all of them or for none.
//!
//! That takes two renames for each volume, so all plans are written down first. If every copy has left its
//! place, the promotion has happened, and each plan's file becomes the record of its token. Otherwise all
//! renames are undone before any plan is removed. So the plans that a kill leaves always lead to the same
//! decision. They are of one set, because a promotion begins with [`recover`] under the store's lock.

use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use super::store::{self, LIVE, PROMOTED, Store};
use crate::runtime::volumes::system::remove_file;

const PENDING: &str = "pending";

/// Its paths are relative to the storage directory.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Promotion {
    pub token: String,
    pub copy: PathBuf,
    /// The slot or the retained data that is used up.
    pub copy_dir: PathBuf,
    pub live: PathBuf,
    /// Where the earlier live data goes, if there is any.
    pub displaced: Option<PathBuf>,
}

impl Promotion {
    /// The name of the volume's records is its handle.
    fn record_in(&self, store: &Store, area: &str) -> PathBuf {
        store.area(area).join(self.live.with_extension(""))
    }

    fn plan_path(&self, store: &Store) -> PathBuf {
        self.record_in(store, PROMOTED).with_extension(PENDING)
    }

    pub fn write_plan(&self, store: &Store) -> Result<()> {
        store::write_record(&self.plan_path(store), self)
    }

    pub fn displace(&self, store: &Store) -> Result<()> {
        let Some(displaced) = &self.displaced else { return Ok(()) };
        store::rename(&store.storage.join(&self.live), &store.storage.join(displaced))
    }

    pub fn install(&self, store: &Store) -> Result<()> {
        store::rename(&store.storage.join(&self.copy), &store.storage.join(&self.live))
    }

    /// The copy's absence alone proves nothing: an image that was built for the promotion is a scratch file.
    fn is_installed(&self, store: &Store) -> Result<bool> {
        for path in self.displaced.iter().chain([&self.live]) {
            if !store.storage.join(path).try_exists()? {
                return Ok(false);
            }
        }

        Ok(!store.storage.join(&self.copy).try_exists()?)
    }

    pub fn finish(&self, store: &Store) -> Result<()> {
        // Every copy of the set is the live data by now, by a rename or as a synced image of its files.
        store.discard(&store.storage.join(&self.copy_dir))?;
        remove_file(&self.record_in(store, LIVE))?;
        store::rename(&self.plan_path(store), &self.record_in(store, PROMOTED))
    }

    fn undo(&self, store: &Store) -> Result<()> {
        let live = store.storage.join(&self.live);
        if self.is_installed(store)? {
            let copy = store.storage.join(&self.copy);
            store::create_dir(store::parent(&copy))?;
            store::rename(&live, &copy)?;
        }

        if let Some(displaced) = self.displaced.as_ref().map(|path| store.storage.join(path))
            && !live.try_exists()?
            && displaced.try_exists()?
        {
            store::rename(&displaced, &live)?;
        }
        Ok(())
    }
}

fn record_path(store: &Store, handle: &str) -> PathBuf {
    store.area(PROMOTED).join(handle)
}

pub(super) fn run(store: &Store, set: &[Promotion]) -> Result<()> {
    let steps = [Promotion::write_plan, Promotion::displace, Promotion::install];
    let renamed =
        steps.iter().try_for_each(|step| set.iter().try_for_each(|member| step(member, store)));

    renamed.and(recover(store))
}

/// Completes or reverts a promotion that has plans, as after a kill or an I/O error.
pub(super) fn recover(store: &Store) -> Result<()> {
    let mut set = Vec::new();
    let mut is_complete = true;
    for plan in store::entries(&store.area(PROMOTED))? {
        if plan.extension().is_some_and(|extension| extension == PENDING) {
            let member = store::read_record::<Promotion>(&plan);
            let member = member.with_context(|| format!("cannot read {}", plan.display()))?;
            is_complete &= member.is_installed(store)?;
            set.push(member);
        }
    }

    if is_complete {
        return set.iter().try_for_each(|member| member.finish(store));
    }

    tracing::warn!(volumes = set.len(), "undoing an interrupted promotion of volume copies");
    set.iter().try_for_each(|member| member.undo(store))?;
    for plan in set.iter().map(|member| member.plan_path(store)) {
        remove_file(&plan)?;
        store::sync_parent(&plan)?;
    }
    Ok(())
}

/// Fails while [`recover`] has yet to decide about the volume. The caller holds the volume's lock.
pub(in crate::runtime::volumes) async fn ensure_decided(store: &Store, handle: &str) -> Result<()> {
    let plan = record_path(store, handle).with_extension(PENDING);
    let is_pending = tokio::fs::try_exists(&plan).await;
    ensure!(
        !is_pending.with_context(|| format!("cannot read {}", store.storage.display()))?,
        "the replacement of the volume's data was interrupted: if this lasts, see the node's log"
    );
    Ok(())
}

/// Records a promotion that has put no data into the storage directory, because the volume is a link.
pub(super) fn record_linked(store: &Store, handle: &str, token: String) -> Result<()> {
    let [copy, copy_dir] = Default::default();
    let promotion = Promotion { token, copy, copy_dir, live: handle.into(), displaced: None };
    store::write_record(&record_path(store, handle), &promotion)
}

pub(super) fn last_token(store: &Store, handle: &str) -> Result<Option<String>> {
    let path = record_path(store, handle);
    match store::read_record::<Promotion>(&path) {
        Ok(promotion) => Ok(Some(promotion.token)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}
