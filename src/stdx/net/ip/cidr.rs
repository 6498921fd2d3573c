//! CIDRs of either family: [`IpNet`] without host bits, plus the indexing that allocators need.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use super::{Family, HasFamily, to_number};

/// A range of addresses, such as `10.42.0.0/16` or `fd00:42::/56`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct IpCidr(IpNet);

/// The error for a string that is not a CIDR.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not an IPv4 range like 10.42.0.0/16 or an IPv6 range like fd00:42::/56")]
pub struct ParseIpCidrError(String);

impl IpCidr {
    /// Returns the range with prefix `length` (at most that of the address) that contains `address`.
    pub(crate) fn new(address: IpAddr, length: u8) -> Self {
        let length = length.min(address.family().bits());
        Self(IpNet::new_assert(address, length).trunc())
    }

    /// Returns the range that contains only `address`.
    pub(crate) fn host(address: IpAddr) -> Self {
        Self(address.into())
    }

    /// Returns the range of all addresses of `family`.
    pub(crate) fn all(family: Family) -> Self {
        Self::new(family.unspecified(), 0)
    }

    /// Returns the network address.
    pub(crate) fn base(self) -> IpAddr {
        self.0.addr()
    }

    /// Returns the highest address, which in IPv4 is the broadcast address.
    pub(crate) fn last(self) -> IpAddr {
        self.0.broadcast()
    }

    /// Returns the prefix length.
    pub(crate) fn length(self) -> u8 {
        self.0.prefix_len()
    }

    /// Returns the netmask.
    pub(crate) fn mask(self) -> IpAddr {
        self.0.netmask()
    }

    /// Returns the number of addresses, saturated for `::/0`. An IPv6 range is too large to iterate over.
    pub(crate) fn size(self) -> u128 {
        to_number(self.0.hostmask()).saturating_add(1)
    }

    /// Whether `address` is in the range. An address of the other family never is.
    pub(crate) fn contains(self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }

    /// Whether all of `other` is in the range.
    pub(crate) fn covers(self, other: Self) -> bool {
        self.0.contains(&other.0)
    }

    /// Whether the ranges share an address.
    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.covers(other) || other.covers(self)
    }

    /// Returns the address at offset `index` from the network address.
    pub(crate) fn nth(self, index: u128) -> Option<IpAddr> {
        let is_inside = index <= to_number(self.0.hostmask());
        is_inside.then(|| self.family().address(to_number(self.base()) + index))
    }

    /// Returns the offset of `address` from the network address.
    pub(crate) fn index(self, address: IpAddr) -> Option<u128> {
        self.contains(address).then(|| to_number(address) - to_number(self.base()))
    }

    /// Splits the range into subnets with prefix `length` and returns the one at `index`, if it exists.
    pub(crate) fn part(self, length: u8, index: u32) -> Option<Self> {
        if !(self.length()..=self.family().bits()).contains(&length) {
            return None;
        }

        if length == self.length() {
            return (index == 0).then_some(self);
        }

        let offset = Self::new(self.base(), length).size().checked_mul(index.into())?;
        Some(Self::new(self.nth(offset)?, length))
    }
}

impl HasFamily for IpCidr {
    fn family(&self) -> Family {
        self.base().family()
    }
}

impl fmt::Display for IpCidr {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

impl FromStr for IpCidr {
    type Err = ParseIpCidrError;

    /// The address is parsed by `std`, because `ipnet` accepts octets with leading zeros, which other
    /// programs read as octal.
    fn from_str(text: &str) -> Result<Self, ParseIpCidrError> {
        let parse = || {
            let (address, length) = text.split_once('/')?;
            IpNet::new(address.parse().ok()?, length.parse().ok()?).ok()
        };

        parse().map(|net| Self(net.trunc())).ok_or_else(|| ParseIpCidrError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cidr(text: &str) -> IpCidr {
        text.parse().unwrap()
    }

    #[test]
    fn indexes_and_subdivides_ipv6_ranges() {
        let range = cidr("FD00:42:0::9/56");
        assert_eq!(range.to_string(), "fd00:42::/56");
        assert_eq!(range.size(), 1 << 72);

        assert_eq!(range.nth(10), "fd00:42::a".parse().ok());
        assert_eq!(range.nth(range.size()), None);
        assert_eq!(range.index(range.last()), Some(range.size() - 1));

        assert_eq!(range.part(64, 255), Some(cidr("fd00:42:0:ff::/64")));
        assert_eq!(range.part(64, 256), None);
        assert_eq!(range.part(48, 0), None);
    }

    #[test]
    fn the_largest_range_does_not_overflow() {
        let all = IpCidr::all(Family::V6);

        assert_eq!(all.nth(u128::MAX), Some(all.last()));
        assert_eq!(all.part(0, 1), None);
        assert_eq!(all.part(1, 1), Some(cidr("8000::/1")));
        assert_eq!(all.part(1, 2), None);
    }

    #[test]
    fn families_are_disjoint() {
        assert!(!cidr("::/0").overlaps(cidr("0.0.0.0/0")));
        assert_eq!(cidr("::/0").index([10, 0, 0, 1].into()), None);
    }

    #[test]
    fn refuses_malformed_ranges() {
        for text in ["fd00::", "fd00::/129", "[fd00::]/64", "10.0.0.0/33", "010.0.0.0/8"] {
            assert!(text.parse::<IpCidr>().is_err(), "{text}");
        }
    }
}
