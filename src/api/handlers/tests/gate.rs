//! Writes of fields that are off by default.

use super::*;

fn collection(group: &str, version: &str, resource: &str) -> Target {
    Target::all(&Gvr::new(group, version, resource), "a")
}

fn pod(name: &str, source: &Value) -> Value {
    json!({"metadata": {"name": name}, "spec": {
        "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "projected": {"sources": [source]}}]}})
}

#[tokio::test]
async fn alpha_fields_are_dropped_by_every_write() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
    let client = new_local_client(&store, &tasks);
    make_namespace(&client).await;

    let options = WriteOptions::default();
    let pods = collection("", "v1", "pods");
    let item = json!({"key": "k", "path": "p", "user": 7});
    let sent = pod("p", &json!({"secret": {"name": "s", "items": [item]}}));
    let created = client.create(&pods, sent, &options).await.unwrap();
    let secret = &created["spec"]["volumes"][0]["projected"]["sources"][0]["secret"];
    assert_eq!(secret["items"], json!([{"key": "k", "path": "p"}]));

    let target = Target::object(&pods.gvr, "a", "p");
    let patch = json!({"spec": {"evictionResponders": [{"name": "a.b/c", "priority": 1}]}});
    let patched = client.patch(&target, PatchKind::Merge, patch, &options).await.unwrap();
    assert_eq!(patched["spec"], created["spec"]);
    assert_eq!(patched["metadata"]["generation"], 1);

    let status = target.sub("status");
    let patch = json!({"status": {"message": "m", "volumeHealth": [{"name": "v"}]}});
    let patched = client.patch(&status, PatchKind::Merge, patch, &options).await.unwrap();
    assert_eq!(patched["status"]["message"], "m");
    assert_eq!(patched["status"].get("volumeHealth"), None);
    tasks.shutdown().await;
}
