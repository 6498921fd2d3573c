//! Validation of regular, init and ephemeral containers.
//!
//! All three share the common checks and differ in which fields they forbid.

use std::collections::HashSet;

use super::volumes::Volumes;
use super::{env, probes, resources, security};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};
use crate::object::status::FieldError;

/// The pod-level data that container validation needs.
pub(super) struct PodValidationContext<'a, 'v> {
    pub(super) volumes: &'a Volumes<'v>,
    pub(super) claims: &'a HashSet<&'v str>,
    pub(super) grace: Option<i64>,
    pub(super) host_users: bool,
    pub(super) restart_policy: &'v str,
}

const RESTART_POLICIES: &[&str] = &["Always", "Never", "OnFailure"];
const RESTART_ACTIONS: &[&str] = &["Restart", "RestartAllContainers"];
const RESTART_RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;

/// Validates `containers`, `initContainers` and `ephemeralContainers` of a PodSpec.
pub(super) fn validate_containers(spec: &Field, context: &PodValidationContext, out: &mut Errors) {
    validate_regular_containers(spec, context, out);
    validate_init_containers(spec, context, out);
    validate_ephemeral_containers(spec, context, out);
}

fn validate_regular_containers(spec: &Field, context: &PodValidationContext, out: &mut Errors) {
    let list = spec.get("containers");
    let os = spec.get("os");
    if list.is_empty() {
        out.push(list.required(""));
        return;
    }

    let mut seen = HashSet::new();
    for container in list.items() {
        validate_container(&container, context, out);
        let name = container.get("name");
        if !seen.insert(name.str_or_empty()) {
            out.push(name.duplicate());
        }
        probes::validate_probes_and_hooks(&container, context.grace, &os, out);
        validate_restart_policy(&container, out);
    }

    validate_host_ports(&list, 0..list.len(), out);
}

fn validate_init_containers(spec: &Field, context: &PodValidationContext, out: &mut Errors) {
    let list = spec.get("initContainers");
    let os = spec.get("os");
    let regular = spec.get("containers");
    let mut seen = validate::distinct_field_values(&regular, "name");

    for (at, container) in list.items().enumerate() {
        validate_container(&container, context, out);
        validate_restart_policy(&container, out);

        let name = container.get("name");
        if seen.contains(name.str_or_empty()) {
            out.push(name.duplicate());
        } else if !name.str_or_empty().is_empty() {
            seen.insert(name.str_or_empty());
        }

        // Init containers run one at a time, so their host ports cannot conflict with each other.
        validate_host_ports(&list, at..at + 1, out);
        if container.get("restartPolicy").str_or_empty() == "Always" {
            probes::validate_probes_and_hooks(&container, context.grace, &os, out);
            continue;
        }

        probes::validate_no_probes(&container, out);
        for policy in container.get("resizePolicy").items() {
            let policy = policy.get("restartPolicy");
            if policy.str_or_empty() == "RestartContainer" {
                out.push(policy.invalid(
                    "must not be set to 'RestartContainer' for non-sidecar initContainers",
                ));
            }
        }
    }
}

/// Fields forbidden in ephemeral containers, which are added to a running pod and have no resource or
/// restart guarantees.
const FORBIDDEN_IN_EPHEMERAL: &[&str] = &[
    "ports",
    "resources",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
];

fn validate_ephemeral_containers(spec: &Field, context: &PodValidationContext, out: &mut Errors) {
    let mut others = validate::distinct_field_values(&spec.get("containers"), "name");
    others.extend(validate::distinct_field_values(&spec.get("initContainers"), "name"));
    let mut seen = others.clone();

    for container in spec.get("ephemeralContainers").items() {
        validate_container(&container, context, out);
        validate_image_whitespace(&container, out);

        let name = container.get("name");
        let target = container.get("targetContainerName");
        if seen.contains(name.str_or_empty()) {
            out.push(name.duplicate());
        } else {
            seen.insert(name.str_or_empty());
        }
        if !target.str_or_empty().is_empty() && !others.contains(target.str_or_empty()) {
            out.push(FieldError::not_found(target.path(), target.str_or_empty()));
        }

        for name in FORBIDDEN_IN_EPHEMERAL {
            let field = container.get(name);
            if !field.is_empty() {
                out.push(field.forbidden("cannot be set for an Ephemeral Container"));
            }
        }

        for mount in container.get("volumeMounts").items() {
            for path in ["subPath", "subPathExpr"] {
                let path = mount.get(path);
                if !path.str_or_empty().is_empty() {
                    out.push(path.forbidden("cannot be set for an Ephemeral Container"));
                }
            }
        }
    }
}

/// Rejects white space around an image name. Pod templates are exempt, for compatibility with existing
/// objects.
pub(super) fn validate_image_whitespace(container: &Field, out: &mut Errors) {
    let image = container.get("image");
    if image.str_or_empty().trim() != image.str_or_empty() {
        out.push(image.invalid("must not have leading or trailing whitespace"));
    }
}

fn validate_container(container: &Field, context: &PodValidationContext, out: &mut Errors) {
    validate::required_format(&container.get("name"), names::validate_dns_label, out);
    validate::require_non_empty(&container.get("image"), out);
    validate::require_one_of(
        &container.get("terminationMessagePolicy"),
        &["FallbackToLogsOnError", "File"],
        out,
    );

    validate_ports(&container.get("ports"), out);
    env::validate_variables(&container.get("env"), out);
    env::validate_env_from(&container.get("envFrom"), out);
    validate_mounts(container, context.volumes, out);
    validate_devices(container, context.volumes, out);
    validate_pull_policy(&container.get("imagePullPolicy"), out);

    resources::validate_container(&container.get("resources"), context.claims, out);
    validate_resize_policy(&container.get("resizePolicy"), context.restart_policy, out);
    security::validate_container(&container.get("securityContext"), context.host_users, out);
}

/// Validates an image pull policy.
pub(super) fn validate_pull_policy(field: &Field, out: &mut Errors) {
    validate::require_one_of(field, &["Always", "IfNotPresent", "Never"], out);
}

fn validate_ports(list: &Field, out: &mut Errors) {
    let mut seen = HashSet::new();
    for port in list.items() {
        let name = port.get("name");
        let number = port.get("containerPort");
        if !name.str_or_empty().is_empty() {
            let before = out.len();
            validate::string_format(&name, names::validate_port_name, out);
            if out.len() == before && seen.contains(&name.str_or_empty()) {
                out.push(name.duplicate());
            }
            seen.insert(name.str_or_empty());
        }

        match number.as_integer() {
            None | Some(0) => out.push(number.required("")),
            Some(_) => validate::port_number(&number, out),
        }

        let host = port.get("hostPort");
        if host.as_integer().unwrap_or(0) != 0 {
            validate::port_number(&host, out);
        }
        validate::protocol(&port.get("protocol"), out);
    }
}

/// Rejects duplicate host ports among the containers whose indexes are in `range`.
fn validate_host_ports(list: &Field, range: std::ops::Range<usize>, out: &mut Errors) {
    let mut seen = HashSet::new();
    for container in range.map(|at| list.list_item(at)) {
        for port in container.get("ports").items() {
            let host = port.get("hostPort");
            let Some(number) = host.as_integer().filter(|number| *number != 0) else { continue };
            let protocol = port.get("protocol").str_or_empty();
            let ip = port.get("hostIP").str_or_empty();
            let key = format!("{protocol}/{ip}/{number}");
            if !seen.insert(key.clone()) {
                out.push(FieldError::duplicate(host.path(), key));
            }
        }
    }
}

fn validate_mounts(container: &Field, volumes: &Volumes, out: &mut Errors) {
    let list = container.get("volumeMounts");
    let devices = container.get("volumeDevices");
    let [device_names, device_paths] =
        ["name", "devicePath"].map(|member| validate::distinct_field_values(&devices, member));
    let privileged = container.get("securityContext").get("privileged").is_true();

    let mut seen = HashSet::new();
    for mount in list.items() {
        let name = mount.get("name");
        let path = mount.get("mountPath");
        if name.str_or_empty().is_empty() {
            out.push(name.required(""));
        }
        if !volumes.contains_key(name.str_or_empty()) {
            out.push(FieldError::not_found(name.path(), name.str_or_empty()));
        }

        validate::require_non_empty(&path, out);
        if !seen.insert(path.str_or_empty()) {
            out.push(path.invalid("must be unique"));
        }

        if device_names.contains(name.str_or_empty()) {
            out.push(name.invalid("must not already exist in volumeDevices"));
        }
        if device_paths.contains(path.str_or_empty()) {
            out.push(path.invalid("must not already exist as a path in volumeDevices"));
        }

        // Upstream omits the mount's index from the field paths of `subPath`, `subPathExpr`,
        // `mountPropagation` and `recursiveReadOnly`.
        let sub = list.named_child("subPath", mount.get("subPath").value());
        validate::relative_volume_path(&sub, out);
        let expression = mount.get("subPathExpr");
        if !expression.str_or_empty().is_empty() {
            if !sub.str_or_empty().is_empty() {
                out.push(expression.invalid("subPathExpr and subPath are mutually exclusive"));
            }
            validate::relative_volume_path(
                &list.named_child("subPathExpr", expression.value()),
                out,
            );
        }
        validate_mount_propagation(&list, &mount, privileged, out);
    }
}

fn validate_mount_propagation(list: &Field, mount: &Field, privileged: bool, out: &mut Errors) {
    let field = list.named_child("mountPropagation", mount.get("mountPropagation").value());
    validate::optional_one_of(&field, &["Bidirectional", "HostToContainer", "None"], out);
    if field.str_or_empty() == "Bidirectional" && !privileged {
        let detail = "Bidirectional mount propagation is available only to privileged containers";
        out.push(field.forbidden(detail));
    }

    let recursive = list.named_child("recursiveReadOnly", mount.get("recursiveReadOnly").value());
    let allowed = ["Disabled", "Enabled", "IfPossible"];
    validate::optional_one_of(&recursive, &allowed, out);
    if matches!(recursive.str_or_empty(), "Enabled" | "IfPossible") {
        if !mount.get("readOnly").is_true() {
            out.push(recursive.forbidden("may only be specified when readOnly is true"));
        }
        if !matches!(field.str_or_empty(), "" | "None") {
            let detail = "may only be specified when mountPropagation is None or not specified";
            out.push(recursive.forbidden(detail));
        }
    }
}

fn validate_devices(container: &Field, volumes: &Volumes, out: &mut Errors) {
    let mounts = container.get("volumeMounts");
    let [mount_names, mount_paths] =
        ["name", "mountPath"].map(|member| validate::distinct_field_values(&mounts, member));

    let mut names = HashSet::new();
    let mut paths = HashSet::new();
    for device in container.get("volumeDevices").items() {
        let name = device.get("name");
        let path = device.get("devicePath");
        validate::require_non_empty(&name, out);
        if names.contains(&name.str_or_empty()) {
            out.push(name.invalid("must be unique"));
        }
        match volumes.get(name.str_or_empty()) {
            None => out.push(FieldError::not_found(name.path(), name.str_or_empty())),
            Some(volume) if !volume.claim => out.push(name.invalid(
                "can only use volume source type of PersistentVolumeClaim or Ephemeral for block \
                 mode",
            )),
            Some(_) => {}
        }

        validate::require_non_empty(&path, out);
        if paths.contains(&path.str_or_empty()) {
            out.push(path.invalid("must be unique"));
        }
        if path.str_or_empty().split('/').any(|part| part == "..") {
            out.push(path.invalid("can not contain backsteps ('..')"));
        }

        if mount_names.contains(name.str_or_empty()) {
            out.push(name.invalid("must not already exist in volumeMounts"));
        }
        if mount_paths.contains(path.str_or_empty()) {
            out.push(path.invalid("must not already exist as a path in volumeMounts"));
        }

        names.insert(name.str_or_empty());
        paths.insert(path.str_or_empty());
    }
}

fn validate_resize_policy(list: &Field, pod_restart_policy: &str, out: &mut Errors) {
    let mut seen = HashSet::new();
    for item in list.items() {
        let resource = item.get("resourceName");
        let policy = item.get("restartPolicy");
        if !seen.insert(resource.str_or_empty()) {
            out.push(FieldError::duplicate(item.path(), resource.str_or_empty()));
        }

        // Upstream reports invalid `resizePolicy` values at the list's field path, without an index.
        let displayed = list.named_child("", resource.value());
        validate::require_one_of(&displayed, &["cpu", "memory"], out);
        let displayed = list.named_child("", policy.value());
        validate::require_one_of(&displayed, &["NotRequired", "RestartContainer"], out);
        if pod_restart_policy == "Never" && policy.str_or_empty() != "NotRequired" {
            let detail = "must be 'NotRequired' when pod `restartPolicy` is 'Never'";
            out.push(displayed.invalid(detail));
        }
    }
}

fn validate_restart_policy(container: &Field, out: &mut Errors) {
    let policy = container.get("restartPolicy");
    let rules = container.get("restartPolicyRules");
    if !policy.is_set() {
        if !rules.is_empty() {
            out.push(policy.required("must specify restartPolicy when restart rules are used"));
        }
    } else if !RESTART_POLICIES.contains(&policy.str_or_empty()) {
        out.push(policy.not_supported(RESTART_POLICIES));
    }

    if rules.len() > RESTART_RULES_MAX {
        out.push(rules.too_many(RESTART_RULES_MAX));
    }
    for rule in rules.items() {
        let action = rule.get("action");
        let codes = rule.get("exitCodes");
        if !RESTART_ACTIONS.contains(&action.str_or_empty()) {
            out.push(FieldError::not_supported(
                action.path(),
                action.str_or_empty(),
                RESTART_ACTIONS,
            ));
        }

        if !codes.is_set() {
            out.push(codes.required("must be specified"));
            continue;
        }

        let operator = codes.get("operator");
        let values = codes.get("values");
        if !matches!(operator.str_or_empty(), "In" | "NotIn") {
            let allowed = ["In", "NotIn"];
            out.push(FieldError::not_supported(operator.path(), operator.str_or_empty(), &allowed));
        }
        if values.len() > EXIT_CODES_MAX {
            out.push(values.too_many(EXIT_CODES_MAX));
        }
    }
}
