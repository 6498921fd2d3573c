//! Tests allocation against an in-memory store that checks revisions as the real one does.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::json;

use super::*;
use crate::api::storage;
use crate::object::node_ports::{CONFIG_MAP, NodePortSettings};

/// An in-memory store: values and their revisions by key.
#[derive(Default)]
struct InMemoryStore {
    keys: BTreeMap<Bytes, (Bytes, u64)>,
    revision: u64,
}

impl Lookup for InMemoryStore {
    fn get(&self, key: &[u8]) -> Option<(Bytes, u64)> {
        self.keys.get(key).cloned()
    }

    fn scan(&self, prefix: &[u8], each: &mut dyn FnMut(&Bytes, &Bytes) -> bool) {
        for (key, (value, _)) in &self.keys {
            if key.starts_with(prefix) && !each(key, value) {
                return;
            }
        }
    }
}

impl InMemoryStore {
    fn with_range(cidrs: &[&str]) -> Self {
        let mut this = Self::default();
        let object = json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": cidrs}});
        let key = storage::key("servicecidrs", "networking.k8s.io", "", "kubernetes");
        this.put(key, &object);
        this
    }

    fn put(&mut self, key: Bytes, value: &Value) {
        self.revision += 1;
        self.keys.insert(key, (value.to_string().into(), self.revision));
    }

    /// Applies the writes of all allocation keys atomically. Returns false on a conflict.
    fn commit(&mut self, companions: Vec<Companion>) -> bool {
        let holds = |one: &Companion| {
            self.keys.get(&one.key).map_or(0, |(_, revision)| *revision) == one.expected
        };
        if !companions.iter().all(holds) {
            return false;
        }
        for one in companions {
            match one.change {
                CompanionChange::Put(value) => self.put(one.key, &value),
                CompanionChange::Delete => {
                    self.keys.remove(&one.key);
                }
                CompanionChange::Keep => {}
            }
        }
        true
    }

    fn create(&mut self, name: &str, spec: Value) -> Result<Value> {
        let mut service = service(name, spec);
        let companions = companions(Some(&mut service), None, self, Timestamp::UNIX_EPOCH)?;
        assert!(self.commit(companions));
        Ok(service)
    }

    fn update(&mut self, old: &Value, spec: Value) -> Result<Value> {
        let mut new = service(meta::name(old), spec);
        prepare_update(&mut new, old);
        let found = companions(Some(&mut new), Some(old), self, Timestamp::UNIX_EPOCH)?;
        assert!(self.commit(found));
        Ok(new)
    }

    fn count_keys(&self, prefix: &str) -> usize {
        self.keys.keys().filter(|key| key.starts_with(prefix.as_bytes())).count()
    }

    fn allocated_ip_count(&self) -> usize {
        self.count_keys("ipaddresses.")
    }

    fn allocated_port_count(&self) -> usize {
        self.count_keys(PORTS_PREFIX)
    }
}

fn service(name: &str, spec: Value) -> Value {
    json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec})
}

fn basic_spec() -> Value {
    json!({"selector": {"a": "b"}, "ports": [{"port": 80, "protocol": "TCP"}]})
}

#[test]
fn ip_address_object_is_created_and_released_with_the_service() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16"]);
    let created = cluster.create("web", basic_spec()).unwrap();
    let spec = &created["spec"];
    assert_eq!(spec["ipFamilies"], json!(["IPv4"]));
    assert_eq!(spec["ipFamilyPolicy"], "SingleStack");
    assert_eq!(spec["clusterIPs"], json!([spec["clusterIP"]]));
    let address = spec["clusterIP"].as_str().unwrap();
    let number: std::net::Ipv4Addr = address.parse().unwrap();
    assert!(u32::from(number) > u32::from_be_bytes([10, 43, 1, 0]), "{address} is in the band");
    let key = storage::key("ipaddresses", "networking.k8s.io", "", address);
    let object: Value = serde_json::from_slice(&cluster.get(&key).unwrap().0).unwrap();
    assert_eq!(object["metadata"]["labels"]["ipaddress.kubernetes.io/ip-family"], "IPv4");
    let parent = json!({"resource": "services", "namespace": "ns", "name": "web"});
    assert_eq!(object["spec"]["parentRef"], parent);
    let released = companions(None, Some(&created), &cluster, Timestamp::UNIX_EPOCH).unwrap();
    assert!(cluster.commit(released));
    assert_eq!(cluster.allocated_ip_count(), 0);
}

#[test]
fn requested_ips_must_be_free_and_within_the_cidr() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16"]);
    let requesting = |address: &str| {
        let mut spec = basic_spec();
        spec["clusterIP"] = json!(address);
        spec
    };
    assert_eq!(
        cluster.create("one", requesting("10.43.0.10")).unwrap()["spec"]["clusterIPs"],
        json!(["10.43.0.10"])
    );
    for (address, text) in [
        ("10.43.0.10", "failed to allocate IP 10.43.0.10: provided IP is already allocated"),
        (
            "192.0.2.1",
            "failed to allocate IP 192.0.2.1: the provided network does not match the current \
             range",
        ),
        (
            "10.43.255.255",
            "the provided IP (10.43.255.255) is not in the valid range. The range of valid IPs is \
             10.43.0.0/16",
        ),
        ("nonsense", "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"),
    ] {
        let status = cluster.create("two", requesting(address)).unwrap_err();
        assert_eq!(status.code, 422);
        assert!(status.message.ends_with(text), "{}", status.message);
    }
    let status = InMemoryStore::default().create("x", basic_spec()).unwrap_err();
    assert!(
        status.message.ends_with("not configured on this cluster")
            || status.message.ends_with("allocator not ready"),
        "{status}"
    );
}

#[test]
fn every_ip_is_allocated_before_the_range_is_full() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/29"]);
    for number in 0..6 {
        cluster.create(&format!("s{number}"), basic_spec()).unwrap();
    }
    assert_eq!(cluster.allocated_ip_count(), 6);
    let status = cluster.create("late", basic_spec()).unwrap_err();
    assert!(
        status
            .message
            .ends_with("failed to allocate a serviceIP for Service \"late\": range is full")
    );
}

#[test]
fn concurrent_allocations_of_one_ip_conflict() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/30"]);
    let now = Timestamp::UNIX_EPOCH;
    let mut one = service("one", json!({"type": "NodePort", "ports": [{"port": 80}]}));
    let mut two = service("two", json!({"clusterIP": "10.43.0.1", "ports": [{"port": 80}]}));
    let mut three = service("three", json!({"clusterIP": "10.43.0.1", "ports": [{"port": 80}]}));
    let for_two = companions(Some(&mut two), None, &cluster, now).unwrap();
    let for_three = companions(Some(&mut three), None, &cluster, now).unwrap();
    assert!(cluster.commit(for_two));
    assert!(!cluster.commit(for_three), "the same address was given twice");
    let again = companions(Some(&mut three), None, &cluster, now).unwrap_err();
    assert!(again.message.ends_with("provided IP is already allocated"));
    let last = companions(Some(&mut one), None, &cluster, now).unwrap();
    assert!(cluster.commit(last));
    assert_eq!(one["spec"]["clusterIP"], "10.43.0.2");
}

#[test]
fn headless_and_external_name_services_get_no_ip() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16"]);
    let headless = cluster
        .create("h", json!({"clusterIP": "None", "selector": {"a": "b"}, "ports": []}))
        .unwrap();
    assert_eq!(headless["spec"]["clusterIPs"], json!(["None"]));
    assert_eq!(headless["spec"]["ipFamilies"], json!(["IPv4"]));
    assert_eq!(headless["spec"]["ipFamilyPolicy"], "SingleStack");
    let alone = cluster.create("a", json!({"clusterIP": "None"})).unwrap();
    assert_eq!(alone["spec"]["ipFamilyPolicy"], "RequireDualStack");
    assert_eq!(alone["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]));
    let external =
        cluster.create("e", json!({"type": "ExternalName", "externalName": "x.org"})).unwrap();
    assert_eq!(external["spec"].get("clusterIP"), None);
    assert_eq!(cluster.allocated_ip_count(), 0);
}

#[test]
fn update_keeps_allocations_and_type_change_releases_them() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16"]);
    let mut spec = basic_spec();
    spec["type"] = json!("NodePort");
    let created = cluster.create("web", spec.clone()).unwrap();
    assert_eq!((cluster.allocated_ip_count(), cluster.allocated_port_count()), (1, 1));
    let same = cluster.update(&created, spec).unwrap();
    assert_eq!(same, created, "omitted allocations must be kept");
    let mut internal = created["spec"].clone();
    internal["type"] = json!("ClusterIP");
    let internal = cluster.update(&created, internal).unwrap();
    assert_eq!(internal["spec"]["ports"][0].get("nodePort"), None);
    assert_eq!((cluster.allocated_ip_count(), cluster.allocated_port_count()), (1, 0));
    let mut external = internal["spec"].clone();
    external["type"] = json!("ExternalName");
    let external = cluster.update(&internal, external).unwrap();
    assert_eq!(external["spec"].get("clusterIPs"), None);
    assert_eq!(cluster.allocated_ip_count(), 0);
    let back = cluster.update(&external, basic_spec()).unwrap();
    assert!(back["spec"]["clusterIP"].is_string());
    assert_eq!(cluster.allocated_ip_count(), 1);
}

#[test]
fn node_ports_are_unique_and_shared_across_protocols() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16"]);
    let dns = json!({"type": "NodePort", "ports": [
        {"name": "tcp", "port": 53, "protocol": "TCP"},
        {"name": "udp", "port": 53, "protocol": "UDP"}]});
    let dns = cluster.create("dns", dns).unwrap();
    let port = dns["spec"]["ports"][0]["nodePort"].as_i64().unwrap();
    assert!((30_086..=32_767).contains(&port), "{port}");
    assert_eq!(dns["spec"]["ports"][1]["nodePort"], port);
    assert_eq!(cluster.allocated_port_count(), 1);
    let requesting = |number: i64| {
        let port = json!({"port": 80, "protocol": "TCP", "nodePort": number});
        json!({"type": "NodePort", "ports": [port]})
    };
    for (number, text) in [
        (port, "spec.ports[0].nodePort: Invalid value: NUMBER: provided port is already allocated"),
        (
            80,
            "spec.ports[0].nodePort: Invalid value: NUMBER: provided port is not in the valid \
             range. The range of valid ports is 30000-32767",
        ),
    ] {
        let status = cluster.create("web", requesting(number)).unwrap_err();
        let text = text.replace("NUMBER", &number.to_string());
        assert!(status.message.ends_with(&text), "{}", status.message);
    }
    let web = cluster.create("web", requesting(30_001)).unwrap();
    let moved = cluster.update(&web, requesting(30_002)).unwrap();
    assert_eq!(moved["spec"]["ports"][0]["nodePort"], 30_002);
    assert!(
        cluster.create("next", requesting(30_001)).is_ok(),
        "a released port can be allocated again"
    );
}

#[test]
fn a_balancer_gets_a_health_port_only_for_local_traffic() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16"]);
    let spec = |policy: &str, nodes: bool| {
        json!({"type": "LoadBalancer", "externalTrafficPolicy": policy,
            "allocateLoadBalancerNodePorts": nodes, "ports": [{"port": 80, "protocol": "TCP"}]})
    };
    let created = cluster.create("lb", spec("Local", true)).unwrap();
    assert!(created["spec"]["healthCheckNodePort"].is_i64());
    assert_eq!(cluster.allocated_port_count(), 2);
    let changed = {
        let mut changed = created["spec"].clone();
        changed["externalTrafficPolicy"] = json!("Cluster");
        cluster.update(&created, changed).unwrap()
    };
    assert_eq!(changed["spec"].get("healthCheckNodePort"), None);
    assert_eq!(cluster.allocated_port_count(), 1);
    let bare = cluster.create("bare", spec("Cluster", false)).unwrap();
    assert_eq!(bare["spec"]["ports"][0].get("nodePort"), None);
}

#[test]
fn dual_stack_needs_both_families_configured() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16", "fd00:43::/112"]);
    let mut spec = basic_spec();
    spec["ipFamilyPolicy"] = json!("PreferDualStack");
    let created = cluster.create("both", spec.clone()).unwrap();
    assert_eq!(created["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]));
    assert_eq!(created["spec"]["clusterIPs"].as_array().unwrap().len(), 2);
    assert_eq!(cluster.allocated_ip_count(), 2);
    let mut single = created["spec"].clone();
    single["ipFamilyPolicy"] = json!("SingleStack");
    let single = cluster.update(&created, single).unwrap();
    assert_eq!(single["spec"]["ipFamilies"], json!(["IPv4"]));
    assert_eq!(cluster.allocated_ip_count(), 1);
    let mut alone = InMemoryStore::with_range(&["10.43.0.0/16"]);
    spec["ipFamilyPolicy"] = json!("RequireDualStack");
    let status = alone.create("both", spec).unwrap_err();
    assert!(status.message.ends_with("this cluster is not configured for dual-stack services"));
}

#[test]
fn pod_cidrs_of_nodes_cannot_overlap() {
    let mut cluster = InMemoryStore::default();
    let node = |name: &str, range: &str| json!({"metadata": {"name": name}, "spec": {"podCIDRs": [range]}});
    let (a, b) = (node("a", "10.42.0.0/24"), node("b", "10.42.0.0/24"));
    let for_a = pod_ranges::companions(Some(&a), None, &cluster).unwrap();
    let for_b = pod_ranges::companions(Some(&b), None, &cluster).unwrap();
    assert!(cluster.commit(for_a) && !cluster.commit(for_b), "the second commit must conflict");
    let refused = pod_ranges::companions(Some(&b), None, &cluster).unwrap_err();
    assert!(refused.message.contains("in use by node \"a\""), "{}", refused.message);
    let wide = node("b", "10.42.0.0/23");
    assert!(pod_ranges::companions(Some(&wide), None, &cluster).is_err());
    assert_eq!(pod_ranges::companions(Some(&a), Some(&a), &cluster).unwrap(), []);
    let released = pod_ranges::companions(None, Some(&a), &cluster).unwrap();
    assert!(cluster.commit(released));
    assert!(cluster.commit(pod_ranges::companions(Some(&b), None, &cluster).unwrap()));
}

#[test]
fn added_ranges_provide_addresses_until_they_are_deleted() {
    let mut store = InMemoryStore::with_range(&["10.43.0.0/30"]);
    let put_range = |store: &mut InMemoryStore, name: &str, cidrs: &[&str], deleted: bool| {
        let metadata =
            json!({"name": name, "deletionTimestamp": deleted.then_some("2026-01-01T00:00:00Z")});
        let key = storage::key("servicecidrs", "networking.k8s.io", "", name);
        store.put(key, &json!({"metadata": metadata, "spec": {"cidrs": cidrs}}));
    };
    let spec = || json!({"ipFamilyPolicy": "PreferDualStack", "ports": [{"port": 80}]});
    let first = store.create("a", json!({"ports": [{"port": 80}]})).unwrap();
    store.create("b", spec()).unwrap();
    assert!(store.create("c", spec()).unwrap_err().message.contains("range is full"));
    put_range(&mut store, "added", &["10.44.0.0/24", "fd00::/112"], false);
    let addresses = store.create("c", spec()).unwrap()["spec"]["clusterIPs"].take();
    assert_eq!(addresses.as_array().unwrap().len(), 1, "the cluster stays single-stack");
    assert!(addresses[0].as_str().unwrap().starts_with("10.44.0."), "{addresses}");
    put_range(&mut store, "wider", &["10.43.0.0/29"], false);
    store.create("d", json!({"clusterIP": "10.43.0.3", "ports": [{"port": 80}]})).unwrap();
    put_range(&mut store, "wider", &["10.43.0.0/29"], true);
    put_range(&mut store, "added", &["10.44.0.0/24", "fd00::/112"], true);
    assert!(store.create("e", spec()).is_err());
    put_range(&mut store, "kubernetes", &["10.43.0.0/30"], true);
    let updated = store.update(&first, json!({"ports": [{"port": 81}]})).unwrap();
    assert_eq!(updated["spec"]["clusterIP"], first["spec"]["clusterIP"]);
}

fn with_node_port(number: i64) -> Value {
    json!({"type": "NodePort", "ports": [{"port": 80, "protocol": "TCP", "nodePort": number}]})
}

#[test]
fn a_new_range_spares_existing_services_and_the_ports_of_the_nodes() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16"]);
    let old = cluster.create("old", with_node_port(30_001)).unwrap();

    let mut data = json!({});
    let range = "22-23".parse().unwrap();
    NodePortSettings { range, reserved: [22].into() }.add_to(&mut data);
    let key = storage::key("configmaps", "", "kube-system", CONFIG_MAP);
    cluster.put(key, &json!({"data": data}));

    let kept = cluster.update(&old, with_node_port(30_001)).unwrap();
    assert_eq!(kept["spec"]["ports"][0]["nodePort"], 30_001);
    let new = cluster.create("new", with_node_port(0)).unwrap();
    assert_eq!(new["spec"]["ports"][0]["nodePort"], 23);

    for (port, cause) in [(22, "reserved by the nodes"), (30_002, "is 22-23"), (0, "range is full")]
    {
        let message = cluster.create("refused", with_node_port(port)).unwrap_err().message;
        assert!(message.ends_with(cause), "{message}");
    }
}

fn with_policy(policy: &str) -> Value {
    json!({"ipFamilyPolicy": policy, "ports": [{"port": 80}]})
}

#[test]
fn a_full_second_range_leaves_no_address_of_the_first_allocated() {
    let mut cluster = InMemoryStore::with_range(&["fd00:43::/64", "10.43.0.0/30"]);
    let single = cluster.create("a", basic_spec()).unwrap();
    assert_eq!(single["spec"]["ipFamilies"], json!(["IPv6"]));

    let dual = cluster.update(&single, with_policy("RequireDualStack")).unwrap();
    assert_eq!(dual["spec"]["clusterIPs"][0], single["spec"]["clusterIP"]);
    cluster.create("b", with_policy("PreferDualStack")).unwrap();

    let refusal = cluster.create("c", with_policy("PreferDualStack")).unwrap_err();
    assert!(refusal.message.ends_with("range is full"), "{refusal}");
    assert_eq!(cluster.allocated_ip_count(), 4);

    let downgraded = cluster.update(&dual, with_policy("SingleStack")).unwrap();
    assert_eq!(downgraded["spec"]["clusterIPs"], single["spec"]["clusterIPs"]);
    cluster.create("c", with_policy("PreferDualStack")).unwrap();
}

#[test]
fn an_ipv6_address_has_one_owner_in_any_spelling() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16", "fd00:43::/112"]);
    cluster.create("a", json!({"clusterIP": "FD00:43:0::FFFF"})).unwrap();

    for (address, cause) in [
        ("fd00:43::ffff", "provided IP is already allocated"),
        ("fd00:43::", "The range of valid IPs is fd00:43::/112"),
        ("::ffff:10.43.0.5", "must not be an IPv4-mapped IPv6 address"),
    ] {
        let message = cluster.create("b", json!({"clusterIP": address})).unwrap_err().message;
        assert!(message.ends_with(cause), "{message}");
    }
}

#[test]
fn the_settings_decide_the_families_and_a_new_one_spares_existing_services() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16", "fd00:43::/112"]);
    let key = storage::key("configmaps", "", "kube-system", CONFIG_MAP);
    cluster.put(key.clone(), &json!({"data": {"serviceCIDR": "10.43.0.0/16"}}));
    let old = cluster.create("old", with_policy("PreferDualStack")).unwrap();
    assert_eq!(old["spec"]["ipFamilies"], json!(["IPv4"]));

    let dual = json!({"serviceCIDR": "10.43.0.0/16", "secondaryServiceCIDR": "fd00:43::/112"});
    cluster.put(key.clone(), &json!({"data": dual}));
    assert_eq!(cluster.update(&old, old["spec"].clone()).unwrap(), old);

    let new = cluster.create("new", with_policy("PreferDualStack")).unwrap();
    assert_eq!(new["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]));

    let mut without_range = InMemoryStore::with_range(&["10.43.0.0/16"]);
    without_range.put(key, &json!({"data": dual}));
    let early = without_range.create("early", with_policy("PreferDualStack")).unwrap();
    assert_eq!(early["spec"]["ipFamilies"], json!(["IPv4"]));
}

#[test]
fn a_client_that_omits_cluster_ips_can_change_the_type_to_external_name() {
    let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16", "fd00:43::/112"]);
    let old = cluster.create("a", with_policy("RequireDualStack")).unwrap();

    let spec = json!({"type": "ExternalName", "clusterIP": old["spec"]["clusterIP"]});
    assert_eq!(cluster.update(&old, spec).unwrap()["spec"], json!({"type": "ExternalName"}));
    assert_eq!(cluster.allocated_ip_count(), 0);
}

#[test]
fn a_port_that_another_namespace_has_on_a_node_is_not_allocated() {
    const NODE: &str = "192.0.2.1";
    const ELSEWHERE: &str = "192.0.2.2";
    let external = |ip: &str| json!({"spec": {"externalIPs": [ip]}});
    let balancer = |ingress: Value| json!({"spec": {"type": "LoadBalancer"}, "status": {"loadBalancer": {"ingress": ingress}}});

    for (namespace, mut holder, is_free) in [
        ("other", external(NODE), false),
        ("other", balancer(json!([{"ip": NODE}])), false),
        ("other", balancer(json!([])), false),
        ("other", balancer(json!([{"ip": ELSEWHERE}])), true),
        ("other", external(ELSEWHERE), true),
        ("other", json!({}), true),
        ("ns", external(NODE), true),
    ] {
        holder["spec"]["ports"] = json!([{"port": 23}]);
        let node = json!({"status": {"addresses": [{"address": NODE}]}});
        let mut data = json!({});
        NodePortSettings { range: "22-23".parse().unwrap(), reserved: [22].into() }
            .add_to(&mut data);

        for requested in [0, 23] {
            let mut cluster = InMemoryStore::with_range(&["10.43.0.0/16"]);
            cluster.put(storage::key("nodes", "", "", "n"), &node);
            cluster.put(storage::key("services", "", namespace, "holder"), &holder);
            let key = storage::key("configmaps", "", "kube-system", CONFIG_MAP);
            cluster.put(key, &json!({"data": data}));

            let spec = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": requested}]});
            assert_eq!(cluster.create("web", spec).is_ok(), is_free, "{holder}");
        }
    }
}
