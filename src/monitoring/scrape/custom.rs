//! The custom kinds of prometheus-operator, which are watched only while their definition is installed.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::object::Value;
use crate::reconcile::custom_kind;

/// Defines a kind of which an informer caches the metadata and the untyped spec.
macro_rules! untyped_kind {
    ($name:ident, $plural:literal) => {
        #[derive(Clone, Debug, Default, Deserialize, Serialize)]
        #[serde(default)]
        pub(crate) struct $name {
            pub(crate) metadata: ObjectMeta,
            pub(crate) spec: Value,
        }

        custom_kind!($name, "monitoring.coreos.com", "v1", $plural, NamespaceResourceScope);
    };
}

untyped_kind!(ServiceMonitor, "servicemonitors");
untyped_kind!(PodMonitor, "podmonitors");
untyped_kind!(PrometheusRule, "prometheusrules");
