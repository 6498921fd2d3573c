//! Lists what a project reaches outside its own containers, so that a person can approve it.
//!
//! It reads the converted objects, and names every field of a pod that it does not know to be harmless. A
//! Compose key that is added later therefore needs approval until it is listed here. The lines are stored
//! and compared, so rewording one asks the users of that access for their approval again.

use std::collections::BTreeSet;

use super::project::model::Project;
use super::record::Record;
use super::submission::Draft;
use crate::model::ownership::sharing::SHARED_WITH;
use crate::object::annotations::{DEVICES, NAMED_NETWORKS, SERVICE_LABEL};
use crate::object::compose_hooks::{HOOKS, Hooks};
use crate::object::container_settings::{CONTAINER_SETTINGS, ContainerSettings};
use crate::object::{Value, meta};

const HARMLESS_IN_POD: &str = "affinity dnsConfig dnsPolicy enableServiceLinks hostAliases \
    hostname hostnameOverride nodeSelector restartPolicy shareProcessNamespace \
    terminationGracePeriodSeconds topologySpreadConstraints";
const HARMLESS_IN_CONTAINER: &str = "args command env envFrom image imagePullPolicy lifecycle \
    livenessProbe name readinessProbe resources restartPolicy startupProbe stdin \
    terminationMessagePolicy tty workingDir";
const HARMLESS_IN_SECURITY: &str = "allowPrivilegeEscalation readOnlyRootFilesystem runAsGroup \
    runAsNonRoot runAsUser supplementalGroups";
const HARMLESS_VOLUMES: &str = "configMap emptyDir image name secret";
const HARMLESS_KINDS: &str = "ConfigMap IngressRoute Middleware Secret";

fn is_in(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|known| known == name)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the fields of an object that are not `harmless` or turned off.
fn fields<'a>(object: &'a Value, harmless: &'a str) -> impl Iterator<Item = (&'a str, &'a Value)> {
    let all = object.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value));
    all.filter(move |&(name, value)| !is_in(harmless, name) && *value != false)
}

fn annotation<'a>(object: &'a Value, key: &str) -> &'a str {
    meta::text(object, &["metadata", "annotations", key])
}

/// Returns a line for each access. `foreign_claims` names the namespace's PVCs that are not the stack's.
pub(crate) fn list(
    draft: &Draft,
    record: &Record,
    foreign_claims: &BTreeSet<String>,
) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let own_keys = &keys_for_the_cluster(&draft.project);

    for (name, service) in &record.services {
        let workload = &service.workload.object;
        let template = &workload["spec"]["template"];
        let mut found = of_pod(template, foreign_claims);
        found.extend(
            [workload, template].into_iter().flat_map(|object| of_metadata(object, own_keys)),
        );
        lines.extend(found.into_iter().map(|text| format!("{name}: {text}")));
    }

    for object in &record.objects {
        let service = meta::text(object, &["metadata", "labels", SERVICE_LABEL]);
        let name = if service.is_empty() { meta::name(object) } else { service };
        let found = of_object(object, draft).into_iter().chain(of_metadata(object, own_keys));
        lines.extend(found.map(|text| format!("{name}: {text}")));
    }

    let external = record.external.iter();
    lines.extend(external.map(|own| format!("uses the external {} {}", own.kind, own.name)));

    // A person has named the hosts of `--host`.
    let routes = &draft.inputs.routes;
    let hosts = routes.sites.keys().map(|site| &site.host).chain(routes.redirects.keys());
    let hosts = hosts.chain(record.sites.iter().map(|site| &site.host));
    let hosts = hosts.filter(|host| routes.flags.iter().all(|flag| flag.host != **host));
    lines.extend(hosts.map(|host| format!("publishes the site {host}")));

    // A path must not look like two lines, or move a terminal's cursor.
    lines.into_iter().map(|line| line.replace(char::is_control, "\u{fffd}")).collect()
}

/// Returns the keys of the project's annotations and labels that may instruct a part of the cluster.
fn keys_for_the_cluster(project: &Project) -> BTreeSet<&str> {
    let services = project.services.values();
    let labels = services.clone().flat_map(|service| [&service.labels, &service.deploy.labels]);
    let labels = labels.chain(project.volumes.values().map(|volume| &volume.labels));

    // The keys of Kubernetes and of its add-ons have a prefix, and those of Docker's tools do not.
    let prefixed = labels.flat_map(|labels| labels.keys()).filter(|key| key.contains('/'));
    let annotations = services.flat_map(|service| service.annotations.keys());
    prefixed.chain(annotations).map(String::as_str).collect()
}

fn of_metadata(object: &Value, keys: &BTreeSet<&str>) -> Vec<String> {
    let metadata = &object["metadata"];
    let all = fields(&metadata["labels"], "").chain(fields(&metadata["annotations"], ""));
    let own = all.filter(|(key, _)| keys.contains(key));
    own.map(|(key, value)| format!("sets {key} to {value}")).collect()
}

fn of_object(object: &Value, draft: &Draft) -> Vec<String> {
    let spec = &object["spec"];
    let listed = |key| annotation(object, key).split_terminator(',');

    match meta::text(object, &["kind"]) {
        "Service" if spec["type"].is_null() => Vec::new(),
        "Service" if spec["type"] == "NodePort" => {
            port_ranges(items(&spec["ports"]), "port", " under a free number")
        }
        "Service" => port_ranges(items(&spec["ports"]), "port", ""),
        "NetworkPolicy" => {
            listed(NAMED_NETWORKS).map(|name| format!("joins the shared network {name}")).collect()
        }
        "Ingress" => {
            listed(SHARED_WITH).map(|name| format!("shares its host name with {name}")).collect()
        }
        "PersistentVolumeClaim" => {
            let class = spec["storageClassName"].as_str();
            let class = class.filter(|_class| class != draft.inputs.storage_class.as_deref());
            Vec::from_iter(class.map(|class| format!("uses the StorageClass {class}")))
        }
        kind if is_in(HARMLESS_KINDS, kind) => Vec::new(),
        kind => vec![format!("is a {kind}")],
    }
}

/// Returns a line for each run of consecutive ports. `field` has a port's number.
fn port_ranges(ports: &[Value], field: &str, remark: &str) -> Vec<String> {
    let all = BTreeSet::from_iter(ports.iter().filter_map(|port| {
        let address = port["hostIP"].as_str().map(|address| format!(" on {address}"));
        let kind = format!("{}{}", meta::text(port, &["protocol"]), address.unwrap_or_default());
        Some((kind, port[field].as_u64()?))
    }));

    let all = Vec::from_iter(all);
    let runs = all.chunk_by(|one, next| one.0 == next.0 && one.1 + 1 == next.1);
    let lines = runs.filter_map(|run| match run {
        [(kind, only)] => Some(format!("publishes the port {only}/{kind}{remark}")),
        [(kind, first), .., (_, last)] => {
            Some(format!("publishes the ports {first}-{last}/{kind}{remark}"))
        }
        [] => None,
    });
    lines.collect()
}

fn of_pod(template: &Value, foreign_claims: &BTreeSet<String>) -> Vec<String> {
    let pod = &template["spec"];
    let mut found = Vec::new();
    for (name, value) in fields(pod, HARMLESS_IN_POD) {
        match name {
            "containers" | "initContainers" => {
                found.extend(items(value).iter().flat_map(of_container));
            }
            "volumes" => {
                let volumes = items(value).iter();
                found.extend(volumes.flat_map(|own| of_volume(own, template, foreign_claims)));
            }
            "securityContext" => found.extend(of_security(value)),
            "hostNetwork" => found.push("uses the host's network".to_owned()),
            "hostPID" => found.push("sees the host's processes".to_owned()),
            "hostIPC" => found.push("uses the host's IPC namespace".to_owned()),
            _ => found.push(format!("sets {name} to {value}")),
        }
    }

    let settings = annotation(template, CONTAINER_SETTINGS);
    let values: Value = serde_json::from_str(settings).unwrap_or_default();
    for key in ContainerSettings::parse(settings).unwrap_or_default().reaching_host() {
        let value = meta::at(&values, &Vec::from_iter(key.split('.')));
        found.push(value.map_or(format!("sets {key}"), |value| format!("sets {key} to {value}")));
    }

    let hooks = Hooks::parse(annotation(template, HOOKS)).unwrap_or_default();
    if hooks.all().any(|hook| hook.privileged) {
        found.push("runs a privileged hook".to_owned());
    }
    found
}

fn of_container(container: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for (name, value) in fields(container, HARMLESS_IN_CONTAINER) {
        match name {
            "ports" => found.extend(port_ranges(items(value), "hostPort", "")),
            "securityContext" => found.extend(of_security(value)),
            // They are described with their volumes.
            "volumeMounts" => {}
            _ => found.push(format!("sets {name} to {value}")),
        }
    }
    found
}

fn of_security(context: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for (name, value) in fields(context, HARMLESS_IN_SECURITY) {
        match name {
            "privileged" => found.push("is privileged".to_owned()),
            "seccompProfile" if value["type"] == "RuntimeDefault" => {}
            "capabilities" => {
                let added = items(&value["add"]).iter().filter_map(Value::as_str);
                found.extend(added.map(|name| format!("has the capability {name}")));
            }
            _ => found.push(format!("sets {name} to {value}")),
        }
    }
    found
}

fn of_volume(volume: &Value, template: &Value, foreign_claims: &BTreeSet<String>) -> Vec<String> {
    let mut found = Vec::new();
    for (kind, source) in fields(volume, HARMLESS_VOLUMES) {
        match kind {
            "persistentVolumeClaim" => {
                let name = foreign_claims.get(meta::text(source, &["claimName"]));
                found.extend(name.map(|name| format!("mounts the PVC {name} of another owner")));
            }
            "hostPath" => found.extend(of_host_path(volume, template)),
            _ => found.push(format!("mounts the {kind} volume {source}")),
        }
    }
    found
}

fn of_host_path(volume: &Value, template: &Value) -> Vec<String> {
    let name = meta::text(volume, &["name"]);
    let path = meta::text(volume, &["hostPath", "path"]);
    let is_device = annotation(template, DEVICES).split(',').any(|device| device == name);
    let noun = if is_device { "device" } else { "path" };

    let pod = &template["spec"];
    let containers = items(&pod["containers"]).iter().chain(items(&pod["initContainers"]));
    let mounts = containers.flat_map(|container| items(&container["volumeMounts"]));
    let lines = mounts.filter(|mount| mount["name"] == name).map(|mount| {
        let verb = if mount["readOnly"] == true { "reads" } else { "writes to" };
        let settings = fields(mount, "name mountPath readOnly");
        let settings = settings.map(|(name, value)| format!(", with {name} {value}"));
        format!("{verb} the host's {noun} {path}{}", String::from_iter(settings))
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::project::from_text;
    use crate::compose::routes::Routes;
    use crate::compose::submission::submit;
    use crate::model::stack::kind::StackSpec;

    fn access(keys: &str, top: &str) -> Vec<String> {
        let project = from_text(&format!("services: {{web: {{image: web, {keys}}}}}\n{top}"));
        let mut spec = StackSpec::default();
        let data = submit(&project.unwrap(), Routes::default(), &mut spec);

        let draft = Draft::new(["app", "app"], &spec, data, &[]).unwrap();
        let foreign = BTreeSet::from(["theirs".to_owned()]);
        list(&draft, &draft.render().unwrap().0, &foreign).into_iter().collect()
    }

    #[test]
    fn an_ordinary_service_needs_no_approval() {
        let keys = "volumes: ['data:/data'], expose: [80], user: '1', cap_drop: [ALL], \
                    environment: {A: b}, labels: {com.example.team: c}, read_only: true";
        assert_eq!(access(keys, "volumes: {data: {}}"), [""; 0]);
    }

    #[test]
    fn each_way_out_of_a_container_is_named() {
        for (keys, top, expected) in [
            ("privileged: true", "", "web: is privileged"),
            ("cap_add: [NET_ADMIN]", "", "web: has the capability NET_ADMIN"),
            ("pid: host", "", "web: sees the host's processes"),
            ("volumes: ['/etc:/host:ro']", "", "web: reads the host's path /etc"),
            ("devices: [/dev/fuse]", "", "web: writes to the host's device /dev/fuse"),
            ("ports: ['81-83:81-83']", "", "web: publishes the ports 81-83/TCP"),
            ("ports: ['127.0.0.1:81:80']", "", "web: publishes the port 81/TCP on 127.0.0.1"),
            ("uts: host", "", "web: sets host_uts to true"),
            (
                "volumes: ['data:/data']",
                "volumes: {data: {name: theirs}}",
                "web: mounts the PVC theirs of another owner",
            ),
        ] {
            assert_eq!(access(keys, top), [expected], "{keys}");
        }
    }
}
