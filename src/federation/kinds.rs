//! The federation kinds as informers cache them.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::object::Value;
use crate::object::federation::{self, ClusterSpec, OverrideSpec, PropagationSpec};
use crate::reconcile::custom_kind;

macro_rules! kind {
    ($name:ident, $spec:ty, $plural:expr, $scope:ident) => {
        #[derive(Clone, Debug, Default, Deserialize, Serialize)]
        #[serde(default)]
        pub(crate) struct $name {
            pub metadata: ObjectMeta,
            pub spec: $spec,
            pub status: Value,
        }

        custom_kind!($name, "federation.clusterd.io", "v1alpha1", $plural, $scope);
    };
}

kind!(Cluster, ClusterSpec, federation::CLUSTERS, ClusterResourceScope);
kind!(PropagationPolicy, PropagationSpec, federation::PROPAGATION_POLICIES, NamespaceResourceScope);
kind!(OverridePolicy, OverrideSpec, federation::OVERRIDE_POLICIES, NamespaceResourceScope);
