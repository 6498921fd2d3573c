//! Pod IP address management (IPAM), with one atomically written lease file per address.
//!
//! An address is allocated exactly when its file exists, so a crash at any point is safe. At startup,
//! lease files without a veth interface are deleted, and missing files are restored from the interface's
//! alias (`IFLA_IFALIAS`).

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::client::node::{PodRef, PortMapping};
use crate::stdx::cidr::Cidr;

/// The index of the first pod address: 0 is the network address and 1 is the gateway.
const FIRST_POD_INDEX: u64 = 2;
/// Maximum length of the interface alias that identifies a pod. Longer aliases (they are ASCII) are
/// truncated.
const LABEL_BYTES_MAX: usize = 250;

/// The pod that an address is allocated to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The pod's UID.
    pub uid: String,
    /// The pod's namespace. Informational only.
    #[serde(default)]
    pub namespace: String,
    /// The pod's name. Informational only.
    #[serde(default)]
    pub name: String,
    /// The inode number of the pod's network namespace, or 0 if unknown.
    #[serde(default)]
    pub netns: u64,
    /// The pod's host port mappings.
    #[serde(default)]
    pub ports: Vec<PortMapping>,
}

impl Lease {
    /// Creates a lease for a pod in the network namespace with inode `netns`.
    pub fn new(pod: &PodRef, netns: u64, ports: &[PortMapping]) -> Self {
        let PodRef { namespace, name, uid } = pod.clone();
        Self { uid, namespace, name, netns, ports: ports.to_vec() }
    }

    /// Returns the alias to set on the pod's host-side link.
    pub fn label(&self) -> String {
        let Self { uid, netns, namespace, name, .. } = self;
        let label = format!("clusterd pod {uid} {netns} {namespace}/{name}");
        label.chars().take(LABEL_BYTES_MAX).collect()
    }

    /// Parses a lease from an interface alias. The alias omits host ports; the kubelet supplies them when
    /// it sets up the pod's network again.
    pub fn from_label(label: &str) -> Option<Self> {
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

/// An IPAM error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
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
    Full(Cidr),
}

/// The pod address allocator.
#[derive(Debug)]
pub struct Ipam {
    directory: PathBuf,
    leases: BTreeMap<Ipv4Addr, Lease>,
    /// The most recently allocated address. Allocation is round-robin from here, to delay address reuse.
    last: Option<Ipv4Addr>,
}

/// Returns `None` for a file that is unusable. The lease is then restored from the link's alias.
fn read_lease_file(path: &Path) -> Option<Lease> {
    let lease = fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    lease
        .inspect_err(|error| tracing::debug!(path = %path.display(), %error, "unusable lease file"))
        .ok()
}

impl Ipam {
    /// Loads the lease files and reconciles them with `live`, the address and alias of each existing pod
    /// link.
    pub fn open(directory: &Path, live: &[(Ipv4Addr, String)]) -> Result<Self, Error> {
        let io = |source| Error::Io { path: directory.to_owned(), source };
        fs::create_dir_all(directory).map_err(io)?;

        let mut ipam =
            Self { directory: directory.to_owned(), leases: BTreeMap::new(), last: None };
        let mut newest = None;
        for entry in fs::read_dir(directory).map_err(io)? {
            let entry = entry.map_err(io)?;
            let file_name = entry.file_name();
            let Some(address) = file_name.to_str().and_then(|name| name.parse().ok()) else {
                // Delete a temporary file left by an interrupted write of a lease file.
                fs::remove_file(entry.path()).map_err(io)?;
                continue;
            };

            // Allocation continues after the address that was written last.
            let modified_at = entry.metadata().and_then(|meta| meta.modified()).ok();
            if modified_at > newest {
                newest = modified_at;
                ipam.last = Some(address);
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
                && let Some(lease) = Lease::from_label(label)
            {
                ipam.persist(*address, lease)?;
            }
        }

        Ok(ipam)
    }

    /// Returns a view of addresses that CNI plug-ins have allocated. It is only for reading.
    pub(super) fn external(leases: BTreeMap<Ipv4Addr, Lease>) -> Self {
        Self { directory: PathBuf::new(), leases, last: None }
    }

    /// Returns the address and lease of the pod with this UID.
    pub fn of(&self, uid: &str) -> Option<(Ipv4Addr, &Lease)> {
        let found = self.leases.iter().find(|(_, lease)| lease.uid == uid);
        found.map(|(address, lease)| (*address, lease))
    }

    /// Returns all leases by address.
    pub fn leases(&self) -> &BTreeMap<Ipv4Addr, Lease> {
        &self.leases
    }

    /// Allocates a free address in `range`. The lease is persisted before this returns.
    pub fn allocate(&mut self, range: Cidr, lease: Lease) -> Result<Ipv4Addr, Error> {
        let address = self.next_free_address(range).ok_or(Error::Full(range))?;
        self.persist(address, lease)?;
        self.last = Some(address);
        Ok(address)
    }

    /// Rewrites a pod's IP lease file if the lease changed, for example in its host ports.
    pub fn renew(&mut self, address: Ipv4Addr, lease: Lease) -> Result<(), Error> {
        if self.leases.get(&address) == Some(&lease) {
            Ok(())
        } else {
            self.persist(address, lease)
        }
    }

    /// Releases an address and deletes its lease file.
    pub fn release(&mut self, address: Ipv4Addr) -> Result<(), Error> {
        let path = self.directory.join(address.to_string());
        match fs::remove_file(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                return Err(Error::Io { path, source });
            }
            _ => {}
        }

        self.leases.remove(&address);
        Ok(())
    }

    fn next_free_address(&self, range: Cidr) -> Option<Ipv4Addr> {
        // Skip the last address, which some programs treat as the broadcast address.
        let usable = range.size().checked_sub(FIRST_POD_INDEX + 1).filter(|count| *count > 0)?;
        let after = self.last.and_then(|last| range.index(last)).unwrap_or(FIRST_POD_INDEX - 1);

        (0..usable)
            .filter_map(|step| {
                let offset = (after + 1 + step).saturating_sub(FIRST_POD_INDEX) % usable;
                range.nth(FIRST_POD_INDEX + offset)
            })
            .find(|address| !self.leases.contains_key(address))
    }

    fn persist(&mut self, address: Ipv4Addr, lease: Lease) -> Result<(), Error> {
        let path = self.directory.join(address.to_string());
        self.write_lease_file(&path, &lease).map_err(|source| Error::Io { path, source })?;
        self.leases.insert(address, lease);
        Ok(())
    }

    fn write_lease_file(&self, path: &Path, lease: &Lease) -> io::Result<()> {
        let temp_path = self.directory.join(".new");
        let mut file = fs::File::create(&temp_path)?;
        file.write_all(&serde_json::to_vec(lease)?)?;
        file.sync_data()?;

        fs::rename(&temp_path, path)?;
        fs::File::open(&self.directory)?.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_lease(uid: &str) -> Lease {
        let pod = PodRef { namespace: "ns".into(), name: format!("pod-{uid}"), uid: uid.into() };
        Lease::new(&pod, 7, &[])
    }

    #[test]
    fn addresses_are_allocated_round_robin() {
        let dir = tempfile::tempdir().unwrap();
        let range: Cidr = "10.42.0.0/29".parse().unwrap();
        let mut ipam = Ipam::open(dir.path(), &[]).unwrap();
        let allocated: Vec<_> = ["a", "b", "c", "d", "e"]
            .iter()
            .map(|uid| ipam.allocate(range, test_lease(uid)).unwrap().octets()[3])
            .collect();
        assert_eq!(allocated, [2, 3, 4, 5, 6]);
        assert!(matches!(ipam.allocate(range, test_lease("f")), Err(Error::Full(_))));
        ipam.release(Ipv4Addr::new(10, 42, 0, 3)).unwrap();
        ipam.release(Ipv4Addr::new(10, 42, 0, 5)).unwrap();
        assert_eq!(ipam.allocate(range, test_lease("f")).unwrap().octets()[3], 3);
        ipam.release(Ipv4Addr::new(10, 42, 0, 3)).unwrap();
        assert_eq!(ipam.allocate(range, test_lease("g")).unwrap().octets()[3], 5);
    }

    #[test]
    fn open_reconciles_lease_files_with_links() {
        let dir = tempfile::tempdir().unwrap();
        let range: Cidr = "10.42.0.0/24".parse().unwrap();
        let mut ipam = Ipam::open(dir.path(), &[]).unwrap();
        let kept = ipam.allocate(range, test_lease("kept")).unwrap();
        let gone = ipam.allocate(range, test_lease("gone")).unwrap();
        fs::write(dir.path().join(".new"), b"{").unwrap();
        let lost = Ipv4Addr::new(10, 42, 0, 77);
        let live = [(kept, test_lease("kept").label()), (lost, test_lease("lost").label())];
        let ipam = Ipam::open(dir.path(), &live).unwrap();
        assert_eq!(ipam.of("kept").unwrap(), (kept, &test_lease("kept")));
        assert_eq!(ipam.of("lost").unwrap().0, lost);
        assert!(ipam.of("gone").is_none() && gone != kept);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
