//! The hub's service account in a member.
//!
//! The account is owned by its ClusterRoleBinding. The hub can therefore revoke its own access with one
//! request, after which the member's garbage collector removes the rest.

use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::json;

use super::{POLL_INTERVAL, secret_target};
use crate::cli::ctl::output::notice;
use crate::client::{Client, DeleteOptions, PatchKind, Target, WriteOptions};
use crate::model::view;
use crate::object::federation::{FIELD_MANAGER, SECRET_NAMESPACE};
use crate::object::status::Result;
use crate::object::well_known::{RBAC_GROUP, annotation, secret_type};
use crate::object::{Gvr, Value, meta};

/// The token lasts as long as the account, so that a hub that was down for long still gets in.
const TOKEN_SECONDS: i64 = 100 * 365 * 24 * 3600;
/// How long a member's token controller may take.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TokenRequest {
    status: Token,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Token {
    token: String,
    expiration_timestamp: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TokenSecret {
    data: Token,
}

/// Returns the name of the account and its binding. Each hub of a member has its own.
pub(super) fn name(hub_id: &str) -> String {
    format!("clusterd-hub-{}", hub_id.split('-').next().unwrap_or(hub_id))
}

fn binding_target(name: &str) -> Target {
    Target::object(&Gvr::new(RBAC_GROUP, "v1", "clusterrolebindings"), "", name)
}

/// Creates or updates an object by server-side apply.
pub(super) async fn apply(client: &dyn Client, target: &Target, object: Value) -> Result<Value> {
    let field_manager = FIELD_MANAGER.to_owned();
    let options = WriteOptions { field_manager, force: true, ..WriteOptions::default() };
    client.patch(target, PatchKind::Apply, object, &options).await
}

/// Returns the `ownerReferences` of an object that is deleted with `owner`.
pub(super) fn owned_by(owner: &Value) -> Value {
    json!([{"apiVersion": owner["apiVersion"], "kind": owner["kind"],
        "name": meta::name(owner), "uid": meta::uid(owner)}])
}

/// Creates the account unless it exists, and returns a token that does not expire.
pub(super) async fn create(member: &dyn Client, name: &str) -> anyhow::Result<String> {
    let binding = json!({"apiVersion": format!("{RBAC_GROUP}/v1"), "kind": "ClusterRoleBinding",
        "metadata": {"name": name},
        "roleRef": {"apiGroup": RBAC_GROUP, "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": SECRET_NAMESPACE, "name": name}]});
    let binding = apply(member, &binding_target(name), binding).await?;

    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"name": name, "ownerReferences": owned_by(&binding)}});
    let target = Target::object(&Gvr::new("", "v1", "serviceaccounts"), SECRET_NAMESPACE, name);
    apply(member, &target, account).await?;

    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"expirationSeconds": TOKEN_SECONDS}});
    let granted = member.create(&target.sub("token"), request, &WriteOptions::default()).await?;
    if is_lasting(&granted, jiff::Timestamp::now()) {
        return Ok(view::read::<TokenRequest>(&granted).status.token);
    }

    notice!("The member limits the lifetime of requested tokens, so a token Secret is used.");
    let waited = tokio::time::timeout(TOKEN_TIMEOUT, token_from_secret(member, name)).await;
    waited.ok().with_context(|| {
        format!(
            "the member limits the lifetime of tokens, and its controller manager did not fill in \
             Secret {SECRET_NAMESPACE}/{name}"
        )
    })?
}

/// Returns whether the member did not shorten the token's life, as most managed clusters do.
fn is_lasting(granted: &Value, now: jiff::Timestamp) -> bool {
    let token = view::read::<TokenRequest>(granted).status;
    let end = crate::object::time::parse(&token.expiration_timestamp);
    end.is_some_and(|end| end.as_second() - now.as_second() > TOKEN_SECONDS / 2)
}

/// Has the member's token controller issue a token.
async fn token_from_secret(member: &dyn Client, name: &str) -> anyhow::Result<String> {
    let secret = json!({"apiVersion": "v1", "kind": "Secret",
        "type": secret_type::SERVICE_ACCOUNT_TOKEN,
        "metadata": {"name": name, "annotations": {annotation::SERVICE_ACCOUNT_NAME: name}}});
    let target = secret_target(name);
    let mut secret: TokenSecret = view::read(&apply(member, &target, secret).await?);

    while secret.data.token.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        secret = view::read(&member.get(&target).await?);
    }
    Ok(String::from_utf8(STANDARD.decode(secret.data.token)?)?)
}

/// Takes away the account's permissions, and has the account deleted.
pub(super) async fn revoke(member: &dyn Client, name: &str) -> Result<()> {
    match member.delete(&binding_target(name), &DeleteOptions::default()).await {
        Err(status) if !status.is_not_found() => Err(status),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortened_token_is_not_used() {
        let now = "2030-01-01T00:00:00Z".parse().unwrap();
        let until = |end: &str| json!({"status": {"expirationTimestamp": end}});
        assert!(is_lasting(&until("2129-12-08T00:00:00Z"), now));
        assert!(!is_lasting(&until("2031-01-01T00:00:00Z"), now));
        assert!(!is_lasting(&json!({}), now));
    }
}
