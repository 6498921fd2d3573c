//! Each field of a view exists in the API, and reading a view is lenient and bounded.

use std::sync::LazyLock;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Error, Result, Value, json};

use super::reader::{read_text, read_within};
use super::*;
use crate::object::schema::{Type, builtin};

/// Returns a value of a schema type in which every field is set.
fn sample(schema: &Type) -> Value {
    match schema {
        Type::Bool => json!(true),
        Type::Int32 | Type::Int64 | Type::Double => json!(1),
        Type::Fields => json!({"f:data": {}, "f:stringData": {}}),
        Type::List(list) => json!([sample(&list.item)]),
        Type::Map(map) => {
            let keys = ["cpu", "memory", "storage", "tls.crt"];
            Value::from_iter(keys.map(|key| (key, sample(&map.item))))
        }
        Type::Struct(id) => {
            let fields = builtin().get(*id).fields.iter();
            fields.map(|field| (field.name.to_string(), sample(&field.ty))).collect()
        }
        _ => json!(""),
    }
}

fn built_in(name: &str) -> Value {
    sample(&Type::Struct(builtin().root_by_name(name).expect(name).id))
}

/// The API has no built-in schema for Gateway API and Traefik, so these objects follow their references.
fn custom_routes() -> [Value; 3] {
    let conditions = json!([built_in("io.k8s.apimachinery.pkg.apis.meta.v1.Condition")]);
    let reference = json!({"group": "", "kind": "", "namespace": "", "name": ""});

    let gateway = json!({"spec": {"gatewayClassName": ""}, "status": {"conditions": conditions,
        "addresses": [{"value": ""}], "listeners": [{"conditions": conditions}]}});
    let http_route = json!({"status": {"parents": [{"conditions": conditions}]},
        "spec": {"hostnames": [""], "parentRefs": [reference], "rules": [{"backendRefs": [reference]}]}});
    [gateway, http_route, json!({"spec": {"routes": [{"match": ""}]}})]
}

/// Kinds share these views, and so each field needs to exist in only one of these types.
static SHARED: LazyLock<[(&str, Value); 6]> = LazyLock::new(|| {
    [
        ("Condition", built_in("core.v1.Node")["status"]["conditions"][0].take()),
        ("Condition", built_in("apps.v1.Deployment")["status"]["conditions"][0].take()),
        (
            "RollingUpdate",
            built_in("apps.v1.StatefulSet")["spec"]["updateStrategy"]["rollingUpdate"].take(),
        ),
        ("ProbeTarget", probe()["httpGet"].take()),
        ("ProbeTarget", probe()["grpc"].take()),
        ("Reference", container()["env"][0]["valueFrom"]["secretKeyRef"].take()),
    ]
});

fn container() -> Value {
    built_in("core.v1.Pod")["spec"]["containers"][0].take()
}

fn probe() -> Value {
    container()["livenessProbe"].take()
}

/// Visits every field of a view, and panics unless one of the samples has it with the same type.
struct Checker<'a> {
    path: String,
    samples: Vec<&'a Value>,
}

impl<'a> Checker<'a> {
    fn expect(&self, is_right_type: fn(&Value) -> bool) {
        let is_known = self.samples.iter().copied().any(is_right_type);
        assert!(is_known, "the API has no field {} of this type", self.path);
    }

    fn step(&self, name: &str, inner: impl Fn(&'a Value) -> Option<&'a Value>) -> Self {
        let samples = self.samples.iter().copied().filter_map(inner).collect();
        Self { path: format!("{}/{name}", self.path), samples }
    }
}

impl<'de> IntoDeserializer<'de, Error> for Checker<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// It has only the types that the reader supports.
impl<'de> Deserializer<'de> for Checker<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.expect(|sample| !sample.is_null());
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.expect(Value::is_boolean);
        visitor.visit_bool(true)
    }

    fn deserialize_u16<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_i64(visitor)
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.expect(Value::is_number);
        visitor.visit_i64(1)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.expect(Value::is_string);
        visitor.visit_str("")
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let element = self.step("0", |list| list.get(0));
        visitor.visit_seq(SeqDeserializer::new([element].into_iter()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_struct("", &["cpu"], visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.expect(Value::is_object);
        let shared = SHARED.iter().filter(|(view, _)| *view == name);
        self.samples.extend(shared.map(|(_, sample)| sample));

        let fields = fields.iter().map(|name| (*name, self.step(name, |object| object.get(*name))));
        visitor.visit_map(MapDeserializer::new(fields))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 u8 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct enum identifier ignored_any
    }
}

fn check_against<V: DeserializeOwned>(samples: &[Value]) {
    let path = std::any::type_name::<V>().to_owned();
    V::deserialize(Checker { path, samples: samples.iter().collect() }).unwrap();
}

fn check<V: DeserializeOwned>(kinds: &[&str]) {
    check_against::<V>(&Vec::from_iter(kinds.iter().copied().map(built_in)));
}

#[test]
fn each_field_of_a_view_exists_in_the_schema_of_its_kind() {
    check::<access::BindingView>(&["rbac.v1.RoleBinding"]);
    check::<access::QuotaView>(&["core.v1.ResourceQuota"]);
    check::<access::RoleView>(&["rbac.v1.Role"]);
    check::<access::WebhooksView>(&["admissionregistration.v1.MutatingWebhookConfiguration"]);
    check::<common::AnnotatedView>(&["core.v1.Pod"]);
    check::<configuration::SecretView>(&["core.v1.Secret"]);
    check::<configuration::SourceView>(&["core.v1.ConfigMap"]);
    check::<events::Event>(&["core.v1.Event"]);
    check::<network::EndpointSlice>(&["discovery.v1.EndpointSlice"]);
    check::<network::PolicyView>(&["networking.v1.NetworkPolicy"]);
    check::<network::Service>(&["core.v1.Service"]);
    check::<nodes::Node>(&["core.v1.Node"]);
    check::<pods::Pod>(&["core.v1.Pod"]);
    check::<routes::IngressClassView>(&["networking.v1.IngressClass"]);
    check::<storage::PvcView>(&["core.v1.PersistentVolumeClaim"]);
    check::<storage::StorageClassView>(&["storage.v1.StorageClass"]);
    check::<storage::VolumeView>(&["core.v1.PersistentVolume"]);
    check::<workloads::AutoscalerView>(&["autoscaling.v2.HorizontalPodAutoscaler"]);
    check::<workloads::DisruptionBudgetView>(&["policy.v1.PodDisruptionBudget"]);

    let replicated = ["apps.v1.Deployment", "apps.v1.StatefulSet", "apps.v1.DaemonSet"];
    let kinds = [&replicated[..], &["batch.v1.Job", "batch.v1.CronJob"]].concat();
    check::<workloads::Workload>(&kinds);

    assert!(built_in("apps.v1.ControllerRevision").get("data").is_some());
    let revisions = kinds.iter().map(|kind| json!({"revision": 1, "data": built_in(kind)}));
    check_against::<workloads::RevisionView>(&Vec::from_iter(revisions));

    let mut routes = vec![built_in("networking.v1.Ingress")];
    routes.extend(custom_routes());
    check_against::<routes::RouteView>(&routes);
}

#[test]
#[should_panic(expected = "/spec/controller of this type")]
fn a_field_that_the_schema_lacks_is_noticed() {
    check::<routes::IngressClassView>(&["core.v1.Service"]);
}

#[test]
fn null_is_absent_and_an_odd_field_does_not_hide_the_others() {
    let route = json!({"metadata": {"generation": "x"}, "status": [], "spec": {
        "tls": {"secretName": "a"}, "defaultBackend": null, "rules": 1, "gatewayClassName": {},
        "hostnames": [null, "a\"b"], "parentRefs": [{"name": "web", "namespace": null, "kind": 1}]}});
    let spec = read_text::<routes::RouteView>(format!("{route:#}").as_bytes()).spec;

    assert!(spec.tls.is_empty() && spec.rules.is_empty() && spec.default_backend.is_none());
    assert_eq!(spec.hostnames, ["", "a\"b"]);
    assert_eq!(spec.parent_refs[0].name, "web");
    assert_eq!(spec.parent_refs[0].namespace, None);

    let event: events::Event = read_text(br#"{"lastTimestamp": "yesterday", "reason": "Failed"}"#);
    assert!(event.last_timestamp.is_none() && event.reason == "Failed");
}

#[test]
fn a_null_cell_keeps_its_place_in_a_row() {
    let cells = json!(["web", null, 1.5, u64::MAX]);
    assert_eq!(json!(read::<Vec<Value>>(&cells)), cells);
    assert_eq!(read::<Vec<Option<u64>>>(&cells), [Some(0), None, Some(0), Some(u64::MAX)]);
}

#[test]
fn a_short_list_has_no_spare_room() {
    let pod: pods::Pod = read(&json!({"spec": {"containers": [{"name": "web"}]}}));
    assert_eq!(pod.spec.containers.capacity(), 1);
}

#[test]
fn the_limit_covers_what_many_tiny_elements_take() {
    for count in [1, 5, 1025] {
        let pod = json!({"spec": {"containers": vec![json!({"startupProbe": {}}); count]}});
        let json = pod.to_string().into_bytes();

        let containers = read_text::<pods::PodBody>(&json).spec.containers;
        let taken = size_of::<pods::PodBody>()
            + containers.capacity() * size_of::<pods::ContainerSpec>()
            + count * size_of::<pods::Probe>();
        assert!(read_within::<pods::PodBody>(&json, taken).is_none(), "{count}");
        assert!(read_within::<pods::PodBody>(&json, 3 * taken).is_some(), "{count}");
    }

    let labels = Value::from_iter((0..1000).map(|number| (number.to_string(), ""))).to_string();
    let half_full_nodes = 1000 * 2 * size_of::<[String; 2]>();
    assert!(read_within::<common::Strings>(labels.as_bytes(), half_full_nodes).is_none());
}
