//! The labels and fields of a stored object that selectors can match.

use crate::api::kind::Kind;
use crate::api::objects::partial;
use crate::api::versions;
use crate::object::schema::decode::depth;
use crate::object::{Map, meta};
use crate::store::Entry;

pub(crate) const NAME: &str = "metadata.name";
pub(crate) const NAMESPACE: &str = "metadata.namespace";
pub(crate) const LABELS: &str = "metadata.labels";

/// The selectable fields that a filter needs besides the labels.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Fields {
    None,
    Metadata,
    All,
}

impl Fields {
    pub(crate) fn needed_for(field: &str) -> Self {
        if matches!(field, NAME | NAMESPACE) { Self::Metadata } else { Self::All }
    }
}

/// The labels and selectable fields of a built-in object.
pub(crate) struct Selectable {
    pub(crate) labels: Option<Map>,
    fields: Vec<(&'static str, String)>,
}

pub(crate) fn is_pod(kind: &Kind) -> bool {
    kind.resource == "pods" && kind.gvk.group.is_empty()
}

impl Selectable {
    /// Returns `None` if fields are wanted of an object that clients cannot decode. Such an object would
    /// break all their lists and watches.
    pub(crate) fn extract(kind: &Kind, entry: &Entry, wanted: Fields) -> Option<Self> {
        let metadata = [NAME, NAMESPACE, LABELS];
        let (object, levels) = if wanted != Fields::All {
            partial::decode_paths(&entry.value, &metadata)
        } else if is_pod(kind) {
            // A pod's selectable fields are computed from the fields with the same names.
            let paths = [&metadata[..], kind.strategy.selectable_names()].concat();
            partial::decode_paths(&entry.value, &paths)
        } else {
            let object = versions::built_in_value(kind, &entry.value);
            let object = object.map_err(|it| partial::log_unreadable(entry, &it.message)).ok()?;
            let levels = depth(&object);
            (object, levels)
        };

        let mut fields = match wanted {
            Fields::All => kind.strategy.selectable_fields(&object),
            _ => Vec::new(),
        };
        fields.push((NAME, meta::name(&object).to_owned()));
        fields.push((NAMESPACE, meta::namespace(&object).to_owned()));

        let is_usable = wanted == Fields::None || partial::is_readable(entry, levels);
        is_usable.then(|| Self { labels: meta::labels(&object).cloned(), fields })
    }

    pub(crate) fn field(&self, name: &str) -> &str {
        self.fields.iter().find(|(field, _)| *field == name).map_or("", |(_, value)| value)
    }
}
