//! Tests of the elements that Services, host ports and cluster DNS get.

use super::*;
use serde_json::json;

fn test_node_info() -> NodeInfo {
    NodeInfo { name: "here".into(), dns: [10, 43, 0, 10].into() }
}

fn elements_of(state: &ServiceState, node: &NodeInfo, reserved: &ReservedPorts) -> Elements {
    plan(state, node, None, reserved, &BTreeSet::new())
}

fn test_service(spec: serde_json::Value) -> Arc<Service> {
    let metadata = json!({"name": "web", "namespace": "default"});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
}

fn test_endpoint_slice(endpoints: serde_json::Value) -> Arc<EndpointSlice> {
    let body = json!({"metadata": {"name": "web-1"}, "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080, "protocol": "TCP"},
                  {"name": "dns", "port": 5353, "protocol": "UDP"}],
        "endpoints": endpoints});
    Arc::new(serde_json::from_value(body).unwrap())
}

fn service_spec_with_overrides(more: serde_json::Value) -> serde_json::Value {
    let mut spec = json!({"clusterIP": "10.43.1.1", "type": "NodePort",
        "ports": [{"name": "http", "port": 80, "nodePort": 30080},
                  {"name": "dns", "port": 53, "protocol": "UDP"}]});
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    spec
}

/// Formats each element as "set key value".
fn format_elements(elements: &Elements) -> Vec<String> {
    let line = |((set, key), value): (&ElementKey, &Value)| {
        let key: Vec<String> = key.iter().map(u8::to_string).collect();
        let value = match value {
            Value::Member => String::new(),
            Value::Pick(pick) => format!(" {pick}"),
            Value::Endpoint(endpoint) => format!(" {endpoint}"),
            Value::Foreign => " ?".to_owned(),
        };
        format!("{} {}{value}", set.name(), key.join("."))
    };
    elements.iter().map(line).collect()
}

fn planned_element_lines(spec: serde_json::Value, endpoints: serde_json::Value) -> Vec<String> {
    let state =
        ServiceState { service: test_service(spec), slices: vec![test_endpoint_slice(endpoints)] };
    format_elements(&elements_of(&state, &test_node_info(), &ReservedPorts::default()))
}

#[test]
fn all_ports_of_an_annotated_service_are_one_frontend_per_protocol() {
    let mut service = test_service(service_spec_with_overrides(json!({"type": "ClusterIP"})));
    Arc::make_mut(&mut service).metadata.annotations =
        Some([(ALL_PORTS.to_owned(), "true".to_owned())].into());
    let slices = vec![test_endpoint_slice(json!([{"addresses": ["10.42.0.2"]}]))];
    let state = ServiceState { service, slices };
    let lines = format_elements(&elements_of(&state, &test_node_info(), &ReservedPorts::default()));
    let frontends: Vec<_> = lines.iter().filter(|line| line.starts_with("services")).collect();
    let line = |protocol| format!("services 10.43.1.1.{protocol}.0.0.0.0.0.0.0 pick-1");
    assert_eq!(frontends, [&line(6), &line(17), &line(132)]);
    assert_eq!(lines.iter().filter(|line| line.ends_with(" 10.42.0.2:0")).count(), 3);
}

#[test]
fn a_service_of_a_stack_leads_to_unhealthy_pods_only_if_it_has_no_healthy_one() {
    let targets = |label: &str, endpoints: serde_json::Value| {
        let mut service = test_service(service_spec_with_overrides(json!({"type": "ClusterIP"})));
        Arc::make_mut(&mut service).metadata.labels = Some([(label.into(), "shop".into())].into());
        let state = ServiceState { service, slices: vec![test_endpoint_slice(endpoints)] };

        let lines =
            format_elements(&elements_of(&state, &test_node_info(), &ReservedPorts::default()));
        let targets =
            lines.iter().filter_map(|line| line.rsplit(' ').next()?.strip_suffix(":8080"));
        targets.map(str::to_owned).collect::<Vec<_>>()
    };
    let healthy = json!({"addresses": ["10.42.0.2"]});
    let starting = json!({"addresses": ["10.42.0.3"], "conditions": {"ready": false}});
    let draining = json!({"addresses": ["10.42.0.4"],
        "conditions": {"ready": false, "serving": true, "terminating": true}});
    let ending = json!({"addresses": ["10.42.0.5"],
        "conditions": {"ready": false, "serving": false, "terminating": true}});

    assert_eq!(targets(STACK_LABEL, json!([starting, ending])), ["10.42.0.3"]);
    assert_eq!(targets(STACK_LABEL, json!([starting, healthy])), ["10.42.0.2"]);
    assert_eq!(targets(STACK_LABEL, json!([starting, draining])), ["10.42.0.4"]);
    assert_eq!(targets("app", json!([starting])), [""; 0]);
}

#[test]
fn matches_ports_by_name_and_adds_one_element_per_endpoint() {
    let endpoints = json!([{"addresses": ["10.42.0.2"], "nodeName": "here"},
        {"addresses": ["192.168.7.7"]}]);
    assert_eq!(
        planned_element_lines(service_spec_with_overrides(json!({})), endpoints),
        [
            "services 10.43.1.1.6.0.0.0.0.80.0.0 pick-2",
            "services 10.43.1.1.17.0.0.0.0.53.0.0 pick-2",
            "nodeports 6.0.0.0.117.128.0.0 node-2",
            "endpoints 0.0.0.0.6.0.0.0.117.128.0.0.0.0.0.0 10.42.0.2:8080",
            "endpoints 0.0.0.0.6.0.0.0.117.128.0.0.1.0.0.0 192.168.7.7:8080",
            "endpoints 10.43.1.1.6.0.0.0.0.80.0.0.0.0.0.0 10.42.0.2:8080",
            "endpoints 10.43.1.1.6.0.0.0.0.80.0.0.1.0.0.0 192.168.7.7:8080",
            "endpoints 10.43.1.1.17.0.0.0.0.53.0.0.0.0.0.0 10.42.0.2:5353",
            "endpoints 10.43.1.1.17.0.0.0.0.53.0.0.1.0.0.0 192.168.7.7:5353",
            "hairpin 10.42.0.2.10.42.0.2",
            "remote 192.168.7.7.6.0.0.0.31.144.0.0",
            "remote 192.168.7.7.17.0.0.0.20.233.0.0",
        ]
    );
}

#[test]
fn dns_failover_needs_other_nodes() {
    let dns = SocketAddr::new(test_node_info().dns, DNS_PORT);
    let [local_gateway, other] = [[10_u8, 42, 0, 1], [10, 42, 1, 1]].map(IpAddr::from);
    let lines = format_elements(&dns_elements(dns, Some(local_gateway), &[other]));
    let udp = lines.into_iter().filter(|line| line.contains(".17.0.0.0.0.53."));
    assert_eq!(
        udp.collect::<Vec<_>>(),
        [
            "services 10.42.0.1.17.0.0.0.0.53.0.0 pick-1",
            "services 10.43.0.10.17.0.0.0.0.53.0.0 pick-1-spare",
            "endpoints 10.42.0.1.17.0.0.0.0.53.0.0.0.0.0.0 10.43.0.10:53",
            "endpoints 10.43.0.10.17.0.0.0.0.53.0.0.0.0.0.0 10.42.1.1:53",
        ]
    );
    assert!(dns_elements(dns, None, &[]).is_empty());
}

#[test]
fn rejects_all_frontends_without_ready_endpoints() {
    let endpoints = json!([{"addresses": ["10.42.0.2"], "conditions": {"ready": false}}]);
    assert_eq!(
        planned_element_lines(service_spec_with_overrides(json!({})), endpoints),
        [
            "refused 10.43.1.1.6.0.0.0.0.80.0.0",
            "refused 10.43.1.1.17.0.0.0.0.53.0.0",
            "refused-nodeports 6.0.0.0.117.128.0.0",
        ]
    );
}

#[test]
fn uses_terminating_endpoints_only_if_none_is_ready() {
    let terminating = json!({"addresses": ["10.42.0.2"],
        "conditions": {"ready": false, "serving": true, "terminating": true}});
    let ready = json!({"addresses": ["10.42.0.3"]});
    let alone = planned_element_lines(service_spec_with_overrides(json!({})), json!([terminating]));
    assert!(alone.iter().any(|line| line.ends_with("10.42.0.2:8080")), "{alone:?}");
    let both =
        planned_element_lines(service_spec_with_overrides(json!({})), json!([terminating, ready]));
    assert!(!both.iter().any(|line| line.ends_with("10.42.0.2:8080")), "{both:?}");
}

#[test]
fn session_affinity_sets_the_timeout_and_sticky_elements() {
    let sticky = json!({"sessionAffinity": "ClientIP", "type": "ClusterIP",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 60}}});
    let lines = planned_element_lines(
        service_spec_with_overrides(sticky),
        json!([{"addresses": ["10.42.0.2"]}]),
    );
    assert!(lines.contains(&"services 10.43.1.1.6.0.0.0.0.80.0.0 pick-1-for-60s".to_owned()));
    assert!(lines.contains(&"sticky 10.43.1.1.6.0.0.0.0.80.0.0.10.42.0.2.31.144.0.0".to_owned()));
    assert!(!lines.iter().any(|line| line.starts_with("nodeports")));
}

#[test]
fn local_traffic_policies_use_local_endpoints() {
    let remote = json!({"addresses": ["10.42.1.2"], "nodeName": "there"});
    let local = json!({"addresses": ["10.42.0.2"], "nodeName": "here"});
    let local_policy = || service_spec_with_overrides(json!({"externalTrafficPolicy": "Local"}));
    let lines = planned_element_lines(local_policy(), json!([local, remote]));
    assert!(lines.contains(&"nodeports 6.0.0.0.117.128.0.0 node-2-local-1".to_owned()));
    assert!(lines.contains(&"services 10.43.1.1.6.0.0.0.0.80.0.0 pick-2".to_owned()));
    // In the `endpoints` map, the indexes of node-local endpoints start at 2^24.
    let local_slot = "endpoints 0.0.0.0.6.0.0.0.117.128.0.0.0.0.0.1 10.42.0.2:8080";
    assert!(lines.contains(&local_slot.to_owned()), "{lines:?}");
    // With only remote endpoints, packets are dropped instead of rejected.
    let lines = planned_element_lines(local_policy(), json!([remote]));
    assert!(lines.contains(&"nodeports 6.0.0.0.117.128.0.0 node-1-local-0".to_owned()));
    let local_policy = service_spec_with_overrides(json!({"internalTrafficPolicy": "Local"}));
    let lines = planned_element_lines(local_policy, json!([remote]));
    assert!(lines.contains(&"services 10.43.1.1.6.0.0.0.0.80.0.0 pick-0".to_owned()));
    assert!(lines.contains(&"nodeports 6.0.0.0.117.128.0.0 node-1".to_owned()));
}

#[test]
fn topology_hints_limit_the_endpoints_unless_none_would_remain() {
    let endpoint = |last: u8, node: &str, zone: &str| {
        json!({"addresses": [format!("10.42.0.{last}")], "nodeName": node,
            "hints": {"forNodes": [{"name": node}], "forZones": [{"name": zone}]}})
    };
    let selected = |zone, endpoints: serde_json::Value| {
        let service = test_service(service_spec_with_overrides(json!({})));
        let port = service.spec.as_ref().unwrap().ports.as_ref().unwrap()[0].clone();
        let state = ServiceState { service, slices: vec![test_endpoint_slice(endpoints)] };
        let backends =
            Backends::for_service_port(&state, &port, Protocol::Tcp, &test_node_info(), zone);
        backends.all.iter().map(|address| to_octets(address.ip())[3]).collect::<Vec<_>>()
    };
    let (here, near, far) =
        (endpoint(1, "here", "a"), endpoint(2, "near", "a"), endpoint(3, "far", "b"));
    assert_eq!(selected(Some("a"), json!([here, near, far])), [1]);
    assert_eq!(selected(Some("a"), json!([near, far])), [2]);
    assert_eq!(selected(Some("c"), json!([near, far])), [2, 3]);
    assert_eq!(selected(None, json!([near, far])), [2, 3]);
    let without_hints = json!({"addresses": ["10.42.0.4"]});
    assert_eq!(selected(Some("a"), json!([here, far, without_hints])), [1, 3, 4]);
    let mut terminating = here;
    terminating["conditions"] = json!({"ready": false, "serving": true, "terminating": true});
    assert_eq!(selected(Some("a"), json!([terminating, far])), [3]);
    assert_eq!(selected(Some("a"), json!([terminating])), [1]);
}

#[test]
fn load_balancer_has_ingress_frontends_and_a_health_check() {
    let load_balancer = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 32000, "loadBalancerSourceRanges": ["10.0.0.0/8", "fd00::/8"]});
    let mut service = test_service(service_spec_with_overrides(load_balancer));
    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1", "ipMode": "VIP"},
        {"ip": "192.0.2.2", "ipMode": "Proxy"}]}});
    Arc::make_mut(&mut service).status = Some(serde_json::from_value(status).unwrap());
    let endpoints = json!([{"addresses": ["10.42.0.2"], "nodeName": "here"},
        {"addresses": ["10.42.0.3"], "nodeName": "here", "conditions": {"ready": false}},
        {"addresses": ["10.42.1.2"], "nodeName": "there"}]);
    let state = ServiceState { service, slices: vec![test_endpoint_slice(endpoints)] };
    assert_eq!(health_check(&state, "here", Family::V4), Some((32_000, 1)));
    let lines = format_elements(&elements_of(&state, &test_node_info(), &ReservedPorts::default()));
    let pick = "services 192.0.2.1.6.0.0.0.0.80.0.0 pick-2-local-1-ranged";
    assert!(lines.contains(&pick.to_owned()), "{lines:?}");
    let allowed = "allowed 192.0.2.1.6.0.0.0.0.80.0.0.10.0.0.0.8.0.0.0";
    assert!(lines.contains(&allowed.to_owned()), "{lines:?}");
    assert!(!lines.iter().any(|line| line.contains("192.0.2.2")));
}

#[test]
fn external_ips_cannot_claim_reserved_node_ports() {
    let status = json!({"addresses": [{"type": "InternalIP", "address": "192.168.7.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}});
    let local = json!({"metadata": {"name": "here"}, "status": status});
    let servers = json!({"metadata": {"name": "kubernetes"}, "addressType": "IPv4",
        "ports": [{"port": 6443}], "endpoints": [{"addresses": ["192.168.7.9"]}]});
    let local = Arc::new(serde_json::from_value(local).unwrap());
    let servers = Arc::new(serde_json::from_value(servers).unwrap());
    let reserved = ReservedPorts::of(&[local], &[servers]);
    let spec = json!({"clusterIP": "10.43.1.1",
        "externalIPs": ["192.168.7.1", "192.168.7.9", "203.0.113.7"],
        "ports": [{"port": 80}, {"port": 22}, {"port": 6443}, {"port": 10250}, {"port": 8472},
            {"port": 8472, "protocol": "UDP"}]});
    let state = ServiceState { service: test_service(spec), slices: Vec::new() };
    let lines = format_elements(&elements_of(&state, &test_node_info(), &reserved));
    let count = |address: &str| {
        let start = format!("refused {address}.");
        lines.iter().filter(|line| line.starts_with(&start)).count()
    };
    // Of this Service's ports, only 80 and 8472/TCP may be claimed on a node's address.
    let addresses = ["192.168.7.1", "192.168.7.9", "203.0.113.7", "10.43.1.1"];
    assert_eq!(addresses.map(count), [2, 2, 6, 6], "{lines:?}");
}

#[test]
fn host_port_is_a_frontend_with_one_endpoint() {
    let port = |host_ip: Option<IpAddr>| PortMapping {
        host_ip,
        protocol: "UDP".to_owned(),
        host_port: 53,
        pod_port: 5353,
    };
    let pod = IpAddr::from([10, 42, 0, 2]);
    let ports = [(pod, port(None)), (pod, port(Some(Family::V4.loopback())))];
    assert_eq!(
        format_elements(&host_ports(&ports, Family::V4)),
        [
            "services 127.0.0.1.17.0.0.0.0.53.0.0 pick-1",
            "nodeports 17.0.0.0.0.53.0.0 node-1",
            "endpoints 0.0.0.0.17.0.0.0.0.53.0.0.0.0.0.0 10.42.0.2:5353",
            "endpoints 127.0.0.1.17.0.0.0.0.53.0.0.0.0.0.0 10.42.0.2:5353",
            "hairpin 10.42.0.2.10.42.0.2",
        ]
    );
}

#[test]
fn headless_external_and_foreign_services_have_no_rules() {
    let endpoints = json!([{"addresses": ["10.42.0.2"]}]);
    for spec in [
        service_spec_with_overrides(json!({"clusterIP": "None", "type": "ClusterIP"})),
        service_spec_with_overrides(json!({"type": "ExternalName"})),
        service_spec_with_overrides(json!({"clusterIP": "10.43.0.10"})),
    ] {
        assert_eq!(planned_element_lines(spec, endpoints.clone()), Vec::<String>::new());
    }
}

#[test]
fn a_slice_with_the_headless_label_gets_no_traffic() {
    let spec = service_spec_with_overrides(json!({}));
    let mut slice = test_endpoint_slice(json!([{"addresses": ["10.42.0.2"]}]));
    let labels = [(HEADLESS_SERVICE.to_owned(), String::new())];
    Arc::make_mut(&mut slice).metadata.labels = Some(labels.into());

    let state = ServiceState { service: test_service(spec.clone()), slices: vec![slice] };
    let elements = elements_of(&state, &test_node_info(), &ReservedPorts::default());
    assert_eq!(format_elements(&elements), planned_element_lines(spec, json!([])));
}

/// Formats each dispatched or refused frontend as "address:port chain".
fn format_frontends(elements: &Elements, family: Family) -> Vec<String> {
    let line = |(element, value): (&ElementKey, &Value)| {
        let frontend = frontend_of(element, family)?;
        let address = SocketAddr::new(frontend.address, frontend.port);
        match (element.0, value) {
            (_, Value::Pick(pick)) => Some(format!("{address} {pick}")),
            (Set::Refused | Set::RefusedNodePorts, _) => Some(format!("{address} refused")),
            _ => None,
        }
    };
    elements.iter().filter_map(line).collect()
}

fn ipv6_frontends(state: &ServiceState, reserved: &ReservedPorts) -> Vec<String> {
    let node = NodeInfo { name: "here".into(), dns: "fd00:43::a".parse().unwrap() };
    format_frontends(&elements_of(state, &node, reserved), Family::V6)
}

#[test]
fn each_family_has_its_own_addresses_endpoints_and_source_ranges() {
    let mut service = test_service(json!({"type": "LoadBalancer",
        "clusterIPs": ["10.43.1.1", "fd00:43::101"], "loadBalancerSourceRanges": ["10.0.0.0/8"],
        "externalIPs": ["2001:db8::2", "::ffff:192.0.2.2", "::1"],
        "ports": [{"name": "http", "port": 80, "nodePort": 30080}]}));
    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}, {"ip": "2001:db8::1"}]}});
    Arc::make_mut(&mut service).status = serde_json::from_value(status).ok();

    let ipv4 = test_endpoint_slice(json!([{"addresses": ["10.42.0.2"]}]));
    let endpoints = ["fd00:42::2", "fd00:42::3", "10.42.0.4"].map(|ip| json!({"addresses": [ip]}));
    let mut ipv6 = test_endpoint_slice(json!(endpoints));
    Arc::make_mut(&mut ipv6).address_type = "IPv6".into();
    let state = ServiceState { service, slices: vec![ipv4, ipv6] };

    let reserved = ReservedPorts::default();
    assert_eq!(
        format_frontends(&elements_of(&state, &test_node_info(), &reserved), Family::V4),
        ["10.43.1.1:80 pick-1", "192.0.2.1:80 pick-1-ranged", "0.0.0.0:30080 node-1"]
    );
    assert_eq!(
        ipv6_frontends(&state, &reserved),
        [
            "[2001:db8::1]:80 pick-2",
            "[2001:db8::2]:80 pick-2",
            "[fd00:43::101]:80 pick-2",
            "[::]:30080 node-2"
        ]
    );
}

#[test]
fn a_single_stack_service_has_no_frontend_in_the_other_family() {
    let spec = service_spec_with_overrides(json!({"externalIPs": ["2001:db8::2"]}));
    let state = ServiceState { service: test_service(spec), slices: Vec::new() };

    assert_eq!(ipv6_frontends(&state, &ReservedPorts::default()), Vec::<String>::new());
}

#[test]
fn a_nodes_ipv6_address_is_reserved_in_any_spelling() {
    let node = json!({"status": {"addresses": [{"type": "InternalIP", "address": "fd00:7::1"}]}});
    let reserved = ReservedPorts::of(&[serde_json::from_value(node).unwrap()], &[]);

    let spec = json!({"clusterIP": "fd00:43::101", "externalIPs": ["FD00:7:0::01", "::"],
        "ports": [{"port": 22}]});
    let state = ServiceState { service: test_service(spec), slices: Vec::new() };
    assert_eq!(ipv6_frontends(&state, &reserved), ["[fd00:43::101]:22 refused"]);
}

#[test]
fn a_host_ip_limits_a_host_port_to_its_family() {
    let mut ports: Vec<(IpAddr, PortMapping)> = Vec::new();
    for (host_port, host_ip) in [(1, ""), (2, "0.0.0.0"), (3, "::"), (4, "fd00:7::1")] {
        let host_ip = host_ip.parse().ok();
        let port = PortMapping { host_ip, protocol: "TCP".into(), host_port, pod_port: 80 };
        ports.extend(["10.42.0.2", "fd00:42::2"].map(|pod| (pod.parse().unwrap(), port.clone())));
    }

    let [ipv4, ipv6] =
        Family::ALL.map(|family| format_frontends(&host_ports(&ports, family), family));
    assert_eq!(ipv4, ["0.0.0.0:1 node-1", "0.0.0.0:2 node-1"]);
    assert_eq!(ipv6, ["[fd00:7::1]:4 pick-1", "[::]:1 node-1", "[::]:3 node-1"]);
}

#[test]
fn the_health_check_port_of_a_foreign_service_is_left_to_its_proxy() {
    let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 31000});
    let service = test_service(service_spec_with_overrides(spec));
    let mut state = ServiceState { service, slices: Vec::new() };
    assert_eq!(health_check(&state, "here", Family::V4), Some((31000, 0)));

    Arc::make_mut(&mut state.service).metadata.labels =
        Some([(OTHER_PROXY_LABEL.to_owned(), "other".to_owned())].into());
    assert_eq!(health_check(&state, "here", Family::V4), None);
}
