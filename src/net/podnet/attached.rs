//! The pods whose links this process has set up, and the repair of those links.
//!
//! A pod is listed from the end of its setup until its removal begins, so neither is mistaken for damage.
//! The routes inside a pod are its own, as with a VPN sidecar: they are set again only with a new link.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;

use super::PodSubnets;
use super::ipam::PodLease;
use super::links::Links;
use super::observed::Observed;
use super::repairs::Restored;
use super::veth::VethPair;
use crate::stdx::net::ip::DualStack;

/// What a pod's link was made from.
#[derive(Clone)]
pub(in crate::net) struct AttachedPod {
    /// The index of the host's end.
    pub(super) link: u32,
    pub(super) lease: PodLease,
    /// The path of the pod's network namespace. An open file would keep the namespace of a dead sandbox
    /// alive.
    pub(super) netns: PathBuf,
    pub(super) addresses: DualStack<IpAddr>,
    pub(super) subnets: PodSubnets,
}

impl AttachedPod {
    /// Opens the pod's network namespace. Returns `None` if the sandbox has ended.
    pub(super) fn open_namespace(&self) -> Option<File> {
        let file = File::open(&self.netns).ok()?;
        (file.metadata().ok()?.ino() == self.lease.netns).then_some(file)
    }
}

#[derive(Default)]
pub(in crate::net) struct AttachedPods {
    by_link: Mutex<BTreeMap<u32, Arc<AttachedPod>>>,
    /// Held during the repair of one pod, which must not bring back a link that is being removed.
    repairing: Mutex<()>,
}

impl AttachedPods {
    pub(super) fn insert(&self, pod: AttachedPod) {
        self.by_link.lock().insert(pod.link, Arc::new(pod));
    }

    /// Ends the repairs of a pod. Blocks.
    pub(super) fn forget(&self, uid: &str) {
        let _repairing = self.repairing.lock();
        self.by_link.lock().retain(|_, pod| pod.lease.uid != uid);
    }

    /// Returns whether this is the link of a listed pod whose sandbox still runs.
    pub(in crate::net) fn has_link(&self, link: u32) -> bool {
        self.get(link).is_some_and(|pod| pod.open_namespace().is_some())
    }

    fn get(&self, link: u32) -> Option<Arc<AttachedPod>> {
        self.by_link.lock().get(&link).cloned()
    }

    pub(in crate::net) fn list(&self) -> Vec<Arc<AttachedPod>> {
        self.by_link.lock().values().cloned().collect()
    }

    /// Repairs a pod that was listed before `observed` was read, and gives it the node's `mtu`. Blocks.
    pub(in crate::net) fn repair(
        &self,
        links: &mut Links,
        observed: &Observed,
        pod: &Arc<AttachedPod>,
        mtu: u32,
        restored: &mut Restored,
    ) -> anyhow::Result<()> {
        let _repairing = self.repairing.lock();
        if !self.get(pod.link).is_some_and(|listed| Arc::ptr_eq(&listed, pod)) {
            return Ok(());
        }
        let Some(netns) = pod.open_namespace() else { return Ok(()) };

        let subnets = PodSubnets { mtu, ..pod.subnets };
        let pair = VethPair { addresses: pod.addresses, subnets, netns: &netns };
        let link = pair.repair(links, observed, &pod.lease, restored).with_context(|| {
            let PodLease { namespace, name, .. } = &pod.lease;
            format!("cannot restore the link of pod {namespace}/{name} (replace that pod)")
        })?;

        if link != pod.link {
            self.by_link.lock().remove(&pod.link);
            self.insert(AttachedPod { link, ..AttachedPod::clone(pod) });
        }
        Ok(())
    }
}
