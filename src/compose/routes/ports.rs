//! Chooses the port of a service whose route names none.
//!
//! Among several ports, none is guessed. The wrong one could be an administration page. For the same reason,
//! a port that the file publishes on only one address is never chosen.

use std::collections::BTreeSet;

use crate::compose::project::model::Service;

/// The well-known ports of SSH, mail, DNS, HTTPS, databases and debuggers, which take no plain HTTP.
const NOT_HTTP: [u16; 15] =
    [22, 25, 53, 143, 443, 465, 587, 993, 1883, 3306, 5005, 5432, 6379, 9229, 27017];
/// The first port that Linux gives to a program that asks for any port. Such a port changes with each run.
pub(crate) const FIRST_EPHEMERAL: u16 = 32_768;

/// Returns the TCP ports that the file names for a service.
pub(crate) fn declared(service: &Service) -> BTreeSet<u16> {
    let exposed = service.expose.iter().filter_map(|it| it.trim_end_matches("/tcp").parse().ok());
    let published = service.ports.iter().filter(|port| port.protocol == "tcp");
    exposed.chain(published.map(|port| port.target)).collect()
}

/// Returns the TCP ports that a service publishes only on single addresses, such as 127.0.0.1.
pub(crate) fn private(service: &Service) -> BTreeSet<u16> {
    let published = service.ports.iter().filter(|port| port.protocol == "tcp");
    let (open, bound): (Vec<_>, Vec<_>) =
        published.partition(|port| is_any_address(port.host_ip.as_deref().unwrap_or_default()));

    let mut private = BTreeSet::from_iter(bound.iter().map(|port| port.target));
    private.retain(|target| open.iter().all(|port| port.target != *target));
    private
}

/// Whether a port that is published on this address is open to every client.
pub(super) fn is_any_address(ip: &str) -> bool {
    matches!(ip, "" | "0.0.0.0" | "::" | "[::]")
}

/// Returns the ports that may serve HTTP, in ascending order.
pub(crate) fn for_http(ports: &BTreeSet<u16>) -> Vec<u16> {
    ports.iter().copied().filter(|port| !NOT_HTTP.contains(port)).collect()
}

/// Returns the only port that may serve HTTP, or else port 80 if it is among several.
pub(crate) fn obvious(ports: &BTreeSet<u16>) -> Option<u16> {
    match for_http(ports)[..] {
        [only] => Some(only),
        ref several => several.contains(&80).then_some(80),
    }
}

/// Returns a list such as `80, 443`.
pub(crate) fn joined(ports: &BTreeSet<u16>) -> String {
    Vec::from_iter(ports.iter().map(u16::to_string)).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn among_several_ports_only_80_is_obvious() {
        assert_eq!(obvious(&[22, 3000].into()), Some(3000));
        assert_eq!(obvious(&[80, 443, 8080].into()), Some(80));
        assert_eq!(obvious(&[9000, 9001].into()), None);
        assert_eq!(obvious(&[5432].into()), None);
    }
}
