//! Tests of who may connect to a service.

use super::*;
use crate::compose::isolation::missing_policies;
use crate::compose::record::{Record, ServiceRecord};
use crate::object::annotations::{NAMED_NETWORKS, OWN_NETWORKS};

fn record_of(manifests: Manifests) -> Record {
    let services = manifests.workloads.into_iter().map(|workload| {
        (workload.service.clone(), ServiceRecord { workload, ..ServiceRecord::default() })
    });
    Record { services: services.collect(), objects: manifests.objects, ..Record::default() }
}

fn policy_of_user(ingress: Value) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": "app", "name": "mine"},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": ingress}})
}

#[test]
fn a_port_on_the_loopback_address_is_closed_to_other_stacks() {
    let manifests = web("ports: ['8080:80', '127.0.0.1:5432:5432']");
    let rules = &find(&manifests, "NetworkPolicy", "web")["spec"]["ingress"];
    assert_eq!(rules[1], json!({"ports": [{"port": 80, "protocol": "TCP"}]}));
}

#[test]
fn a_network_can_keep_ports_private() {
    let with_network = |keys: &str| {
        converted(&format!(
            "{{networks: {{default: {{{keys}}}}}, services: {{web: {{image: x, ports: ['81:82']}}}}}}"
        ))
    };
    assert!(find(&with_network("internal: true"), "Service", "web-published").is_null());

    let local =
        with_network("driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}");
    assert!(find(&local, "Service", "web-published").is_null());
    assert_eq!(container(&local)["ports"][0]["hostIP"], "127.0.0.1");
}

#[test]
fn a_network_without_icc_connects_no_services() {
    let manifests = converted(
        "{networks: {default: {driver_opts: {com.docker.network.bridge.enable_icc: 'false'}}},
          services: {web: {image: x}}}",
    );
    let policy = find(&manifests, "NetworkPolicy", "web");
    assert_eq!(policy["metadata"]["annotations"], json!({OWN_NETWORKS: "", NAMED_NETWORKS: ""}));
    assert_eq!(items(&policy["spec"]["ingress"]).len(), 1, "only routes are admitted");
}

#[test]
fn a_protective_option_that_cannot_be_applied_is_refused() {
    let text = "{services: {web: {image: x}}, networks:
        {default: {driver_opts: {com.docker.network.bridge.enable_ip_masquerade: 'false'}}}}";
    assert!(try_convert(text, &inputs()).err().unwrap().contains("internal: true"));

    for (value, is_refused) in [("enabled", false), ("disabled", true), ("readonly", true)] {
        let mount = format!("type: bind, source: /srv, target: /srv, bind: {{recursive: {value}}}");
        let text = format!("services: {{web: {{image: x, volumes: [{{{mount}}}]}}}}");
        assert_eq!(
            from_text(&text).unwrap().unsupported().len(),
            usize::from(is_refused),
            "{value}"
        );
    }
}

#[test]
fn a_policy_names_its_networks_as_docker_does() {
    let manifests = converted(
        "{networks: {back: {}, proxy: {external: true}, mail: {name: post}}, services: {
           web: {image: x, networks: [back, proxy, mail]}, old: {image: x, network_mode: bridge}}}",
    );
    let policy = |name| find(&manifests, "NetworkPolicy", name);
    let expected = json!({OWN_NETWORKS: "app_back", NAMED_NETWORKS: "post,proxy"});
    assert_eq!(policy("web")["metadata"]["annotations"], expected);

    assert_eq!(policy("old")["metadata"]["annotations"][NAMED_NETWORKS], "bridge");
    assert_eq!(items(&policy("old")["spec"]["ingress"]).len(), 1, "only routes are admitted");
}

#[test]
fn a_revision_of_an_earlier_release_gets_the_policies_of_a_new_deployment() {
    let new = record_of(converted(
        "{networks: {back: {internal: true}}, services: {
           web: {image: x, ports: ['80:8080', '53/udp', '127.0.0.1:81:81', '192.0.2.1:82:82']},
           db: {image: x, networks: [back]}, off: {image: x, network_mode: none},
           agent: {image: x, network_mode: host}}}",
    ));

    let mut old = new.clone();
    old.objects.retain(|object| kind(object) != "NetworkPolicy" || meta::name(object) != "web");
    for policy in old.objects.iter_mut().filter(|object| kind(object) == "NetworkPolicy") {
        meta::remove(policy, &["metadata", "annotations"]);
        policy["spec"]["ingress"] = json!([{"from": [{"namespaceSelector": {}}]}]);
    }

    old.add_missing_policies();
    assert_eq!(old.objects.len(), new.objects.len());
    for object in &new.objects {
        assert!(old.objects.contains(object), "{object}");
    }
}

#[test]
fn what_a_policy_of_the_user_closes_stays_closed() {
    let office = policy_of_user(json!([{"from": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}]));
    let manifests = web("ports: ['80:80']");
    let workload = &manifests.workloads[0].object;
    assert_eq!(missing_policies([workload], &[]).len(), 1);
    assert!(missing_policies([workload], std::slice::from_ref(&office)).is_empty());

    let scraper = policy_of_user(json!([{"from": [{"podSelector": {}}]}]));
    for (policy, rules) in [(office, 2), (scraper, 3)] {
        let mut record = record_of(web("ports: ['80:80']"));
        record.keep_filters_of_user(&[policy]);
        assert_eq!(items(&record.objects[0]["spec"]["ingress"]).len(), rules);
    }
}
