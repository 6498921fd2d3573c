//! The credentials in the API that a CA rotation ends: it lists them, and replaces those in Secrets.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::api::authn::jwt::{key_id, key_id_of_token};
use crate::api::masters::ca_rotation::Rotation;
use crate::api::objects::Objects;
use crate::certificates::Pki;
use crate::client::{Client, DeleteOptions, PatchKind, Target, WriteOptions};
use crate::cluster::membership::agent::join::csr_gvr;
use crate::cluster::membership::token;
use crate::object::status::Result;
use crate::object::well_known::{RBAC_GROUP, signer};
use crate::object::{Gvr, Value, meta, secret_token};

/// The credentials that stop working, as far as the cluster knows them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Affected {
    /// The users that have a role, and so may have a certificate. No list of issued certificates exists.
    pub(crate) users: BTreeSet<String>,
    /// The Secrets with a service account token, as `NAMESPACE/NAME`.
    pub(crate) token_secrets: BTreeSet<String>,
    pub(crate) join_tokens: usize,
}

fn secrets_of_type(objects: &dyn Objects, namespace: &str, kind: &str) -> Vec<Arc<Value>> {
    let mut secrets = objects.list("secrets", "", namespace);
    secrets.retain(|secret| secret["type"] == kind);
    secrets
}

fn full_name(object: &Value) -> String {
    format!("{}/{}", meta::namespace(object), meta::name(object))
}

pub(super) fn affected(objects: &dyn Objects) -> Affected {
    let mut users = BTreeSet::new();
    for resource in ["clusterrolebindings", "rolebindings"] {
        for binding in objects.list(resource, RBAC_GROUP, "") {
            let subjects = binding["subjects"].as_array().into_iter().flatten();
            let named = subjects.filter(|subject| subject["kind"] == "User");
            users.extend(named.map(|subject| meta::text(subject, &["name"]).to_owned()));
        }
    }
    users.retain(|user| !user.starts_with("system:"));

    let token_secrets = secrets_of_type(objects, "", secret_token::SECRET_TYPE);
    Affected {
        users,
        token_secrets: token_secrets.iter().map(|secret| full_name(secret)).collect(),
        join_tokens: secrets_of_type(objects, token::NAMESPACE, token::SECRET_TYPE).len(),
    }
}

async fn delete(client: &dyn Client, resource: &Gvr, object: &Value) -> Result<()> {
    let target = Target::object(resource, meta::namespace(object), meta::name(object));
    match client.delete(&target, &DeleteOptions::default()).await {
        Err(status) if !status.is_not_found() => Err(status),
        _ => Ok(()),
    }
}

/// Deletes all join tokens. The leader then creates a new default token.
pub(super) async fn delete_join_tokens(client: &dyn Client, objects: &dyn Objects) -> Result<()> {
    for secret in secrets_of_type(objects, token::NAMESPACE, token::SECRET_TYPE) {
        delete(client, &token::secrets(), &secret).await?;
    }
    Ok(())
}

/// Deletes the requests for client certificates that old credentials may have left for the new CA to sign.
pub(super) async fn delete_open_requests(client: &dyn Client, objects: &dyn Objects) -> Result<()> {
    let requests = csr_gvr();
    for request in objects.list(&requests.resource, &requests.group, "") {
        let signer = meta::text(&request, &["spec", "signerName"]);
        let is_issued = !meta::text(&request, &["status", "certificate"]).is_empty();
        if !is_issued && [signer::API_CLIENT, signer::KUBELET_CLIENT].contains(&signer) {
            delete(client, &requests, &request).await?;
        }
    }
    Ok(())
}

/// Removes the tokens of former keys from their Secrets, which `controllers::token_secrets` then fills.
pub(super) async fn renew_token_secrets(
    client: &dyn Client,
    objects: &dyn Objects,
    pki: &Pki,
    rotation: &mut Rotation,
) -> Result<()> {
    let current = key_id(&pki.signing_key_spki());

    for secret in secrets_of_type(objects, "", secret_token::SECRET_TYPE) {
        let signed_by = token::field(&secret, "token").and_then(|token| key_id_of_token(&token));
        if signed_by.is_none_or(|key| key == current) {
            continue;
        }

        let namespace = meta::namespace(&secret);
        let target = Target::object(&token::secrets(), namespace, meta::name(&secret));
        let patch = json!({"data": {"token": null}});
        let options = WriteOptions::default();
        match client.patch(&target, PatchKind::Merge, patch, &options).await {
            // It is immutable, or a policy protects it. Its old token is refused all the same.
            Err(status) if matches!(status.code, 400 | 403 | 422) => rotation.note(format!(
                "the Secret {} got no new token, so create it again: {}",
                full_name(&secret),
                status.message
            )),
            Err(status) if !status.is_not_found() => return Err(status),
            _ => {}
        }
    }
    Ok(())
}
