//! Makes a struct an [`Object`](super::Object), for kinds that `k8s_openapi` does not have.

/// Implements `Resource` and `Metadata` for a struct that has the field `metadata`.
///
/// The arguments are the struct, its group, version and plural, and a scope type of `k8s_openapi`. The
/// kind is the struct's name, unless `as "Kind"` follows it.
macro_rules! custom_kind {
    ($name:ident, $($rest:tt)+) => {
        $crate::reconcile::custom_kind!($name as stringify!($name), $($rest)+);
    };
    ($name:ident as $kind:expr, $group:literal, $version:literal, $plural:expr, $scope:ident) => {
        impl k8s_openapi::Resource for $name {
            const API_VERSION: &'static str = concat!($group, "/", $version);
            const GROUP: &'static str = $group;
            const KIND: &'static str = $kind;
            const VERSION: &'static str = $version;
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = k8s_openapi::$scope;
        }

        impl k8s_openapi::Metadata for $name {
            type Ty = k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

            fn metadata(&self) -> &Self::Ty {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut Self::Ty {
                &mut self.metadata
            }
        }
    };
}

pub(crate) use custom_kind;
