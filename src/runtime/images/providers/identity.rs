//! `tokenAttributes`: gives a provider the identity of the pod that pulls, in place of the node's.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1 as core;
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::client::{SharedClient, Target, WriteOptions};
use crate::object::{Gvr, meta, names};
use crate::reconcile::Object;
use crate::stdx::ids;

const TOKEN_LIFETIME_SECONDS: u64 = 3600;
/// How long a login that depends on the token is cached. A pull that begins then still has time.
pub(super) const TOKEN_USE_MAX: Duration = Duration::from_secs(TOKEN_LIFETIME_SECONDS * 4 / 5);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct TokenAttributes {
    service_account_token_audience: String,
    cache_type: CacheType,
    pub require_service_account: bool,
    required_service_account_annotation_keys: Option<Vec<String>>,
    optional_service_account_annotation_keys: Option<Vec<String>>,
}

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
pub(super) enum CacheType {
    Token,
    ServiceAccount,
}

/// A pod that has a service account. Static pods have none.
#[derive(Clone, Copy)]
pub(in crate::runtime::images) struct Requester<'a> {
    client: &'a SharedClient,
    pod: &'a core::Pod,
    account: &'a str,
}

/// What a provider is told about a pod.
pub(super) struct Identity {
    pub account_uid: String,
    pub token: String,
    pub annotations: BTreeMap<String, String>,
    pub cache_type: CacheType,
    /// Pods with the same scope share cached logins.
    pub cache_scope: String,
}

impl<'a> Requester<'a> {
    pub fn new(client: &'a SharedClient, pod: &'a core::Pod) -> Option<Self> {
        let account = pod.spec.as_ref()?.service_account_name.as_deref()?;
        (!account.is_empty()).then_some(Self { client, pod, account })
    }
}

impl TokenAttributes {
    fn required_keys(&self) -> &[String] {
        self.required_service_account_annotation_keys.as_deref().unwrap_or_default()
    }

    fn keys(&self) -> Vec<String> {
        let optional = self.optional_service_account_annotation_keys.as_deref().unwrap_or_default();
        [self.required_keys(), optional].concat()
    }

    pub(super) fn validate(&self) -> Result<()> {
        ensure!(
            !self.service_account_token_audience.is_empty(),
            "serviceAccountTokenAudience is empty"
        );
        ensure!(
            self.require_service_account || self.required_keys().is_empty(),
            "requiredServiceAccountAnnotationKeys needs requireServiceAccount: true"
        );

        let mut seen = BTreeSet::new();
        for key in self.keys() {
            let errors = names::validate_qualified_name(&key.to_lowercase());
            ensure!(errors.is_empty(), "the annotation key {key:?}: {}", errors.join("; "));
            ensure!(seen.insert(key.clone()), "the annotation key {key:?} is given twice");
        }
        Ok(())
    }

    /// Requests a token that is bound to the pod. Returns `None` if its account lacks a required annotation,
    /// which means that the provider is not meant for it.
    pub(super) async fn identify(&self, requester: Requester<'_>) -> Result<Option<Identity>> {
        let Requester { client, pod, account } = requester;
        let target =
            Target::object(&Gvr::new("", "v1", "serviceaccounts"), pod.namespace(), account);
        let account = client.get(&target).await.context("cannot read the pod's service account")?;
        let account_uid = meta::uid(&account).to_owned();

        let mut annotations = BTreeMap::new();
        for key in self.keys() {
            match account["metadata"]["annotations"][&key].as_str() {
                Some(value) => _ = annotations.insert(key, value.to_owned()),
                None if self.required_keys().contains(&key) => return Ok(None),
                None => {}
            }
        }

        let request = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "metadata": {"uid": account_uid},
            "spec": {
                "audiences": [self.service_account_token_audience],
                "expirationSeconds": TOKEN_LIFETIME_SECONDS,
                "boundObjectRef":
                    {"apiVersion": "v1", "kind": "Pod", "name": pod.name(), "uid": pod.uid()},
            },
        });
        let response = client.create(&target.sub("token"), request, &WriteOptions::default()).await;
        let response = response.context("cannot get a token of the pod's service account")?;

        // Hashed, because tenants choose the size of annotations.
        let pod_uid = (self.cache_type == CacheType::Token).then(|| pod.uid());
        let scope = Sha256::digest(json!([account_uid, pod_uid, annotations]).to_string());
        Ok(Some(Identity {
            account_uid,
            token: meta::text(&response, &["status", "token"]).to_owned(),
            annotations,
            cache_type: self.cache_type,
            cache_scope: ids::hex(&scope),
        }))
    }
}
