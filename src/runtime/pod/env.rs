//! Resolves a container's environment variables and expands `$(VAR)` references.
//!
//! These are pure functions of a [`Snapshot`], which makes the precedence of sources and the error
//! messages easy to test.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::env_files::EnvFiles;
use super::expansion::{Expansion, TooLarge};
use super::model::{PodContainer, PodModel};
use super::resources;
use crate::object::quantity::Quantity;
use crate::reconcile::Object;
use crate::stdx::net::ip::join_host_port;

/// A variable or a downward API field cannot be resolved. Most messages are upstream's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnvError {
    #[error("configmap {0:?} not found")]
    ConfigMapNotFound(String),
    #[error("secret {0:?} not found")]
    SecretNotFound(String),
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    KeyNotFound { kind: &'static str, namespace: String, name: String, key: String },
    #[error("key {key:?} is missing or empty in the env file {path:?} in volume {volume:?}")]
    FileKeyNotFound { volume: String, path: String, key: String },
    #[error("container {0} not found")]
    ContainerNotFound(String),
    #[error("the valueFrom source of an environment variable is not supported by this node")]
    UnsupportedSource,
    #[error("unsupported fieldPath: {0}")]
    UnsupportedFieldPath(String),
    #[error("unsupported container resource : {0}")]
    UnsupportedResource(String),
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
}

/// The node values that the downward API exposes.
#[derive(Clone, Debug, Default)]
pub struct DownwardNodeInfo {
    /// The node's name.
    pub name: String,
    /// The node's IP. A dual-stack node has two, separated by a comma as in `status.hostIPs`.
    pub ip: String,
    /// Allocatable resources, by name.
    pub allocatable: BTreeMap<String, Quantity>,
}

/// The cluster state that environment variables and volume contents are resolved from.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// The existing ConfigMaps that the pod refers to.
    pub config_maps: BTreeMap<String, Arc<core::ConfigMap>>,
    /// The existing Secrets that the pod refers to.
    pub secrets: BTreeMap<String, Arc<core::Secret>>,
    /// The Services from which variables such as `NAME_SERVICE_HOST` are generated.
    pub services: Vec<Arc<core::Service>>,
    /// The node's downward API values.
    pub node: DownwardNodeInfo,
    /// The pod's IPs.
    pub addresses: Vec<IpAddr>,
}

/// Returns a container's environment variables, sorted by name.
pub(crate) fn resolve_environment(
    model: &PodModel,
    unit: &PodContainer,
    snapshot: &Snapshot,
    files: &EnvFiles,
) -> Result<BTreeMap<String, String>, EnvError> {
    let mut budget = Expansion::new("the environment");
    let services = service_variables(model, snapshot, &mut budget)?;

    let mut variables: BTreeMap<String, String> = BTreeMap::new();
    for source in unit.spec.env_from.iter().flatten() {
        add_env_from_source(source, snapshot, &mut variables, &mut budget)?;
    }

    for variable in unit.spec.env.iter().flatten() {
        let literal = variable.value.as_deref().unwrap_or("");
        let value = match &variable.value_from {
            Some(from) if literal.is_empty() => {
                let Some(value) = resolve_value_from(model, unit, from, snapshot, files)? else {
                    continue;
                };
                budget.add_string(value.len())?;
                value
            }
            _ => budget.expand(literal, |name| {
                variables.get(name).or_else(|| services.get(name)).map(String::as_str)
            })?,
        };
        variables.insert(variable.name.clone(), value);
    }

    for (name, value) in services {
        variables.entry(name).or_insert(value);
    }
    Ok(variables)
}

fn add_env_from_source(
    source: &core::EnvFromSource,
    snapshot: &Snapshot,
    variables: &mut BTreeMap<String, String>,
    budget: &mut Expansion,
) -> Result<(), EnvError> {
    let prefix = source.prefix.as_deref().unwrap_or("");

    if let Some(reference) = &source.config_map_ref {
        let Some(map) = snapshot.config_maps.get(&reference.name) else {
            return match reference.optional {
                Some(true) => Ok(()),
                _ => Err(EnvError::ConfigMapNotFound(reference.name.clone())),
            };
        };
        for (key, value) in map.data.iter().flatten() {
            budget.add_string(prefix.len() + key.len() + value.len())?;
            variables.insert(format!("{prefix}{key}"), value.clone());
        }
    }

    if let Some(reference) = &source.secret_ref {
        let Some(secret) = snapshot.secrets.get(&reference.name) else {
            return match reference.optional {
                Some(true) => Ok(()),
                _ => Err(EnvError::SecretNotFound(reference.name.clone())),
            };
        };
        for (key, value) in secret.data.iter().flatten() {
            budget.add_string(prefix.len() + key.len() + value.0.len())?;
            let value = String::from_utf8_lossy(&value.0).into_owned();
            variables.insert(format!("{prefix}{key}"), value);
        }
    }

    Ok(())
}

/// Resolves a `valueFrom`; returns `None` if an optional source is missing.
fn resolve_value_from(
    model: &PodModel,
    unit: &PodContainer,
    from: &core::EnvVarSource,
    snapshot: &Snapshot,
    files: &EnvFiles,
) -> Result<Option<String>, EnvError> {
    if let Some(field) = &from.field_ref {
        return resolve_pod_field(model, &field.field_path, snapshot).map(Some);
    }
    if let Some(field) = &from.resource_field_ref {
        return resolve_resource_field(model, unit, field, &snapshot.node).map(Some);
    }

    let namespace = model.pod.namespace();
    let (value, optional) = if let Some(selector) = &from.config_map_key_ref {
        (config_map_value(selector, namespace, snapshot), selector.optional)
    } else if let Some(selector) = &from.secret_key_ref {
        (secret_value(selector, namespace, snapshot), selector.optional)
    } else if let Some(selector) = &from.file_key_ref {
        (file_value(selector, files), selector.optional)
    } else {
        return Err(EnvError::UnsupportedSource);
    };

    match value {
        Err(_) if optional == Some(true) => Ok(None),
        value => value.map(Some),
    }
}

fn config_map_value(
    selector: &core::ConfigMapKeySelector,
    namespace: &str,
    snapshot: &Snapshot,
) -> Result<String, EnvError> {
    let core::ConfigMapKeySelector { name, key, .. } = selector;
    let map =
        snapshot.config_maps.get(name).ok_or_else(|| EnvError::ConfigMapNotFound(name.clone()))?;

    let value = map.data.as_ref().and_then(|data| data.get(key));
    value.cloned().ok_or_else(|| key_not_found("ConfigMap", namespace, name, key))
}

fn secret_value(
    selector: &core::SecretKeySelector,
    namespace: &str,
    snapshot: &Snapshot,
) -> Result<String, EnvError> {
    let core::SecretKeySelector { name, key, .. } = selector;
    let secret =
        snapshot.secrets.get(name).ok_or_else(|| EnvError::SecretNotFound(name.clone()))?;

    let value = secret.data.as_ref().and_then(|data| data.get(key));
    let value = value.ok_or_else(|| key_not_found("Secret", namespace, name, key))?;
    Ok(String::from_utf8_lossy(&value.0).into_owned())
}

fn file_value(selector: &core::FileKeySelector, files: &EnvFiles) -> Result<String, EnvError> {
    files.get(selector).cloned().ok_or_else(|| EnvError::FileKeyNotFound {
        volume: selector.volume_name.clone(),
        path: selector.path.clone(),
        key: selector.key.clone(),
    })
}

fn key_not_found(kind: &'static str, namespace: &str, name: &str, key: &str) -> EnvError {
    EnvError::KeyNotFound {
        kind,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        key: key.to_owned(),
    }
}

/// Returns the key in a path of the form `map['key']`.
fn subscript<'a>(path: &'a str, map: &str) -> Option<&'a str> {
    path.strip_prefix(map)?.strip_prefix("['")?.strip_suffix("']")
}

/// Resolves a downward API `fieldRef`.
pub(in crate::runtime) fn resolve_pod_field(
    model: &PodModel,
    path: &str,
    snapshot: &Snapshot,
) -> Result<String, EnvError> {
    let pod = &model.pod;
    if let Some(key) = subscript(path, "metadata.labels") {
        return Ok(pod.label(key).unwrap_or("").to_owned());
    }
    if let Some(key) = subscript(path, "metadata.annotations") {
        return Ok(pod.annotation(key).unwrap_or("").to_owned());
    }

    let mut host_ips = snapshot.node.ip.split(',').map(str::to_owned);
    let own: Vec<String> = match model.host_network() {
        true => host_ips.clone().collect(),
        false => snapshot.addresses.iter().map(ToString::to_string).collect(),
    };
    Ok(match path {
        "metadata.name" => pod.name().to_owned(),
        "metadata.namespace" => pod.namespace().to_owned(),
        "metadata.uid" => pod.uid().to_owned(),
        "metadata.labels" => format_map(pod.metadata.labels.as_ref()),
        "metadata.annotations" => format_map(pod.metadata.annotations.as_ref()),
        "spec.nodeName" => snapshot.node.name.clone(),
        "spec.serviceAccountName" => model.spec().service_account_name.clone().unwrap_or_default(),
        "status.hostIP" => host_ips.next().unwrap_or_default(),
        "status.hostIPs" => snapshot.node.ip.clone(),
        "status.podIP" => own.first().cloned().unwrap_or_default(),
        "status.podIPs" => own.join(","),
        other => return Err(EnvError::UnsupportedFieldPath(other.to_owned())),
    })
}

/// Quotes like Go's `%q`, for the characters that labels and annotations can contain.
fn quote(text: &str) -> String {
    let mut out = String::from("\"");
    for character in text.chars() {
        match character {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            '\r' => out.push_str("\\r"),
            other if other.is_control() => out.push_str(&format!("\\x{:02x}", other as u32)),
            other => out.push(other),
        }
    }
    out.push('"');
    out
}

fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let lines = map.into_iter().flatten().map(|(key, value)| format!("{key}={}", quote(value)));
    lines.collect::<Vec<_>>().join("\n")
}

/// Resolves a `resourceFieldRef`. An unset limit defaults to the pod-level limit, or else to the node's
/// allocatable amount.
pub(in crate::runtime) fn resolve_resource_field(
    model: &PodModel,
    unit: &PodContainer,
    field: &core::ResourceFieldSelector,
    node: &DownwardNodeInfo,
) -> Result<String, EnvError> {
    let unit = match field.container_name.as_deref().filter(|name| !name.is_empty()) {
        Some(name) => {
            model.unit(name).ok_or_else(|| EnvError::ContainerNotFound(name.to_owned()))?
        }
        None => unit,
    };
    let Some((list, name)) = field.resource.split_once('.') else {
        return Err(EnvError::UnsupportedResource(field.resource.clone()));
    };

    let resources = unit.spec.resources.as_ref();
    let found = match list {
        "limits" => resources::quantity(resources.and_then(|all| all.limits.as_ref()), name)
            .filter(|limit| !limit.is_zero())
            .or_else(|| resources::quantity(model.spec().resources.as_ref()?.limits.as_ref(), name))
            .or_else(|| node.allocatable.get(name).copied()),
        "requests" => resources::quantity(resources.and_then(|all| all.requests.as_ref()), name),
        _ => return Err(EnvError::UnsupportedResource(field.resource.clone())),
    };
    let value = found.unwrap_or(Quantity::ZERO);

    let divisor = field.divisor.as_ref().and_then(|text| Quantity::parse(&text.0).ok());
    let divisor = divisor.filter(|divisor| !divisor.is_zero());
    Ok(match name {
        "cpu" => {
            let by = divisor.map_or(1000, |divisor| divisor.millis());
            divide_rounding_up(value.millis(), by)
        }
        _ => divide_rounding_up(value.units(), divisor.map_or(1, |divisor| divisor.units())),
    })
}

fn divide_rounding_up(value: i64, by: i64) -> String {
    (i128::from(value) + i128::from(by) - 1).div_euclid(i128::from(by.max(1))).to_string()
}

/// Returns the environment variables for Services, such as `NAME_SERVICE_HOST` and `NAME_PORT`.
fn service_variables(
    model: &PodModel,
    snapshot: &Snapshot,
    budget: &mut Expansion,
) -> Result<BTreeMap<String, String>, TooLarge> {
    let mut variables = BTreeMap::new();
    let links = model.spec().enable_service_links.unwrap_or(true);
    let namespace = model.pod.namespace();
    let is_master = |service: &core::Service| {
        service.namespace() == "default" && service.name() == "kubernetes"
    };

    // The `kubernetes` Service comes last, so it overrides a Service of the same name.
    let own = snapshot
        .services
        .iter()
        .filter(|service| links && service.namespace() == namespace && !is_master(service));
    let master = snapshot.services.iter().filter(|service| is_master(service));
    for service in own.chain(master) {
        let Some(spec) = &service.spec else { continue };
        let address = spec.cluster_ip.as_deref().unwrap_or("");
        if address.is_empty() || address == "None" {
            continue;
        }

        let mut own = BTreeMap::new();
        add_service_variables(service.name(), address, spec, &mut own);
        for (name, value) in own {
            budget.add_string(name.len() + value.len())?;
            variables.insert(name, value);
        }
    }

    Ok(variables)
}

fn variable_name(text: &str) -> String {
    text.replace('-', "_").to_uppercase()
}

fn add_service_variables(
    name: &str,
    address: &str,
    spec: &core::ServiceSpec,
    variables: &mut BTreeMap<String, String>,
) {
    let name = variable_name(name);
    let ports = spec.ports.as_deref().unwrap_or_default();
    let mut set = |suffix: String, value: String| {
        variables.insert(format!("{name}_{suffix}"), value);
    };

    set("SERVICE_HOST".to_owned(), address.to_owned());
    if let Some(first) = ports.first() {
        set("SERVICE_PORT".to_owned(), first.port.to_string());
    }

    for (position, port) in ports.iter().enumerate() {
        if let Some(label) = port.name.as_deref().filter(|label| !label.is_empty()) {
            set(format!("SERVICE_PORT_{}", variable_name(label)), port.port.to_string());
        }

        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let url = format!("{}://{}", protocol.to_lowercase(), join_host_port(address, port.port));
        if position == 0 {
            set("PORT".to_owned(), url.clone());
        }

        let prefix = format!("PORT_{}_{}", port.port, protocol.to_uppercase());
        set(prefix.clone(), url);
        set(format!("{prefix}_PROTO"), protocol.to_lowercase());
        set(format!("{prefix}_PORT"), port.port.to_string());
        set(format!("{prefix}_ADDR"), address.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::pod::model::tests::pod_model_from_spec;
    use serde_json::json;

    fn snapshot() -> Snapshot {
        let service = json!({"metadata": {"name": "my-db", "namespace": "default"}, "spec": {
            "clusterIP": "10.43.0.7", "ports": [{"name": "sql-a", "port": 5432}]}});
        let map = json!({"metadata": {"name": "m"}, "data": {"one": "1", "k.e-y": "v"}});
        Snapshot {
            config_maps: [("m".to_owned(), Arc::new(serde_json::from_value(map).unwrap()))].into(),
            services: vec![Arc::new(serde_json::from_value(service).unwrap())],
            node: DownwardNodeInfo {
                name: "n1".into(),
                ip: "192.0.2.1".into(),
                allocatable: [("cpu".to_owned(), Quantity::from_millis(1500))].into(),
            },
            addresses: vec!["10.42.0.5".parse().unwrap()],
            ..Snapshot::default()
        }
    }

    fn resolve_container_env(
        container: serde_json::Value,
    ) -> Result<BTreeMap<String, String>, String> {
        let model = pod_model_from_spec(json!({"containers": [container]}));
        resolve_environment(&model, &model.units[0], &snapshot(), &EnvFiles::default())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn later_sources_override_and_references_expand_earlier_variables() {
        let found = resolve_container_env(json!({"name": "a",
        "envFrom": [{"prefix": "P_", "configMapRef": {"name": "m"}}],
        "env": [
            {"name": "P_one", "value": "own"},
            {"name": "ALL", "value": "$(P_one) $$(P_one) $(MY_DB_SERVICE_HOST) $(none) $"},
            {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
            {"name": "CPU", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}},
            {"name": "MAY", "valueFrom": {"configMapKeyRef": {
                "name": "m", "key": "no", "optional": true}}},
        ]}))
        .unwrap();
        assert_eq!(found["ALL"], "own $(P_one) 10.43.0.7 $(none) $");
        assert_eq!(found["P_k.e-y"], "v");
        assert_eq!(found["IP"], "10.42.0.5");
        assert_eq!(found["CPU"], "2");
        assert!(!found.contains_key("MAY"));
        assert_eq!(found["MY_DB_SERVICE_PORT_SQL_A"], "5432");
        assert_eq!(found["MY_DB_PORT_5432_TCP"], "tcp://10.43.0.7:5432");
    }

    #[test]
    fn errors_name_the_missing_object_or_key() {
        let key = json!({"name": "A", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "x"}}});
        let error = resolve_container_env(json!({"name": "a", "env": [key]})).unwrap_err();
        assert_eq!(error, "couldn't find key x in ConfigMap default/m");
        let from = json!({"secretRef": {"name": "s"}});
        let error = resolve_container_env(json!({"name": "a", "envFrom": [from]})).unwrap_err();
        assert_eq!(error, "secret \"s\" not found");
    }

    #[test]
    fn labels_are_listed_with_quoted_values() {
        let map = [("a".to_owned(), "x\"y\n".to_owned()), ("b".to_owned(), "z".to_owned())].into();
        assert_eq!(format_map(Some(&map)), "a=\"x\\\"y\\n\"\nb=\"z\"");
    }

    #[test]
    fn an_environment_that_multiplies_its_input_is_refused() {
        let first = json!({"name": "A", "value": "x"});
        let doubling = json!({"name": "A", "value": "$(A)$(A)"});
        let with_doublings = |count| [vec![first.clone()], vec![doubling.clone(); count]].concat();

        let found = resolve_container_env(json!({"name": "a", "env": with_doublings(16)}));
        assert_eq!(found.unwrap()["A"].len(), 1 << 16);

        let copy = json!({"prefix": "P".repeat(1000), "configMapRef": {"name": "m"}});
        for container in [
            json!({"name": "a", "env": with_doublings(64)}),
            json!({"name": "a", "envFrom": vec![copy; 3000]}),
        ] {
            let error = resolve_container_env(container).unwrap_err();
            assert!(error.starts_with("the environment is too large"), "{error}");
        }
    }

    #[test]
    fn a_host_network_pod_has_both_addresses_of_its_node() {
        let model = pod_model_from_spec(json!({"containers": [], "hostNetwork": true}));
        let mut snapshot = snapshot();
        snapshot.node.ip = "2001:db8::1,192.0.2.1".into();

        for path in ["status.hostIP", "status.podIP"] {
            assert_eq!(resolve_pod_field(&model, path, &snapshot).unwrap(), "2001:db8::1");
        }
        for path in ["status.hostIPs", "status.podIPs"] {
            assert_eq!(resolve_pod_field(&model, path, &snapshot).unwrap(), snapshot.node.ip);
        }
    }
}
