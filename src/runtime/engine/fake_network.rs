//! An in-memory pod network, for the tests that use the fake engine.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use async_trait::async_trait;
use parking_lot::Mutex;

use crate::interfaces::node::{PodRef, PortMapping, SandboxNetwork};

/// An in-memory pod network that allocates sequential IPs.
#[derive(Default)]
pub struct FakeNetwork {
    attached: Mutex<BTreeMap<String, IpAddr>>,
}

impl FakeNetwork {
    /// Returns the IPs of attached pods, by pod uid.
    pub fn attached(&self) -> BTreeMap<String, IpAddr> {
        self.attached.lock().clone()
    }
}

#[async_trait]
impl SandboxNetwork for FakeNetwork {
    async fn attach(
        &self,
        pod: &PodRef,
        _netns: &Path,
        _ports: &[PortMapping],
    ) -> anyhow::Result<Vec<IpAddr>> {
        let mut attached = self.attached.lock();
        let next = Ipv4Addr::new(10, 42, 0, attached.len() as u8 + 2);
        let address = *attached.entry(pod.uid.clone()).or_insert(IpAddr::V4(next));
        Ok(vec![address])
    }

    async fn detach(&self, uid: &str) -> anyhow::Result<()> {
        self.attached.lock().remove(uid);
        Ok(())
    }

    async fn list(&self) -> Vec<String> {
        self.attached.lock().keys().cloned().collect()
    }
}
