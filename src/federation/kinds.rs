//! The federation kinds as informers cache them.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use serde::{Deserialize, Serialize};

use crate::object::Value;
use crate::object::federation::{self, ClusterSpec, OverrideSpec, PropagationSpec};

macro_rules! kind {
    ($name:ident, $spec:ty, $plural:expr, $scope:ty) => {
        #[derive(Clone, Debug, Default, Deserialize, Serialize)]
        #[serde(default)]
        pub(crate) struct $name {
            pub metadata: ObjectMeta,
            pub spec: $spec,
            pub status: Value,
        }

        impl k8s_openapi::Resource for $name {
            const API_VERSION: &'static str = federation::API_VERSION;
            const GROUP: &'static str = federation::GROUP;
            const KIND: &'static str = stringify!($name);
            const VERSION: &'static str = federation::VERSION;
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = $scope;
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

kind!(Cluster, ClusterSpec, federation::CLUSTERS, ClusterResourceScope);
kind!(PropagationPolicy, PropagationSpec, federation::PROPAGATION_POLICIES, NamespaceResourceScope);
kind!(OverridePolicy, OverrideSpec, federation::OVERRIDE_POLICIES, NamespaceResourceScope);
