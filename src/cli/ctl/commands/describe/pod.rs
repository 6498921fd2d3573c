//! Describes pods and pod templates, which share the layout of containers and volumes.

use super::writer::{DescribeWriter, format_time, none_placeholder_if_empty, or_if_empty, since};
use crate::model::view::pods::{
    ContainerPort, ContainerSpec, ContainerState, ContainerStatus, Pod, PodSpec, PodVolume, Probe,
    Projection, Reference, Toleration, Variable, VariablesSource, VolumeMount,
};
use crate::model::view::{self, Quantities};
use crate::object::{Value, meta};
use crate::stdx::net::ip::join_host_port;
use crate::stdx::sort::StableSort;

/// The indentation of a section's title and of the names in it.
#[derive(Clone, Copy)]
struct Indent {
    title: &'static str,
    name: &'static str,
}

const IN_POD: Indent = Indent { title: "", name: "" };
const IN_TEMPLATE: Indent = Indent { title: "  ", name: " " };

pub fn describe(object: &Value) -> DescribeWriter {
    let pod: Pod = view::read(object);
    let Pod { spec, status, .. } = &pod;

    let mut out = DescribeWriter::default();
    write_summary(&mut out, &pod);

    for (title, containers, statuses) in [
        ("Init Containers", &spec.init_containers, &status.init_container_statuses),
        ("Containers", &spec.containers, &status.container_statuses),
        ("Ephemeral Containers", &spec.ephemeral_containers, &status.ephemeral_container_statuses),
    ] {
        write_containers(&mut out, object, title, containers, statuses, IN_POD);
    }

    write_conditions(&mut out, &pod);
    write_volumes(&mut out, object, &spec.volumes, IN_POD);
    out.field(0, "QoS Class", &status.qos_class);
    write_scheduling(&mut out, spec, IN_POD);
    out
}

fn write_summary(out: &mut DescribeWriter, pod: &Pod) {
    let Pod { metadata, spec, status } = pod;

    out.field(0, "Name", &metadata.name);
    out.field(0, "Namespace", &metadata.namespace);
    if let Some(priority) = spec.priority {
        out.field(0, "Priority", priority);
    }
    out.write_field_if_set(0, "Priority Class Name", &spec.priority_class_name);
    out.write_field_if_set(0, "Runtime Class Name", &spec.runtime_class_name);
    out.write_field_if_set(0, "Service Account", &spec.service_account_name);

    match spec.node_name.as_str() {
        "" => out.field(0, "Node", "<none>"),
        node => out.field(0, "Node", format!("{node}/{}", status.host_ip)),
    }
    if status.start_time.is_some() {
        out.field(0, "Start Time", format_time(status.start_time));
    }
    out.labels_and_annotations(metadata);

    if metadata.is_deleting() && !pod.is_finished() {
        let duration = since(metadata.deletion_timestamp);
        out.field(0, "Status", format!("Terminating (lasts {duration})"));
        let grace = metadata.deletion_grace_period_seconds;
        out.field(0, "Termination Grace Period", format!("{grace}s"));
    } else {
        out.field(0, "Status", &status.phase);
    }
    out.write_field_if_set(0, "Reason", &status.reason);
    out.write_field_if_set(0, "Message", &status.message);
    out.write_field_if_set(0, "SeccompProfile", &spec.security_context.seccomp_profile.kind);

    out.field(0, "IP", &status.pod_ip);
    out.write_line(0, if status.pod_ips.is_empty() { "IPs:\t<none>" } else { "IPs:" });
    for address in &status.pod_ips {
        out.field(1, "IP", &address.ip);
    }

    if let Some(owner) = metadata.controller() {
        out.field(0, "Controlled By", format!("{}/{}", owner.kind, owner.name));
    }
    out.write_field_if_set(0, "NominatedNodeName", &status.nominated_node_name);
}

fn write_conditions(out: &mut DescribeWriter, pod: &Pod) {
    let conditions = &pod.status.conditions;

    if !pod.spec.readiness_gates.is_empty() {
        out.write_line(0, "Readiness Gates:\n  Type\tStatus");
    }
    for gate in &pod.spec.readiness_gates {
        let condition = view::condition(conditions, &gate.condition_type);
        let status = condition.map_or("<none>", |condition| &condition.status);
        out.write_line(1, &format!("{} \t{status} ", gate.condition_type));
    }

    if !conditions.is_empty() {
        out.write_line(0, "Conditions:\n  Type\tStatus");
    }
    for condition in conditions {
        out.write_line(1, &format!("{} \t{} ", condition.kind, condition.status));
    }
}

/// Renders a pod template, for `rollout history`.
pub fn describe_pod_template(template: &Value) -> String {
    let mut out = DescribeWriter::default();
    write_template(&mut out, template);
    out.finish()
}

pub fn write_template(out: &mut DescribeWriter, template: &Value) {
    let Pod { metadata, spec, .. } = view::read(template);

    out.write_line(0, "Pod Template:");
    out.write_string_map("  Labels", &metadata.labels, "=");
    if !metadata.annotations.is_empty() {
        out.write_string_map("  Annotations", &metadata.annotations, ": ");
    }
    out.write_field_if_set(1, "Service Account", &spec.service_account_name);

    write_containers(out, template, "Init Containers", &spec.init_containers, &[], IN_TEMPLATE);
    write_containers(out, template, "Containers", &spec.containers, &[], IN_TEMPLATE);
    write_volumes(out, template, &spec.volumes, IN_TEMPLATE);

    out.write_field_if_set(1, "Priority Class Name", &spec.priority_class_name);
    write_scheduling(out, &spec, IN_TEMPLATE);
}

/// Writes the node selector and tolerations.
fn write_scheduling(out: &mut DescribeWriter, spec: &PodSpec, indent: Indent) {
    out.write_string_map(&format!("{}Node-Selectors", indent.title), &spec.node_selector, "=");

    let mut tolerations: Vec<&Toleration> = spec.tolerations.iter().collect();
    tolerations.sort_stable_by(|a, b| a.key.cmp(&b.key));
    let lines: Vec<String> = tolerations.into_iter().map(format_toleration).collect();
    out.list(&format!("{}Tolerations", indent.title), &lines);
}

fn format_toleration(toleration: &Toleration) -> String {
    let mut line = toleration.key.clone();
    for (separator, part) in [("=", &toleration.value), (":", &toleration.effect)] {
        if !part.is_empty() {
            line.push_str(separator);
            line.push_str(part);
        }
    }

    if toleration.operator == "Exists" {
        line.push_str(if line.is_empty() { "op=Exists" } else { " op=Exists" });
    }
    if let Some(seconds) = toleration.toleration_seconds {
        line.push_str(&format!(" for {seconds}s"));
    }
    line
}

/// Writes one of the container lists of `pod`, with the status of each container that has one.
fn write_containers(
    out: &mut DescribeWriter,
    pod: &Value,
    title: &str,
    containers: &[ContainerSpec],
    statuses: &[ContainerStatus],
    indent: Indent,
) {
    if containers.is_empty() {
        return;
    }

    out.write_line(0, &format!("{}{title}:", indent.title));
    for container in containers {
        let status = statuses.iter().find(|status| status.name == container.name);
        out.write_line(1, &format!("{}{}:", indent.name, container.name));
        write_container(out, pod, container, status);
    }
}

fn write_container(
    out: &mut DescribeWriter,
    pod: &Value,
    container: &ContainerSpec,
    status: Option<&ContainerStatus>,
) {
    if let Some(status) = status {
        out.field(2, "Container ID", &status.container_id);
    }
    out.field(2, "Image", &container.image);
    if let Some(status) = status {
        out.field(2, "Image ID", &status.image_id);
    }

    write_ports(out, "Port", &container.ports, |port| port.container_port);
    write_ports(out, "Host Port", &container.ports, |port| port.host_port);
    write_arguments(out, "Command", &container.command);
    write_arguments(out, "Args", &container.args);

    if let Some(status) = status {
        write_container_state(out, "State", &status.state);
        if status.last_state.terminated.is_some() {
            write_container_state(out, "Last State", &status.last_state);
        }
        out.field(2, "Ready", if status.ready { "True" } else { "False" });
        out.field(2, "Restart Count", status.restart_count);
    }

    write_quantities(out, "Limits", &container.resources.limits);
    write_quantities(out, "Requests", &container.resources.requests);

    for (title, probe) in [
        ("Liveness", &container.liveness_probe),
        ("Readiness", &container.readiness_probe),
        ("Startup", &container.startup_probe),
    ] {
        if let Some(probe) = probe {
            out.field(2, title, format_probe(probe));
        }
    }

    write_env_sources(out, &container.env_from);
    write_env_vars(out, pod, &container.env);
    write_volume_mounts(out, &container.volume_mounts);
}

fn write_ports(
    out: &mut DescribeWriter,
    title: &str,
    ports: &[ContainerPort],
    number: fn(&ContainerPort) -> u16,
) {
    let mut texts = Vec::new();
    for port in ports {
        let text = format!("{}/{}", number(port), or_if_empty(&port.protocol, "TCP"));
        texts.push(if port.name.is_empty() { text } else { format!("{text} ({})", port.name) });
    }

    let plural = if ports.len() > 1 { "s" } else { "" };
    out.field(2, &format!("{title}{plural}"), none_placeholder_if_empty(&texts.join(", ")));
}

fn write_arguments(out: &mut DescribeWriter, title: &str, arguments: &[String]) {
    if !arguments.is_empty() {
        out.write_line(2, &format!("{title}:"));
    }
    for line in arguments.iter().flat_map(|argument| argument.split('\n')) {
        out.write_line(3, line);
    }
}

fn write_quantities(out: &mut DescribeWriter, title: &str, quantities: &Quantities) {
    if !quantities.is_empty() {
        out.write_line(2, &format!("{title}:"));
    }
    for (name, quantity) in quantities {
        out.field(3, name, quantity);
    }
}

fn write_container_state(out: &mut DescribeWriter, title: &str, state: &ContainerState) {
    if let Some(running) = &state.running {
        out.field(2, title, "Running");
        out.field(3, "Started", format_time(running.started_at));
    } else if let Some(terminated) = &state.terminated {
        out.field(2, title, "Terminated");
        out.write_field_if_set(3, "Reason", &terminated.reason);
        out.write_field_if_set(3, "Message", &terminated.message);
        out.field(3, "Exit Code", terminated.exit_code);
        if terminated.signal > 0 {
            out.field(3, "Signal", terminated.signal);
        }
        out.field(3, "Started", format_time(terminated.started_at));
        out.field(3, "Finished", format_time(terminated.finished_at));
    } else {
        out.field(2, title, "Waiting");
        out.write_field_if_set(3, "Reason", &state.waiting.reason);
    }
}

fn format_probe(probe: &Probe) -> String {
    let action = if let Some(exec) = &probe.exec {
        format!("exec [{}]", exec.command.join(" "))
    } else if let Some(get) = &probe.http_get {
        let scheme = or_if_empty(&get.scheme, "http").to_lowercase();
        format!("http-get {scheme}://{}{}", join_host_port(&get.host, &get.port), get.path)
    } else if let Some(tcp) = &probe.tcp_socket {
        format!("tcp-socket {}:{}", tcp.host, tcp.port)
    } else if let Some(grpc) = &probe.grpc {
        format!("grpc <pod>:{} {}", grpc.port, grpc.service)
    } else {
        "unknown".to_owned()
    };

    format!(
        "{action} delay={}s timeout={}s period={}s #success={} #failure={}",
        probe.initial_delay_seconds,
        probe.timeout_seconds,
        probe.period_seconds,
        probe.success_threshold,
        probe.failure_threshold
    )
}

fn write_env_sources(out: &mut DescribeWriter, sources: &[VariablesSource]) {
    if !sources.is_empty() {
        out.write_line(2, "Environment Variables from:");
    }

    for source in sources {
        let (kind, Reference { name, optional, .. }) = match source {
            VariablesSource { config_map_ref: Some(config), .. } => ("ConfigMap", config),
            VariablesSource { secret_ref: Some(secret), .. } => ("Secret", secret),
            _ => continue,
        };
        let prefix = match source.prefix.as_str() {
            "" => String::new(),
            prefix => format!(" with prefix '{prefix}'"),
        };
        out.write_line(3, &format!("{name}\t{kind}{prefix}\tOptional: {optional}"));
    }
}

/// `pod` is JSON, because a variable can name any of its fields.
fn write_env_vars(out: &mut DescribeWriter, pod: &Value, variables: &[Variable]) {
    out.write_line(2, if variables.is_empty() { "Environment:\t<none>" } else { "Environment:" });

    for Variable { name, value, value_from } in variables {
        let source = value_from.as_ref();
        if let Some(field) = source.and_then(|it| it.field_ref.as_ref()) {
            let path = &field.field_path;
            let version = or_if_empty(&field.api_version, "v1");
            let steps: Vec<&str> = path.split('.').collect();
            out.field(3, name, format!("{} ({version}:{path})", meta::text(pod, &steps)));
        } else if let Some(field) = source.and_then(|it| it.resource_field_ref.as_ref()) {
            out.field(3, name, format!("({})", field.resource));
        } else if let Some(secret) = source.and_then(|it| it.secret_key_ref.as_ref()) {
            out.field(3, name, format_key_reference(secret, "in secret"));
        } else if let Some(config) = source.and_then(|it| it.config_map_key_ref.as_ref()) {
            out.field(3, name, format_key_reference(config, "of config map"));
        } else {
            let mut lines = value.as_deref().unwrap_or("").split('\n');
            out.field(3, name, lines.next().unwrap_or(""));
            lines.for_each(|line| out.write_line(3, &format!("\t{line}")));
        }
    }
}

fn format_key_reference(reference: &Reference, kind: &str) -> String {
    let Reference { name, key, optional } = reference;
    format!("<set to the key '{key}' {kind} '{name}'>\tOptional: {optional}")
}

fn write_volume_mounts(out: &mut DescribeWriter, mounts: &[VolumeMount]) {
    let mut mounts: Vec<&VolumeMount> = mounts.iter().collect();
    mounts.sort_stable_by(|a, b| a.mount_path.cmp(&b.mount_path));

    out.write_line(2, if mounts.is_empty() { "Mounts:\t<none>" } else { "Mounts:" });
    for mount in mounts {
        let mut flags = if mount.read_only { "ro" } else { "rw" }.to_owned();
        if !mount.sub_path.is_empty() {
            flags.push_str(&format!(",path={:?}", mount.sub_path));
        }
        out.write_line(3, &format!("{} from {} ({flags})", mount.mount_path, mount.name));
    }
}

fn write_volumes(out: &mut DescribeWriter, pod: &Value, volumes: &[PodVolume], indent: Indent) {
    if volumes.is_empty() {
        out.write_line(0, &format!("{}Volumes:\t<none>", indent.title));
        return;
    }

    out.write_line(0, &format!("{}Volumes:", indent.title));
    for (position, volume) in volumes.iter().enumerate() {
        out.write_line(1, &format!("{}{}:", indent.name, volume.name));
        write_volume_source(out, volume, &pod["spec"]["volumes"][position]);
    }
}

/// `json` is the same volume. It names the kinds of source whose details are not shown.
fn write_volume_source(out: &mut DescribeWriter, volume: &PodVolume, json: &Value) {
    const CLAIM: &str =
        "PersistentVolumeClaim (a reference to a PersistentVolumeClaim in the same namespace)";

    if let Some(host_path) = &volume.host_path {
        out.field(2, "Type", "HostPath (bare host directory volume)");
        out.field(2, "Path", &host_path.path);
        out.field(2, "HostPathType", none_placeholder_if_empty(&host_path.kind));
    } else if let Some(empty_dir) = &volume.empty_dir {
        out.field(2, "Type", "EmptyDir (a temporary directory that shares a pod's lifetime)");
        out.field(2, "Medium", &empty_dir.medium);
        out.field(2, "SizeLimit", or_if_empty(&empty_dir.size_limit.to_string(), "<unset>"));
    } else if let Some(secret) = &volume.secret {
        out.field(2, "Type", "Secret (a volume populated by a Secret)");
        out.field(2, "SecretName", &secret.secret_name);
        out.field(2, "Optional", secret.optional);
    } else if let Some(config) = &volume.config_map {
        out.field(2, "Type", "ConfigMap (a volume populated by a ConfigMap)");
        out.field(2, "Name", &config.name);
        out.field(2, "Optional", config.optional);
    } else if let Some(claim) = &volume.persistent_volume_claim {
        out.field(2, "Type", CLAIM);
        out.field(2, "ClaimName", &claim.claim_name);
        out.field(2, "ReadOnly", claim.read_only);
    } else if let Some(projected) = &volume.projected {
        let description = "Projected (a volume that contains injected data from multiple sources)";
        out.field(2, "Type", description);
        projected.sources.iter().for_each(|source| write_projected_source(out, source));
    } else if let Some(downward_api) = &volume.downward_api {
        out.field(2, "Type", "DownwardAPI (a volume populated by information about the pod)");
        out.write_line(2, "Items:");
        for item in &downward_api.items {
            out.write_line(3, &format!("{} -> {}", item.field_ref.field_path, item.path));
        }
    } else {
        let mut keys = json.as_object().into_iter().flatten().map(|(key, _)| key.as_str());
        out.field(2, "Type", keys.find(|key| *key != "name").unwrap_or("<unknown>"));
    }
}

fn write_projected_source(out: &mut DescribeWriter, source: &Projection) {
    if let Some(secret) = &source.secret {
        out.field(2, "SecretName", &secret.name);
        out.field(2, "Optional", secret.optional);
    } else if source.downward_api.is_some() {
        out.field(2, "DownwardAPI", true);
    } else if let Some(config) = &source.config_map {
        out.field(2, "ConfigMapName", &config.name);
        out.field(2, "Optional", config.optional);
    } else if let Some(token) = &source.service_account_token {
        out.field(2, "TokenExpirationSeconds", token.expiration_seconds);
    }
}
