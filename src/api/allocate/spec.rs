//! The fields of a Service's spec that allocation reads and writes.

use std::collections::{HashMap, HashSet};

use crate::object::{Map, Value, meta};

/// The `clusterIP` of a headless Service.
pub(super) const NONE: &str = "None";

/// A port of the Service.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) protocol: String,
    pub(super) port: i64,
    /// The `nodePort`, or 0 if unset.
    pub(super) node_port: i64,
}

/// The allocation-related fields of `spec`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ServiceSpec {
    pub(super) kind: String,
    pub(super) cluster_ip: String,
    pub(super) cluster_ips: Vec<String>,
    pub(super) families: Vec<String>,
    /// The `ipFamilyPolicy`, or "" if unset.
    pub(super) policy: String,
    pub(super) has_selector: bool,
    pub(super) ports: Vec<Port>,
    pub(super) allocates_for_balancer: Option<bool>,
    pub(super) traffic_policy: String,
    /// The `healthCheckNodePort`, or 0 if unset.
    pub(super) health_port: i64,
    balancer_class: String,
    has_external_ips: bool,
}

fn strings_at_path(object: &Value, path: &[&str]) -> Vec<String> {
    let list = meta::at(object, path).and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str).map(str::to_owned).collect()
}

fn integer_at_path(object: &Value, path: &[&str]) -> i64 {
    meta::at(object, path).and_then(Value::as_i64).unwrap_or(0)
}

impl Port {
    fn from_json(value: &Value) -> Self {
        Self {
            name: meta::text(value, &["name"]).to_owned(),
            protocol: meta::text(value, &["protocol"]).to_owned(),
            port: integer_at_path(value, &["port"]),
            node_port: integer_at_path(value, &["nodePort"]),
        }
    }
}

impl ServiceSpec {
    pub(super) fn from_service(object: &Value) -> Self {
        let text = |field: &str| meta::text(object, &["spec", field]).to_owned();
        let ports = meta::at(object, &["spec", "ports"]).and_then(Value::as_array);
        let kind = match text("type").as_str() {
            "" => "ClusterIP".to_owned(),
            kind => kind.to_owned(),
        };

        Self {
            kind,
            cluster_ip: text("clusterIP"),
            cluster_ips: strings_at_path(object, &["spec", "clusterIPs"]),
            families: strings_at_path(object, &["spec", "ipFamilies"]),
            policy: text("ipFamilyPolicy"),
            has_selector: meta::at(object, &["spec", "selector"])
                .and_then(Value::as_object)
                .is_some_and(|selector| !selector.is_empty()),
            ports: ports.into_iter().flatten().map(Port::from_json).collect(),
            allocates_for_balancer: meta::at(object, &["spec", "allocateLoadBalancerNodePorts"])
                .and_then(Value::as_bool),
            traffic_policy: text("externalTrafficPolicy"),
            health_port: integer_at_path(object, &["spec", "healthCheckNodePort"]),
            balancer_class: text("loadBalancerClass"),
            has_external_ips: !strings_at_path(object, &["spec", "externalIPs"]).is_empty(),
        }
    }

    /// Writes the allocation-related fields back into the Service, omitting empty ones.
    pub(super) fn write_to_service(&self, object: &mut Value) {
        let Some(spec) = meta::at_mut(object, &["spec"]) else { return };
        if spec.is_null() {
            *spec = Value::Object(Map::new());
        }
        let Some(spec) = spec.as_object_mut() else { return };

        let list = |texts: &[String]| (!texts.is_empty()).then(|| Value::from(texts.to_vec()));
        let text = |text: &str| (!text.is_empty()).then(|| Value::from(text));
        for (field, value) in [
            ("clusterIP", text(&self.cluster_ip)),
            ("clusterIPs", list(&self.cluster_ips)),
            ("ipFamilies", list(&self.families)),
            ("ipFamilyPolicy", text(&self.policy)),
            ("allocateLoadBalancerNodePorts", self.allocates_for_balancer.map(Value::from)),
            ("externalTrafficPolicy", text(&self.traffic_policy)),
            ("loadBalancerClass", text(&self.balancer_class)),
            ("healthCheckNodePort", (self.health_port != 0).then(|| self.health_port.into())),
        ] {
            // These fields are `*string` upstream, where empty differs from unset, so an empty string is
            // kept for validation to reject.
            if matches!(field, "ipFamilyPolicy" | "loadBalancerClass")
                && spec.get(field).is_some_and(|given| given == "")
            {
                continue;
            }
            match value {
                Some(value) => spec.insert(field.to_owned(), value),
                None => spec.remove(field),
            };
        }

        let ports = spec.get_mut("ports").and_then(Value::as_array_mut);
        for (value, port) in ports.into_iter().flatten().zip(&self.ports) {
            let Some(value) = value.as_object_mut() else { continue };
            match port.node_port {
                0 => value.remove("nodePort"),
                number => value.insert("nodePort".to_owned(), number.into()),
            };
        }
    }

    pub(super) fn is_external_name(&self) -> bool {
        self.kind == "ExternalName"
    }

    pub(super) fn is_headless(&self) -> bool {
        self.cluster_ips.len() == 1 && self.cluster_ips[0] == NONE
    }

    /// Returns whether the Service type uses node ports.
    pub(super) fn uses_node_ports(&self) -> bool {
        matches!(self.kind.as_str(), "NodePort" | "LoadBalancer")
    }

    /// Returns whether the Service is reachable from outside and so needs `externalTrafficPolicy`.
    fn is_externally_accessible(&self) -> bool {
        self.uses_node_ports() || (self.kind == "ClusterIP" && self.has_external_ips)
    }

    /// Returns whether every service port gets a node port automatically.
    pub(super) fn needs_node_ports(&self) -> bool {
        self.kind == "NodePort"
            || (self.kind == "LoadBalancer" && self.allocates_for_balancer.unwrap_or(true))
    }

    /// Returns whether the Service needs a `healthCheckNodePort`.
    pub(super) fn needs_health_port(&self) -> bool {
        self.kind == "LoadBalancer" && self.traffic_policy == "Local"
    }

    /// Returns the allocated ClusterIPs.
    pub(super) fn addresses(&self) -> &[String] {
        if self.is_external_name() || self.is_headless() { &[] } else { &self.cluster_ips }
    }

    /// Returns the allocated node ports, sorted and including the health check port.
    pub(super) fn node_ports(&self) -> Vec<i64> {
        let mut ports: Vec<i64> = self.ports.iter().map(|port| port.node_port).collect();
        if self.needs_health_port() {
            ports.push(self.health_port);
        }
        ports.retain(|port| *port != 0);
        ports.sort_unstable();
        ports.dedup();
        ports
    }

    fn same_addresses(&self, other: &Self) -> bool {
        self.cluster_ips == other.cluster_ips
    }

    /// Copies the allocated ClusterIPs and node ports of the old Service into fields that the update left
    /// empty.
    pub(super) fn keep_allocated_values(&mut self, old: &Self) {
        if !old.is_external_name() && !self.is_external_name() {
            if self.cluster_ip.is_empty() {
                self.cluster_ip.clone_from(&old.cluster_ip);
            }
            if self.cluster_ips.is_empty() {
                self.cluster_ips.clone_from(&old.cluster_ips);
            }
        }

        if old.needs_node_ports() && self.needs_node_ports() {
            let kept: HashSet<i64> = self.ports.iter().map(|port| port.node_port).collect();
            // If several ports have the same name, the last one wins, as in upstream's map.
            let by_name: HashMap<&str, i64> =
                old.ports.iter().map(|port| (port.name.as_str(), port.node_port)).collect();
            for port in self.ports.iter_mut().filter(|port| port.node_port == 0) {
                let number = by_name.get(port.name.as_str()).copied().unwrap_or(0);
                if !kept.contains(&number) {
                    port.node_port = number;
                }
            }
        }

        if old.needs_health_port() && self.needs_health_port() && self.health_port == 0 {
            self.health_port = old.health_port;
        }
    }

    /// Keeps `clusterIP` and `clusterIPs` consistent.
    pub(super) fn normalize_cluster_ips(&mut self, old: Option<&Self>) {
        let Some(old) = old else {
            if !self.cluster_ip.is_empty() && self.cluster_ips.is_empty() {
                self.cluster_ips = vec![self.cluster_ip.clone()];
            }
            return;
        };
        if self.cluster_ips.is_empty() && old.cluster_ip == self.cluster_ip {
            self.cluster_ips.clone_from(&old.cluster_ips);
        }
        if old.cluster_ip != self.cluster_ip && self.same_addresses(old) {
            self.cluster_ips = match self.cluster_ip.as_str() {
                "" => Vec::new(),
                address => vec![address.to_owned()],
            };
        }
    }

    /// Clears the fields that do not apply to the new Service type, unless the update changed them.
    pub(super) fn drop_by_type(&mut self, old: &Self) {
        if !old.is_external_name() && self.is_external_name() {
            if old.cluster_ip == self.cluster_ip && self.same_addresses(old) {
                self.cluster_ip.clear();
                self.cluster_ips.clear();
            }
            if old.families == self.families {
                self.families.clear();
            }
            if old.policy == self.policy {
                self.policy.clear();
            }
        }

        if old.uses_node_ports() && !self.uses_node_ports() {
            let numbers: HashSet<i64> = old.ports.iter().map(|port| port.node_port).collect();
            let all_old = |port: &Port| port.node_port == 0 || numbers.contains(&port.node_port);
            if self.ports.iter().all(all_old) {
                self.ports.iter_mut().for_each(|port| port.node_port = 0);
            }
        }

        let same_health = old.health_port == self.health_port;
        if old.needs_health_port() && !self.needs_health_port() && same_health {
            self.health_port = 0;
        }

        if old.kind == "LoadBalancer" && self.kind != "LoadBalancer" {
            if old.allocates_for_balancer == self.allocates_for_balancer {
                self.allocates_for_balancer = None;
            }
            if old.balancer_class == self.balancer_class {
                self.balancer_class.clear();
            }
        }

        if old.is_externally_accessible()
            && !self.is_externally_accessible()
            && old.traffic_policy == self.traffic_policy
        {
            self.traffic_policy.clear();
        }
    }
}
