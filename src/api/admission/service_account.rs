//! ServiceAccount: defaults a pod's service account, and mounts its token unless automounting is
//! disabled.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use serde_json::json;

use super::{Operation, Plugin, Request, append_at_path, list_at_path};
use crate::api::authn::token_extension::DEFAULT_POD_TOKEN_SECONDS;
use crate::api::authz::node::{ReferenceKind, references};
use crate::api::objects::{Change, SharedObjects};
use crate::object::status::Result;
use crate::object::well_known;
use crate::object::{Value, meta};
use crate::stdx::ids;

const DEFAULT: &str = "default";
const VOLUME_PREFIX: &str = "kube-api-access-";
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// How long to wait for the default service account of a new namespace.
const DEFAULT_ACCOUNT_WAIT: Duration = Duration::from_secs(2);

pub(super) struct ServiceAccount {
    objects: SharedObjects,
}

/// A reference that a pod may not have.
#[derive(Debug, thiserror::Error)]
enum ForbiddenReference<'a> {
    #[error("a mirror pod may not reference service accounts")]
    MirrorAccount,
    #[error("a mirror pod may not reference secrets")]
    MirrorSecret,
    #[error("a mirror pod may not use ServiceAccountToken volume projections")]
    MirrorToken,
    #[error(
        "volume with secret.secretName=\"{secret}\" is not allowed because service account {account} \
         does not reference that secret"
    )]
    Volume { secret: &'a str, account: &'a str },
    /// `place` names the container and its field.
    #[error(
        "{place} referencing secret.secretName=\"{secret}\" is not allowed because service account \
         {account} does not reference that secret"
    )]
    Environment { place: String, secret: &'a str, account: &'a str },
    #[error(
        "imagePullSecrets[{index}].name=\"{secret}\" is not allowed because service account {account} \
         does not reference that imagePullSecret"
    )]
    PullSecret { index: usize, secret: &'a str, account: &'a str },
}

impl ServiceAccount {
    pub(super) fn new(objects: SharedObjects) -> Self {
        Self { objects }
    }

    async fn get_service_account(&self, request: &Request, name: &str) -> Result<Arc<Value>> {
        let namespace = &request.attributes.namespace;
        if let Some(account) = self.objects.get("serviceaccounts", "", namespace, name) {
            return Ok(account);
        }

        if name == DEFAULT
            && let Some(account) = self.wait_for_default(namespace).await
        {
            return Ok(account);
        }

        Err(request.forbidden(format!(
            "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
        )))
    }

    /// Waits for the default service account, which the controller may not have created yet.
    async fn wait_for_default(&self, namespace: &str) -> Option<Arc<Value>> {
        let mut changes = self.objects.follow("serviceaccounts", "");
        let is_default = |object: &Arc<Value>| {
            meta::namespace(object) == namespace && meta::name(object) == DEFAULT
        };

        let wait = async {
            loop {
                match changes.next().await? {
                    Change::Reset(all) => {
                        if let Some(account) = all.into_iter().find(|object| is_default(object)) {
                            return Some(account);
                        }
                    }
                    Change::Put(account) if is_default(&account) => return Some(account),
                    _ => {}
                }
            }
        };
        tokio::time::timeout(DEFAULT_ACCOUNT_WAIT, wait).await.ok().flatten()
    }
}

fn is_mirror_pod(pod: &Value) -> bool {
    meta::annotations(pod)
        .is_some_and(|annotations| annotations.contains_key(well_known::annotation::MIRROR_POD))
}

#[async_trait]
impl Plugin for ServiceAccount {
    fn name(&self) -> &'static str {
        "ServiceAccount"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        if !request.is("", "pods") || request.operation != Operation::Create {
            return Ok(());
        }
        let Some(pod) = &request.object else { return Ok(()) };
        if is_mirror_pod(pod) {
            return Ok(());
        }

        let account = self.get_service_account(request, account_name(pod)).await?;
        if let Some(pod) = &mut request.object {
            apply_account(&account, pod);
        }
        Ok(())
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        let Some(pod) = &request.object else { return Ok(()) };
        let new_pod = request.is("", "pods") && request.operation == Operation::Create;
        let ephemeral = request.is_sub("", "pods", "ephemeralcontainers")
            && request.operation == Operation::Update;
        if !new_pod && !ephemeral {
            return Ok(());
        }

        if new_pod && is_mirror_pod(pod) {
            return check_mirror_pod(pod).map_err(|error| request.forbidden(error.to_string()));
        }

        let name = meta::text(pod, &["spec", "serviceAccountName"]);
        if name.is_empty() {
            let namespace = &request.attributes.namespace;
            let pod = meta::name(pod);
            let message = format!("no service account specified for pod {namespace}/{pod}");
            return Err(request.forbidden(message));
        }

        let account = self.get_service_account(request, name).await?;
        let enforced = meta::text(
            &account,
            &["metadata", "annotations", well_known::annotation::ENFORCE_MOUNTABLE_SECRETS],
        );
        if ["1", "t", "T", "true", "TRUE", "True"].contains(&enforced) {
            check_secrets(&account, pod, ephemeral)
                .map_err(|error| request.forbidden(error.to_string()))?;
        }
        Ok(())
    }
}

/// Returns the name of the service account that a new pod asks for, or the default.
fn account_name(pod: &Value) -> &str {
    let names =
        ["serviceAccountName", "serviceAccount"].map(|field| meta::text(pod, &["spec", field]));
    names.into_iter().find(|name| !name.is_empty()).unwrap_or(DEFAULT)
}

/// Gives a new pod the name, token and pull secrets of its service account.
fn apply_account(account: &Value, pod: &mut Value) {
    meta::set(pod, &["spec", "serviceAccountName"], meta::name(account));
    // Keep the deprecated `spec.serviceAccount` equal to `spec.serviceAccountName`.
    meta::set(pod, &["spec", "serviceAccount"], meta::name(account));

    let automount = meta::at(pod, &["spec", "automountServiceAccountToken"])
        .or_else(|| account.get("automountServiceAccountToken"))
        .and_then(Value::as_bool)
        .unwrap_or(true);
    if automount {
        mount_token(pod);
    }

    if list_at_path(pod, &["spec", "imagePullSecrets"]).is_empty() {
        let secrets: Vec<Value> = list_at_path(account, &["imagePullSecrets"])
            .iter()
            .map(|secret| json!({"name": meta::text(secret, &["name"])}))
            .collect();
        if !secrets.is_empty() {
            meta::set(pod, &["spec", "imagePullSecrets"], secrets);
        }
    }
}

fn mount_token(pod: &mut Value) {
    let existing = list_at_path(pod, &["spec", "volumes"])
        .iter()
        .map(|volume| meta::text(volume, &["name"]))
        .find(|name| name.starts_with(VOLUME_PREFIX))
        .map(str::to_owned);
    let has_volume = existing.is_some();
    let volume =
        existing.unwrap_or_else(|| format!("{VOLUME_PREFIX}{}", ids::suffix(ids::SUFFIX_LENGTH)));

    let mut mounted = false;
    for containers in ["initContainers", "containers"] {
        let Some(Value::Array(containers)) = meta::at_mut(pod, &["spec"])
            .and_then(Value::as_object_mut)
            .and_then(|spec| spec.get_mut(containers))
        else {
            continue;
        };
        for container in containers {
            let has_mount = list_at_path(container, &["volumeMounts"])
                .iter()
                .any(|mount| meta::text(mount, &["mountPath"]) == MOUNT_PATH);
            if !has_mount {
                let mount = json!({"name": volume, "readOnly": true, "mountPath": MOUNT_PATH});
                append_at_path(container, &["volumeMounts"], mount);
                mounted = true;
            }
        }
    }

    if mounted && !has_volume {
        // One literal, because `json!` copies the values that it is given.
        let volume = json!({"name": volume, "projected": {"defaultMode": 0o644, "sources": [
            {"serviceAccountToken": {"path": "token", "expirationSeconds": DEFAULT_POD_TOKEN_SECONDS}},
            {"configMap": {"name": "kube-root-ca.crt",
                "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
            {"downwardAPI": {"items": [{"path": "namespace",
                "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
        ]}});
        append_at_path(pod, &["spec", "volumes"], volume);
    }
}

fn check_mirror_pod(pod: &Value) -> std::result::Result<(), ForbiddenReference<'static>> {
    if !meta::text(pod, &["spec", "serviceAccountName"]).is_empty() {
        return Err(ForbiddenReference::MirrorAccount);
    }
    if references(pod).iter().any(|(needs, _)| *needs == ReferenceKind::Secret) {
        return Err(ForbiddenReference::MirrorSecret);
    }

    let projects_token = list_at_path(pod, &["spec", "volumes"])
        .iter()
        .flat_map(|volume| list_at_path(volume, &["projected", "sources"]))
        .any(|source| source.get("serviceAccountToken").is_some_and(Value::is_object));
    if projects_token {
        return Err(ForbiddenReference::MirrorToken);
    }
    Ok(())
}

/// Checks that the pod references only secrets that its service account lists.
fn check_secrets<'a>(
    account: &'a Value,
    pod: &'a Value,
    ephemeral: bool,
) -> std::result::Result<(), ForbiddenReference<'a>> {
    let names = |path: &[&str]| -> Vec<&str> {
        list_at_path(account, path).iter().map(|one| meta::text(one, &["name"])).collect()
    };
    let mountable = names(&["secrets"]);
    let pull_secrets = names(&["imagePullSecrets"]);
    let account = meta::name(account);

    if !ephemeral {
        for volume in list_at_path(pod, &["spec", "volumes"]) {
            let secret = meta::text(volume, &["secret", "secretName"]);
            if !secret.is_empty() && !mountable.contains(&secret) {
                return Err(ForbiddenReference::Volume { secret, account });
            }
        }
    }

    let kinds: &[(&str, &str)] = if ephemeral {
        &[("ephemeralContainers", "ephemeral container")]
    } else {
        &[("initContainers", "init container"), ("containers", "container")]
    };
    for (field, kind) in kinds {
        for container in list_at_path(pod, &["spec", field]) {
            let name = meta::text(container, &["name"]);
            for env in list_at_path(container, &["env"]) {
                let secret = meta::text(env, &["valueFrom", "secretKeyRef", "name"]);
                if !secret.is_empty() && !mountable.contains(&secret) {
                    let variable = meta::text(env, &["name"]);
                    let place = format!("{kind} {name} with envVar {variable}");
                    return Err(ForbiddenReference::Environment { place, secret, account });
                }
            }
            for source in list_at_path(container, &["envFrom"]) {
                let secret = meta::text(source, &["secretRef", "name"]);
                if !secret.is_empty() && !mountable.contains(&secret) {
                    let place = format!("{kind} {name} with envFrom");
                    return Err(ForbiddenReference::Environment { place, secret, account });
                }
            }
        }
    }

    for (index, secret) in list_at_path(pod, &["spec", "imagePullSecrets"]).iter().enumerate() {
        let secret = meta::text(secret, &["name"]);
        if !ephemeral && !pull_secrets.contains(&secret) {
            return Err(ForbiddenReference::PullSecret { index, secret, account });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::tests::request;
    use crate::api::objects::MemoryObjects;

    fn test_service_account(name: &str, more: Value) -> Value {
        let mut account = json!({"metadata": {"namespace": "ns", "name": name}});
        if let (Some(account), Value::Object(more)) = (account.as_object_mut(), more) {
            account.extend(more);
        }
        account
    }

    fn plugin_with_accounts(accounts: Vec<Value>) -> (Arc<MemoryObjects>, ServiceAccount) {
        let all = accounts.into_iter().map(|account| ("serviceaccounts", "", account));
        let objects = Arc::new(MemoryObjects::with(all));
        (objects.clone(), ServiceAccount::new(objects))
    }

    async fn admit(plugin: &ServiceAccount, spec: Value) -> Result<Value> {
        let pod = json!({"metadata": {"name": "p"}, "spec": spec});
        let mut request = request("pods", "", "ns", pod);
        plugin.admit(&mut request).await?;
        plugin.validate(&request).await?;
        Ok(request.object.unwrap_or_default()["spec"].clone())
    }

    #[tokio::test]
    async fn token_volume_matches_upstream() {
        let pull_secrets = json!({"imagePullSecrets": [{"name": "registry"}]});
        let (_, plugin) = plugin_with_accounts(vec![test_service_account("default", pull_secrets)]);
        let spec = json!({"containers": [{"name": "c"}], "initContainers": [{"name": "i"}]});
        let spec = admit(&plugin, spec).await.unwrap();
        assert_eq!(spec["serviceAccountName"], "default");
        assert_eq!(spec["imagePullSecrets"], json!([{"name": "registry"}]));
        let volume = &spec["volumes"][0];
        let name = volume["name"].as_str().unwrap();
        assert_eq!(name.len(), VOLUME_PREFIX.len() + 5);
        assert_eq!(
            volume["projected"],
            json!({"defaultMode": 420, "sources": [
                {"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}},
                {"configMap": {"items": [{"key": "ca.crt", "path": "ca.crt"}],
                    "name": "kube-root-ca.crt"}},
                {"downwardAPI": {"items": [{"fieldRef": {"apiVersion": "v1",
                    "fieldPath": "metadata.namespace"}, "path": "namespace"}]}},
            ]})
        );
        for container in ["containers", "initContainers"] {
            let mounts = &spec[container][0]["volumeMounts"];
            let wanted = json!([{"name": name, "readOnly": true, "mountPath": MOUNT_PATH}]);
            assert_eq!(*mounts, wanted, "{container}");
        }
        let again = admit(&plugin, spec.clone()).await.unwrap();
        assert_eq!(again, spec, "a second pass changes nothing");
    }

    #[tokio::test]
    async fn pod_automount_setting_overrides_the_service_account() {
        let (_, plugin) = plugin_with_accounts(vec![test_service_account(
            "quiet",
            json!({"automountServiceAccountToken": false}),
        )]);
        for (automount, mounted) in
            [(json!(null), false), (json!(true), true), (json!(false), false)]
        {
            let mut spec = json!({"serviceAccountName": "quiet", "containers": [{"name": "c"}]});
            if !automount.is_null() {
                spec["automountServiceAccountToken"] = automount;
            }
            let spec = admit(&plugin, spec).await.unwrap();
            assert_eq!(spec.get("volumes").is_some(), mounted);
        }
    }

    #[tokio::test]
    async fn missing_account_and_unlisted_secret_are_rejected() {
        let enforced = json!({"metadata": {"namespace": "ns", "name": "strict",
            "annotations": {well_known::annotation::ENFORCE_MOUNTABLE_SECRETS: "true"}}, "secrets": [{"name": "own"}]});
        let (_, plugin) = plugin_with_accounts(vec![enforced]);
        let missing = admit(&plugin, json!({"serviceAccountName": "x"})).await.unwrap_err();
        assert_eq!(
            missing.message,
            "pods \"p\" is forbidden: error looking up service account ns/x: serviceaccount \"x\" \
             not found"
        );
        let with = |secret: &str| {
            json!({"serviceAccountName": "strict",
                "volumes": [{"name": "v", "secret": {"secretName": secret}}]})
        };
        assert!(admit(&plugin, with("own")).await.is_ok());
        let foreign = admit(&plugin, with("other")).await.unwrap_err();
        assert!(foreign.message.contains("does not reference that secret"), "{foreign}");
    }

    #[tokio::test(start_paused = true)]
    async fn admission_waits_for_the_default_service_account() {
        let (objects, plugin) = plugin_with_accounts(Vec::new());
        let create_account = async {
            tokio::task::yield_now().await;
            objects.put("serviceaccounts", "", test_service_account("default", json!({})));
        };
        let (admitted, ()) =
            tokio::join!(admit(&plugin, json!({"containers": []})), create_account);
        assert_eq!(admitted.unwrap()["serviceAccountName"], "default");
        let (_, empty) = self::plugin_with_accounts(Vec::new());
        assert_eq!(admit(&empty, json!({})).await.unwrap_err().code, 403);
    }
}
