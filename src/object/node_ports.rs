//! The ports that Services may have as node ports.
//!
//! The leader records them in a ConfigMap, so that all masters allocate alike while their flags are being
//! changed one at a time.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use rand::Rng;

use crate::object::{Value, meta};

/// The ConfigMap in kube-system with the cluster's settings.
pub(crate) const CONFIG_MAP: &str = "clusterd-node-config";
const RANGE_KEY: &str = "nodePortRange";
const RESERVED_KEY: &str = "reservedNodePorts";

/// A range of ports that includes both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PortRange {
    first: u16,
    last: u16,
}

#[derive(Debug, thiserror::Error)]
#[error("must look like 30000-32767: two ports from 1 to 65535, the lower one first")]
pub(crate) struct InvalidPortRange;

impl PortRange {
    pub(crate) const ALL: Self = Self { first: 1, last: u16::MAX };

    pub(crate) fn contains(self, port: i64) -> bool {
        self.ports().contains(&port)
    }

    fn ports(self) -> Range<i64> {
        i64::from(self.first)..i64::from(self.last) + 1
    }

    /// Returns every port once, in the order of automatic assignment. The lowest ports come last: they are
    /// upstream's static band, which is kept for explicit requests.
    pub(crate) fn assignment_order(self) -> impl Iterator<Item = i64> {
        let Range { start, end } = self.ports();
        let size = end - start;
        let static_end = start + if size <= 16 { 0 } else { (size / 32).clamp(16, 128) };

        let random = rand::rng().random_range(static_end..end);
        (random..end).chain(static_end..random).chain((start..static_end).rev())
    }
}

impl Default for PortRange {
    fn default() -> Self {
        Self { first: 30_000, last: 32_767 }
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{}", self.first, self.last)
    }
}

impl FromStr for PortRange {
    type Err = InvalidPortRange;

    /// Parses kube-apiserver's forms: `FIRST-LAST`, `FIRST+OFFSET` and a single port.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (first, second) = text.split_once(['-', '+']).unwrap_or((text, text));
        let first: u16 = first.trim().parse().map_err(|_| InvalidPortRange)?;
        let second: u16 = second.trim().parse().map_err(|_| InvalidPortRange)?;
        let last = if text.contains('+') { first.checked_add(second) } else { Some(second) };

        // `0-65535` is a common way to allow everything, but 0 in a Service means that it has no port.
        let first = first.max(1);
        let last = last.filter(|last| first <= *last).ok_or(InvalidPortRange)?;
        Ok(Self { first, last })
    }
}

/// The node port range, and the ports that are excepted from it.
#[derive(Debug, Default)]
pub(crate) struct NodePortSettings {
    pub(crate) range: PortRange,
    /// The ports on which the hosts themselves must stay reachable.
    pub(crate) reserved: BTreeSet<u16>,
}

impl NodePortSettings {
    /// Earlier releases record nothing, and have the default range.
    pub(crate) fn from_config_map(object: &Value) -> Self {
        let reserved = meta::text(object, &["data", RESERVED_KEY]).split(',');
        Self {
            range: meta::text(object, &["data", RANGE_KEY]).parse().unwrap_or_default(),
            reserved: reserved.filter_map(|port| port.parse().ok()).collect(),
        }
    }

    /// Adds the settings to the `data` of the ConfigMap.
    pub(crate) fn add_to(&self, data: &mut Value) {
        let in_range = self.reserved.range(self.range.first..=self.range.last);
        let reserved: Vec<String> = in_range.map(u16::to_string).collect();

        data[RANGE_KEY] = self.range.to_string().into();
        data[RESERVED_KEY] = reserved.join(",").into();
    }

    pub(crate) fn is_reserved(&self, port: i64) -> bool {
        u16::try_from(port).is_ok_and(|port| self.reserved.contains(&port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_have_the_forms_of_kube_apiserver() {
        for (text, range) in
            [("80 - 90", "80-90"), ("80+5", "80-85"), ("80", "80-80"), ("0-9", "1-9")]
        {
            assert_eq!(text.parse::<PortRange>().unwrap().to_string(), range);
        }
        for text in ["", "0", "90-80", "1-65536", "65535+1", "80:90", "1-2-3"] {
            assert!(text.parse::<PortRange>().is_err(), "{text}");
        }
    }

    #[test]
    fn every_port_is_offered_once() {
        for text in ["65535", "1-16", "1-17", "30000-32767"] {
            let range: PortRange = text.parse().unwrap();
            let mut offered: Vec<i64> = range.assignment_order().collect();
            offered.sort_unstable();
            assert!(offered.into_iter().eq(range.ports()), "{text}");
        }
    }
}
