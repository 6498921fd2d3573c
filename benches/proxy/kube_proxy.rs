//! The part of kube-proxy's nftables layout that ClusterIP traffic passes: a verdict map with one chain
//! per Service port, each with one rule that selects an endpoint.
//!
//! Running kube-proxy itself would need an API server and its image. Its cost comes from the layout and
//! from `nft -f`, which it also runs for each change.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use super::netns::{Netns, command};
use super::{LIVE_ENDPOINT, Side, address, endpoints};

const STATIC_RULES: &str = "
add table ip kube-proxy
add set ip kube-proxy cluster-ips { type ipv4_addr ; }
add set ip kube-proxy hairpin-connections { type ipv4_addr . ipv4_addr . inet_proto . inet_service ; }
add map ip kube-proxy service-ips { type ipv4_addr . inet_proto . inet_service : verdict ; }
add map ip kube-proxy service-nodeports { type inet_proto . inet_service : verdict ; }
add map ip kube-proxy no-endpoint-services { type ipv4_addr . inet_proto . inet_service : verdict ; }
add map ip kube-proxy firewall-ips { type ipv4_addr . inet_proto . inet_service : verdict ; }
add chain ip kube-proxy filter-output-pre-dnat { type filter hook output priority -110 ; }
add chain ip kube-proxy filter-output { type filter hook output priority 0 ; }
add chain ip kube-proxy nat-prerouting { type nat hook prerouting priority -100 ; }
add chain ip kube-proxy nat-output { type nat hook output priority -100 ; }
add chain ip kube-proxy nat-postrouting { type nat hook postrouting priority 100 ; }
add chain ip kube-proxy firewall-check
add chain ip kube-proxy service-endpoints-check
add chain ip kube-proxy cluster-ips-check
add chain ip kube-proxy mark-for-masquerade
add chain ip kube-proxy masquerading
add chain ip kube-proxy services
add rule ip kube-proxy filter-output-pre-dnat ct state new jump firewall-check
add rule ip kube-proxy filter-output ct state new jump service-endpoints-check
add rule ip kube-proxy filter-output ct state new jump cluster-ips-check
add rule ip kube-proxy nat-prerouting jump services
add rule ip kube-proxy nat-output jump services
add rule ip kube-proxy nat-postrouting jump masquerading
add rule ip kube-proxy firewall-check ip daddr . meta l4proto . th dport vmap @firewall-ips
add rule ip kube-proxy service-endpoints-check ip daddr . meta l4proto . th dport vmap @no-endpoint-services
add rule ip kube-proxy cluster-ips-check ip daddr @cluster-ips reject
add rule ip kube-proxy mark-for-masquerade mark set mark or 0x4000
add rule ip kube-proxy masquerading mark and 0x4000 != 0 mark set mark xor 0x4000 masquerade fully-random
add rule ip kube-proxy masquerading ct status dnat ip saddr . ip daddr . meta l4proto . th dport @hairpin-connections masquerade fully-random
add rule ip kube-proxy services ip daddr @cluster-ips ip saddr != 10.42.0.0/16 jump mark-for-masquerade
add rule ip kube-proxy services ip daddr . meta l4proto . th dport vmap @service-ips
add rule ip kube-proxy services fib daddr type local ip daddr != 127.0.0.0/8 meta l4proto . th dport vmap @service-nodeports
";

/// kube-proxy's layout in its own network namespace.
pub struct KubeProxy {
    space: Netns,
}

impl KubeProxy {
    /// Installs the static rules and routes the Service CIDR to loopback.
    pub fn new() -> anyhow::Result<Self> {
        let space = Netns::new()?;
        space.run(|| {
            command("ip", &["link", "set", "lo", "up"], "");
            let own = format!("{}/32", LIVE_ENDPOINT.ip());
            command("ip", &["addr", "add", &own, "dev", "lo"], "");
            let gateway = LIVE_ENDPOINT.ip().to_string();
            command("ip", &["route", "add", "10.43.0.0/16", "dev", "lo", "src", &gateway], "");
            command("nft", &["-f", "-"], STATIC_RULES);
        });
        Ok(Self { space })
    }
}

fn chain(n: u32) -> String {
    format!("service-{n:08X}-default/svc-{n}/tcp/")
}

/// Writes one Service's rules, as kube-proxy does when its endpoints change.
fn write_service(text: &mut String, n: u32, generation: u32) {
    let chain = chain(n);
    let [first, second] = endpoints(n, generation);
    let table = "ip kube-proxy";
    let result = write!(
        text,
        "add chain {table} {chain}\nflush chain {table} {chain}\n\
         add rule {table} {chain} meta l4proto tcp dnat ip addr . port to numgen random mod 2 map \
         {{ 0 : {} . {} , 1 : {} . {} }}\n",
        first.ip(),
        first.port(),
        second.ip(),
        second.port()
    );
    result.expect("writing to a String cannot fail");
}

fn write_addresses(text: &mut String, n: u32, address: Ipv4Addr) {
    let table = "ip kube-proxy";
    let result = write!(
        text,
        "add element {table} cluster-ips {{ {address} }}\n\
         add element {table} service-ips {{ {address} . tcp . 80 : goto {} }}\n",
        chain(n)
    );
    result.expect("writing to a String cannot fail");
}

impl Side for KubeProxy {
    fn load(&self, count: u32) {
        let mut text = String::new();
        for n in 0..count {
            write_service(&mut text, n, 0);
            write_addresses(&mut text, n, address(n));
        }
        self.space.run(move || command("nft", &["-f", "-"], &text));
    }
    fn change(&self, n: u32, generation: u32) {
        let mut text = String::new();
        write_service(&mut text, n, generation);
        self.space.run(move || command("nft", &["-f", "-"], &text));
    }
    fn space(&self) -> &Netns {
        &self.space
    }
}
