//! Creates a pod's veth pair and configures both of its ends.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::Context as _;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::ipam::PodLease;
use super::links::{
    LinkMonitor, Links, POD_INTERFACE, host_end_mac, naming_address, pod_end_mac, pod_link_name,
};
use super::{PodSubnets, ipv6};
use crate::stdx::ip::{DualStack, Family, HasFamily, IpCidr};

/// How long pod network setup waits for the next netlink notification while the pod's veth is not yet up.
const LINK_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The connection between a pod and the host.
pub(super) struct VethPair<'a> {
    pub(super) addresses: DualStack<IpAddr>,
    pub(super) subnets: PodSubnets,
    pub(super) netns: &'a File,
}

impl VethPair<'_> {
    /// Returns the name of the host's end.
    pub(super) fn name(&self) -> String {
        pod_link_name(naming_address(self.addresses))
    }

    pub(super) fn create(&self, links: &mut Links) -> anyhow::Result<()> {
        Ok(links.add_veth_pair(
            naming_address(self.addresses),
            self.subnets.mtu,
            self.netns.as_fd(),
        )?)
    }

    /// Configures both ends, and waits until they carry packets.
    pub(super) fn configure(&self, links: &mut Links, lease: &PodLease) -> anyhow::Result<()> {
        let name = self.name();
        let link = links.link(&name)?.with_context(|| format!("link {name} disappeared"))?;
        links.set_mtu(&link, self.subnets.mtu)?;

        let ipv6_address = self.addresses.get(Family::V6);
        match ipv6_address {
            Some(_) => ipv6::enable_without_autoconfiguration(&name)?,
            None => ipv6::disable_ipv6(&name),
        }
        links.start_pod_link(&link, &lease.label(ipv6_address), self.addresses.families())?;

        let pod_mac = pod_end_mac(naming_address(self.addresses));
        for address in self.addresses.iter() {
            // A running pod keeps its second address even if this process does not know that family yet.
            let Some(gateway) = self.subnets.gateway(address.family()) else { continue };

            links.add_ip_address(link.index, gateway)?;
            links.add_ip_neighbour(link.index, address, pod_mac)?;
            links.add_ip_route(IpCidr::host(address), link.index, None, Some(gateway))?;
        }

        let mut monitor = LinkMonitor::open()?;
        in_namespace(self.netns, || self.configure_pod_end())??;

        // The veth end that came up first drops packets until the kernel sees a carrier from the other end.
        let running = links.link(&name)?.is_some_and(|link| link.running);
        if !running && !monitor.wait_running(link.index, LINK_UP_TIMEOUT)? {
            tracing::warn!(link = %name, "timed out waiting for pod link to come up");
        }
        Ok(())
    }

    /// Configures this thread's namespace: loopback, addresses, gateway neighbours and default routes.
    fn configure_pod_end(&self) -> anyhow::Result<()> {
        let mut links = Links::open()?;
        let all = links.links()?;
        let link = all.iter().find(|link| link.name == POD_INTERFACE);
        let link = link.with_context(|| format!("the pod has no {POD_INTERFACE}"))?;
        links.set_mtu(link, self.subnets.mtu)?;

        if self.addresses.get(Family::V6).is_some() {
            // Docker turns IPv6 off in a container that has no IPv6 address of Docker's.
            ipv6::enable("all")?;
            ipv6::enable("lo")?;
            ipv6::enable_without_autoconfiguration(POD_INTERFACE)?;
        }

        for link in all.iter().filter(|link| link.name == "lo" || link.name == POD_INTERFACE) {
            links.up(link.index, &link.name)?;
        }

        let host_mac = host_end_mac(naming_address(self.addresses));
        for address in self.addresses.iter() {
            let Some(gateway) = self.subnets.gateway(address.family()) else { continue };

            links.add_ip_address(link.index, address)?;
            links.add_ip_neighbour(link.index, gateway, host_mac)?;
            links.add_ip_route(IpCidr::host(gateway), link.index, None, None)?;
            links.add_ip_route(IpCidr::all(address.family()), link.index, Some(gateway), None)?;
        }
        Ok(())
    }
}

/// Blocks while `work` runs on a new thread, so that no pooled thread is left in the namespace.
pub(in crate::net) fn in_namespace<T: Send>(
    netns: &File,
    work: impl FnOnce() -> T + Send,
) -> io::Result<T> {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("netns".to_owned());
        let thread = builder.spawn_scoped(scope, || -> io::Result<T> {
            move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network))?;
            Ok(work())
        })?;
        thread.join().map_err(|_| io::Error::other("the thread in a pod's namespace panicked"))?
    })
}
