//! TokenReview and SelfSubjectReview, which report a user's identity and are never stored.

use serde_json::json;

use super::Authentication;
use crate::api::context::user_info;
use crate::client::User;
use crate::object::status::Result;
use crate::object::{Status, Value, meta, time};

/// Handles the creation of a TokenReview of any type of token.
pub(crate) async fn token_review(
    authentication: &Authentication,
    issuer: &str,
    mut body: Value,
) -> Result<Value> {
    let token = meta::text(&body, &["spec", "token"]);
    if token.is_empty() {
        return Err(Status::bad_request("token is required for TokenReview in authentication"));
    }

    let requested: Vec<String> = meta::at(&body, &["spec", "audiences"])
        .and_then(Value::as_array)
        .map(|list| list.iter().filter_map(Value::as_str).map(str::to_owned).collect())
        .unwrap_or_default();
    let wanted = if requested.is_empty() { vec![issuer.to_owned()] } else { requested };

    let status = match authentication.authenticate_bearer(token, &wanted).await {
        Err(refusal) => json!({"user": {}, "error": refusal.0}),
        Ok(accepted) => {
            // A token without audiences is valid for the API server only.
            let shared = match accepted.audiences.as_slice() {
                [] => wanted.iter().filter(|name| *name == issuer).cloned().collect(),
                some => some.to_vec(),
            };
            if shared.is_empty() {
                return Err(Status::internal("error validating audiences"));
            }
            let user = user_info(&accepted.user);
            json!({"authenticated": true, "user": user, "audiences": shared})
        }
    };

    body["status"] = status;
    Ok(body)
}

/// Handles the creation of a SelfSubjectReview.
pub fn self_subject_review(user: &User, now: jiff::Timestamp) -> Value {
    json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "SelfSubjectReview",
        "metadata": {"creationTimestamp": time::seconds(now)},
        "status": {"userInfo": user_info(user)},
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::MemoryObjects;
    use crate::certificates::tests::temporary_pki;
    use std::sync::Arc;

    #[tokio::test]
    async fn token_review_returns_the_user_or_an_error() {
        let (_dir, clock, pki) = temporary_pki();
        let account = json!({"metadata": {"namespace": "ns", "name": "sa", "uid": "u"}});
        let objects = Arc::new(MemoryObjects::with([("serviceaccounts", "", account)]));
        let all = Authentication::new(&pki, "cluster.local", objects.clone(), clock).unwrap();
        let accounts = all.service_accounts();
        let made = accounts.request_token("ns", "sa", json!({})).unwrap();
        let body = json!({"spec": {"token": made["status"]["token"]}});
        let review = async |body: &Value| token_review(&all, accounts.issuer(), body.clone()).await;
        let status = review(&body).await.unwrap()["status"].clone();
        assert_eq!(status["authenticated"], true);
        assert_eq!(status["user"]["username"], "system:serviceaccount:ns:sa");
        assert_eq!(status["audiences"][0], accounts.issuer());
        let other = json!({"spec": {"token": made["status"]["token"], "audiences": ["vault"]}});
        assert!(
            review(&other).await.unwrap()["status"]["error"]
                .as_str()
                .unwrap()
                .contains("is invalid for the target audiences")
        );
        objects.remove("serviceaccounts", "", "ns", "sa");
        assert_eq!(review(&body).await.unwrap()["status"]["authenticated"], Value::Null);
        assert_eq!(review(&json!({})).await.unwrap_err().code, 400);
    }
}
