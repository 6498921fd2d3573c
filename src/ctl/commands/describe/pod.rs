//! Describes pods and pod templates, which share the layout of containers and volumes.

use super::writer::{
    DescribeWriter, format_scalar, format_time, items, none_placeholder_if_empty, number,
    string_array_at, text,
};
use crate::object::{Value, meta};
use crate::stdx::sort::StableSort;

pub fn describe(pod: &Value) -> DescribeWriter {
    let mut out = DescribeWriter::default();
    write_summary(&mut out, pod);
    write_container_list(
        &mut out,
        pod,
        "Init Containers",
        "initContainers",
        "initContainerStatuses",
        0,
    );
    write_container_list(&mut out, pod, "Containers", "containers", "containerStatuses", 0);
    let ephemeral = ["ephemeralContainers", "ephemeralContainerStatuses"];
    write_container_list(&mut out, pod, "Ephemeral Containers", ephemeral[0], ephemeral[1], 0);
    let conditions: Vec<&Value> = items(pod, &["status", "conditions"]).collect();
    let gates: Vec<&str> =
        items(pod, &["spec", "readinessGates"]).map(|gate| text(gate, "conditionType")).collect();
    if !gates.is_empty() {
        out.write_line(0, "Readiness Gates:\n  Type\tStatus");
        for gate in gates {
            let found = conditions.iter().find(|entry| text(entry, "type") == gate);
            let status = found.map_or("<none>", |entry| text(entry, "status"));
            out.write_line(1, &format!("{gate} \t{status} "));
        }
    }
    if !conditions.is_empty() {
        out.write_line(0, "Conditions:\n  Type\tStatus");
        for entry in conditions {
            out.write_line(1, &format!("{} \t{} ", text(entry, "type"), text(entry, "status")));
        }
    }
    write_volumes(&mut out, &pod["spec"], 0);
    out.field(0, "QoS Class", meta::text(pod, &["status", "qosClass"]));
    write_scheduling(&mut out, &pod["spec"], "");
    out
}

fn write_summary(out: &mut DescribeWriter, pod: &Value) {
    let (spec, status) = (&pod["spec"], &pod["status"]);
    out.field(0, "Name", meta::name(pod));
    out.field(0, "Namespace", meta::namespace(pod));
    out.write_field_if_set(0, "Priority", &format_scalar(&spec["priority"]));
    out.write_field_if_set(0, "Priority Class Name", text(spec, "priorityClassName"));
    out.write_field_if_set(0, "Runtime Class Name", text(spec, "runtimeClassName"));
    out.write_field_if_set(0, "Service Account", text(spec, "serviceAccountName"));
    match text(spec, "nodeName") {
        "" => out.field(0, "Node", "<none>"),
        node => out.field(0, "Node", format!("{node}/{}", text(status, "hostIP"))),
    }
    if !text(status, "startTime").is_empty() {
        out.field(0, "Start Time", format_time(text(status, "startTime")));
    }
    out.write_string_map("Labels", meta::at(pod, &["metadata", "labels"]), "=");
    out.annotations(meta::at(pod, &["metadata", "annotations"]));
    let phase = text(status, "phase");
    if meta::is_deleting(pod) && !["Failed", "Succeeded"].contains(&phase) {
        let since = super::since(meta::text(pod, &["metadata", "deletionTimestamp"]));
        out.field(0, "Status", format!("Terminating (lasts {since})"));
        let grace = number(pod, &["metadata", "deletionGracePeriodSeconds"]);
        out.field(0, "Termination Grace Period", format!("{grace}s"));
    } else {
        out.field(0, "Status", phase);
    }
    out.write_field_if_set(0, "Reason", text(status, "reason"));
    out.write_field_if_set(0, "Message", text(status, "message"));
    out.write_field_if_set(
        0,
        "SeccompProfile",
        meta::text(spec, &["securityContext", "seccompProfile", "type"]),
    );
    out.field(0, "IP", text(status, "podIP"));
    let ips: Vec<&str> = items(status, &["podIPs"]).map(|ip| text(ip, "ip")).collect();
    match ips.is_empty() {
        true => out.field(0, "IPs", "<none>"),
        false => {
            out.write_line(0, "IPs:");
            ips.iter().for_each(|ip| out.field(1, "IP", ip));
        }
    }
    if let Some(owner) = meta::controller_of(pod) {
        out.field(0, "Controlled By", format!("{}/{}", text(owner, "kind"), text(owner, "name")));
    }
    out.write_field_if_set(0, "NominatedNodeName", text(status, "nominatedNodeName"));
}

/// Renders a pod template, for `rollout history`.
pub fn describe_pod_template(template: &Value) -> String {
    let mut out = DescribeWriter::default();
    write_template(&mut out, template);
    out.finish()
}

pub fn write_template(out: &mut DescribeWriter, template: &Value) {
    out.write_line(0, "Pod Template:");
    out.write_string_map("  Labels", meta::at(template, &["metadata", "labels"]), "=");
    let annotations = meta::at(template, &["metadata", "annotations"]);
    if annotations.is_some() {
        out.write_string_map("  Annotations", annotations, ": ");
    }
    out.write_field_if_set(
        1,
        "Service Account",
        meta::text(template, &["spec", "serviceAccountName"]),
    );
    write_container_list(out, template, "Init Containers", "initContainers", "", 1);
    write_container_list(out, template, "Containers", "containers", "", 1);
    write_volumes(out, &template["spec"], 1);
    out.write_field_if_set(
        1,
        "Priority Class Name",
        meta::text(template, &["spec", "priorityClassName"]),
    );
    write_scheduling(out, &template["spec"], "  ");
}

/// Writes the node selector and tolerations.
fn write_scheduling(out: &mut DescribeWriter, spec: &Value, indent: &str) {
    out.write_string_map(&format!("{indent}Node-Selectors"), spec.get("nodeSelector"), "=");
    let mut tolerations: Vec<&Value> = items(spec, &["tolerations"]).collect();
    tolerations.sort_stable_by_key(|entry| text(entry, "key"));
    let lines: Vec<String> = tolerations.into_iter().map(format_toleration).collect();
    out.list(&format!("{indent}Tolerations"), &lines);
}

fn format_toleration(entry: &Value) -> String {
    let mut line = text(entry, "key").to_owned();
    for (before, field) in [("=", "value"), (":", "effect")] {
        if !text(entry, field).is_empty() {
            line.push_str(before);
            line.push_str(text(entry, field));
        }
    }
    if text(entry, "operator") == "Exists" {
        line.push_str(if line.is_empty() { "op=Exists" } else { " op=Exists" });
    }
    if let Some(seconds) = entry.get("tolerationSeconds").and_then(Value::as_i64) {
        line.push_str(&format!(" for {seconds}s"));
    }
    line
}

/// Writes a container list of the pod spec, such as `initContainers`, with each container's state from
/// the matching status list if there is one.
fn write_container_list(
    out: &mut DescribeWriter,
    object: &Value,
    title: &str,
    list: &str,
    statuses: &str,
    level: usize,
) {
    let all: Vec<&Value> = items(object, &["spec", list]).collect();
    if all.is_empty() {
        return;
    }
    let (indent, name_indent) = if level == 0 { ("", "") } else { ("  ", " ") };
    out.write_line(0, &format!("{indent}{title}:"));
    for container in all {
        let state = items(object, &["status", statuses])
            .find(|state| text(state, "name") == text(container, "name"));
        out.write_line(1, &format!("{name_indent}{}:", text(container, "name")));
        write_image_and_ports(out, container, state);
        for (title, field) in [("Command", "command"), ("Args", "args")] {
            let args = string_array_at(container, &[field]);
            if !args.is_empty() {
                out.write_line(2, &format!("{title}:"));
                args.iter()
                    .flat_map(|arg| arg.split('\n'))
                    .for_each(|line| out.write_line(3, line));
            }
        }
        if let Some(state) = state {
            write_container_state(out, "State", &state["state"]);
            if state["lastState"].get("terminated").is_some() {
                write_container_state(out, "Last State", &state["lastState"]);
            }
            let ready = state["ready"].as_bool().unwrap_or(false);
            out.field(2, "Ready", if ready { "True" } else { "False" });
            out.field(2, "Restart Count", number(state, &["restartCount"]));
        }
        for (title, field) in [("Limits", "limits"), ("Requests", "requests")] {
            let quantities = meta::at(container, &["resources", field]).and_then(Value::as_object);
            if let Some(quantities) = quantities.filter(|quantities| !quantities.is_empty()) {
                out.write_line(2, &format!("{title}:"));
                quantities
                    .iter()
                    .for_each(|(name, quantity)| out.field(3, name, format_scalar(quantity)));
            }
        }
        for (title, field) in [
            ("Liveness", "livenessProbe"),
            ("Readiness", "readinessProbe"),
            ("Startup", "startupProbe"),
        ] {
            if let Some(spec) = container.get(field) {
                out.field(2, title, format_probe(spec));
            }
        }
        write_env_vars(out, object, container);
        write_volume_mounts(out, container);
    }
}

fn write_image_and_ports(out: &mut DescribeWriter, container: &Value, state: Option<&Value>) {
    if let Some(state) = state {
        out.field(2, "Container ID", text(state, "containerID"));
    }
    out.field(2, "Image", text(container, "image"));
    if let Some(state) = state {
        out.field(2, "Image ID", text(state, "imageID"));
    }
    for (title, field) in [("Port", "containerPort"), ("Host Port", "hostPort")] {
        let ports: Vec<String> = items(container, &["ports"])
            .map(|port| {
                let protocol = match text(port, "protocol") {
                    "" => "TCP",
                    protocol => protocol,
                };
                let name = match text(port, "name") {
                    "" => String::new(),
                    name => format!(" ({name})"),
                };
                format!("{}/{protocol}{name}", number(port, &[field]))
            })
            .collect();
        let plural = if ports.len() > 1 { "s" } else { "" };
        out.field(2, &format!("{title}{plural}"), none_placeholder_if_empty(&ports.join(", ")));
    }
}

fn write_container_state(out: &mut DescribeWriter, title: &str, state: &Value) {
    if let Some(running) = state.get("running") {
        out.field(2, title, "Running");
        out.field(3, "Started", format_time(text(running, "startedAt")));
    } else if let Some(terminated) = state.get("terminated") {
        out.field(2, title, "Terminated");
        out.write_field_if_set(3, "Reason", text(terminated, "reason"));
        out.write_field_if_set(3, "Message", text(terminated, "message"));
        out.field(3, "Exit Code", number(terminated, &["exitCode"]));
        if number(terminated, &["signal"]) > 0 {
            out.field(3, "Signal", number(terminated, &["signal"]));
        }
        out.field(3, "Started", format_time(text(terminated, "startedAt")));
        out.field(3, "Finished", format_time(text(terminated, "finishedAt")));
    } else {
        out.field(2, title, "Waiting");
        out.write_field_if_set(3, "Reason", meta::text(state, &["waiting", "reason"]));
    }
}

fn format_probe(probe: &Value) -> String {
    let setting =
        |field: &str, default: i64| probe.get(field).and_then(Value::as_i64).unwrap_or(default);
    let settings = format!(
        "delay={}s timeout={}s period={}s #success={} #failure={}",
        setting("initialDelaySeconds", 0),
        setting("timeoutSeconds", 1),
        setting("periodSeconds", 10),
        setting("successThreshold", 1),
        setting("failureThreshold", 3)
    );
    if let Some(exec) = probe.get("exec") {
        return format!("exec [{}] {settings}", string_array_at(exec, &["command"]).join(" "));
    }
    if let Some(get) = probe.get("httpGet") {
        let scheme = text(get, "scheme").to_lowercase();
        let scheme = if scheme.is_empty() { "http" } else { &scheme };
        let (host, port, path) =
            (text(get, "host"), format_scalar(&get["port"]), text(get, "path"));
        return format!("http-get {scheme}://{host}:{port}{path} {settings}");
    }
    if let Some(tcp) = probe.get("tcpSocket") {
        let (host, port) = (text(tcp, "host"), format_scalar(&tcp["port"]));
        return format!("tcp-socket {host}:{port} {settings}");
    }
    let grpc = &probe["grpc"];
    format!("grpc <pod>:{} {} {settings}", format_scalar(&grpc["port"]), text(grpc, "service"))
}

fn write_env_vars(out: &mut DescribeWriter, pod: &Value, container: &Value) {
    let mut from = items(container, &["envFrom"]).peekable();
    if from.peek().is_some() {
        out.write_line(2, "Environment Variables from:");
        for source in from {
            let (kind, source_ref) = match source.get("configMapRef") {
                Some(config) => ("ConfigMap", config),
                None => ("Secret", &source["secretRef"]),
            };
            let prefix = match text(source, "prefix") {
                "" => String::new(),
                prefix => format!(" with prefix '{prefix}'"),
            };
            let optional = source_ref["optional"].as_bool().unwrap_or(false);
            let name = text(source_ref, "name");
            out.write_line(3, &format!("{name}\t{kind}{prefix}\tOptional: {optional}"));
        }
    }
    let mut all = items(container, &["env"]).peekable();
    out.write_line(2, if all.peek().is_some() { "Environment:" } else { "Environment:\t<none>" });
    for entry in all {
        let name = text(entry, "name");
        let from = &entry["valueFrom"];
        let key = |reference: &Value, kind: &str| {
            let optional = reference["optional"].as_bool().unwrap_or(false);
            let (key, owner) = (text(reference, "key"), text(reference, "name"));
            format!("<set to the key '{key}' {kind} '{owner}'>\tOptional: {optional}")
        };
        if let Some(field) = from.get("fieldRef") {
            let path = text(field, "fieldPath");
            let version = match text(field, "apiVersion") {
                "" => "v1",
                version => version,
            };
            let steps: Vec<&str> = path.split('.').collect();
            out.field(3, name, format!("{} ({version}:{path})", meta::text(pod, &steps)));
        } else if let Some(resource) = from.get("resourceFieldRef") {
            out.field(3, name, format!("({})", text(resource, "resource")));
        } else if let Some(secret) = from.get("secretKeyRef") {
            out.field(3, name, key(secret, "in secret"));
        } else if let Some(config) = from.get("configMapKeyRef") {
            out.field(3, name, key(config, "of config map"));
        } else {
            let mut lines = text(entry, "value").split('\n');
            out.field(3, name, lines.next().unwrap_or(""));
            lines.for_each(|line| out.write_line(3, &format!("\t{line}")));
        }
    }
}

fn write_volume_mounts(out: &mut DescribeWriter, container: &Value) {
    let mut mounts: Vec<&Value> = items(container, &["volumeMounts"]).collect();
    mounts.sort_stable_by_key(|mount| text(mount, "mountPath"));
    out.write_line(2, if mounts.is_empty() { "Mounts:\t<none>" } else { "Mounts:" });
    for mount in mounts {
        let mut flags =
            if mount["readOnly"].as_bool() == Some(true) { "ro" } else { "rw" }.to_owned();
        if !text(mount, "subPath").is_empty() {
            flags.push_str(&format!(",path={:?}", text(mount, "subPath")));
        }
        let (path, name) = (text(mount, "mountPath"), text(mount, "name"));
        out.write_line(3, &format!("{path} from {name} ({flags})"));
    }
}

/// The known volume sources, as (source field, type description, [(label, field)]).
const VOLUMES: [(&str, &str, &[(&str, &str)]); 5] = [
    (
        "hostPath",
        "HostPath (bare host directory volume)",
        &[("Path", "path"), ("HostPathType", "type")],
    ),
    (
        "emptyDir",
        "EmptyDir (a temporary directory that shares a pod's lifetime)",
        &[("Medium", "medium"), ("SizeLimit", "sizeLimit")],
    ),
    (
        "secret",
        "Secret (a volume populated by a Secret)",
        &[("SecretName", "secretName"), ("Optional", "optional")],
    ),
    (
        "configMap",
        "ConfigMap (a volume populated by a ConfigMap)",
        &[("Name", "name"), ("Optional", "optional")],
    ),
    (
        "persistentVolumeClaim",
        "PersistentVolumeClaim (a reference to a PersistentVolumeClaim in the same namespace)",
        &[("ClaimName", "claimName"), ("ReadOnly", "readOnly")],
    ),
];

/// Returns the text to print for a volume field that is not set.
fn unset_field_placeholder(field: &str) -> &'static str {
    match field {
        "sizeLimit" => "<unset>",
        "type" => "<none>",
        "optional" | "readOnly" => "false",
        _ => "",
    }
}

fn write_volumes(out: &mut DescribeWriter, spec: &Value, level: usize) {
    let (indent, name_indent) = if level == 0 { ("", "") } else { ("  ", " ") };
    let mut all = items(spec, &["volumes"]).peekable();
    if all.peek().is_none() {
        out.write_line(0, &format!("{indent}Volumes:\t<none>"));
        return;
    }
    out.write_line(0, &format!("{indent}Volumes:"));
    for volume in all {
        out.write_line(1, &format!("{name_indent}{}:", text(volume, "name")));
        if let Some((field, description, fields)) =
            VOLUMES.iter().find(|(field, ..)| volume.get(*field).is_some())
        {
            out.field(2, "Type", description);
            for (title, name) in *fields {
                let value = format_scalar(&volume[*field][*name]);
                out.field(
                    2,
                    title,
                    if value.is_empty() { unset_field_placeholder(name) } else { &value },
                );
            }
        } else if let Some(projected) = volume.get("projected") {
            let description =
                "Projected (a volume that contains injected data from multiple sources)";
            out.field(2, "Type", description);
            items(projected, &["sources"]).for_each(|source| write_projected_source(out, source));
        } else if volume.get("downwardAPI").is_some() {
            out.field(2, "Type", "DownwardAPI (a volume populated by information about the pod)");
            out.write_line(2, "Items:");
            for item in items(volume, &["downwardAPI", "items"]) {
                let field_path = meta::text(item, &["fieldRef", "fieldPath"]);
                out.write_line(3, &format!("{field_path} -> {}", text(item, "path")));
            }
        } else {
            let mut kinds = volume.as_object().into_iter().flatten().map(|(name, _)| name);
            let kind = kinds.find(|name| *name != "name").cloned();
            out.field(2, "Type", kind.unwrap_or_else(|| "<unknown>".to_owned()));
        }
    }
}

fn write_projected_source(out: &mut DescribeWriter, source: &Value) {
    let optional = |object: &Value| object["optional"].as_bool().unwrap_or(false);
    if let Some(secret) = source.get("secret") {
        out.field(2, "SecretName", text(secret, "name"));
        out.field(2, "Optional", optional(secret));
    } else if source.get("downwardAPI").is_some() {
        out.field(2, "DownwardAPI", true);
    } else if let Some(config) = source.get("configMap") {
        out.field(2, "ConfigMapName", text(config, "name"));
        out.field(2, "Optional", optional(config));
    } else if let Some(token) = source.get("serviceAccountToken") {
        out.field(2, "TokenExpirationSeconds", number(token, &["expirationSeconds"]));
    }
}
