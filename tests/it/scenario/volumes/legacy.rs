//! In-tree cloud volumes, and the reclaim policy `Recycle`.

use super::*;

const EBS: &str = "ebs.csi.aws.com";

impl World {
    async fn pod_with_disk(&mut self, name: &str, disk: &str, node: &str) {
        let spec = json!({"containers": [{"name": "c", "image": "i"}],
            "nodeSelector": {"kubernetes.io/hostname": node},
            "volumes": [{"name": "v", "awsElasticBlockStore": {"volumeID": disk}}]});
        self.add("Pod", name, json!({"spec": spec})).await;
    }

    fn annotation(&self, resource: &str, name: &str, key: &str) -> Value {
        self.field(resource, name, "/metadata/annotations")[key].clone()
    }

    /// Binds the hostPath volume `v` to the claim `c`, with data on node `y`. The image decides how the
    /// recycler ends.
    async fn used_host_path(&mut self, image: &str) {
        let spec = json!({"csi": null, "hostPath": {"path": "/data"},
            "persistentVolumeReclaimPolicy": "Recycle"});
        self.volume("v", "2Gi", spec).await;
        self.claim("c", json!({"storageClassName": ""})).await;

        let annotations = json!({"volume.clusterd.io/has-held-data": "true",
            "volume.clusterd.io/data-node": "y", "volume.clusterd.io/recycler-image": image});
        self.add("PersistentVolume", "v", json!({"metadata": {"annotations": annotations}})).await;
    }

    fn all_pods(&self) -> Vec<Value> {
        self.server.all(&gvr("pods"))
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_in_a_pod_is_attached_to_one_node_and_counts_against_its_limit() {
    let mut world = world().await;
    let driver = json!({"name": EBS, "nodeID": "x", "allocatable": {"count": 1}});
    world.add("CSINode", "x", json!({"spec": {"drivers": [driver]}})).await;

    world.pod_with_disk("first", "aws://a/vol-1", "x").await;
    let spec = &world.server.all(&gvr(ATTACHMENTS))[0]["spec"];
    assert_eq!(spec["attacher"], EBS);
    assert_eq!(spec["source"]["inlineVolumeSpec"]["csi"]["volumeHandle"], "vol-1");
    world.assert_at_rest().await;

    world.pod_with_disk("rival", "vol-1", "y").await;
    world.pod_with_disk("other", "vol-2", "x").await;
    world.assert_event("exceed max volume count");
    assert_eq!(world.attached_to(), ["x"]);

    world.run("delete pods first; advance 15s").await;
    assert_eq!(world.node_of("other"), "x");

    world.run("delete pods other; advance 15s").await;
    assert_eq!(world.attached_to(), ["y"]);
}

#[tokio::test(start_paused = true)]
async fn a_csi_driver_provisions_attaches_expands_and_deletes_for_an_in_tree_class() {
    let mut world = world().await;
    world.add("StorageClass", "gp2", json!({"provisioner": "kubernetes.io/aws-ebs"})).await;
    world.claim("c", json!({"storageClassName": "gp2"})).await;
    assert_eq!(world.annotation(CLAIMS, "c", "volume.kubernetes.io/storage-provisioner"), EBS);

    let zone =
        json!({"key": "failure-domain.beta.kubernetes.io/zone", "operator": "In", "values": ["b"]});
    let spec = json!({"csi": null, "awsElasticBlockStore": {"volumeID": "vol-1"},
        "storageClassName": "gp2", "persistentVolumeReclaimPolicy": "Delete",
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [zone]}]}}});
    world.volume("v", "2Gi", spec).await;
    let origin =
        "metadata: {annotations: {pv.kubernetes.io/provisioned-by: kubernetes.io/aws-ebs}}";
    world.command("patch persistentvolumes v", origin).await;

    world.consumer("db", "c", "").await;
    assert_eq!(world.attached_to(), ["y"]);
    world.assert_at_rest().await;

    let larger = "spec: {resources: {requests: {storage: 3Gi}}}";
    world.command("patch persistentvolumeclaims c", larger).await;
    assert_eq!(world.annotation(CLAIMS, "c", "volume.kubernetes.io/storage-resizer"), EBS);

    world.run("delete pods db; delete persistentvolumeclaims c; advance 15s").await;
    assert_eq!(world.phase(VOLUMES, "v"), "Released");
    assert_eq!(world.annotation(VOLUMES, "v", "pv.kubernetes.io/migrated-to"), EBS);
}

#[tokio::test(start_paused = true)]
async fn a_recycled_volume_is_emptied_on_its_node_and_goes_to_the_next_claim() {
    let mut world = world().await;
    world.used_host_path("done").await;
    world.claim("next", json!({"storageClassName": ""})).await;

    world.run("delete persistentvolumeclaims c").await;
    assert_eq!(world.all_pods()[0]["spec"]["nodeName"], "y");
    assert_eq!(world.phase(VOLUMES, "v"), "Released");

    world.run("advance 15s").await;
    assert_eq!(world.phase(CLAIMS, "next"), "Bound");
    assert_eq!(world.annotation(VOLUMES, "v", "volume.clusterd.io/has-held-data"), "false");
    assert!(world.all_pods().is_empty());
    world.assert_at_rest().await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_volume_is_not_recycled() {
    let mut world = world().await;
    world.used_host_path("fail").await;

    world.run("delete persistentvolumeclaims c; advance 15s").await;
    assert_eq!(world.phase(VOLUMES, "v"), "Failed");
    assert!(world.all_pods().is_empty());
    world.assert_at_rest().await;
}

#[tokio::test(start_paused = true)]
async fn a_volume_from_another_cluster_is_not_recycled() {
    let mut world = world().await;
    let spec = json!({"csi": null, "nfs": {"server": "nas", "path": "/data"},
        "claimRef": {"namespace": "default", "name": "c", "uid": "elsewhere"},
        "persistentVolumeReclaimPolicy": "Recycle"});
    world.volume("v", "2Gi", spec).await;

    world.assert_event("never bound");
    assert!(world.all_pods().is_empty());
}

#[tokio::test(start_paused = true)]
async fn no_claim_gets_a_volume_whose_recycler_may_still_start() {
    let mut world = world().await;
    world.used_host_path("done").await;
    world.run("node stop y; delete persistentvolumeclaims c").await;

    world.command("patch persistentvolumes v", "spec: {claimRef: null}").await;
    world.claim("next", json!({"volumeName": "v", "storageClassName": ""})).await;
    world.run("advance 20s").await;
    assert_ne!(world.phase(CLAIMS, "next"), "Bound");

    world.run("node resume y; advance 15s").await;
    assert_eq!(world.phase(CLAIMS, "next"), "Bound");
    assert!(world.all_pods().is_empty());
}
