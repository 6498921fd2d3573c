//! The flags for floating addresses.

use std::net::{IpAddr, Ipv4Addr};

use clap::Args;

use super::checks::refuse;
use super::{Error, ServerOptions, disable};
use crate::model::floating::{AddressRange, Settings};
use crate::stdx::cidr::Cidr;

/// The ranges that no host of a network can have an address in.
const SPECIAL_RANGES: [(u8, u8, &str); 3] =
    [(0, 8, "reserved"), (127, 8, "loopback"), (224, 3, "multicast or reserved")];

/// The flags of `clusterd server` for floating addresses.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct FloatingOptions {
    /// Floating address for the API: an unused address in the masters' subnet, which moves to a master that
    /// works. Set it on every master
    #[arg(long, value_name = "IP")]
    pub api_vip: Option<Ipv4Addr>,
    /// Floating address for the ingress: an unused address in the nodes' subnet. Set it on every master
    #[arg(long, value_name = "IP")]
    pub ingress_vip: Option<Ipv4Addr>,
    /// Floating addresses for LoadBalancer Services and Gateways: CIDRs, ranges like
    /// 192.168.1.240-192.168.1.250, or addresses (comma-separated or repeated). Set it on every master
    #[arg(long, value_name = "RANGES", value_delimiter = ',')]
    pub load_balancer_pool: Vec<AddressRange>,
}

impl FloatingOptions {
    pub(crate) fn settings(&self) -> Settings {
        Settings {
            api: self.api_vip.into_iter().collect(),
            ingress: self.ingress_vip.into_iter().collect(),
            pool: self.load_balancer_pool.iter().copied().collect(),
        }
    }
}

/// Checks the flags against each other and against the server's other flags.
pub(super) fn check(server: &ServerOptions) -> Result<(), Error> {
    let FloatingOptions { api_vip, ingress_vip, load_balancer_pool } = &server.floating;

    for (flag, address) in [("--api-vip", api_vip), ("--ingress-vip", ingress_vip)] {
        let Some(address) = *address else { continue };
        check_range(flag, AddressRange::single(address), server)?;

        for (own_flag, own) in
            [("--node-ip", server.node_ip), ("--advertise-address", server.advertise_address)]
        {
            if own == Some(IpAddr::V4(address)) {
                return refuse(format!(
                    "{flag} {address} is also this host's {own_flag}: a floating address must be \
                     unused, and each host keeps an address of its own"
                ));
            }
        }
    }
    for range in load_balancer_pool {
        check_range("--load-balancer-pool", *range, server)?;
    }

    let reason = if api_vip.is_some() && api_vip == ingress_vip {
        "--api-vip and --ingress-vip must differ, because they may be on different hosts"
    } else if api_vip.is_some() && !server.bind_address.is_unspecified() {
        "--api-vip needs the API to listen on all addresses: remove --bind-address"
    } else if ingress_vip.is_some() && !server.ingress.ingress_bind_address.is_unspecified() {
        "--ingress-vip needs the ingress to listen on all addresses: remove --ingress-bind-address"
    } else if ingress_vip.is_some() && server.disable.contains(disable::INGRESS) {
        "--ingress-vip is for the built-in ingress, which --disable turns off: give another ingress \
         controller's Service an address from --load-balancer-pool"
    } else if !load_balancer_pool.is_empty() && server.disable.contains(disable::SERVICE_LB) {
        "--load-balancer-pool is for the built-in load balancer: remove servicelb from --disable"
    } else {
        return Ok(());
    };
    refuse(reason)
}

fn check_range(flag: &str, range: AddressRange, server: &ServerOptions) -> Result<(), Error> {
    for (first, length, purpose) in SPECIAL_RANGES {
        if range.overlaps(Cidr::new(Ipv4Addr::new(first, 0, 0, 0), length)) {
            return refuse(format!("{flag} {range} is {purpose}: use the hosts' subnet"));
        }
    }

    for (other, cidr) in
        [("--cluster-cidr", server.cluster_cidr), ("--service-cidr", server.service_cidr)]
    {
        if range.overlaps(cidr) {
            return refuse(format!(
                "{flag} {range} overlaps {other} {cidr}: use the hosts' subnet"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        server: ServerOptions,
    }

    fn checked(flags: &str) -> Result<(), Error> {
        check(&Flags::parse_from(["server"].into_iter().chain(flags.split(' '))).server)
    }

    #[test]
    fn addresses_that_cannot_work_are_refused() {
        let pool = "--load-balancer-pool=10.0.0.8/29,10.0.0.20-10.0.0.29";
        checked(&format!("--api-vip=10.0.0.9 --ingress-vip=10.0.0.10 {pool}")).unwrap();

        for (flags, expected) in [
            ("--api-vip=10.0.0.9 --ingress-vip=10.0.0.9", "must differ"),
            ("--api-vip=10.0.0.9 --node-ip=10.0.0.9", "also this host's --node-ip"),
            ("--api-vip=10.0.0.9 --bind-address=10.0.0.1", "remove --bind-address"),
            ("--api-vip=127.0.0.2", "loopback"),
            ("--ingress-vip=255.255.255.255", "multicast or reserved"),
            ("--ingress-vip=10.0.0.9 --disable=ingress", "--disable turns off"),
            ("--load-balancer-pool=10.0.0.0/8", "overlaps --cluster-cidr"),
            ("--load-balancer-pool=10.0.0.9 --disable=servicelb", "remove servicelb"),
        ] {
            let error = checked(flags).unwrap_err().to_string();
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }
}
