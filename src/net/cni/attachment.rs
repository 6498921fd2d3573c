//! The record of one ADD, with all that CHECK and DEL need after a restart or a change of the configuration.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::chain::{Call, Chain};
use super::conflist::sorted_files;
use super::pin;
use super::sandbox::Sandbox;
use super::wiring::Wiring;
use crate::interfaces::node::{PodRef, PortMapping};
use crate::net::config::IpStack;
use crate::net::podnet::ipam::PodLease;
use crate::net::podnet::links::POD_INTERFACE;
use crate::object::Value;
use crate::stdx::ids;
use crate::stdx::net::ip::{DualStack, HasFamily};
use crate::stdx::os::files;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The records' directory in the data directory.
pub(crate) const DIRECTORY: &str = "cni";
const FORMAT_VERSION: u64 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Attachment {
    version: u64,
    /// The container ID for the plug-ins. Each ADD has its own.
    pub(super) id: String,
    pub(super) pod: PodLease,
    pub(super) sandbox: Sandbox,
    pub(super) chain: Chain,
    capabilities: Value,
    /// `None` until all plug-ins have succeeded.
    pub(super) result: Option<Value>,
    /// Set while the pod may use the attachment. Without it, a DEL is due.
    pub(super) wiring: Option<Wiring>,
}

impl Attachment {
    pub(super) fn new(
        pod: &PodRef,
        netns: &Path,
        ports: &[PortMapping],
        chain: Chain,
        capabilities: Value,
    ) -> io::Result<Self> {
        let sandbox = Sandbox::at(netns)?;

        Ok(Self {
            version: FORMAT_VERSION,
            id: format!("{}-{}", pod.uid, ids::suffix(8)),
            pod: PodLease::new(pod, sandbox.inode, ports),
            sandbox,
            chain,
            capabilities,
            result: None,
            wiring: None,
        })
    }

    pub(super) fn has_namespace(&self) -> bool {
        self.sandbox.namespace().is_some()
    }

    pub(super) fn call(&self) -> Call<'_> {
        let PodLease { namespace, name, uid, .. } = &self.pod;
        let id = &self.id;

        Call {
            id,
            sandbox: &self.sandbox,
            arguments: format!(
                "IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};\
                 K8S_POD_INFRA_CONTAINER_ID={id};K8S_POD_UID={uid}"
            ),
            capabilities: &self.capabilities,
            result: self.result.as_ref(),
        }
    }

    /// Returns the first address of each family on `eth0`, IPv4 first.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        let Some(result) = &self.result else { return Vec::new() };

        let entries = result["ips"].as_array().into_iter().flatten();
        let all = entries.filter_map(|entry| address_on_pod_interface(result, entry));
        let first_v4 = all.clone().find(IpAddr::is_ipv4);
        first_v4.into_iter().chain(all.filter(IpAddr::is_ipv6).take(1)).collect()
    }

    /// Returns the addresses in the cluster's families. Our rules and our DNS know no others.
    pub(super) fn addresses_in(&self, stacks: DualStack<IpStack>) -> Option<DualStack<IpAddr>> {
        let addresses = DualStack::first_of_each(self.addresses())?;
        DualStack::first_of_each(stacks.iter().filter_map(|stack| addresses.get(stack.family())))
    }

    pub(super) fn file(&self, directory: &Path) -> PathBuf {
        directory.join(format!("{}.json", self.pod.uid))
    }

    /// Blocks.
    pub(super) fn save(&self, directory: &Path) -> anyhow::Result<()> {
        let file = self.file(directory);
        let bytes = serde_json::to_vec(self)?;

        let written = fs::create_dir_all(directory).and_then(|()| files::replace(&file, &bytes));
        written.with_context(|| format!("cannot write {}", file.display()))
    }

    pub(super) async fn unpin(&self) -> anyhow::Result<()> {
        let id = self.id.clone();
        Ok(spawn_blocking(move || pin::remove(&id)).await?)
    }

    pub(super) async fn remove_file(&self, directory: &Path) -> io::Result<()> {
        match tokio::fs::remove_file(self.file(directory)).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Reads all records. Blocks.
    pub(super) fn load_all(directory: &Path) -> anyhow::Result<Vec<Self>> {
        let mut all = Vec::new();

        for file in sorted_files(directory, &["json"])? {
            let name = file.display();
            let bytes = match fs::read(&file) {
                // `check` reads the records of a running node.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                bytes => bytes.with_context(|| format!("cannot read {name}"))?,
            };

            let record: Value = serde_json::from_slice(&bytes).unwrap_or_default();
            anyhow::ensure!(
                record["version"].as_u64().is_none_or(|version| version <= FORMAT_VERSION),
                "{name} was written by a newer clusterd: run that release"
            );

            match serde_json::from_value::<Self>(record) {
                Ok(found) if found.sandbox.is_of_this_boot() => all.push(found),
                Ok(found) => all.push(Self { wiring: None, ..found }),
                Err(_) => tracing::warn!("{name} is damaged; its pod's address is not released"),
            }
        }

        Ok(all)
    }
}

/// Parses an entry of a result's `ips`. One that names no interface belongs to the pod's.
fn address_on_pod_interface(result: &Value, entry: &Value) -> Option<IpAddr> {
    let index = entry["interface"].as_u64();
    let name = index.and_then(|index| result["interfaces"][index as usize]["name"].as_str());
    if name.is_some_and(|name| name != POD_INTERFACE) {
        return None;
    }

    entry["address"].as_str()?.split('/').next()?.parse().ok()
}
