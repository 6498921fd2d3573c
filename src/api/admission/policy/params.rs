//! Finds the parameter objects of a binding.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Binding, Policy};
use crate::api::admission::chain::AdmissionContext;
use crate::api::custom::refresh::refresh_registry;
use crate::api::kind::Kind;
use crate::api::{object_store, storage};
use crate::object::selector::Selector;
use crate::object::{Status, Value, meta};
use crate::store::{Entry, KeyRange};

/// A binding's cache of parameter objects is cleared after this many bytes of JSON were added.
const CACHED_BYTES_MAX: usize = 4 << 20;

/// Caches the parameter objects of one binding, so that each revision is decoded and converted only once.
#[derive(Default)]
pub(super) struct Cache(Mutex<DecodedParams>);

#[derive(Default)]
struct DecodedParams {
    kind: Weak<Kind>,
    /// By store key: the parameter object's revision, and the object if the binding selects it.
    objects: HashMap<Bytes, (u64, Option<Arc<Value>>)>,
    bytes: usize,
}

/// Why a policy or a binding cannot be applied to a request.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfigError {
    #[error("failed to find resource referenced by paramKind: '{version}, Kind={kind}'")]
    UnknownKind { version: String, kind: String },
    #[error("paramRef.namespace must not be provided for a cluster-scoped `paramKind`")]
    UnexpectedNamespace,
    #[error(
        "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources"
    )]
    NoNamespace,
    /// The selector parser's message about `paramRef.selector`.
    #[error("{0}")]
    InvalidSelector(String),
    #[error("no params found for policy binding with `Deny` parameterNotFoundAction")]
    NoParams,
    /// Matching the request or reading a parameter object failed.
    #[error(transparent)]
    Lookup(#[from] Status),
}

/// Resolves a policy's `paramKind` to a served kind.
pub(super) fn resolve_param_kind(
    cx: &AdmissionContext<'_>,
    policy_spec: &Value,
) -> Result<Option<Arc<Kind>>, ConfigError> {
    let Some(named) = policy_spec.get("paramKind").filter(|it| it.is_object()) else {
        return Ok(None);
    };

    let kind = meta::gvk(named).and_then(|gvk| {
        let known = cx.registry.load().kind(&gvk).cloned();
        known.or_else(|| refresh_registry(cx.registry, cx.data, cx.virtuals).kind(&gvk).cloned())
    });
    kind.map(Some).ok_or_else(|| ConfigError::UnknownKind {
        version: meta::text(named, &["apiVersion"]).to_owned(),
        kind: meta::text(named, &["kind"]).to_owned(),
    })
}

/// Returns the parameters for a request in `namespace`, or a single null if the policy or binding uses
/// none.
pub(super) async fn collect_params(
    cx: &AdmissionContext<'_>,
    policy: &Policy,
    binding: &Binding,
    namespace: &str,
) -> Result<Vec<Arc<Value>>, ConfigError> {
    let reference = &binding.spec["paramRef"];
    let Some(kind) = resolve_param_kind(cx, &policy.spec)?.filter(|_| reference.is_object()) else {
        return Ok(vec![Arc::default()]);
    };

    let namespace = match (kind.namespaced, meta::text(reference, &["namespace"]), namespace) {
        (false, "", _) => "",
        (false, ..) => return Err(ConfigError::UnexpectedNamespace),
        (true, "", "") => return Err(ConfigError::NoNamespace),
        (true, "", namespace) | (true, namespace, _) => namespace,
    };
    let name = meta::text(reference, &["name"]);
    let selector = match name {
        "" => Selector::from_label_selector(&reference["selector"])
            .map_err(ConfigError::InvalidSelector)?,
        _ => Selector::everything(),
    };

    let mut params = Vec::new();
    for entry in candidate_entries(cx, &kind, namespace, name) {
        let param = binding.params.get_or_decode(cx, &kind, &entry, &selector).await;
        params.extend(param?);
    }

    if params.is_empty() && reference["parameterNotFoundAction"] == "Deny" {
        return Err(ConfigError::NoParams);
    }
    Ok(params)
}

fn candidate_entries(
    cx: &AdmissionContext<'_>,
    kind: &Kind,
    namespace: &str,
    name: &str,
) -> Vec<Arc<Entry>> {
    let view = cx.data.cached();
    let (resource, group) = &kind.storage;
    let range = KeyRange::prefix(match (namespace, name) {
        ("", "") => storage::prefix(resource, group),
        (_, "") => storage::namespace_prefix(resource, group, namespace),
        _ => {
            return view.get(&storage::key(resource, group, namespace, name)).into_iter().collect();
        }
    });
    view.range(&range, None).collect()
}

impl Cache {
    async fn get_or_decode(
        &self,
        cx: &AdmissionContext<'_>,
        kind: &Arc<Kind>,
        entry: &Entry,
        selector: &Selector,
    ) -> Result<Option<Arc<Value>>, Status> {
        if let Some((revision, param)) = self.lock_for_kind(kind).objects.get(&entry.key)
            && *revision == entry.mod_revision
        {
            return Ok(param.clone());
        }

        let object = match kind.crd_version() {
            Some(version) => {
                let mut read = version
                    .convert_stored_objects(
                        cx.backends,
                        vec![(entry.value.clone(), entry.mod_revision)],
                    )
                    .await?;
                object_store::decode(&read.pop().unwrap_or_default())?
            }
            None if kind.is_stored() => object_store::decode(&entry.value)?,
            None => kind.strategy.convert(object_store::decode(&entry.value)?, &kind.gvk)?,
        };
        let param = selector.matches(meta::labels(&object)).then(|| Arc::new(object));

        let mut decoded = self.lock_for_kind(kind);
        decoded.bytes += entry.key.len() + param.as_ref().map_or(0, |_| entry.value.len());
        decoded
            .objects
            .insert(Bytes::copy_from_slice(&entry.key), (entry.mod_revision, param.clone()));
        Ok(param)
    }

    /// Locks the parameter cache, and clears it if it is full or holds objects of another kind or schema.
    fn lock_for_kind(&self, kind: &Arc<Kind>) -> parking_lot::MutexGuard<'_, DecodedParams> {
        let mut decoded = self.0.lock();
        if decoded.bytes > CACHED_BYTES_MAX || decoded.kind.as_ptr() != Arc::as_ptr(kind) {
            *decoded = DecodedParams { kind: Arc::downgrade(kind), ..DecodedParams::default() };
        }
        decoded
    }
}
