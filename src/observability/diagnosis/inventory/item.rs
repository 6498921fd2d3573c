//! One object of an inventory.
//!
//! The few fields that tell a healthy object from a suspect one are decoded at once, and the rest
//! only when a rule asks for it. Healthy pods therefore cost one pass over their JSON. Both steps
//! are charged to the object's namespace; see [`super::allowance`].

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use jiff::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::allowance::{Allowance, Payment, must_stop};
use super::cache::Cache;
use super::kind::Kind;
use crate::model::finding::Subject;
use crate::model::stack::one_off::RUN_BY;
use crate::model::view::common::OwnerReference;
use crate::model::view::reader::{read_text, read_within};
use crate::model::view::{self, Condition};
use crate::object::annotations::{ENDED_CONDITION, ENDED_REASON};
use crate::object::lifecycle::STOPPED;
use crate::object::raw_json::member;
use crate::object::schema::decode::decoded_size;
use crate::object::{Value, meta};
use crate::reconcile::Object;
use crate::reconcile::decode::without_managed_fields;
use crate::stdx::budget::KIB;

/// The outline of an object up to this size is small enough to be measured after it is decoded.
const LIGHT_BYTES_MAX: usize = 64 * KIB;
/// What an entry of a list or map in an outline takes, with its short texts and its place in an index.
const OUTLINE_ENTRY_BYTES: usize = 192;
/// What a view's place in the cache and its payment take.
const VIEW_ENTRY_BYTES: usize = 256;

#[derive(Debug)]
pub(crate) struct Item {
    pub kind: Kind,
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: ItemStatus,
    json: Bytes,
    views: Cache,
    account: Option<Account>,
}

/// The memory that has been charged to a namespace for one object.
#[derive(Debug)]
struct Account {
    allowance: Arc<Allowance>,
    _outline: Payment,
    decoded_size: OnceLock<usize>,
    /// The payment for the decoded object, or `None` if it was refused.
    decoded: OnceLock<Option<Payment>>,
}

/// A view of an object, with the payment for its memory.
struct Paid<V> {
    view: V,
    _payment: Option<Payment>,
}

/// An object for which its namespace has no memory left.
pub(crate) struct Refused {
    pub namespace: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Outline {
    metadata: Metadata,
    spec: Spec,
    status: ItemStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub labels: BTreeMap<String, String>,
    pub creation_timestamp: Option<Timestamp>,
    pub deletion_timestamp: Option<Timestamp>,
    pub finalizers: Vec<String>,
    pub owner_references: Vec<OwnerReference>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Spec {
    pub node_name: String,
    pub host_network: bool,
    pub dns_policy: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ItemStatus {
    pub phase: String,
    conditions: Option<Vec<Condition>>,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    last_state: LastState,
}

#[derive(Debug, Default, Deserialize)]
struct LastState {
    terminated: Option<Termination>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Termination {
    finished_at: Option<Timestamp>,
}

impl Item {
    pub(crate) fn new(kind: Kind, json: Bytes) -> Self {
        let json = if kind == Kind::SECRET { without_secret_values(&json) } else { json };
        let Outline { metadata, spec, mut status } =
            serde_json::from_slice(&json).unwrap_or_else(|_| outline_of_unusual(&json));
        if let Some(conditions) = &mut status.conditions {
            conditions.shrink_to_fit();
        }

        Self { kind, metadata, spec, status, json, views: Cache::default(), account: None }
    }

    /// Like [`Self::new`], but charges the memory to the object's namespace.
    pub(crate) fn charged(
        kind: Kind,
        json: Bytes,
        allowance: &Arc<Allowance>,
    ) -> Result<Self, Refused> {
        let json = match without_managed_fields(&json) {
            Cow::Owned(shorter) => Bytes::from(shorter),
            Cow::Borrowed(_) => json.clone(),
        };

        if json.len() > LIGHT_BYTES_MAX {
            let metadata = member(&json, "metadata").unwrap_or_default();
            let namespace = member(metadata, "namespace").unwrap_or_default();
            let namespace: String = serde_json::from_slice(namespace).unwrap_or_default();

            let rest = if kind == Kind::SECRET { "data" } else { "status" };
            let rest = member(&json, rest).unwrap_or_default();
            let peak = json.len() + decoded_size(metadata) + decoded_size(rest);
            allowance.pay(&namespace, peak).map_err(|_| Refused { namespace })?;
        }

        let item = Self::new(kind, json);
        let Ok(payment) = allowance.pay(&item.metadata.namespace, item.outline_size()) else {
            return Err(Refused { namespace: item.metadata.namespace });
        };
        let account = Account {
            allowance: allowance.clone(),
            _outline: payment,
            decoded_size: OnceLock::new(),
            decoded: OnceLock::new(),
        };
        Ok(Self { account: Some(account), ..item })
    }

    fn outline_size(&self) -> usize {
        let Metadata { labels, finalizers, owner_references, .. } = &self.metadata;
        let of_status = self.conditions().len() + self.status.container_statuses.len();
        let entries = labels.len() + finalizers.len() + owner_references.len() + of_status;

        let labels = labels.iter().map(|(key, value)| key.len() + value.len());
        let messages = self.conditions().iter().map(|it| it.message.len());
        let texts: usize = labels.chain(messages).sum();
        size_of::<Self>() + self.json.len() + entries * OUTLINE_ENTRY_BYTES + texts
    }

    /// Charges the namespace, once, for keeping the decoded object. Returns whether the namespace had the
    /// memory.
    pub(crate) fn reserve(&self) -> bool {
        let Some(account) = &self.account else { return true };

        let is_paid = account.decoded.get_or_init(|| self.pay_to_decode(account)).is_some();
        if !is_paid {
            account.allowance.refuse_to_decode(self.kind, &self.metadata.namespace);
        }
        is_paid
    }

    fn pay_to_decode(&self, account: &Account) -> Option<Payment> {
        let size = account.decoded_size.get_or_init(|| decoded_size(&self.json));
        account.allowance.pay(&self.metadata.namespace, *size).ok()
    }

    pub(crate) fn subject(&self) -> Subject {
        self.kind.subject(&self.metadata.namespace, &self.metadata.name)
    }

    /// Returns a view of the object, or `None` if the allowance is used up. The first call decodes it.
    pub(super) fn view<V: DeserializeOwned + Default + Send + Sync + 'static>(&self) -> Option<&V> {
        if must_stop() {
            return None;
        }

        let paid = self.views.get_or_init(|| self.pay_and_read::<V>());
        if paid.is_none()
            && let Some(account) = &self.account
        {
            account.allowance.refuse_to_decode(self.kind, &self.metadata.namespace);
        }
        Some(&paid.as_ref()?.view)
    }

    /// Decodes a view within an amount of memory that is charged to the namespace beforehand.
    ///
    /// Most views are smaller than their object's JSON. For a larger one, the charge is doubled and decoding
    /// starts again, until the view fits or the namespace has no memory left.
    fn pay_and_read<V: DeserializeOwned + Default>(&self) -> Option<Box<Paid<V>>> {
        let Some(account) = &self.account else {
            return Some(Box::new(Paid { view: read_text(&self.json), _payment: None }));
        };

        let mut bytes = self.json.len() + size_of::<V>();
        loop {
            let payment =
                account.allowance.pay(&self.metadata.namespace, VIEW_ENTRY_BYTES + bytes).ok()?;
            if let Some(view) = read_within(&self.json, bytes) {
                return Some(Box::new(Paid { view, _payment: Some(payment) }));
            }
            bytes *= 2;
        }
    }

    /// Whether the JSON contains `text`, which spares decoding most objects in a search.
    pub(crate) fn mentions(&self, text: &str) -> bool {
        str::from_utf8(&self.json).is_ok_and(|it| it.contains(text))
    }

    /// Decodes the object for a short use. It is `None` if the allowance is used up.
    pub(crate) fn decode<T: Object>(&self) -> Option<T> {
        self.while_paid(|| self.decode_reserved())
    }

    /// Lends the whole object to a check that the API server shares, and that therefore takes JSON. Returns
    /// `None` if the allowance is used up.
    pub(crate) fn with_json<T>(&self, check: impl FnOnce(&Value) -> T) -> Option<T> {
        self.while_paid(|| Some(check(&serde_json::from_slice(&self.json).ok()?)))
    }

    /// Charges the namespace for the decoded object for as long as `decode` runs.
    fn while_paid<T>(&self, decode: impl FnOnce() -> Option<T>) -> Option<T> {
        if must_stop() {
            return None;
        }

        let Some(account) = &self.account else { return decode() };
        let Some(_payment) = self.pay_to_decode(account) else {
            account.allowance.refuse_to_decode(self.kind, &self.metadata.namespace);
            return None;
        };
        decode()
    }

    /// Decodes an object that has paid with [`Self::reserve`], so that the result may be kept.
    pub(crate) fn decode_reserved<T: Object>(&self) -> Option<T> {
        T::from_json(&without_managed_fields(&self.json)).ok()
    }

    pub(crate) fn conditions(&self) -> &[Condition] {
        self.status.conditions.as_deref().unwrap_or_default()
    }

    pub(crate) fn condition(&self, name: &str) -> Option<&Condition> {
        view::condition(self.conditions(), name)
    }

    /// Returns a condition only if it has `status`.
    pub(crate) fn condition_with(&self, name: &str, status: &str) -> Option<&Condition> {
        self.condition(name).filter(|it| it.status == status)
    }

    /// Whether a pod has succeeded, or a pod or Deployment is a stack's task that has done its work.
    pub(crate) fn has_done_its_work(&self) -> bool {
        self.status.phase == "Succeeded"
            || self.condition_with(ENDED_CONDITION, "True").is_some()
            || self
                .condition("Progressing")
                .is_some_and(|condition| condition.reason == ENDED_REASON)
    }

    /// Whether a pod or a workload has been told to stop.
    pub(crate) fn is_stopped(&self) -> bool {
        self.mentions(STOPPED) && self.annotation(STOPPED).is_some()
    }

    /// Whether it is the pod or the Job of `stack run`, whose result is only its user's concern.
    pub(crate) fn is_run_by_hand(&self) -> bool {
        self.metadata.labels.contains_key(RUN_BY)
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.condition_with("Ready", "True").is_some()
    }

    pub(crate) fn is_deleting(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Returns when a container of a pod last ended and was restarted.
    pub(crate) fn last_restart(&self) -> Option<Timestamp> {
        let containers = self.status.container_statuses.iter();
        containers.filter_map(|it| it.last_state.terminated.as_ref()?.finished_at).max()
    }

    pub(crate) fn controller(&self) -> Option<&OwnerReference> {
        self.metadata.owner_references.iter().find(|it| it.controller)
    }

    /// Returns the UID of the object that an event is about, or else that of the controller.
    pub(super) fn parent_uid(&self) -> Option<String> {
        if self.kind == Kind::EVENT {
            let uid = member(member(&self.json, "involvedObject")?, "uid")?;
            return serde_json::from_slice(uid).ok();
        }
        self.controller().map(|it| it.uid.clone())
    }

    pub(super) fn key(&self) -> (&str, &str) {
        (&self.metadata.namespace, &self.metadata.name)
    }
}

/// Keeps what is readable of an object whose fields have other types, as a custom resource's may.
fn outline_of_unusual(json: &[u8]) -> Outline {
    let part = |key| member(json, key).and_then(|it| serde_json::from_slice::<Value>(it).ok());
    let object = Value::from_iter(["metadata", "status"].map(|key| (key, part(key))));
    let metadata = Metadata {
        name: meta::name(&object).to_owned(),
        namespace: meta::namespace(&object).to_owned(),
        ..Metadata::deserialize(&object["metadata"]).unwrap_or_default()
    };

    let conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    let conditions = Some(conditions.filter_map(|it| Condition::deserialize(it).ok()).collect());
    Outline {
        metadata,
        spec: Spec::default(),
        status: ItemStatus { conditions, ..ItemStatus::default() },
    }
}

/// Returns a Secret's JSON without its values, except `tls.crt`, so that no rule can leak them. The
/// annotations are removed too, because `kubectl apply` copies the values into one.
fn without_secret_values(json: &[u8]) -> Bytes {
    let mut secret: Value = serde_json::from_slice(json).unwrap_or_default();
    meta::remove(&mut secret, &["metadata", "annotations"]);

    for (key, value) in secret["data"].as_object_mut().into_iter().flatten() {
        if key != "tls.crt" {
            *value = "".into();
        }
    }
    secret.to_string().into()
}
