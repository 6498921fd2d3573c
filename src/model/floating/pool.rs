//! The address ranges of `--load-balancer-pool`.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::stdx::cidr::Cidr;

/// Consecutive IPv4 addresses, including both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct AddressRange {
    first: Ipv4Addr,
    last: Ipv4Addr,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ParseRangeError {
    #[error(
        "must be an IPv4 address, a CIDR like 192.168.1.240/28 or a range like \
         192.168.1.240-192.168.1.250"
    )]
    Syntax,
    #[error("the first address is greater than the last")]
    Reversed,
    #[error("a CIDR starts at its first address: write {0}, or a range like FIRST-LAST")]
    HostBits(Cidr),
}

impl AddressRange {
    pub(crate) fn single(address: Ipv4Addr) -> Self {
        Self { first: address, last: address }
    }

    pub(crate) fn contains(self, address: Ipv4Addr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    pub(crate) fn overlaps(self, cidr: Cidr) -> bool {
        self.contains(cidr.base()) || cidr.contains(self.first)
    }

    /// Iterates over the addresses that are given out without being asked for. Those that end in 0 or 255
    /// are usually the network and broadcast addresses of the surrounding subnet.
    pub(crate) fn allocatable(self) -> impl Iterator<Item = Ipv4Addr> {
        let is_single = self.first == self.last;
        let all = self.first..=self.last;
        all.filter(move |address| is_single || !matches!(address.octets()[3], 0 | 255))
    }
}

fn parse_address(text: &str) -> Result<Ipv4Addr, ParseRangeError> {
    text.trim().parse().map_err(|_| ParseRangeError::Syntax)
}

impl FromStr for AddressRange {
    type Err = ParseRangeError;

    fn from_str(text: &str) -> Result<Self, ParseRangeError> {
        if let Some((address, _)) = text.split_once('/') {
            let cidr: Cidr = text.trim().parse().map_err(|_| ParseRangeError::Syntax)?;

            // Rounding down would give out addresses that the user did not name.
            if cidr.base() != parse_address(address)? {
                return Err(ParseRangeError::HostBits(cidr));
            }
            return Ok(Self { first: cidr.base(), last: cidr.base() | !cidr.mask() });
        }

        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range = Self { first: parse_address(first)?, last: parse_address(last)? };
        if range.first > range.last { Err(ParseRangeError::Reversed) } else { Ok(range) }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => self.first.fmt(out),
            false => write!(out, "{}-{}", self.first, self.last),
        }
    }
}

impl TryFrom<String> for AddressRange {
    type Error = ParseRangeError;

    fn try_from(text: String) -> Result<Self, ParseRangeError> {
        text.parse()
    }
}

impl From<AddressRange> for String {
    fn from(range: AddressRange) -> Self {
        range.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<String, ParseRangeError> {
        text.parse::<AddressRange>().map(String::from)
    }

    #[test]
    fn a_range_is_an_address_a_cidr_or_two_addresses() {
        assert_eq!(parse("10.0.0.7").unwrap(), "10.0.0.7");
        assert_eq!(parse("10.0.0.240/28").unwrap(), "10.0.0.240-10.0.0.255");
        assert_eq!(parse(" 10.0.0.9 - 10.0.1.3").unwrap(), "10.0.0.9-10.0.1.3");

        assert_eq!(parse("10.0.0.9-10.0.0.3"), Err(ParseRangeError::Reversed));
        assert!(matches!(parse("10.0.0.240/24"), Err(ParseRangeError::HostBits(_))));
        for text in ["", "10.0.0.1-9", "10.0.0.0/33", "fd00::/64", "010.0.0.1"] {
            assert_eq!(parse(text), Err(ParseRangeError::Syntax), "{text}");
        }
    }

    #[test]
    fn network_and_broadcast_addresses_are_not_allocated() {
        let range: AddressRange = "10.0.0.254-10.0.1.1".parse().unwrap();
        let addresses: Vec<_> = range.allocatable().map(|address| address.to_string()).collect();
        assert_eq!(addresses, ["10.0.0.254", "10.0.1.1"]);

        assert!(range.overlaps("10.0.1.0/24".parse().unwrap()));
        assert!(range.overlaps("10.0.0.0/8".parse().unwrap()));
        assert!(!range.overlaps("10.0.2.0/24".parse().unwrap()));
    }
}
