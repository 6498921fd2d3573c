//! Creates the objects that every cluster starts with: namespaces, default roles and bindings, priority
//! classes, the flow control objects, the ServiceCIDR, the DNS Service, and the CAs that
//! extension API servers trust.
//!
//! The objects are written through a [`Client`], so they pass defaulting, validation and admission.
//! Bootstrapping runs at every start and is idempotent: it creates missing objects, adds missing rules to
//! default roles, and skips objects annotated with `autoupdate: "false"`.

pub(crate) mod flow_control;
#[cfg(test)]
mod node_rights;
mod table;

use std::collections::HashMap;

use futures::{StreamExt, TryStreamExt, stream};
use jiff::tz::TimeZone;
use serde_json::json;

pub(crate) use self::table::{rbac_objects, rules_of_default};
use crate::api::authz::rbac::rule::{missing, rules_of};
use crate::api::flow_control::{GROUP as FLOW_CONTROL, defaults};
use crate::api::network_settings::SECONDARY_SERVICE_CIDR;
use crate::client::{Client, DeleteOptions, ListOptions, PatchKind, Target, User, WriteOptions};
use crate::object::schema::decode::yaml_documents;
use crate::object::status::Result;
use crate::object::well_known::{SYSTEM_NAMESPACE, label};
use crate::object::{Gvr, Status, Value, meta, time_zone};

const OBJECTS: &str = include_str!("../../../embedded/bootstrap/objects.yaml");
/// The maximum number of objects written concurrently. Concurrent writes are committed in batches.
const CONCURRENT_WRITES_MAX: usize = 32;
/// How often a conflicting write of one object is attempted before startup fails.
const ATTEMPTS_MAX: usize = 5;
/// The key in the node configuration that holds the cluster DNS address.
const DNS_ADDRESS: &str = "clusterDNS";
const SECONDARY_DNS_ADDRESS: &str = "secondaryClusterDNS";
/// The status codes for an invalid object and for an exceeded quota.
const REJECTED_CODES: [u16; 2] = [422, 403];
/// The manager name in managedFields.
const FIELD_MANAGER: &str = "kube-apiserver";

/// Returns the user that the API server's own writes run as.
pub(crate) fn apiserver_user() -> User {
    User {
        name: "system:apiserver".to_owned(),
        groups: vec![crate::api::authn::MASTERS.to_owned()],
        ..User::default()
    }
}

/// The cluster settings that the bootstrap objects depend on.
#[derive(Clone, Debug)]
pub struct Options {
    /// The service CIDR, such as "10.43.0.0/16", or one for each IP family, separated by a comma.
    pub service_cidr: String,
    /// The cluster's CA, in PEM.
    pub ca_pem: String,
    /// The front proxies' CA, in PEM.
    pub front_proxy_ca_pem: String,
    /// The name and data of the ConfigMap that holds the node configuration.
    pub node_config: (&'static str, Value),
}

/// The kind and resource of each type of bootstrap object.
const KINDS: [(&str, &str); 11] = [
    ("Namespace", "namespaces"),
    ("PriorityClass", "priorityclasses"),
    ("PriorityLevelConfiguration", "prioritylevelconfigurations"),
    ("FlowSchema", "flowschemas"),
    ("ClusterRole", "clusterroles"),
    ("Role", "roles"),
    ("ClusterRoleBinding", "clusterrolebindings"),
    ("RoleBinding", "rolebindings"),
    ("ServiceCIDR", "servicecidrs"),
    ("ConfigMap", "configmaps"),
    ("Service", "services"),
];

/// Returns all bootstrap objects, namespaces first.
pub fn objects(options: &Options) -> Result<Vec<Value>> {
    let mut objects = yaml_documents(OBJECTS.as_bytes()).map_err(Status::internal)?;
    record_time_zone(&mut objects, &TimeZone::system());
    objects.extend(defaults::schemas().into_iter().chain(defaults::levels()));
    objects.extend(rbac_objects().map_err(Status::internal)?);
    objects.push(json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "ServiceCIDR",
        "metadata": {"name": "kubernetes"},
        "spec": {"cidrs": Vec::from_iter(options.service_cidr.split(',').map(str::trim))},
    }));

    let list = |names: &[&str]| json!(names).to_string();
    objects.push(json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "extension-apiserver-authentication", "namespace": "kube-system"},
        "data": {
            "client-ca-file": options.ca_pem,
            "requestheader-allowed-names": list(&["front-proxy-client"]),
            "requestheader-client-ca-file": options.front_proxy_ca_pem,
            "requestheader-extra-headers-prefix": list(&["X-Remote-Extra-"]),
            "requestheader-group-headers": list(&["X-Remote-Group"]),
            "requestheader-username-headers": list(&["X-Remote-User"]),
        },
    }));

    let (name, data) = &options.node_config;
    objects.push(json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": "kube-system"},
        "data": data,
    }));

    // With `--disable coredns`, the replacement brings its own Service.
    if meta::text(data, &["builtInDNS"]) != "false" {
        objects.push(dns_service(data));
    }

    Ok(objects)
}

/// Makes this host's time zone that of a new cluster. An existing cluster keeps its own, because
/// bootstrapping never changes a Namespace that exists.
fn record_time_zone(objects: &mut [Value], host_zone: &TimeZone) {
    let Some(name) = time_zone::portable_name(host_zone) else { return };

    for object in objects {
        if object["kind"] == "Namespace" && meta::name(object) == SYSTEM_NAMESPACE {
            meta::set(object, &["metadata", "annotations", time_zone::ANNOTATION], name);
        }
    }
}

/// Builds the `kube-dns` Service, with kubeadm's labels, which Helm charts use to find the cluster DNS.
/// It has no selector, because each node serves DNS on the ClusterIP itself.
fn dns_service(settings: &Value) -> Value {
    let address = meta::text(settings, &[DNS_ADDRESS]);
    let port = |name: &str, protocol: &str| json!({"name": name, "port": 53, "protocol": protocol});

    let mut service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "kube-dns", "namespace": "kube-system",
            "labels": {"k8s-app": "kube-dns", label::SERVICE_DISPLAY_NAME: "CoreDNS"}},
        "spec": {"clusterIP": address, "ports": [port("dns", "UDP"), port("dns-tcp", "TCP")]},
    });

    if let Some(secondary) = settings.get(SECONDARY_DNS_ADDRESS) {
        service["spec"]["clusterIPs"] = json!([address, secondary]);
        service["spec"]["ipFamilyPolicy"] = "RequireDualStack".into();
    }
    service
}

/// Returns the creation order: namespaces come first, and a Service needs its ServiceCIDR. Priority levels
/// follow their FlowSchemas, because they take seats from `catch-all`, which serves everybody until then.
fn creation_order(object: &Value) -> usize {
    match object["kind"].as_str() {
        Some("Namespace") => 0,
        Some("Service" | "PriorityLevelConfiguration") => 2,
        _ => 1,
    }
}

/// Creates missing objects and reconciles existing ones. `client` must act as [`apiserver_user`].
pub async fn run(client: &dyn Client, options: &Options) -> Result<()> {
    let mut batches: [Vec<Value>; 3] = Default::default();
    for object in objects(options)? {
        batches[creation_order(&object)].push(object);
    }

    for batch in batches {
        let existing = list_existing_objects(client, &batch).await?;
        stream::iter(batch.into_iter().map(Ok::<_, Status>))
            .try_for_each_concurrent(CONCURRENT_WRITES_MAX, |object| {
                let old = existing.get(&ObjectKey::of(&object)).cloned();
                async move { create_or_reconcile(client, object, old).await }
            })
            .await?;
    }
    Ok(())
}

/// Identifies a bootstrap object.
#[derive(PartialEq, Eq, Hash)]
struct ObjectKey {
    kind: String,
    namespace: String,
    name: String,
}

impl ObjectKey {
    fn of(object: &Value) -> Self {
        Self {
            kind: meta::text(object, &["kind"]).to_owned(),
            namespace: meta::namespace(object).to_owned(),
            name: meta::name(object).to_owned(),
        }
    }
}

fn gvr_of_object(object: &Value) -> Result<Gvr> {
    let gvk = meta::gvk(object).ok_or_else(|| Status::internal("an object without a kind"))?;
    let (_, resource) = KINDS
        .into_iter()
        .find(|(kind, _)| *kind == gvk.kind)
        .ok_or_else(|| Status::internal(format!("{} is not bootstrapped", gvk.kind)))?;
    Ok(Gvr::new(gvk.group, gvk.version, resource))
}

/// Lists the existing objects of the resources in `batch`.
async fn list_existing_objects(
    client: &dyn Client,
    batch: &[Value],
) -> Result<HashMap<ObjectKey, Value>> {
    let mut resources: Vec<(Gvr, String)> = Vec::new();
    for object in batch {
        // A cluster may have many objects of these kinds, so list only the bootstrap object's namespace.
        let namespace = match object["kind"].as_str() {
            Some("ConfigMap" | "Service") => meta::namespace(object).to_owned(),
            _ => String::new(),
        };
        let resource = (gvr_of_object(object)?, namespace);
        if !resources.contains(&resource) {
            resources.push(resource);
        }
    }

    let lists = stream::iter(resources).map(|(gvr, namespace)| async move {
        let target = Target::all(&gvr, &namespace);
        client.list(&target, &ListOptions::default()).await
    });
    let lists: Vec<_> = lists.buffered(CONCURRENT_WRITES_MAX).try_collect().await?;

    let mut existing = HashMap::new();
    for item in lists.iter().flat_map(|list| &list.items) {
        let object: Value = serde_json::from_slice(item).map_err(Status::internal)?;
        existing.insert(ObjectKey::of(&object), object);
    }
    Ok(existing)
}

fn write_options() -> WriteOptions {
    WriteOptions { field_manager: FIELD_MANAGER.to_owned(), ..WriteOptions::default() }
}

/// Creates an object, or reconciles the existing one.
async fn create_or_reconcile(
    client: &dyn Client,
    wanted: Value,
    mut old: Option<Value>,
) -> Result<()> {
    let gvr = gvr_of_object(&wanted)?;
    let namespace = meta::namespace(&wanted);
    let name = meta::name(&wanted);
    let target = Target::object(&gvr, namespace, name);

    for _ in 0..ATTEMPTS_MAX {
        let result = match &old {
            None => {
                let collection = Target::all(&gvr, namespace);
                client.create(&collection, wanted.clone(), &write_options()).await
            }
            Some(old) => match plan_reconcile(&wanted, old) {
                ReconcileAction::Nothing => {
                    return mark_service_cidr_ready(client, &target, old).await;
                }
                ReconcileAction::Replace(object) => {
                    client.update(&target, object, &write_options()).await
                }
                ReconcileAction::Recreate => {
                    let delete = DeleteOptions {
                        uid: Some(meta::uid(old).to_owned()),
                        ..DeleteOptions::default()
                    };
                    // NotFound makes the next attempt create the object.
                    match client.delete(&target, &delete).await {
                        Ok(_) => Err(Status::not_found(&gvr, name)),
                        Err(status) => Err(status),
                    }
                }
            },
        };

        match result {
            Ok(object) => return mark_service_cidr_ready(client, &target, &object).await,
            Err(status) if status.is_already_exists() || status.is_conflict() => {
                old = Some(client.get(&target).await?);
            }
            Err(status) if status.is_not_found() && old.is_some() => old = None,
            // Another Service has the ClusterIP, or a quota is exhausted. The cluster must still start,
            // so that the operator can fix it.
            Err(status) if gvr.resource == "services" && REJECTED_CODES.contains(&status.code) => {
                tracing::warn!(
                    namespace, name, error = %status, "failed to write the cluster DNS Service; fix the cause and restart the server"
                );
                return Ok(());
            }
            // A webhook may reject it. The cluster works without the object, and a controller retries.
            Err(status) if gvr.group == FLOW_CONTROL => {
                tracing::warn!(name, error = %status, "failed to write a flow control object");
                return Ok(());
            }
            Err(status) => return Err(status),
        }
    }

    Err(Status::internal(format!(
        "failed to bootstrap {} {name}: too many conflicts",
        gvr.resource
    )))
}

/// Sets the Ready condition of the default ServiceCIDR, as upstream's controller does.
async fn mark_service_cidr_ready(
    client: &dyn Client,
    target: &Target,
    object: &Value,
) -> Result<()> {
    if target.gvr.resource != "servicecidrs" {
        return Ok(());
    }

    let conditions = meta::at(object, &["status", "conditions"]).and_then(Value::as_array);
    if conditions.is_some_and(|list| list.iter().any(|one| one["type"] == "Ready")) {
        return Ok(());
    }

    let created = meta::text(object, &["metadata", "creationTimestamp"]);
    let ready = json!({"type": "Ready", "status": "True", "reason": "",
        "message": "Kubernetes Service CIDR is ready", "lastTransitionTime": created});
    let patch = json!({"status": {"conditions": [ready]}});
    client.patch(&target.clone().sub("status"), PatchKind::Merge, patch, &write_options()).await?;
    Ok(())
}

/// How to reconcile an existing object.
#[derive(Debug, PartialEq)]
enum ReconcileAction {
    Nothing,
    Replace(Value),
    Recreate,
}

fn plan_reconcile(wanted: &Value, old: &Value) -> ReconcileAction {
    let mut new = old.clone();
    match wanted["kind"].as_str().unwrap_or("") {
        "ClusterRole" | "Role" => {
            if is_opted_out(old) {
                return ReconcileAction::Nothing;
            }
            reconcile_role(wanted, &mut new);
        }
        "ClusterRoleBinding" | "RoleBinding" => {
            if is_opted_out(old) {
                return ReconcileAction::Nothing;
            }
            // A binding's `roleRef` is immutable.
            if referenced_role(wanted) != referenced_role(old) {
                return ReconcileAction::Recreate;
            }
            append_missing_items(wanted, &mut new, &["subjects"]);
        }
        "FlowSchema" | "PriorityLevelConfiguration" => {
            let restored = flow_control::restored(wanted, old);
            return restored.map_or(ReconcileAction::Nothing, ReconcileAction::Replace);
        }
        "ConfigMap" => {
            meta::set(&mut new, &["data"], with_second_family_kept(&wanted["data"], &old["data"]))
        }
        "ServiceCIDR" if lacks_second_family(wanted, old, "cidrs") => {
            append_missing_items(wanted, &mut new, &["spec", "cidrs"]);
        }
        "Service" if lacks_second_family(wanted, old, "clusterIPs") => {
            append_missing_items(wanted, &mut new, &["spec", "clusterIPs"]);
            new["spec"]["ipFamilyPolicy"] = wanted["spec"]["ipFamilyPolicy"].clone();
        }
        _ => return ReconcileAction::Nothing,
    }

    for field in ["labels", "annotations"] {
        let path = ["metadata", field];
        for (key, value) in meta::at(wanted, &path).and_then(Value::as_object).into_iter().flatten()
        {
            let full = ["metadata", field, key];
            if meta::at(&new, &full).is_none() {
                meta::set(&mut new, &full, value.clone());
            }
        }
    }

    if new == *old { ReconcileAction::Nothing } else { ReconcileAction::Replace(new) }
}

/// Returns the wanted data of a ConfigMap. A leader that has not been restarted with the second family yet
/// must not remove the settings that another master has recorded for it.
fn with_second_family_kept(wanted: &Value, old: &Value) -> Value {
    let mut data = wanted.clone();
    if old.get(SECONDARY_SERVICE_CIDR).is_none() {
        return data;
    }

    for (key, value) in old.as_object().into_iter().flatten() {
        if wanted.get(key).is_none() && (key.starts_with("secondary") || key == "masqueradeIPv6") {
            meta::set(&mut data, &[key.as_str()], value.clone());
        }
    }
    data
}

/// Whether a list in the stored spec has only the first of the two wanted values.
fn lacks_second_family(wanted: &Value, old: &Value, field: &str) -> bool {
    let lists = [old, wanted].map(|object| object["spec"][field].as_array().map(Vec::as_slice));
    matches!(lists, [Some([only]), Some([first, _])] if only == first)
}

/// Returns the kind and the name of a binding's role.
fn referenced_role(binding: &Value) -> [&str; 2] {
    ["kind", "name"].map(|field| meta::text(binding, &["roleRef", field]))
}

/// Returns whether the object has opted out of reconciliation.
fn is_opted_out(old: &Value) -> bool {
    meta::text(old, &["metadata", "annotations", table::AUTOUPDATE]) == "false"
}

fn reconcile_role(wanted: &Value, new: &mut Value) {
    if wanted.get("aggregationRule").is_some() {
        // The rules of an aggregated ClusterRole belong to the aggregation controller, so reconcile only
        // its selectors.
        append_missing_items(wanted, new, &["aggregationRule", "clusterRoleSelectors"]);
        return;
    }

    let mut rules = rules_of(new);
    let missing_rules = missing(&rules, &rules_of(wanted));
    if !missing_rules.is_empty() {
        rules.extend(missing_rules);
        new["rules"] = json!(rules);
    }
}

/// Release 0.2.0 let all nodes read the routes and Middlewares that only the serving nodes of the ingress
/// need. This takes those rules out of the nodes' role, because [`run`] only ever adds rules.
pub(crate) async fn withdraw_node_rights(client: &dyn Client) -> Result<()> {
    let roles = Gvr::new("rbac.authorization.k8s.io", "v1", "clusterroles");
    let target = Target::object(&roles, "", "clusterd:node-networking");
    let mut role = client.get(&target).await?;

    let mut rules = rules_of(&role);
    let count = rules.len();
    rules.retain(|rule| {
        rule.api_groups != ["gateway.networking.k8s.io"] && rule.api_groups != ["traefik.io"]
    });

    if rules.len() < count && !is_opted_out(&role) {
        role["rules"] = json!(rules);
        client.update(&target, role, &write_options()).await?;
    }
    Ok(())
}

/// Appends the items of `wanted` that are missing from the list at `path`.
fn append_missing_items(wanted: &Value, new: &mut Value, path: &[&str]) {
    let list = |object: &Value| -> Vec<Value> {
        meta::at(object, path).and_then(Value::as_array).cloned().unwrap_or_default()
    };
    let mut all = list(new);
    let before = all.len();
    for item in list(wanted) {
        if !all.contains(&item) {
            all.push(item);
        }
    }

    if all.len() > before {
        meta::set(new, path, all);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::FakeServer;
    use crate::stdx::clock::SystemClock;

    fn test_options() -> Options {
        Options {
            service_cidr: "10.43.0.0/16".to_owned(),
            ca_pem: "CA".to_owned(),
            front_proxy_ca_pem: "FRONT".to_owned(),
            node_config: ("node-config", json!({DNS_ADDRESS: "10.43.0.10"})),
        }
    }

    #[test]
    fn only_a_new_cluster_takes_the_time_zone_of_its_master() {
        let existing = json!({"kind": "Namespace", "metadata": {"name": "kube-system"}});
        let mut wanted = [existing.clone()];
        record_time_zone(&mut wanted, &time_zone::lookup("Asia/Tokyo").unwrap());

        assert_eq!(wanted[0]["metadata"]["annotations"][time_zone::ANNOTATION], "Asia/Tokyo");
        assert_eq!(plan_reconcile(&wanted[0], &existing), ReconcileAction::Nothing);
    }

    #[test]
    fn every_object_has_a_known_resource_and_a_unique_name() {
        let objects = objects(&test_options()).unwrap();
        let mut seen = std::collections::HashSet::new();
        for object in &objects {
            gvr_of_object(object).unwrap();
            assert!(seen.insert(ObjectKey::of(object)), "{object}");
        }
        let names: Vec<&str> =
            objects.iter().filter(|object| object["kind"] == "Namespace").map(meta::name).collect();
        assert_eq!(names, ["kube-system", "kube-public", "kube-node-lease", "default"]);
    }

    #[tokio::test]
    async fn dns_service_follows_the_service_cidr_and_its_rejection_is_not_fatal() {
        let server = FakeServer::new(SystemClock::shared());
        let client = server.client();
        server.set_gate(|request, _| {
            let is_service = request.target.gvr.resource == "services";
            is_service.then(|| Status::invalid("", "Service", "kube-dns", &[]))
        });
        run(&*client, &test_options()).await.unwrap();
        let log = server.take_log();
        let first = |resource: &str| log.iter().position(|one| one.target.gvr.resource == resource);
        assert!(first("servicecidrs").unwrap() < first("services").unwrap());
        server.clear_gate();
        run(&*client, &test_options()).await.unwrap();
        let services = server.all(&Gvr::new("", "v1", "services"));
        assert_eq!(meta::name(&services[0]), "kube-dns");
        assert_eq!(services[0]["spec"]["clusterIP"], "10.43.0.10");
    }

    #[test]
    fn default_roles_only_gain_rules_unless_opted_out() {
        let rule =
            |verbs: Value| json!([{"apiGroups": [""], "resources": ["pods"], "verbs": verbs}]);
        let role = |rules: Value, auto: &str| {
            json!({"kind": "ClusterRole", "rules": rules, "metadata":
                {"name": "r", "annotations": {table::AUTOUPDATE: auto}}})
        };
        let wanted = role(rule(json!(["get", "list"])), "true");
        let wide = role(rule(json!(["get", "list", "delete"])), "true");
        assert_eq!(plan_reconcile(&wanted, &wide), ReconcileAction::Nothing);
        let narrow = role(rule(json!(["get"])), "true");
        let ReconcileAction::Replace(new) = plan_reconcile(&wanted, &narrow) else {
            panic!("expected an update")
        };
        assert_eq!(new["rules"][1]["verbs"], json!(["list"]));
        let opted_out = role(rule(json!(["get"])), "false");
        assert_eq!(plan_reconcile(&wanted, &opted_out), ReconcileAction::Nothing);
    }

    #[test]
    fn default_bindings_regain_subjects_and_are_recreated_for_another_role() {
        let binding = |role: &str, subjects: Value| {
            json!({"kind": "ClusterRoleBinding", "metadata": {"name": "b"},
                "roleRef": {"kind": "ClusterRole", "name": role}, "subjects": subjects})
        };
        let ours = json!({"kind": "Group", "name": "ours"});
        let theirs = json!({"kind": "User", "name": "theirs"});
        let wanted = binding("r", json!([ours]));
        let ReconcileAction::Replace(new) = plan_reconcile(&wanted, &binding("r", json!([theirs])))
        else {
            panic!("expected an update")
        };
        assert_eq!(new["subjects"], json!([theirs, ours]));
        assert_eq!(
            plan_reconcile(&wanted, &binding("other", json!([ours]))),
            ReconcileAction::Recreate
        );
    }

    #[test]
    fn the_default_range_and_the_dns_service_gain_a_family_and_never_lose_it() {
        let settings = json!({DNS_ADDRESS: "10.43.0.10", SECONDARY_DNS_ADDRESS: "fd00:43::a",
            SECONDARY_SERVICE_CIDR: "fd00:43::/112"});
        assert_eq!(with_second_family_kept(&test_options().node_config.1, &settings), settings);

        let dual = Options {
            service_cidr: "10.43.0.0/16,fd00:43::/112".to_owned(),
            node_config: ("node-config", settings),
            ..test_options()
        };

        for (kind, field) in [("ServiceCIDR", "cidrs"), ("Service", "clusterIPs")] {
            let [mut single, dual] = [&test_options(), &dual].map(|options| {
                objects(options).unwrap().into_iter().find(|it| it["kind"] == kind).unwrap()
            });
            single["spec"][field] = json!([dual["spec"][field][0]]);

            assert_eq!(plan_reconcile(&single, &dual), ReconcileAction::Nothing);
            assert_eq!(plan_reconcile(&dual, &dual), ReconcileAction::Nothing);
            assert_eq!(plan_reconcile(&dual, &single), ReconcileAction::Replace(dual.clone()));
        }
    }
}
