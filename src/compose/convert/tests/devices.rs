//! Tests of devices, GPUs and sysctls.

use super::*;
use crate::object::annotations::DEVICES;

fn error_of(keys: &str) -> String {
    let text = format!("services: {{web: {{image: web, {keys}}}}}");
    try_convert(&text, &inputs()).err().unwrap()
}

#[test]
fn devices_become_annotated_host_paths() {
    let manifests = web("devices: ['/dev/ttyUSB0:/dev/zigbee', '/dev/sr0:r', {source: /dev/dri}]");

    let mounts = items(&container(&manifests)["volumeMounts"]);
    let targets: Vec<_> = mounts.iter().map(|mount| &mount["mountPath"]).collect();
    assert_eq!(targets, ["/dev/zigbee", "/dev/sr0", "/dev/dri"]);
    assert_eq!(mounts[1]["readOnly"], true);
    assert_eq!(pod(&manifests)["volumes"][0]["hostPath"]["path"], "/dev/ttyUSB0");

    let names: Vec<_> = mounts.iter().map(|mount| meta::text(mount, &["name"])).collect();
    let spec = &manifests.workloads[0].object["spec"];
    assert_eq!(spec["template"]["metadata"]["annotations"][DEVICES], names.join(","));
    assert_eq!(spec["strategy"]["type"], "Recreate");
}

#[test]
fn only_real_hardware_binds_a_service_to_a_node() {
    let cluster = Cluster { preferred_node: Some("here".to_owned()), ..Cluster::default() };
    let text = "services: {a: {image: x, devices: [/dev/dri]}, b: {image: x, gpus: all},
        c: {image: x, devices: [/dev/net/tun]}}";
    let manifests = try_convert(text, &Inputs { cluster, ..inputs() }).unwrap();

    let nodes: Vec<_> = manifests.workloads.iter().map(|one| one.data_node.as_deref()).collect();
    assert_eq!(nodes, [Some("here"), Some("here"), None]);
}

#[test]
fn gpus_select_the_runtime_and_its_variables() {
    let reserve = "deploy: {resources: {reservations: {devices: [{driver: nvidia, count: 2,
        capabilities: [gpu, video]}]}}}, environment: {A: b, NVIDIA_VISIBLE_DEVICES: none}";
    for (keys, expected) in [
        ("gpus: all", "all"),
        ("gpus: [{device_ids: ['0', GPU-1f]}]", "0,GPU-1f"),
        ("devices: ['nvidia.com/gpu=all']", "nvidia.com/gpu=all"),
        (reserve, "b 0,1 video"),
    ] {
        let manifests = web(keys);
        let variables = items(&container(&manifests)["env"]).iter();
        let values: Vec<_> = variables.map(|variable| meta::text(variable, &["value"])).collect();
        assert_eq!(values.join(" "), expected);
        assert_eq!(pod(&manifests)["runtimeClassName"], "nvidia");
        assert!(manifests.warnings[0].contains("nvidia-ctk"));
    }

    let nodes = vec![json!({"status": {"runtimeHandlers": [{"name": "nvidia"}]}})];
    let inputs = Inputs { cluster: Cluster { nodes, ..Cluster::default() }, ..inputs() };
    let manifests = try_convert("services: {web: {image: x, gpus: all}}", &inputs).unwrap();
    assert_eq!(manifests.warnings, [""; 0]);
}

#[test]
fn impossible_devices_are_named() {
    for (keys, expected) in [
        ("devices: [/etc/shadow]", "devices[0]: give a path in /dev"),
        ("gpus: [{driver: amd}]", "only NVIDIA GPUs"),
        ("gpus: [{count: 1, device_ids: [a]}]", "not both"),
        ("gpus: [{count: 1000000}]", "from 1 to 64"),
        ("gpus: [{capabilities: [tpu]}]", "`tpu` is not a capability"),
        ("gpus: all, runtime: crun", "GPUs need the runtime nvidia"),
    ] {
        let error = error_of(keys);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_sysctl_works_unless_it_is_one_of_the_host() {
    assert_eq!(web("sysctls: [net.ipv4.tcp_syncookies=0]").warnings, [""; 0]);

    let manifests = web("sysctls: {net.core.somaxconn: 1024, net.ipv4.ip_forward: 1}");
    assert_eq!(manifests.warnings, [""; 0]);

    assert!(error_of("sysctls: [vm.max_map_count=262144]").contains("/etc/sysctl.d"));
}
