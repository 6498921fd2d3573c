//! Says which namespaces are confined, and what the administrator allows each of them to connect to.
//!
//! Both facts are in the metadata of the Namespace object, which a role within the namespace cannot change.
//! Admission enforces the rules for the namespace's objects, and nodes enforce those for its connections.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;
use std::str::FromStr;

use ipnet::Ipv6Net;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::stdx::net::ip::{Family, HasFamily, IpCidr};

/// The label of a confined Namespace. Its value is `true`.
pub(crate) const LABEL: &str = "clusterd.io/confined";

/// The annotation that lists further destinations of a confined namespace, separated by commas.
pub(crate) const ALLOW_ANNOTATION: &str = "clusterd.io/confined-allow";

/// Returns whether the Namespace with this metadata is confined.
pub(crate) fn is_confined(namespace: &ObjectMeta) -> bool {
    let value = namespace.labels.as_ref().and_then(|labels| labels.get(LABEL));
    value.is_some_and(|value| value == "true")
}

/// The most destinations that one namespace can be allowed. Each becomes a kernel rule on its pods' nodes.
pub(crate) const DESTINATIONS_MAX: usize = 64;

/// Something that the administrator allows a confined namespace to connect to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    /// All pods of a namespace, written as `namespace/NAME`.
    Namespace(String),
    /// Addresses, written as `192.0.2.7`, `192.0.2.0/24:5432` or `[2001:db8::/64]:5432`. A port means
    /// both TCP and UDP. Without a port, every protocol is allowed.
    Addresses { range: IpCidr, port: Option<u16> },
}

/// Why a destination, or a list of destinations, is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DestinationError {
    #[error(
        "{0:?} is not a destination: write namespace/NAME, or an address or CIDR with an optional \
         port, such as 192.0.2.7:5432, 192.0.2.0/24 or [2001:db8::7]:5432"
    )]
    Malformed(String),
    #[error(
        "{0:?} does not name a namespace: a name has up to 63 lowercase letters, digits and '-'"
    )]
    NamespaceName(String),
    #[error("{0:?} has an invalid port: use one number from 1 to 65535")]
    Port(String),
    #[error("a namespace can be allowed at most {DESTINATIONS_MAX} destinations: use wider CIDRs")]
    TooMany,
}

impl FromStr for Destination {
    type Err = DestinationError;

    fn from_str(text: &str) -> Result<Self, DestinationError> {
        if let Some(name) = text.strip_prefix("namespace/") {
            return match is_namespace_name(name) {
                true => Ok(Self::Namespace(name.to_owned())),
                false => Err(DestinationError::NamespaceName(text.to_owned())),
            };
        }

        if let Some(range) = parse_range(text) {
            return Ok(Self::Addresses { range, port: None });
        }

        let malformed = || DestinationError::Malformed(text.to_owned());
        let (host, port) = text.rsplit_once(':').ok_or_else(malformed)?;
        let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let range = parse_range(bracketed.unwrap_or(host))
            .filter(|range| bracketed.is_some() == (range.family() == Family::V6))
            .ok_or_else(malformed)?;

        let port: NonZeroU16 = port.parse().map_err(|_| DestinationError::Port(text.to_owned()))?;
        Ok(Self::Addresses { range, port: Some(port.get()) })
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (range, port) = match self {
            Self::Namespace(name) => return write!(out, "namespace/{name}"),
            Self::Addresses { range, port } => (range, port),
        };

        let host = if range.size() == 1 { range.base().to_string() } else { range.to_string() };
        match (port, range.family()) {
            (None, _) => out.write_str(&host),
            (Some(port), Family::V4) => write!(out, "{host}:{port}"),
            (Some(port), Family::V6) => write!(out, "[{host}]:{port}"),
        }
    }
}

fn is_namespace_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-')
}

fn parse_range(text: &str) -> Option<IpCidr> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpCidr::host))
}

/// Parses [`ALLOW_ANNOTATION`] of the Namespace with this metadata. Nodes allow none of the destinations
/// if this fails.
pub(crate) fn allowed_destinations(
    namespace: &ObjectMeta,
) -> Result<Vec<Destination>, DestinationError> {
    let list = namespace.annotations.as_ref().and_then(|all| all.get(ALLOW_ANNOTATION));
    let entries = list.into_iter().flat_map(|list| list.split(',')).map(str::trim);
    let entries = entries.filter(|entry| !entry.is_empty());
    if entries.clone().count() > DESTINATIONS_MAX {
        return Err(DestinationError::TooMany);
    }

    entries.map(str::parse).collect()
}

/// Returns the namespaces whose pods the confined Namespace with this metadata may connect to: itself, and
/// those that the administrator allows.
pub(crate) fn reachable_namespaces(namespace: &ObjectMeta) -> BTreeSet<String> {
    let destinations = allowed_destinations(namespace).unwrap_or_default();
    let allowed = destinations.into_iter().filter_map(|destination| match destination {
        Destination::Namespace(name) => Some(name),
        Destination::Addresses { .. } => None,
    });
    allowed.chain(namespace.name.clone()).collect()
}

/// The IPv6 addresses of clouds' metadata services. Unlike the IPv4 ones, they are not link-local.
pub(crate) const METADATA_RANGES: [Ipv6Net; 4] = [
    // Amazon EC2, with the credentials of EKS.
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0), 112),
    // Google Compute Engine.
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254), 128),
    // Oracle Cloud.
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe), 128),
    // Akamai.
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1), 128),
];

/// Returns the link-local ranges of both families, and [`METADATA_RANGES`], which serve the same purpose.
pub(crate) fn link_local_ranges() -> impl Iterator<Item = IpCidr> {
    let ipv4 = IpCidr::new(Ipv4Addr::new(169, 254, 0, 0).into(), 16);
    let ipv6 = IpCidr::new(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).into(), 10);
    let metadata = METADATA_RANGES.map(|it| IpCidr::new(it.addr().into(), it.prefix_len()));
    [ipv4, ipv6].into_iter().chain(metadata)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowing(list: &str) -> ObjectMeta {
        let annotations = Some([(ALLOW_ANNOTATION.to_owned(), list.to_owned())].into());
        ObjectMeta { name: Some("own".into()), annotations, ..ObjectMeta::default() }
    }

    #[test]
    fn destinations_are_printed_as_they_are_written() {
        let ipv4 = ["namespace/db-1", "192.0.2.7", "192.0.2.7:5432", "192.0.2.0/24:53"];
        let ipv6 = ["2001:db8::7", "2001:db8::/64", "[2001:db8::7]:443", "[2001:db8::/64]:443"];
        for text in ipv4.into_iter().chain(ipv6) {
            assert_eq!(text.parse::<Destination>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn an_invalid_destination_says_what_is_wrong() {
        let error = |text: &str| text.parse::<Destination>().unwrap_err();
        for text in ["", "db", "db.example:5432", "[192.0.2.7]:80", "2001:db8::/64:80", "010.0.0.1"]
        {
            assert_eq!(error(text), DestinationError::Malformed(text.into()));
        }
        for text in ["namespace/", "namespace/DB", "namespace/db:5432", "namespace/-a"] {
            assert_eq!(error(text), DestinationError::NamespaceName(text.into()));
        }
        for text in ["192.0.2.7:0", "192.0.2.7:65536", "192.0.2.7:", "[2001:db8::7]:http"] {
            assert_eq!(error(text), DestinationError::Port(text.into()));
        }
    }

    #[test]
    fn a_list_is_limited_and_counts_only_as_a_whole() {
        let full = "192.0.2.7, ".repeat(DESTINATIONS_MAX);
        assert_eq!(allowed_destinations(&allowing(&full)).unwrap().len(), DESTINATIONS_MAX);
        let excess = allowing(&format!("{full}namespace/db"));
        assert_eq!(allowed_destinations(&excess), Err(DestinationError::TooMany));

        assert_eq!(Vec::from_iter(reachable_namespaces(&excess)), ["own"]);
        assert_eq!(Vec::from_iter(reachable_namespaces(&allowing("namespace/db"))), ["db", "own"]);
    }
}
