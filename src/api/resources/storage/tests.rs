//! Validation of the storage kinds, volumes and claims.

use serde_json::{Value, json};

use super::csinode::CSI_NODE;
use super::storageclass::STORAGE_CLASS;
use crate::api::resources::core::persistentvolume::PersistentVolume;
use crate::api::resources::core::persistentvolumeclaim::PersistentVolumeClaim;
use crate::api::resources::testing::{create_errors, prepared_for_create, update_errors};
use crate::object::storage_class::PROVISIONER;

fn error_field_paths(errors: Vec<String>) -> String {
    errors.iter().filter_map(|error| error.split(':').next()).collect::<Vec<_>>().join(" ")
}

fn csi_volume_with_affinity(driver: &str, label: &str) -> Value {
    let term = json!({"matchExpressions": [{"key": label, "operator": "Exists"}]});
    let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
        "csi": {"driver": driver, "volumeHandle": "h"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
    prepared_for_create(&PersistentVolume, json!({"spec": spec}))
}

#[test]
fn a_volume_names_a_valid_driver() {
    assert_eq!(
        error_field_paths(create_errors(
            &PersistentVolume,
            &csi_volume_with_affinity("Example.com", "a")
        )),
        ""
    );
    assert_eq!(
        error_field_paths(create_errors(&PersistentVolume, &csi_volume_with_affinity("a b", "a"))),
        "spec.csi.driver"
    );
}

#[test]
fn node_affinity_may_only_move_from_beta_labels() {
    let (beta, ga) = (
        csi_volume_with_affinity("d", "beta.kubernetes.io/os"),
        csi_volume_with_affinity("d", "kubernetes.io/os"),
    );
    assert_eq!(error_field_paths(update_errors(&PersistentVolume, "", &ga, &beta)), "");
    assert_eq!(error_field_paths(update_errors(&PersistentVolume, "", &beta, &ga)), "nodeAffinity");
}

#[test]
fn data_sources_are_mirrored_and_unknown_ones_dropped() {
    let source = json!({"apiGroup": "example.com", "kind": "Backup", "name": "b"});
    let claim =
        |field: &str| prepared_for_create(&PersistentVolumeClaim, json!({"spec": {field: source}}));
    assert_eq!(claim("dataSourceRef")["spec"]["dataSource"], source);
    assert_eq!(claim("dataSource")["spec"], json!({"volumeMode": "Filesystem"}));
}

#[test]
fn only_the_built_in_class_can_be_replaced_in_place() {
    let class = |name: &str, by: &str| {
        let class = json!({"metadata": {"name": name}, "provisioner": by,
            "volumeBindingMode": "WaitForFirstConsumer"});
        prepared_for_create(&STORAGE_CLASS, class)
    };
    let change = |name, from, to| {
        error_field_paths(update_errors(&STORAGE_CLASS, "", &class(name, to), &class(name, from)))
    };
    assert_eq!(change("local-path", PROVISIONER, "rancher.io/local-path"), "");
    assert_eq!(change("local-path", "rancher.io/local-path", PROVISIONER), "provisioner");
    assert_eq!(change("other", PROVISIONER, "rancher.io/local-path"), "provisioner");
}

#[test]
fn local_path_class_rejects_unsupported_options() {
    let class = json!({"provisioner": PROVISIONER, "mountOptions": ["noatime"],
        "parameters": {"enforceSize": "yes", "path": "/x"}});
    assert_eq!(
        error_field_paths(create_errors(
            &STORAGE_CLASS,
            &prepared_for_create(&STORAGE_CLASS, class)
        )),
        "parameters[enforceSize] parameters[path] mountOptions volumeBindingMode"
    );
}

#[test]
fn only_allocatable_of_a_registered_driver_is_mutable() {
    let node = |id: &str, count: u8| json!({"spec": {"drivers": [{"name": "d", "nodeID": id, "allocatable": {"count": count}}]}});
    assert_eq!(error_field_paths(update_errors(&CSI_NODE, "", &node("a", 2), &node("a", 1))), "");
    assert_eq!(
        error_field_paths(update_errors(&CSI_NODE, "", &node("b", 1), &node("a", 1))),
        "spec.drivers"
    );
}
