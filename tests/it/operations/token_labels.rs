//! The labels that record the use of a Secret's token, and suspend it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clusterd::object::Value;
use serde_json::json;

use super::{stopped_master, who_am_i};
use crate::extensions::eventually;

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

#[tokio::test]
async fn a_tokens_use_is_recorded_even_while_it_is_suspended() {
    let mut master = stopped_master();
    master.restart().await;
    master.wait_for_code("/api/v1/namespaces/default/serviceaccounts/default", 200).await;

    for (name, labels, response_kind) in [
        ("valid", json!({}), "SelfSubjectReview"),
        ("suspended", json!({INVALID_SINCE: "2020-01-01"}), "Status"),
    ] {
        let secret = json!({"type": "kubernetes.io/service-account-token",
            "metadata": {"name": name, "labels": labels,
                "annotations": {"kubernetes.io/service-account.name": "default"}}});
        master.must("POST", SECRETS, secret).await;

        let read = async || master.must("GET", &format!("{SECRETS}/{name}"), Value::Null).await;
        eventually("it has a token", async || read().await["data"]["token"].is_string()).await;
        let secret = read().await;
        assert_eq!(secret["metadata"]["labels"][LAST_USED], Value::Null);

        let day_before_use = jiff::Timestamp::now().strftime("%F").to_string();
        let token = STANDARD.decode(secret["data"]["token"].as_str().unwrap()).unwrap();
        let response = who_am_i(&master, &String::from_utf8(token).unwrap()).await;
        assert_eq!(response["kind"], response_kind);

        eventually("the use is recorded", async || {
            read().await["metadata"]["labels"][LAST_USED].as_str() >= Some(day_before_use.as_str())
        })
        .await;
    }
}
