//! Generates a pod's `/etc/hosts`, `/etc/resolv.conf` and hostname.
//!
//! Docker's own files suit only its own networks. A pod's must follow `dnsPolicy`, `dnsConfig` and
//! `hostAliases`.

use std::net::IpAddr;

use k8s_openapi::api::core::v1 as core;

use super::model::PodModel;
use crate::object::annotations::STACK_LABEL;
use crate::object::container_settings::ContainerSettings;
use crate::reconcile::Object;
use crate::stdx::net::ip::{DualStack, HasFamily};

/// Maximum length of a hostname in bytes.
const HOSTNAME_MAX: usize = 63;
/// Maximum number of search domains.
const SEARCHES_MAX: usize = 32;
/// Maximum length of a search domain. glibc 2.28 aborts the program on a longer one.
const DOMAIN_BYTES_MAX: usize = 253;
/// Maximum length of all search domains, with the spaces between them.
const SEARCH_LINE_BYTES_MAX: usize = 2048;
/// Maximum number of name servers.
const SERVERS_MAX: usize = 3;

/// Returns the pod's hostname and domain. The domain is empty unless `spec.subdomain` is set.
pub fn hostname(model: &PodModel, cluster_domain: &str) -> (String, String) {
    let spec = model.spec();
    if let Some(name) = &spec.hostname_override {
        return (truncate_hostname(name), String::new());
    }

    let own = spec.hostname.as_deref().filter(|name| !name.is_empty());
    let name = truncate_hostname(own.unwrap_or(model.pod.name()));
    let domain = match spec.subdomain.as_deref().filter(|name| !name.is_empty()) {
        Some(sub) => format!("{sub}.{}.svc.{cluster_domain}", model.pod.namespace()),
        None => String::new(),
    };
    (name, domain)
}

fn truncate_hostname(name: &str) -> String {
    let end = name.len().min(HOSTNAME_MAX);
    name.get(..end).unwrap_or(name).trim_end_matches(['-', '.']).to_owned()
}

/// Returns the hostname for the UTS namespace, which is the FQDN with `setHostnameAsFQDN`.
pub fn kernel_hostname(model: &PodModel, cluster_domain: &str) -> String {
    let (name, domain) = hostname(model, cluster_domain);
    match model.spec().set_hostname_as_fqdn {
        Some(true) if !domain.is_empty() => format!("{name}.{domain}"),
        _ => name,
    }
}

/// Generates a pod's `/etc/hosts`. `host` is the content of the node's file, used for hostNetwork pods.
pub fn hosts(model: &PodModel, cluster_domain: &str, addresses: &[IpAddr], host: &str) -> String {
    let mut text = String::new();
    if model.host_network() {
        text.push_str("# Kubernetes-managed hosts file (host network).\n");
        text.push_str(host);
    } else {
        text.push_str(
            "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n\
             ::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
             fe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n",
        );
        let (name, domain) = hostname(model, cluster_domain);
        for address in addresses {
            match domain.is_empty() {
                true => text.push_str(&format!("{address}\t{name}\n")),
                false => text.push_str(&format!("{address}\t{name}.{domain}\t{name}\n")),
            }
        }
    }

    if let Some(aliases) = model.spec().host_aliases.as_ref().filter(|list| !list.is_empty()) {
        text.push_str("\n# Entries added by HostAliases.\n");
        for alias in aliases {
            let names = alias.hostnames.as_deref().unwrap_or_default().join("\t");
            text.push_str(&format!("{}\t{names}\n", alias.ip));
        }
    }
    text
}

/// Returns the lines of `/etc/hosts` that lead a pod to its node, in the families that the pod can use.
pub(in crate::runtime) fn host_gateway_lines(
    model: &PodModel,
    addresses: &[IpAddr],
    node_ips: DualStack<IpAddr>,
) -> String {
    let names = ContainerSettings::of(&model.pod).host_gateway.join("\t");
    if names.is_empty() {
        return String::new();
    }

    let reachable = node_ips.iter().filter(|node_ip| {
        model.host_network() || addresses.iter().any(|own| own.family() == node_ip.family())
    });
    Vec::from_iter(reachable.map(|node_ip| format!("{node_ip}\t{names}\n"))).concat()
}

/// Name servers, search domains and options of a resolver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resolver {
    servers: Vec<String>,
    searches: Vec<String>,
    options: Vec<String>,
}

impl Resolver {
    /// Reads a resolv.conf.
    pub fn parse(text: &str) -> Self {
        let mut resolver = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            let keyword = words.next().unwrap_or("");
            let words: Vec<String> = words.map(str::to_owned).collect();
            match keyword {
                "nameserver" => resolver.servers.extend(words.into_iter().take(1)),
                "search" => {
                    // systemd-resolved writes `search .` for an empty list.
                    let bare = words.iter().map(|word| word.trim_end_matches('.').to_owned());
                    resolver.searches = bare.filter(|word| !word.is_empty()).collect();
                }
                "options" => resolver.options.extend(words),
                _ => {}
            }
        }
        resolver
    }

    /// Whether a pod with its own network and these addresses can reach one of the name servers.
    pub(in crate::runtime) fn is_reachable_from(&self, pod_ips: &[IpAddr]) -> bool {
        // An address with a zone, such as `fe80::1%eth0`, does not parse. It is on a link of the host.
        let servers = self.servers.iter().filter_map(|server| server.parse::<IpAddr>().ok());
        let mut routed = servers.map(|ip| ip.to_canonical()).filter(|ip| is_routed(*ip));

        routed.any(|server| pod_ips.iter().any(|own| own.family() == server.family()))
    }

    /// Returns a resolv.conf with these search domains and options, and another name server.
    pub(in crate::runtime) fn resolv_conf_with_server(self, server: IpAddr) -> String {
        Self { servers: vec![server.to_string()], ..self }.into_resolv_conf()
    }

    fn merge_dns_config(&mut self, config: &core::PodDNSConfig) {
        self.servers.extend(config.nameservers.iter().flatten().cloned());
        self.searches.extend(config.searches.iter().flatten().cloned());

        for option in config.options.iter().flatten() {
            let name = option.name.as_deref().unwrap_or("");
            let is_same = |known: &String| known.split(':').next() == Some(name);
            let text = match option.value.as_deref().filter(|value| !value.is_empty()) {
                Some(value) => format!("{name}:{value}"),
                None => name.to_owned(),
            };
            match self.options.iter_mut().find(|known| is_same(known)) {
                Some(known) => *known = text,
                None => self.options.push(text),
            }
        }
    }

    /// Removes duplicates, and the entries beyond the limits of the C library. Returns a warning for each
    /// limit that was exceeded, in the kubelet's words.
    pub(in crate::runtime) fn fit_limits(&mut self) -> Vec<String> {
        dedup(&mut self.servers);
        dedup(&mut self.searches);
        let mut warnings = Vec::new();

        if self.servers.len() > SERVERS_MAX {
            self.servers.truncate(SERVERS_MAX);
            warnings.push(format!(
                "Nameserver limits were exceeded, some nameservers have been omitted, the applied \
                 nameserver line is: {}",
                self.servers.join(" ")
            ));
        }

        let wanted = self.searches.len();
        self.searches.truncate(SEARCHES_MAX);
        self.searches.retain(|domain| domain.len() <= DOMAIN_BYTES_MAX);
        while self.searches.join(" ").len() > SEARCH_LINE_BYTES_MAX {
            self.searches.pop();
        }
        if self.searches.len() < wanted {
            warnings.push(format!(
                "Search Line limits were exceeded, some search paths have been omitted, the \
                 applied search line is: {}",
                self.searches.join(" ")
            ));
        }
        warnings
    }

    /// Returns the text of the resolv.conf, within the limits of the C library.
    pub(in crate::runtime) fn into_resolv_conf(mut self) -> String {
        self.fit_limits();

        let mut text = String::new();
        if !self.searches.is_empty() {
            text.push_str(&format!("search {}\n", self.searches.join(" ")));
        }
        for server in &self.servers {
            text.push_str(&format!("nameserver {server}\n"));
        }
        if !self.options.is_empty() {
            text.push_str(&format!("options {}\n", self.options.join(" ")));
        }
        text
    }
}

/// IPv4 link-local addresses are routed, and clouds put their name servers there.
fn is_routed(address: IpAddr) -> bool {
    let is_on_link = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    !(is_on_link || address.is_loopback() || address.is_unspecified())
}

fn dedup(list: &mut Vec<String>) {
    let mut seen = std::collections::BTreeSet::new();
    list.retain(|item| seen.insert(item.clone()));
}

/// Whether a pod looks up a name with a dot as it is, before it tries the search domains.
///
/// A stack's pod does so as in Docker, or a search domain with a wildcard record would capture outside names.
/// The node's DNS server completes names such as `db.shop` for it, but cannot recognize a pod on the host's
/// network. The cluster's own search domains have no wildcard records.
fn tries_full_names_first(model: &PodModel, host: &Resolver) -> bool {
    let config = model.spec().dns_config.as_ref();
    let has_searches = !host.searches.is_empty()
        || config.is_some_and(|config| config.searches.iter().flatten().next().is_some());
    has_searches && model.pod.label(STACK_LABEL).is_some() && !model.host_network()
}

/// Returns the resolver that a pod asks for. `host` is the content of the node's resolv.conf.
pub(in crate::runtime) fn pod_resolver(
    model: &PodModel,
    cluster_dns: &[IpAddr],
    cluster_domain: &str,
    host: &str,
) -> Resolver {
    let spec = model.spec();
    let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
    let uses_cluster_dns = match policy {
        "ClusterFirstWithHostNet" => true,
        "ClusterFirst" => !model.host_network(),
        _ => false,
    };

    let mut resolver = match policy {
        "None" => Resolver::default(),
        _ => Resolver::parse(host),
    };
    if uses_cluster_dns && !cluster_dns.is_empty() {
        resolver.servers = cluster_dns.iter().map(ToString::to_string).collect();
        let namespace = model.pod.namespace();
        let mut searches = vec![
            format!("{namespace}.svc.{cluster_domain}"),
            format!("svc.{cluster_domain}"),
            cluster_domain.to_owned(),
        ];
        let ndots = if tries_full_names_first(model, &resolver) { 1 } else { 5 };
        searches.append(&mut resolver.searches);
        resolver.searches = searches;
        resolver.options = vec![format!("ndots:{ndots}")];
    }

    if let Some(config) = &spec.dns_config {
        resolver.merge_dns_config(config);
    }
    resolver
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::pod::model::tests::pod_model_from_spec;
    use serde_json::json;

    const HOST: &str = "# by dhcp\nnameserver 192.0.2.53\nsearch example.org.\noptions edns0\n";

    fn resolv_conf(model: &PodModel, dns: Option<IpAddr>, domain: &str, host: &str) -> String {
        pod_resolver(model, dns.as_slice(), domain, host).into_resolv_conf()
    }

    #[test]
    fn resolv_conf_follows_the_dns_policy() {
        let text = |spec| {
            resolv_conf(
                &pod_model_from_spec(spec),
                "10.43.0.10".parse().ok(),
                "cluster.local",
                HOST,
            )
        };
        let cluster = "search default.svc.cluster.local svc.cluster.local cluster.local \
                       example.org\nnameserver 10.43.0.10\noptions ndots:5\n";
        assert_eq!(text(json!({"containers": []})), cluster);
        let host = "search example.org\nnameserver 192.0.2.53\noptions edns0\n";
        assert_eq!(text(json!({"containers": [], "hostNetwork": true})), host);
        let config = json!({"nameservers": ["192.0.2.1"], "searches": ["a.b"],
            "options": [{"name": "ndots", "value": "2"}, {"name": "edns0"}]});
        let own = "search a.b\nnameserver 192.0.2.1\noptions ndots:2 edns0\n";
        assert_eq!(text(json!({"containers": [], "dnsPolicy": "None", "dnsConfig": config})), own);
    }

    #[test]
    fn a_search_domain_captures_no_outside_name_of_a_stack() {
        let pod = json!({"metadata": {"name": "web", "labels": {STACK_LABEL: "shop"}},
            "spec": {"containers": []}});
        let model = PodModel::new(core::Pod::from_value(pod).unwrap().into());
        let text = |host| resolv_conf(&model, "10.43.0.10".parse().ok(), "cluster.local", host);

        assert!(text(HOST).ends_with("options ndots:1\n"));
        assert!(text("nameserver 192.0.2.53\n").ends_with("options ndots:5\n"));
    }

    #[test]
    fn the_stub_of_systemd_resolved_is_unreachable_and_has_no_search_domain() {
        let stub = Resolver::parse("nameserver 127.0.0.53\r\noptions edns0\r\nsearch .\r\n");
        let pod = [IpAddr::from([10, 42, 0, 2])];
        assert!(!stub.is_reachable_from(&pod) && Resolver::parse(HOST).is_reachable_from(&pod));
        let text = stub.resolv_conf_with_server("10.43.0.10".parse().unwrap());
        assert_eq!(text, "nameserver 10.43.0.10\noptions edns0\n");
    }

    #[test]
    fn hosts_file_lists_the_pod_and_its_aliases() {
        let model =
            pod_model_from_spec(json!({"containers": [], "hostname": "db-0", "subdomain": "db",
            "hostAliases": [{"ip": "192.0.2.9", "hostnames": ["x", "y"]}]}));
        let text = hosts(&model, "cluster.local", &["10.42.0.5".parse().unwrap()], "");
        assert!(text.starts_with("# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n"));
        assert!(text.contains("10.42.0.5\tdb-0.db.default.svc.cluster.local\tdb-0\n"));
        assert!(text.ends_with("# Entries added by HostAliases.\n192.0.2.9\tx\ty\n"));
        assert_eq!(truncate_hostname(&format!("{}-b", "a".repeat(62))), "a".repeat(62));
    }

    #[test]
    fn an_ipv6_pod_reaches_only_routed_ipv6_name_servers() {
        let pod: [IpAddr; 1] = ["fd00:42::2".parse().unwrap()];
        assert!(Resolver::parse("nameserver 2001:db8::53").is_reachable_from(&pod));

        for server in ["192.0.2.53", "::ffff:192.0.2.53", "::1", "fe80::1", "fe80::1%eth0"] {
            let resolver = Resolver::parse(&format!("nameserver {server}"));
            assert!(!resolver.is_reachable_from(&pod), "{server}");
        }
    }

    #[test]
    fn entries_beyond_the_limits_are_omitted_with_a_warning() {
        assert!(Resolver::parse(&HOST.repeat(4)).fit_limits().is_empty());

        let mut resolver = Resolver {
            servers: (1..=4).map(|host| format!("192.0.2.{host}")).collect(),
            searches: (240..=254).rev().map(|length| "a".repeat(length)).collect(),
            options: Vec::new(),
        };
        let warnings = resolver.fit_limits();

        assert!(warnings[0].ends_with("nameserver line is: 192.0.2.1 192.0.2.2 192.0.2.3"));
        assert!(warnings[1].starts_with("Search Line limits were exceeded"));
        assert!(resolver.searches.iter().map(String::len).eq((246..=253).rev()));
    }
}
