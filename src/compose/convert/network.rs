//! Converts a service's names, ports and networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use serde_json::json;

use super::{Converter, append, label_value, object_name, push};
use crate::compose::project::model::Port;
use crate::compose::routes::{FOUND_PORT, PROXY_ROUTES};
use crate::model::network_policy::{COMPONENT_LABEL, DNS_COMPONENT, ROUTES_COMPONENT};
use crate::object::annotations::STACK_LABEL;
use crate::object::annotations::{
    ALL_PORTS, DNS_ALIASES, DNS_ALIASES_MAX, DNS_SERVERS, DNS_SERVERS_MAX, LOCALHOST,
    PLACEHOLDER_PORT,
};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::label::NAMESPACE_NAME;
use crate::object::{Value, names};
use crate::stdx::limits::RESERVED_PORTS;

/// Followed by a network's name, the label of the pods in it.
const NETWORK_PREFIX: &str = "network.stack.clusterd.io/";
/// A service is reached on all its ports, so its Service need not list those of a large range.
const LISTED_PORTS_MAX: usize = 100;
/// A Service with twice as many ports is too large to be stored.
const PUBLISHED_PORTS_MAX: usize = 5000;
/// Ends the name of the Service that has the fixed published ports.
const PUBLISHED_SUFFIX: &str = "-published";

fn service_port(number: u16, target: u16, protocol: &str) -> Value {
    json!({"name": format!("{protocol}-{number}"), "port": number, "targetPort": target,
        "protocol": protocol.to_uppercase()})
}

fn component_peer(component: &str) -> Value {
    json!({"namespaceSelector": {"matchLabels": {NAMESPACE_NAME: SYSTEM_NAMESPACE}},
        "podSelector": {"matchLabels": {COMPONENT_LABEL: component}}})
}

/// Returns the only address on which a port is published, if there is one.
fn host_ip(port: &Port) -> Option<&str> {
    port.host_ip.as_deref().filter(|address| !matches!(*address, "" | "0.0.0.0" | "::"))
}

impl Converter<'_> {
    pub(super) fn convert_network(&mut self) {
        let service = self.service;
        let mode = service.network_mode.as_deref();
        match mode {
            None | Some("bridge" | "default" | "none") => self.publish_ports(),
            Some("host") => {
                self.is_exclusive = true;
                self.template["spec"]["hostNetwork"] = json!(true);
                self.template["spec"]["dnsPolicy"] = json!("ClusterFirstWithHostNet");
                if !service.ports.is_empty() {
                    self.warn("ports", "has no effect on the network of the host");
                }
            }
            Some(_) => self.refuse("network_mode", "a pod cannot join the network of another"),
        }

        self.add_service();
        self.convert_resolver();
        if mode != Some("host") {
            self.convert_hostname();
            self.add_policy();
        }
    }

    /// Adds the Service through which the other services reach this one.
    fn add_service(&mut self) {
        let service = self.service;
        let mut object = self.service_object("v1", "Service", "");
        object["spec"]["selector"] = self.selector();
        self.set_ip_family_policy(&mut object["spec"]);

        let exposed = service.expose.iter().filter_map(|text| {
            let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            Some((number.parse().ok()?, protocol))
        });
        let targets = service.ports.iter().map(|port| (port.target, port.protocol.as_str()));
        let declared: BTreeSet<(u16, &str)> = targets.chain(exposed).collect();

        // A route reaches only the ports that its Service lists.
        let routes = &self.inputs.routes;
        let routed = self.index.routed_ports.get(self.name).into_iter().flatten();
        let routed = routed.map(|port| (*port, "tcp"));
        let mut ports =
            BTreeSet::from_iter(declared.into_iter().take(LISTED_PORTS_MAX).chain(routed));

        if let Some(port) = routes.found_ports.get(self.name) {
            object["metadata"]["annotations"][FOUND_PORT] = json!(port.to_string());
        }
        if routes.proxy.is_some() {
            object["metadata"]["annotations"][PROXY_ROUTES] = json!("true");
        }

        if service.deploy.endpoint_mode.as_deref() == Some("dnsrr") {
            object["spec"]["clusterIP"] = json!("None");
        } else {
            object["metadata"]["annotations"][ALL_PORTS] = json!("true");
            if ports.is_empty() {
                ports.insert((PLACEHOLDER_PORT, "tcp"));
            }
        }
        for (number, protocol) in ports {
            append(&mut object["spec"]["ports"], service_port(number, number, protocol));
        }

        let aliases: Vec<String> = self.aliases().into_iter().collect();
        if aliases.len() > DNS_ALIASES_MAX {
            self.refuse("networks", &format!("a service has at most {DNS_ALIASES_MAX} aliases"));
        } else if !aliases.is_empty() {
            object["metadata"]["annotations"][DNS_ALIASES] = json!(aliases.join(","));
        }
        self.add(&self.locate(""), object);
    }

    /// Gives a Service both families if the file asks for IPv6. That is not the default, because many images
    /// listen only on 0.0.0.0.
    fn set_ip_family_policy(&self, spec: &mut Value) {
        let service = self.service;
        let mut networks =
            service.networks.keys().filter_map(|name| self.project.networks.get(name));
        let has_ipv6_port = service.ports.iter().any(|port| port.host_ip.as_deref() == Some("::"));

        if has_ipv6_port || networks.any(|network| network.enable_ipv6) {
            spec["ipFamilyPolicy"] = json!("PreferDualStack");
        }
    }

    /// Returns the names of the service, except that of its Service.
    fn aliases(&self) -> BTreeSet<String> {
        let service = self.service;
        let attached = service.networks.values().flat_map(|network| &network.aliases);
        let own = attached.chain(&service.container_name).chain(&service.hostname);
        let linked = self.index.link_aliases.get(self.name).into_iter().flatten().copied();
        let all = own.map(String::as_str).chain(linked).chain([self.name]);
        all.map(str::to_lowercase).filter(|alias| *alias != object_name(self.name)).collect()
    }

    fn publish_ports(&mut self) {
        let service = self.service;
        if service.ports.len() > PUBLISHED_PORTS_MAX {
            let text = format!("publish at most {PUBLISHED_PORTS_MAX}, or use network_mode: host");
            return self.refuse("ports", &text);
        }

        let mut fixed = Value::Null;
        let mut random = Value::Null;
        let mut targets = BTreeMap::new();
        for (index, port) in service.ports.iter().enumerate() {
            let key = format!("ports.{index}");
            let published = port.published.as_deref().unwrap_or("");
            let first = published.split('-').next().and_then(|number| number.parse().ok());
            let is_fixed = first.is_some() || host_ip(port).is_some();
            let number: u16 = first.unwrap_or(port.target);
            if published.contains('-') || (is_fixed && first.is_none()) {
                self.warn(&key, &format!("the port {number} is published, not any free one"));
            }

            let protocol = port.protocol.to_uppercase();
            let place = (is_fixed, host_ip(port), number, port.protocol.as_str());
            if let Some(earlier) = targets.insert(place, port.target) {
                // The same port may be given for both 0.0.0.0 and [::].
                if earlier != port.target {
                    self.refuse(&key, &format!("the port {number} is published twice"));
                }
            } else if is_fixed && RESERVED_PORTS.contains(&(&*protocol, number)) {
                self.refuse(&key, &format!("the nodes need the port {number}; publish another"));
            } else if host_ip(port).is_some_and(|ip| ip.parse() == Ok(Ipv6Addr::LOCALHOST)) {
                self.refuse(&key, "Linux cannot forward from ::1; publish on 127.0.0.1");
            } else if host_ip(port).is_some() || (port.mode == "host" && is_fixed) {
                self.is_exclusive = true;
                let mut entry =
                    json!({"containerPort": port.target, "protocol": protocol, "hostPort": number});
                if let Some(address) = host_ip(port) {
                    entry["hostIP"] = json!(address);
                }
                append(&mut self.container["ports"], entry);
            } else {
                let mut entry = service_port(number, port.target, &port.protocol);
                if let Some(name) = &port.name {
                    entry["name"] = json!(format!("{}-{number}", object_name(name)));
                }
                if let Some(protocol) = &port.app_protocol {
                    entry["appProtocol"] = json!(protocol);
                }
                append(if is_fixed { &mut fixed } else { &mut random }, entry);
            }
        }

        // Node ports would open more ports than the file names, and a large range would use them up.
        let balancer = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false});
        for (suffix, mut spec, ports) in [
            (PUBLISHED_SUFFIX, balancer, fixed),
            ("-node-ports", json!({"type": "NodePort"}), random),
        ] {
            if !ports.is_null() {
                spec["selector"] = self.selector();
                spec["ports"] = ports;
                self.set_ip_family_policy(&mut spec);
                let mut object = self.service_object("v1", "Service", suffix);
                if suffix == PUBLISHED_SUFFIX {
                    object["metadata"]["annotations"][LOCALHOST] = json!("true");
                }
                object["spec"] = spec;
                self.add(&self.locate("ports"), object);
            }
        }
    }

    /// A single pod is named after its service, so that it can bind to that name, and reach it before it is
    /// healthy.
    fn convert_hostname(&mut self) {
        let deploy = &self.service.deploy;
        let is_single =
            deploy.replicas.unwrap_or(1) == 1 && deploy.mode.as_deref() != Some("global");
        let name = match &self.service.hostname {
            Some(name) => name.to_lowercase(),
            None if is_single => object_name(self.name),
            None => return,
        };

        if names::validate_dns_label(&name).is_empty() {
            self.template["spec"]["hostname"] = json!(name);
        } else if names::validate_dns_subdomain(&name).is_empty() {
            self.template["spec"]["hostnameOverride"] = json!(name);
        } else {
            let text = "the name resolves, but a pod's own host name must be a DNS name";
            self.warn("hostname", text);
        }
    }

    /// As in Docker, the pod lists only one resolver, which forwards other names to these servers. musl
    /// would ask all that are listed at once, and take the first NXDOMAIN for the name of a service.
    fn convert_name_servers(&mut self) {
        let service = self.service;
        let mut servers = Vec::new();
        for server in &service.dns {
            match server.parse::<IpAddr>() {
                Ok(_) => servers.push(server.as_str()),
                Err(_) => self.refuse("dns", &format!("`{server}` is not an IP address")),
            }
        }
        if servers.len() > DNS_SERVERS_MAX {
            self.warn("dns", &format!("only the first {DNS_SERVERS_MAX} servers are asked"));
            servers.truncate(DNS_SERVERS_MAX);
        }
        if servers.is_empty() {
            return;
        }

        if service.network_mode.as_deref() == Some("host") {
            self.template["spec"]["dnsPolicy"] = json!("None");
            self.template["spec"]["dnsConfig"]["nameservers"] = json!(servers);
            self.warn(
                "dns",
                "on the network of the host, the names of services then do not resolve",
            );
        } else {
            self.template["metadata"]["annotations"][DNS_SERVERS] = json!(servers.join(","));
        }
    }

    fn convert_resolver(&mut self) {
        let service = self.service;
        self.convert_name_servers();
        if !service.dns_search.is_empty() {
            self.template["spec"]["dnsConfig"]["searches"] = json!(service.dns_search);
        }

        for option in &service.dns_opt {
            let option = match option.split_once(':') {
                Some((name, value)) => json!({"name": name, "value": value}),
                None => json!({"name": option}),
            };
            push(&mut self.template["spec"]["dnsConfig"]["options"], option);
        }

        let addresses: BTreeSet<&String> = service.extra_hosts.values().flatten().collect();
        for address in addresses {
            let hosts = service.extra_hosts.iter().filter(|(_, all)| all.contains(address));
            let hosts: Vec<String> = hosts.map(|(host, _)| host.to_lowercase()).collect();
            if address == "host-gateway" {
                let text = format!("{} will not resolve; give a host's address", hosts.join(", "));
                self.warn("extra_hosts", &text);
            } else {
                let alias = json!({"ip": address.trim_matches(['[', ']']), "hostnames": hosts});
                push(&mut self.template["spec"]["hostAliases"], alias);
            }
        }
    }

    /// Lets only the pods of the service's networks and its namespace's routes reach it, unless the whole
    /// stack is in one plain network.
    fn add_policy(&mut self) {
        let project = self.project;
        let service = self.service;
        let mut peers = Vec::new();
        let mut is_internal = !service.networks.is_empty();
        for name in service.networks.keys() {
            let Some(network) = project.networks.get(name) else { continue };
            let key = format!("{NETWORK_PREFIX}{}", label_value(name));
            self.template["metadata"]["labels"][&key] = json!("true");
            is_internal &= network.internal;

            let location = project.locate(&["networks", name]);
            if !matches!(network.driver.as_deref(), None | Some("bridge" | "overlay")) {
                self.refuse_at(
                    &location,
                    "pods have one network; use the driver bridge or overlay",
                );
            }
            peers.push(if network.external {
                let text = format!("{location}: other stacks have names such as SERVICE.STACK");
                super::push_new(&mut self.output.warnings, text);
                json!({"namespaceSelector": {}})
            } else {
                let labels = json!({STACK_LABEL: self.inputs.stack, key: "true"});
                json!({"podSelector": {"matchLabels": labels}})
            });
        }

        let is_offline = service.network_mode.as_deref() == Some("none");
        if !is_offline && !is_internal && !self.index.separate_services.contains(self.name) {
            return;
        }

        let mut spec =
            json!({"podSelector": {"matchLabels": self.selector()}, "policyTypes": ["Ingress"]});
        if !is_offline {
            push(&mut spec["ingress"], json!({"from": peers}));
            let open =
                |it: &Port| json!({"port": it.target, "protocol": it.protocol.to_uppercase()});
            if !service.ports.is_empty() {
                let ports: Value = service.ports.iter().map(open).collect();
                append(&mut spec["ingress"], json!({"ports": ports}));
            }
            append(&mut spec["ingress"], json!({"from": [component_peer(ROUTES_COMPONENT)]}));
        }

        if is_offline || is_internal {
            push(&mut spec["policyTypes"], json!("Egress"));
        }
        if is_internal {
            peers.push(component_peer(DNS_COMPONENT));
            spec["egress"] = json!([{"to": peers}]);
        }

        let mut policy = self.service_object("networking.k8s.io/v1", "NetworkPolicy", "");
        policy["spec"] = spec;
        self.add(&self.locate("networks"), policy);
    }
}
