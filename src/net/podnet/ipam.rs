//! Pod IP address management (IPAM), with one atomically written lease file per address.
//!
//! An address is allocated exactly when its file exists, so a crash at any point is safe. At startup,
//! lease files without a veth interface are deleted, and missing files are restored from the interface's
//! alias (`IFLA_IFALIAS`).

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::interfaces::node::{PodRef, PortMapping};
use crate::stdx::net::ip::{DualStack, Family, HasFamily, IpCidr};

use super::links::{Link, address_in_name};

/// The index of the first pod address: 0 is the network address and 1 is the gateway.
const FIRST_POD_INDEX: u128 = 2;
/// How much of a pod CIDR is used. The names of links hold only the last 32 bits of an address.
const RANGE_SIZE_MAX: u128 = 1 << 32;
/// Maximum length of the interface alias that identifies a pod. Longer aliases (they are ASCII) are
/// truncated.
const LABEL_BYTES_MAX: usize = 250;

/// The pod that an address is allocated to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PodLease {
    /// The pod's UID.
    pub(crate) uid: String,
    /// The pod's namespace. Informational only.
    #[serde(default)]
    pub(crate) namespace: String,
    /// The pod's name. Informational only.
    #[serde(default)]
    pub(crate) name: String,
    /// The inode number of the pod's network namespace, or 0 if unknown.
    #[serde(default)]
    pub(crate) netns: u64,
    /// The pod's host port mappings.
    #[serde(default)]
    pub(crate) ports: Vec<PortMapping>,
}

impl PodLease {
    /// Creates a lease for a pod in the network namespace with inode `netns`.
    pub(crate) fn new(pod: &PodRef, netns: u64, ports: &[PortMapping]) -> Self {
        let PodRef { namespace, name, uid } = pod.clone();
        Self { uid, namespace, name, netns, ports: ports.to_vec() }
    }

    /// Returns the alias to set on the pod's host-side link. It ends with the pod's IPv6 address, which
    /// does not fit into the link's name.
    pub(crate) fn label(&self, ipv6: Option<IpAddr>) -> String {
        let Self { uid, netns, namespace, name, .. } = self;
        let label = format!("clusterd pod {uid} {netns} {namespace}/{name}");
        let suffix = ipv6.map(|address| format!(" {address}")).unwrap_or_default();

        label.chars().take(LABEL_BYTES_MAX - suffix.len()).chain(suffix.chars()).collect()
    }

    /// Parses a lease from an interface alias. The alias omits host ports; the kubelet supplies them when
    /// it sets up the pod's network again.
    pub(crate) fn from_label(label: &str) -> Option<Self> {
        let mut words = label.strip_prefix("clusterd pod ")?.split(' ');
        let uid = words.next()?.to_owned();
        let netns = words.next()?.parse().ok()?;
        let (namespace, name) = words.next()?.split_once('/')?;

        Some(Self {
            uid,
            netns,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            ports: Vec::new(),
        })
    }
}

/// Returns the addresses that the name and the alias of a pod's link record.
pub(super) fn recorded_addresses(link: &Link) -> Vec<IpAddr> {
    let ipv6 = link.alias.rsplit(' ').next().and_then(|word| word.parse::<IpAddr>().ok());
    address_in_name(&link.name).into_iter().chain(ipv6).collect()
}

/// An IPAM error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AllocationError {
    /// The directory of IP lease files cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory that was accessed.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// All addresses of the pod CIDR are allocated.
    #[error("no free address left in the node's pod CIDR {0}")]
    Full(IpCidr),
}

/// A copy of an allocator's leases. Unlike the allocator, it is never locked during a write to the disk, so
/// the Service proxy and the ingress can read it while the disk hangs.
pub(crate) type SharedLeases = Arc<Mutex<BTreeMap<IpAddr, PodLease>>>;

/// The pod address allocator. A dual-stack pod has two leases.
#[derive(Debug, Default)]
pub(crate) struct Allocator {
    directory: PathBuf,
    leases: BTreeMap<IpAddr, PodLease>,
    pub(super) shared: SharedLeases,
    /// The most recently allocated addresses. Allocation is round-robin from here, to delay address reuse.
    last: BTreeMap<Family, IpAddr>,
}

/// Returns `None` for a file that is unusable. The lease is then restored from the link's alias.
fn read_lease_file(path: &Path) -> Option<PodLease> {
    let lease = fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    lease
        .inspect_err(|error| tracing::debug!(path = %path.display(), %error, "unusable lease file"))
        .ok()
}

impl Allocator {
    /// Loads the lease files and reconciles them with `live`, each address of an existing pod link
    /// with that link's alias.
    pub(crate) fn open(
        directory: &Path,
        live: &[(IpAddr, String)],
    ) -> Result<Self, AllocationError> {
        let io = |source| AllocationError::Io { path: directory.to_owned(), source };
        fs::create_dir_all(directory).map_err(io)?;

        let mut ipam = Self { directory: directory.to_owned(), ..Self::default() };
        let mut newest = BTreeMap::new();
        for entry in fs::read_dir(directory).map_err(io)? {
            let entry = entry.map_err(io)?;
            let file_name = entry.file_name();
            let Some(address) = file_name.to_str().and_then(|name| name.parse::<IpAddr>().ok())
            else {
                // Delete a temporary file left by an interrupted write of a lease file.
                fs::remove_file(entry.path()).map_err(io)?;
                continue;
            };

            // Allocation continues after the address that was written last.
            let modified_at = entry.metadata().and_then(|meta| meta.modified()).ok();
            let newest_at = newest.entry(address.family()).or_insert(None);
            if modified_at > *newest_at {
                *newest_at = modified_at;
                ipam.last.insert(address.family(), address);
            }

            match read_lease_file(&entry.path()) {
                Some(lease) if live.iter().any(|(alive, _)| *alive == address) => {
                    ipam.leases.insert(address, lease);
                }
                _ => fs::remove_file(entry.path()).map_err(io)?,
            }
        }

        for (address, label) in live {
            if !ipam.leases.contains_key(address)
                && let Some(lease) = PodLease::from_label(label)
            {
                ipam.persist(*address, lease)?;
            }
        }

        ipam.shared.lock().clone_from(&ipam.leases);
        Ok(ipam)
    }

    /// Returns the addresses, IPv4 first, and the lease of the pod with this UID.
    pub(super) fn of(&self, uid: &str) -> Option<(DualStack<IpAddr>, &PodLease)> {
        let found = self.leases.iter().filter(|(_, lease)| lease.uid == uid);
        let addresses = DualStack::first_of_each(found.map(|(address, _)| *address))?;
        Some((addresses, self.leases.get(&addresses.primary())?))
    }

    /// Returns all leases by address.
    pub(crate) fn leases(&self) -> &BTreeMap<IpAddr, PodLease> {
        &self.leases
    }

    /// Allocates a free address in each range, or in none. The leases are persisted before this returns.
    pub(super) fn allocate(
        &mut self,
        ranges: DualStack<IpCidr>,
        lease: &PodLease,
    ) -> Result<DualStack<IpAddr>, AllocationError> {
        let first = self.allocate_in(ranges.primary(), lease)?;
        let Some(second_range) = ranges.secondary() else { return Ok(DualStack::single(first)) };

        match self.allocate_in(second_range, lease) {
            Ok(second) => {
                Ok(ranges.map(|range| if range == second_range { second } else { first }))
            }
            Err(error) => {
                self.release(first)?;
                Err(error)
            }
        }
    }

    fn allocate_in(&mut self, range: IpCidr, lease: &PodLease) -> Result<IpAddr, AllocationError> {
        let address = self.next_free_address(range).ok_or(AllocationError::Full(range))?;
        self.persist(address, lease.clone())?;
        self.last.insert(address.family(), address);
        Ok(address)
    }

    /// Rewrites a pod's IP lease file if the lease changed, for example in its host ports.
    pub(crate) fn renew(
        &mut self,
        address: IpAddr,
        lease: PodLease,
    ) -> Result<(), AllocationError> {
        if self.leases.get(&address) == Some(&lease) {
            Ok(())
        } else {
            self.persist(address, lease)
        }
    }

    /// Releases an address and deletes its lease file.
    pub(crate) fn release(&mut self, address: IpAddr) -> Result<(), AllocationError> {
        let path = self.directory.join(address.to_string());
        match fs::remove_file(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                return Err(AllocationError::Io { path, source });
            }
            _ => {}
        }

        self.leases.remove(&address);
        self.shared.lock().remove(&address);
        Ok(())
    }

    /// Takes at most one step more than there are leases.
    fn next_free_address(&self, range: IpCidr) -> Option<IpAddr> {
        // Skip the last address, which some programs treat as the broadcast address.
        let size = range.size().min(RANGE_SIZE_MAX);
        let usable = size.checked_sub(FIRST_POD_INDEX + 1).filter(|count| *count > 0)?;

        let last = self.last.get(&range.family());
        let after = last.and_then(|last| range.index(*last)).unwrap_or(FIRST_POD_INDEX - 1);

        (0..usable)
            .filter_map(|step| {
                let offset = (after + 1 + step).saturating_sub(FIRST_POD_INDEX) % usable;
                range.nth(FIRST_POD_INDEX + offset)
            })
            .find(|address| !self.leases.contains_key(address))
    }

    fn persist(&mut self, address: IpAddr, lease: PodLease) -> Result<(), AllocationError> {
        let path = self.directory.join(address.to_string());
        self.write_lease_file(&path, &lease)
            .map_err(|source| AllocationError::Io { path, source })?;
        self.shared.lock().insert(address, lease.clone());
        self.leases.insert(address, lease);
        Ok(())
    }

    /// Does not sync the file. Only a crash of the host could lose or damage it. That also removes the pod's
    /// link, and [`Self::open`] deletes the file of an address without a link.
    fn write_lease_file(&self, path: &Path, lease: &PodLease) -> io::Result<()> {
        let temp_path = self.directory.join(".new");
        fs::write(&temp_path, serde_json::to_vec(lease)?)?;
        fs::rename(&temp_path, path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::podnet::links::{naming_address, pod_link_name};

    #[test]
    fn addresses_are_allocated_round_robin() {
        let dir = tempfile::tempdir().unwrap();
        let ranges = "10.42.0.0/29".parse().unwrap();
        let mut ipam = Allocator::open(dir.path(), &[]).unwrap();
        let allocate = |ipam: &mut Allocator, uid: &str| {
            ipam.allocate(ranges, &pod_lease(uid)).map(|addresses| addresses.to_string())
        };

        let allocated = ["a", "b", "c", "d", "e"].map(|uid| allocate(&mut ipam, uid).unwrap());
        assert_eq!(allocated, [2, 3, 4, 5, 6].map(|last| format!("10.42.0.{last}")));
        assert!(matches!(allocate(&mut ipam, "f"), Err(AllocationError::Full(_))));

        ipam.release([10, 42, 0, 3].into()).unwrap();
        ipam.release([10, 42, 0, 5].into()).unwrap();
        assert_eq!(allocate(&mut ipam, "f").unwrap(), "10.42.0.3");
        ipam.release([10, 42, 0, 3].into()).unwrap();
        assert_eq!(allocate(&mut ipam, "g").unwrap(), "10.42.0.5");
    }

    #[test]
    fn open_reconciles_lease_files_with_links() {
        let dir = tempfile::tempdir().unwrap();
        let ranges = "10.42.0.0/24".parse().unwrap();
        let mut ipam = Allocator::open(dir.path(), &[]).unwrap();
        let kept = ipam.allocate(ranges, &pod_lease("kept")).unwrap();
        let gone = ipam.allocate(ranges, &pod_lease("gone")).unwrap();
        fs::write(dir.path().join(".new"), b"{").unwrap();

        let lost = IpAddr::from([10, 42, 0, 77]);
        let live = [
            (kept.primary(), pod_lease("kept").label(None)),
            (lost, pod_lease("lost").label(None)),
        ];
        let ipam = Allocator::open(dir.path(), &live).unwrap();

        assert_eq!(ipam.of("kept").unwrap(), (kept, &pod_lease("kept")));
        assert_eq!(ipam.of("lost").unwrap().0.primary(), lost);
        assert!(ipam.of("gone").is_none() && gone != kept);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    fn pod_lease(uid: &str) -> PodLease {
        let pod = PodRef { namespace: "ns".into(), name: "n".repeat(253), uid: uid.into() };
        PodLease::new(&pod, 7, &[])
    }

    #[test]
    fn a_pod_gets_both_addresses_or_none() {
        let dir = tempfile::tempdir().unwrap();
        let ranges = "fd00:42::/64,10.42.0.0/30".parse().unwrap();
        let mut ipam = Allocator::open(dir.path(), &[]).unwrap();

        let addresses = ipam.allocate(ranges, &pod_lease("a")).unwrap();
        assert_eq!(addresses.to_string(), "fd00:42::2,10.42.0.2");

        assert!(matches!(ipam.allocate(ranges, &pod_lease("b")), Err(AllocationError::Full(_))));
        assert!(ipam.of("b").is_none());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_link_records_all_addresses_of_a_pod_with_a_long_name() {
        for text in ["10.42.0.2", "fd00:42::2", "10.42.0.2,fd00:42::2"] {
            let addresses: DualStack<IpAddr> = text.parse().unwrap();
            let link = Link {
                name: pod_link_name(naming_address(addresses)),
                alias: pod_lease("a").label(addresses.get(Family::V6)),
                ..Link::default()
            };

            assert_eq!(link.alias.len(), LABEL_BYTES_MAX);
            assert_eq!(PodLease::from_label(&link.alias).unwrap().uid, "a");
            assert_eq!(DualStack::first_of_each(recorded_addresses(&link)), Some(addresses));
        }
    }

    #[test]
    fn released_lease_files_are_read_and_written_unchanged() {
        let file = concat!(
            r#"{"uid":"a","namespace":"ns","name":"web","netns":7,"ports":["#,
            r#"{"host_ip":"192.0.2.1","protocol":"TCP","host_port":80,"pod_port":8080}]}"#
        );

        let lease: PodLease = serde_json::from_str(file).unwrap();
        assert_eq!(serde_json::to_string(&lease).unwrap(), file);
    }
}
