//! The built-in kinds: one table of names ([`all`]), and a strategy for each in `<group>/<kind>.rs`.
//!
//! Strategies work on unstructured values and add what the schema table cannot express: dependent
//! defaults, immutability, validation and table cells. Field paths and messages copy upstream
//! (`pkg/apis/*/validation`), because clients and tests match on them.

pub(super) mod address_warnings;
mod admissionregistration;
mod apps;
mod autoscaling;
mod batch;
mod certificates;
mod columns;
mod coordination;
mod core;
mod declarative;
mod defaulting;
mod diff;
mod discovery;
mod extensions;
mod field;
mod flowcontrol;
mod list;
mod networking;
mod node;
mod podspec;
mod policy;
mod rbac;
mod resource;
mod rules;
mod scheduling;
mod signers;
mod storage;
mod storagemigration;
#[cfg(test)]
mod testing;
mod validate;

use std::sync::Arc;

use super::built_in;
pub(crate) use super::built_in::Virtual;
use super::kind::{Kind, Strategy, Subresource};
use crate::object::{Gvk, names};

/// The verbs that a persisted resource supports, in the order that API discovery lists them.
const VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

const REPLICAS: (&[&str], &[&str]) = (&["spec", "replicas"], &["status", "replicas"]);
/// The scale and status subresources of a scalable workload. Its `spec.selector` is a LabelSelector, or a
/// plain map in a ReplicationController.
const SCALE: &[Subresource] = &[
    Subresource::Scale { spec: REPLICAS.0, status: REPLICAS.1, selector: &["spec", "selector"] },
    Subresource::Status,
];

/// One row of the table of built-in kinds.
struct BuiltInKindRow {
    gvk: (&'static str, &'static str, &'static str),
    resource: &'static str,
    singular: Option<&'static str>,
    short: &'static str,
    category: &'static str,
    cluster: bool,
    no_collection: bool,
    subresources: &'static [Subresource],
    storage: (&'static str, &'static str),
    strategy: fn() -> Arc<dyn Strategy>,
}

impl BuiltInKindRow {
    fn new(
        group: &'static str,
        version: &'static str,
        kind: &'static str,
        resource: &'static str,
        strategy: fn() -> Arc<dyn Strategy>,
    ) -> Self {
        Self {
            gvk: (group, version, kind),
            resource,
            singular: None,
            short: "",
            category: "",
            cluster: false,
            no_collection: false,
            subresources: &[],
            storage: (group, version),
            strategy,
        }
    }

    /// Sets the comma-separated short names.
    fn with_short_names(self, short: &'static str) -> Self {
        Self { short, ..self }
    }

    /// Overrides the singular name, which defaults to the lower-case kind.
    fn with_singular_name(self, singular: &'static str) -> Self {
        Self { singular: Some(singular), ..self }
    }

    fn with_category(self, category: &'static str) -> Self {
        Self { category, ..self }
    }

    fn cluster_scoped(self) -> Self {
        Self { cluster: true, ..self }
    }

    fn without_delete_collection(self) -> Self {
        Self { no_collection: true, ..self }
    }

    fn with_subresources(self, subresources: &'static [Subresource]) -> Self {
        Self { subresources, ..self }
    }

    /// Sets the storage version to another version of the same group.
    fn stored_as(self, version: &'static str) -> Self {
        Self { storage: (self.gvk.0, version), ..self }
    }

    /// Stores this kind's objects under the core group's resource of the same name, as for events.k8s.io
    /// Events.
    fn stored_in_core(self) -> Self {
        Self { storage: ("", "v1"), ..self }
    }

    fn into_kind(self) -> Kind {
        let (group, version, kind) = self.gvk;
        let split_names = |text: &str| {
            text.split(',').filter(|word| !word.is_empty()).map(str::to_owned).collect::<Vec<_>>()
        };
        let verbs = VERBS.iter().filter(|verb| !self.no_collection || **verb != "deletecollection");

        Kind {
            gvk: Gvk::new(group, version, kind),
            resource: self.resource.to_owned(),
            singular: self.singular.map_or_else(|| kind.to_lowercase(), str::to_owned),
            short_names: split_names(self.short),
            categories: split_names(self.category),
            namespaced: !self.cluster,
            verbs: verbs.map(|verb| (*verb).to_owned()).collect(),
            subresources: self.subresources.to_vec(),
            storage: (self.resource.to_owned(), self.storage.0.to_owned()),
            storage_version: Gvk::new(self.storage.0, self.storage.1, kind),
            strategy: (self.strategy)(),
        }
    }
}

/// Returns every persisted kind of Kubernetes, once for each GA version.
pub fn all() -> Vec<Kind> {
    list::built_in_kind_rows().into_iter().map(BuiltInKindRow::into_kind).collect()
}

/// The virtual resources: reviews, bindings, component statuses and resource metrics.
pub const VIRTUAL: &[Virtual] = &[
    Virtual {
        gvk: ("", "v1", "Binding"),
        resource: "bindings",
        singular: "binding",
        short_names: &[],
        namespaced: true,
        verbs: &["create"],
    },
    Virtual {
        gvk: ("", "v1", "ComponentStatus"),
        resource: "componentstatuses",
        singular: "componentstatus",
        short_names: &["cs"],
        namespaced: false,
        verbs: &["get", "list"],
    },
    review_resource(
        "authentication.k8s.io",
        "SelfSubjectReview",
        "selfsubjectreviews",
        "selfsubjectreview",
    ),
    review_resource("authentication.k8s.io", "TokenReview", "tokenreviews", "tokenreview"),
    Virtual {
        namespaced: true,
        ..review_resource(
            "authorization.k8s.io",
            "LocalSubjectAccessReview",
            "localsubjectaccessreviews",
            "localsubjectaccessreview",
        )
    },
    review_resource(
        "authorization.k8s.io",
        "SelfSubjectAccessReview",
        "selfsubjectaccessreviews",
        "selfsubjectaccessreview",
    ),
    review_resource(
        "authorization.k8s.io",
        "SelfSubjectRulesReview",
        "selfsubjectrulesreviews",
        "selfsubjectrulesreview",
    ),
    review_resource(
        "authorization.k8s.io",
        "SubjectAccessReview",
        "subjectaccessreviews",
        "subjectaccessreview",
    ),
    built_in::NODE_METRICS,
    built_in::POD_METRICS,
    Virtual { gvk: (built_in::METRICS_GROUP, "v1", "NodeMetrics"), ..built_in::NODE_METRICS },
    Virtual { gvk: (built_in::METRICS_GROUP, "v1", "PodMetrics"), ..built_in::POD_METRICS },
];

const fn review_resource(
    group: &'static str,
    kind: &'static str,
    resource: &'static str,
    singular: &'static str,
) -> Virtual {
    Virtual {
        gvk: (group, "v1", kind),
        resource,
        singular,
        short_names: &[],
        namespaced: false,
        verbs: &["create"],
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::object::Value;
    use crate::object::schema::{builtin, decisions};
    use serde_json::json;

    /// Maps "group/version" to its resources, each as (resource, kind, namespaced).
    type Known = BTreeMap<String, BTreeSet<(&'static str, &'static str, bool)>>;

    macro_rules! add_all {
        ($known:expr, $namespaced:expr, $($kind:ty),* $(,)?) => {
            $(add_known_kind::<$kind, _>($known, $namespaced);)*
        };
    }

    /// Returns the kinds that k8s-openapi defines.
    fn k8s_openapi_kinds() -> Known {
        let mut known = Known::new();
        add_cluster_kinds(&mut known);
        add_namespaced_kinds(&mut known);
        known
    }

    fn add_cluster_kinds(known: &mut Known) {
        use k8s_openapi::api as k;
        use k8s_openapi::{apiextensions_apiserver as e, kube_aggregator as a};
        add_all!(
            known,
            false,
            k::admissionregistration::v1::MutatingAdmissionPolicy,
            k::admissionregistration::v1::MutatingAdmissionPolicyBinding,
            k::admissionregistration::v1::MutatingWebhookConfiguration,
            k::admissionregistration::v1::ValidatingAdmissionPolicy,
            k::admissionregistration::v1::ValidatingAdmissionPolicyBinding,
            k::admissionregistration::v1::ValidatingWebhookConfiguration,
            k::certificates::v1::CertificateSigningRequest,
            k::core::v1::Namespace,
            k::core::v1::Node,
            k::core::v1::PersistentVolume,
            k::flowcontrol::v1::FlowSchema,
            k::flowcontrol::v1::PriorityLevelConfiguration,
            k::networking::v1::IPAddress,
            k::networking::v1::IngressClass,
            k::networking::v1::ServiceCIDR,
            k::node::v1::RuntimeClass,
            k::rbac::v1::ClusterRole,
            k::rbac::v1::ClusterRoleBinding,
            k::resource::v1::DeviceClass,
            k::resource::v1::ResourceSlice,
            k::scheduling::v1::PriorityClass,
            k::storage::v1::CSIDriver,
            k::storage::v1::CSINode,
            k::storage::v1::StorageClass,
            k::storage::v1::VolumeAttachment,
            k::storage::v1::VolumeAttributesClass,
            e::pkg::apis::apiextensions::v1::CustomResourceDefinition,
            a::pkg::apis::apiregistration::v1::APIService,
        );
    }

    fn add_namespaced_kinds(known: &mut Known) {
        use k8s_openapi::api as k;
        add_all!(
            known,
            true,
            k::apps::v1::ControllerRevision,
            k::apps::v1::DaemonSet,
            k::apps::v1::Deployment,
            k::apps::v1::ReplicaSet,
            k::apps::v1::StatefulSet,
            k::autoscaling::v1::HorizontalPodAutoscaler,
            k::autoscaling::v2::HorizontalPodAutoscaler,
            k::batch::v1::CronJob,
            k::batch::v1::Job,
            k::coordination::v1::Lease,
            k::core::v1::ConfigMap,
            k::core::v1::Endpoints,
            k::core::v1::Event,
            k::core::v1::LimitRange,
            k::core::v1::PersistentVolumeClaim,
            k::core::v1::Pod,
            k::core::v1::PodTemplate,
            k::core::v1::ReplicationController,
            k::core::v1::ResourceQuota,
            k::core::v1::Secret,
            k::core::v1::Service,
            k::core::v1::ServiceAccount,
            k::discovery::v1::EndpointSlice,
            k::events::v1::Event,
            k::networking::v1::Ingress,
            k::networking::v1::NetworkPolicy,
            k::policy::v1::PodDisruptionBudget,
            k::rbac::v1::Role,
            k::rbac::v1::RoleBinding,
            k::resource::v1::ResourceClaim,
            k::resource::v1::ResourceClaimTemplate,
            k::storage::v1::CSIStorageCapacity,
        );
    }

    fn add_known_kind<K, S>(known: &mut Known, namespaced: bool)
    where
        K: k8s_openapi::Resource<Scope = S>,
        S: k8s_openapi::ResourceScope,
    {
        let entry = (K::URL_PATH_SEGMENT, K::KIND, namespaced);
        known.entry(K::API_VERSION.to_owned()).or_default().insert(entry);
    }

    #[test]
    fn every_kind_of_the_release_is_listed_once() {
        let mut listed: BTreeMap<String, BTreeSet<_>> = BTreeMap::new();
        let kinds = all();
        for kind in &kinds {
            // The kinds with a decision are newer than k8s-openapi's feature.
            if decisions::is_decided(builtin().root(&kind.gvk).unwrap().id, "") {
                continue;
            }

            let entry = (kind.resource.as_str(), kind.gvk.kind.as_str(), kind.namespaced);
            assert!(
                listed.entry(kind.gvk.api_version()).or_default().insert(entry),
                "{} twice",
                kind.gvk
            );
        }
        let known = k8s_openapi_kinds();
        assert_eq!(listed.keys().collect::<Vec<_>>(), known.keys().collect::<Vec<_>>());
        for (version, kinds) in &known {
            assert_eq!(&listed[version], kinds, "{version}");
        }
    }

    #[test]
    fn every_newer_kind_of_the_schema_is_served() {
        let served = all();
        for gvk in builtin().kinds() {
            let is_newer = decisions::is_decided(builtin().root(gvk).unwrap().id, "");
            assert!(!is_newer || served.iter().any(|kind| kind.gvk == *gvk), "{gvk}");
        }
    }

    #[test]
    fn names_match_upstream_discovery() {
        let kinds = all();
        let find = |group: &str, resource: &str| {
            let mut found = kinds.iter().filter(|kind| kind.gvk.group == group);
            found.find(|kind| kind.resource == resource).unwrap()
        };
        for (group, resource, singular, short, category) in [
            ("", "pods", "pod", "po", "all"),
            ("", "endpoints", "endpoints", "ep", ""),
            ("apps", "deployments", "deployment", "deploy", "all"),
            ("networking.k8s.io", "ingresses", "ingress", "ing", ""),
            ("policy", "poddisruptionbudgets", "poddisruptionbudget", "pdb", ""),
            ("batch", "jobs", "job", "", "all"),
        ] {
            let kind = find(group, resource);
            assert_eq!(kind.singular, singular);
            assert_eq!(kind.short_names.join(","), short);
            assert_eq!(kind.categories.join(","), category);
        }
        let namespaces = find("", "namespaces");
        assert!(!namespaces.verbs.iter().any(|verb| verb == "deletecollection"));
        let events = find("events.k8s.io", "events");
        assert_eq!(events.storage, ("events".to_owned(), String::new()));
        assert_eq!(events.storage_version, Gvk::new("", "v1", "Event"));
    }

    /// Strategies must not panic on malformed input, and must return one cell per column.
    #[test]
    fn strategies_tolerate_malformed_objects() {
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        let deep = json!({"list": [1, "a", null, {"x": {}}], "map": {"a": []}});
        for kind in all() {
            let strategy = kind.strategy.as_ref();
            for part in [json!({}), json!(null), json!([]), json!("x"), json!(-1), deep.clone()] {
                let old = json!({
                    "apiVersion": kind.gvk.api_version(), "kind": kind.gvk.kind,
                    "metadata": {"name": "a", "uid": "u"},
                    "spec": part, "status": part, "data": part, "subsets": part, "rules": part,
                    "webhooks": part, "endpoints": part, "roleRef": part, "template": part,
                });
                let object = testing::prepared_for_create(strategy, old.clone());
                testing::create_errors(strategy, &object);
                for sub in ["", "status", "finalize", "approval", "resize", "ephemeralcontainers"] {
                    let new = testing::prepared_for_update(strategy, sub, old.clone(), &object);
                    testing::update_errors(strategy, sub, &new, &object);
                }
                let (columns, cells) = (strategy.columns(), strategy.cells(&object, now));
                assert_eq!(columns.len(), cells.len(), "{}", kind.gvk);
                assert_eq!(
                    strategy.selectable_fields(&object).len(),
                    strategy.selectable_names().len(),
                    "{}",
                    kind.gvk
                );
                let mut once = object;
                strategy.default(&mut once);
                let mut twice: Value = once.clone();
                strategy.default(&mut twice);
                assert_eq!(once, twice, "{}: defaults must be idempotent", kind.gvk);
                strategy.convert(once, &kind.storage_version).unwrap();
            }
        }
    }
}
