//! Remembers the node's address, so that a start can tell a network that is late from one that has changed.
//!
//! For example, a host whose private network is not up yet reaches for the masters by its default route, and
//! would take its public address.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::interfaces;
use crate::stdx::os::files;

const FILE: &str = "address.json";

/// The first address that the node last had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastAddress {
    pub(crate) address: IpAddr,
    /// The name of the link that had the address.
    pub(super) link: Option<String>,
    /// The address that the node gave up because the host did not have it, and to which it will return.
    awaited: Option<IpAddr>,
}

impl LastAddress {
    /// Reads the recorded address. Returns `None` on a new host, and for users other than root. Blocks.
    pub(crate) fn read(data_dir: &Path) -> Option<Self> {
        let path = data_dir.join(FILE);
        match std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(last) => Some(last),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                tracing::info!(%error, "cannot read the node's last address from {}", path.display());
                None
            }
        }
    }

    /// Records the node's address. Returns the address for which it is only a fallback, if any. Blocks.
    pub(super) fn record(data_dir: &Path, address: IpAddr) -> Option<IpAddr> {
        let last = Self::read(data_dir);
        let mut new = Self { address, link: interfaces::link_of(address), awaited: None };
        if let Some(last) = &last {
            new.awaited = last.awaited_by(&new, interfaces::is_local(last.address));
        }

        if last.as_ref() != Some(&new)
            && let Err(error) = new.write(data_dir)
        {
            tracing::warn!(%error, "failed to record the node's address in {}", data_dir.display());
        }
        new.awaited
    }

    fn write(&self, data_dir: &Path) -> io::Result<()> {
        files::replace(&data_dir.join(FILE), &serde_json::to_vec(self)?)
    }

    /// Returns the address to which the node should later return, if any, after it has moved from `self` to
    /// `new`.
    fn awaited_by(&self, new: &Self, is_still_local: bool) -> Option<IpAddr> {
        let awaited = if new.address == self.address {
            self.awaited
        } else if is_still_local {
            // The routes or the flags have changed.
            None
        } else if new.link == self.link {
            // A fallback address may itself be replaced by DHCP.
            self.awaited.or(Some(self.address))
        } else {
            Some(self.address)
        };
        awaited.filter(|awaited| *awaited != new.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(link: &str, address: &str) -> LastAddress {
        LastAddress {
            address: address.parse().unwrap(),
            link: Some(link.to_owned()),
            awaited: None,
        }
    }

    #[test]
    fn a_missing_address_is_awaited_until_the_node_has_it_again() {
        let private = on("eth0", "10.97.0.2");
        let public = on("eth1", "198.51.100.2");
        let awaited = Some(private.address);
        assert_eq!(private.awaited_by(&public, false), awaited);
        assert_eq!(private.awaited_by(&public, true), None);

        let fallback = LastAddress { awaited, ..public.clone() };
        assert_eq!(fallback.awaited_by(&public, true), awaited);
        assert_eq!(fallback.awaited_by(&on("eth1", "198.51.100.3"), false), awaited);
        assert_eq!(fallback.awaited_by(&private, true), None);
    }

    #[test]
    fn the_awaited_address_outlasts_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let fallback = on("eth1", "203.0.113.78");
        let awaited = Some(IpAddr::from([203, 0, 113, 77]));
        LastAddress { awaited, ..fallback.clone() }.write(dir.path()).unwrap();

        assert_eq!(LastAddress::record(dir.path(), fallback.address), awaited);
        assert_eq!(LastAddress::read(dir.path()).unwrap().awaited, awaited);
    }
}
