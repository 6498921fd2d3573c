//! Keeps the traffic between pods from crossing the internet unencrypted.

use std::net::IpAddr;

use crate::stdx::net::ip::is_public;

/// A host would send its pods' traffic from a public address, in a network that does not encrypt.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot join with the public address {address}, because the cluster's pod network ({network}) \
     does not encrypt. Give --node-ip an address in a private network or a VPN that the hosts \
     share, or restart the first master with --pod-network wireguard, and then join again"
)]
pub(crate) struct UnencryptedJoin {
    address: IpAddr,
    network: String,
}

/// Checks whether a new host with this address may join a cluster with this `--pod-network`.
pub(crate) fn check_join(network: &str, address: IpAddr) -> Result<(), UnencryptedJoin> {
    // Sandboxes and CI runners number their private links from this documentation range.
    let is_sandbox = matches!(address, IpAddr::V4(ip) if matches!(ip.octets(), [192, 0, 2, _]));

    // Whether a CNI plug-in encrypts is unknown.
    if matches!(network, "vxlan" | "host-gw") && is_public(address) && !is_sandbox {
        return Err(UnencryptedJoin { address, network: network.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_encrypting_network_takes_a_public_address() {
        for (network, address, may_join) in [
            ("vxlan", "10.0.0.2", true),
            ("vxlan", "100.64.0.2", true),
            ("vxlan", "127.0.0.1", true),
            ("vxlan", "fd00::2", true),
            ("vxlan", "198.51.100.2", false),
            ("host-gw", "2001:db8::2", false),
            ("wireguard", "198.51.100.2", true),
            ("cni", "198.51.100.2", true),
        ] {
            let outcome = check_join(network, address.parse().unwrap());
            assert_eq!(outcome.is_ok(), may_join, "{network} {address}");
        }
    }
}
