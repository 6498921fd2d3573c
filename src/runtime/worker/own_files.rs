//! Passes the files of a stack's container on to the container that replaces it after a crash or a reboot.
//!
//! Docker restarts the same container, while a pod gets a new one. So before the new one starts, the two
//! exchange their writable layers, which takes one rename however many files there are.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use rustix::fs::{CWD, RenameFlags, XattrFlags};

use crate::runtime::Host;
use crate::runtime::engine::{Container, State};
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::volumes::stack::anonymous;
use crate::runtime::volumes::system::run_on_blocking_thread;

/// The extended attribute of a layer that has been passed on. Containers cannot see it.
const INHERITED: &str = "trusted.clusterd.inherited";

/// The container whose files the next one gets.
#[derive(Clone)]
pub(super) struct Heritage {
    stopped: Container,
    /// A container that was created after it, but never started.
    unstarted: Option<String>,
}

impl Heritage {
    pub fn of(
        model: &PodModel,
        unit: &PodContainer,
        attempts: &BTreeMap<String, Vec<Container>>,
    ) -> Option<Self> {
        let list = attempts.get(unit.name()).filter(|_| anonymous::is_main(model, unit))?;
        let stopped =
            list.iter().rfind(|container| matches!(container.state, State::Exited { .. }))?.clone();
        let unstarted = list.last().filter(|last| last.state == State::Created);
        Some(Self { stopped, unstarted: unstarted.map(|container| container.id.clone()) })
    }

    /// Gives the files to a container that has not started, unless it has another image.
    pub async fn pass_on(&self, host: &Host, created: &str, image_id: &str) -> Result<()> {
        if self.stopped.image_id != image_id {
            return Ok(());
        }

        exchange(host, &self.stopped.id, created, |layer| {
            rustix::fs::setxattr(layer, INHERITED, b"1", XattrFlags::empty())?;
            Ok(true)
        })
        .await
    }

    /// Undoes [`Self::pass_on`], if a kill came after it, before the unstarted container is removed.
    pub async fn take_back(&self, host: &Host) -> Result<()> {
        let Some(unstarted) = &self.unstarted else { return Ok(()) };
        self.take_back_from(host, unstarted).await
    }

    /// Undoes [`Self::pass_on`] for a container whose program has not run.
    pub async fn take_back_from(&self, host: &Host, unstarted: &str) -> Result<()> {
        exchange(host, unstarted, &self.stopped.id, |layer| {
            Ok(rustix::fs::getxattr(layer, INHERITED, &mut [0_u8; 1][..]).is_ok())
        })
        .await
    }
}

/// `prepare` gets the layer of `from`, and says whether to go on.
async fn exchange(
    host: &Host,
    from: &str,
    to: &str,
    prepare: fn(&Path) -> Result<bool>,
) -> Result<()> {
    let Some(from) = host.engine.writable_layer(from).await? else { return Ok(()) };
    let Some(to) = host.engine.writable_layer(to).await? else { return Ok(()) };

    let exchanged = run_on_blocking_thread(move || {
        if prepare(&from)? {
            rustix::fs::renameat_with(CWD, &from, CWD, &to, RenameFlags::EXCHANGE)?;
        }
        Ok(())
    });
    exchanged.await.context("cannot keep the container's files")
}
