//! The custom kinds of prometheus-operator, which are watched only while their definition is installed.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::object::Value;

/// Defines a kind of which an informer caches the metadata and one untyped field.
macro_rules! untyped_kind {
    ($name:ident, $field:ident, $group:literal, $plural:literal, $scope:ident) => {
        #[derive(Clone, Debug, Default, Deserialize, Serialize)]
        #[serde(default)]
        pub(crate) struct $name {
            pub(crate) metadata: ObjectMeta,
            pub(crate) $field: Value,
        }

        impl k8s_openapi::Resource for $name {
            const API_VERSION: &'static str = concat!($group, "/v1");
            const GROUP: &'static str = $group;
            const KIND: &'static str = stringify!($name);
            const VERSION: &'static str = "v1";
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = k8s_openapi::$scope;
        }

        impl k8s_openapi::Metadata for $name {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

untyped_kind! { ServiceMonitor, spec, "monitoring.coreos.com", "servicemonitors", NamespaceResourceScope }
untyped_kind! { PodMonitor, spec, "monitoring.coreos.com", "podmonitors", NamespaceResourceScope }
untyped_kind! { PrometheusRule, spec, "monitoring.coreos.com", "prometheusrules", NamespaceResourceScope }
