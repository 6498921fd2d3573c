//! The custom kinds of prometheus-operator, which are watched only while their definition is installed.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};

use crate::object::Value;
use crate::reconcile::custom_kind;

/// A spec as JSON text. Every node caches every monitor, and a decoded value can be a hundred times larger.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spec(Box<str>);

#[derive(Debug, thiserror::Error)]
#[error("it has more than {0} JSON values; split it")]
pub(crate) struct TooManyValues(usize);

impl Spec {
    pub(crate) fn byte_len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn decode(&self, values_max: usize) -> Result<Value, TooManyValues> {
        // Each value is the first of its list or map, or follows a comma. Marks in strings only add to this.
        let values = memchr::memchr3_iter(b',', b'{', b'[', self.0.as_bytes()).count();
        if values > values_max {
            return Err(TooManyValues(values_max));
        }

        // Only the empty text of an object without a spec is not JSON.
        Ok(serde_json::from_str(&self.0).unwrap_or_default())
    }
}

impl From<&Value> for Spec {
    fn from(value: &Value) -> Self {
        Self(value.to_string().into())
    }
}

impl<'de> Deserialize<'de> for Spec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::from(&Value::deserialize(deserializer)?))
    }
}

impl Serialize for Spec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.decode(usize::MAX).map_err(ser::Error::custom)?.serialize(serializer)
    }
}

/// Defines a kind of which an informer caches the metadata and the untyped spec.
macro_rules! untyped_kind {
    ($name:ident, $plural:literal) => {
        #[derive(Clone, Debug, Default, Deserialize, Serialize)]
        #[serde(default)]
        pub(crate) struct $name {
            pub(crate) metadata: ObjectMeta,
            pub(crate) spec: Spec,
        }

        custom_kind!($name, "monitoring.coreos.com", "v1", $plural, NamespaceResourceScope);
    };
}

untyped_kind!(ServiceMonitor, "servicemonitors");
untyped_kind!(PodMonitor, "podmonitors");
untyped_kind!(PrometheusRule, "prometheusrules");
