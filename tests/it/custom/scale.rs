//! Server-side apply to `scale`, which works alike for custom and built-in kinds.

use clusterd::object::{Value, meta};
use serde_json::json;

use super::{APPLY, MERGE, ONE, assert_fails, definition, ok, serve, widget};
use crate::support::api::{ApiResponse, Server};

/// An object, and the name of the replicas field in its spec.
struct Scalable<'a> {
    server: &'a Server,
    path: &'a str,
    field: &'a str,
}

impl Scalable<'_> {
    async fn apply(&self, object: &Value) -> ApiResponse {
        self.server
            .patch(&format!("{}?fieldManager=author", self.path), APPLY, object.clone())
            .await
    }

    async fn apply_scale(&self, query: &str, replicas: i64) -> ApiResponse {
        let scale = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": replicas}});
        let path = format!("{}/scale?fieldManager=scaler{query}", self.path);
        self.server.patch(&path, APPLY, scale).await
    }

    async fn assert_replicas(&self, replicas: i64, owners: &[&str]) {
        let object = ok(self.server.get(self.path).await);
        assert_eq!(object["spec"][self.field], replicas);

        let mut found = Vec::new();
        for entry in object["metadata"]["managedFields"].as_array().unwrap() {
            assert_eq!(entry["apiVersion"], object["apiVersion"]);
            if entry["fieldsV1"]["f:spec"][format!("f:{}", self.field)].is_object() {
                found.push(meta::text(entry, &["manager"]));
            }
        }
        found.sort_unstable();
        assert_eq!(found, owners);
    }

    /// Creates `object`, which has 2 replicas, and passes them from one manager to the next.
    async fn check_handover(&self, mut object: Value) {
        assert_fails(self.apply_scale("", 2).await, 404, "not found");
        ok(self.apply(&object).await);

        assert_fails(self.apply_scale("", 3).await, 409, r#"with "author": .spec.replicas"#);
        ok(self.apply_scale("", 2).await);
        ok(self.apply_scale("&force=true&dryRun=All", 3).await);
        self.assert_replicas(2, &["author", "scaler"]).await;

        assert_eq!(ok(self.apply_scale("&force=true", 3).await)["spec"]["replicas"], 3);
        assert_fails(self.apply(&object).await, 409, r#""scaler" with subresource "scale""#);
        meta::remove(&mut object, &["spec", self.field]);
        ok(self.apply(&object).await);
        assert_fails(self.apply_scale("", -1).await, 422, "greater than or equal to 0");
        self.assert_replicas(3, &["scaler"]).await;

        let path = format!("{}/scale?fieldManager=patcher", self.path);
        ok(self.server.patch(&path, MERGE, json!({"spec": {"replicas": 5}})).await);
        assert_fails(self.apply_scale("", 3).await, 409, "patcher");
        ok(self.apply_scale("", 5).await);
        self.assert_replicas(5, &["patcher", "scaler"]).await;
    }
}

#[tokio::test]
async fn an_apply_to_scale_shares_and_takes_the_ownership_of_replicas() {
    let server = serve(definition()).await;

    let custom = Scalable { server: &server, path: ONE, field: "size" };
    custom.check_handover(widget("a", json!({"color": "red", "size": 2}))).await;

    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "a"},
        "spec": {"replicas": 2, "selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "b"}},
                "spec": {"containers": [{"name": "c", "image": "i"}]}}}});
    let path = "/apis/apps/v1/namespaces/default/deployments/a";
    Scalable { server: &server, path, field: "replicas" }.check_handover(deployment).await;

    server.stop().await;
}
