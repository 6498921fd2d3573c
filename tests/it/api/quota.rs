//! Concurrent writes under a ResourceQuota.

use clusterd::client::{Client, Target, WriteOptions};
use clusterd::object::Gvr;
use serde_json::json;

use crate::support::api::Server;

#[tokio::test]
async fn concurrent_creates_fill_a_quota_exactly_and_never_conflict() {
    let server = Server::start().await;
    let (quotas, hard) = ("/api/v1/namespaces/default/resourcequotas", json!({"secrets": "250"}));
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard},
        "status": {"hard": hard, "used": {"secrets": "0"}}});
    assert_eq!(server.post(quotas, quota.clone()).await.code, 201);
    assert_eq!(server.put(&format!("{quotas}/q/status"), quota).await.code, 200);
    let client = server.local("admin");
    let create = async |number: u32| {
        let name = format!("s{number}");
        let target = Target::object(&Gvr::new("", "v1", "secrets"), "default", &name);
        let secret = json!({"metadata": {"name": name}});
        client.create(&target, secret, &WriteOptions::default()).await.err().map(|error| error.code)
    };
    let errors = futures::future::join_all((0..300).map(create)).await;
    assert_eq!(errors.into_iter().flatten().collect::<Vec<_>>(), [403; 50]);
    assert_eq!(server.get(&format!("{quotas}/q")).await.value["status"]["used"], hard);
    server.stop().await;
}
