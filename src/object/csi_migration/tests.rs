//! Tests of the translation, with the values that the drivers' sidecars expect.

use super::*;

fn of_pod(mut volume: Value) -> Result<Migrated, MigrationError> {
    volume["name"] = json!("v");
    inline(&serde_json::from_value(volume).unwrap(), "shop").unwrap()
}

fn of_volume(metadata: &Value, spec: &Value) -> Result<Migrated, MigrationError> {
    let volume = json!({"metadata": metadata, "spec": spec});
    persistent(&serde_json::from_value(volume).unwrap()).unwrap()
}

#[test]
fn each_type_gets_its_driver_handle_and_attributes() {
    let secret = "azure-storage-account-a-secret";
    for (volume, expected) in [
        (
            json!({"awsElasticBlockStore": {"volumeID": "aws://z/vol-1", "fsType": "xfs"}}),
            json!({"driver": "ebs.csi.aws.com", "volumeHandle": "vol-1", "fsType": "xfs",
                "volumeAttributes": {"partition": "0"}}),
        ),
        (
            json!({"azureDisk": {"diskName": "d", "diskURI": "/s/d", "cachingMode": "None"}}),
            json!({"driver": "disk.csi.azure.com", "volumeHandle": "/s/d",
                "volumeAttributes": {"kind": "Managed", "cachingmode": "None"}}),
        ),
        (
            json!({"azureFile": {"secretName": secret, "shareName": "s"}}),
            json!({"driver": "file.csi.azure.com", "volumeHandle": "#a#s#v#shop",
                "volumeAttributes": {"sharename": "s"},
                "nodeStageSecretRef": {"namespace": "shop", "name": secret}}),
        ),
        (
            json!({"cinder": {"volumeID": "c", "readOnly": true}}),
            json!({"driver": "cinder.csi.openstack.org", "volumeHandle": "c", "readOnly": true}),
        ),
        (
            json!({"gcePersistentDisk": {"pdName": "d"}}),
            json!({"driver": "pd.csi.storage.gke.io", "volumeAttributes": {"partition": ""},
                "volumeHandle": "projects/UNSPECIFIED/zones/UNSPECIFIED/disks/d"}),
        ),
        (
            json!({"portworxVolume": {"volumeID": "p"}}),
            json!({"driver": "pxd.portworx.com", "volumeHandle": "p"}),
        ),
        (
            json!({"vsphereVolume": {"volumePath": "[s] d.vmdk", "storagePolicyName": "gold"}}),
            json!({"driver": "csi.vsphere.vmware.com", "volumeHandle": "[s] d.vmdk",
                "volumeAttributes": {"storagepolicyname": "gold"}}),
        ),
    ] {
        assert_eq!(json!(of_pod(volume).unwrap().source), expected);
    }
}

#[test]
fn a_gce_disk_is_located_by_its_label_and_has_one_writer() {
    let spec = json!({"gcePersistentDisk": {"pdName": "d"}, "accessModes": ["ReadWriteMany"]});
    let in_zones =
        |zones: &str| of_volume(&json!({"labels": {"topology.kubernetes.io/zone": zones}}), &spec);

    let zonal = in_zones("eu-west1-b").unwrap();
    assert_eq!(zonal.source.volume_handle, "projects/UNSPECIFIED/zones/eu-west1-b/disks/d");
    assert!(!zonal.is_multi_node());

    let regional = in_zones("eu-west1-b__eu-west1-c").unwrap();
    assert_eq!(regional.source.volume_handle, "projects/UNSPECIFIED/regions/eu-west1/disks/d");
    assert_eq!(in_zones("eu-west1-b__us-east1-c").unwrap_err(), MigrationError::Zones);
}

#[test]
fn a_share_takes_its_secret_from_the_namespace_of_its_claim() {
    let spec = json!({"azureFile": {"secretName": "login", "shareName": "s"},
        "claimRef": {"namespace": "shop"}});
    let source = of_volume(&json!({"name": "pv"}), &spec).unwrap().source;

    assert_eq!(source.volume_handle, "#login#s#pv#shop");
    assert_eq!(json!(source.node_stage_secret_ref), json!({"namespace": "shop", "name": "login"}));
}

#[test]
fn what_no_driver_can_mount_is_refused() {
    let disk = json!({"awsElasticBlockStore": {"volumeID": "aws://vol-1"}});
    assert_eq!(of_pod(disk).unwrap_err(), MigrationError::EbsVolumeId);

    let disk = json!({"azureDisk": {"diskName": "d", "diskURI": "u", "kind": "Shared"}});
    assert_eq!(of_pod(disk).unwrap_err(), MigrationError::UnmanagedDisk);
}
