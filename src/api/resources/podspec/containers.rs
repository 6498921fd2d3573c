//! Validation of regular, init and ephemeral containers.
//!
//! All three share the common checks and differ in which fields they forbid.

use std::collections::HashSet;

use super::super::field::{Errors, Field};
use super::super::{names, validate};
use super::volumes::Volumes;
use super::{env, probes, resources, security};
use crate::object::status::FieldError;

/// The pod-level data that container validation needs.
pub(super) struct Context<'a, 'v> {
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
pub(super) fn validate_containers(spec: &Field, context: &Context, out: &mut Errors) {
    validate_regular_containers(spec, context, out);
    validate_init_containers(spec, context, out);
    validate_ephemeral_containers(spec, context, out);
}

fn validate_regular_containers(spec: &Field, context: &Context, out: &mut Errors) {
    let (list, os) = (spec.get("containers"), spec.get("os"));
    if list.is_empty() {
        out.push(list.required(""));
        return;
    }
    let mut seen = HashSet::new();
    for container in list.items() {
        validate_container(&container, context, out);
        let name = container.get("name");
        if !seen.insert(name.text()) {
            out.push(name.duplicate());
        }
        probes::validate_probes_and_hooks(&container, context.grace, &os, out);
        validate_restart_policy(&container, out);
    }
    validate_host_ports(&list, 0..list.len(), out);
}

fn validate_init_containers(spec: &Field, context: &Context, out: &mut Errors) {
    let (list, os) = (spec.get("initContainers"), spec.get("os"));
    let regular = spec.get("containers");
    let mut seen = validate::values_of(&regular, "name");
    for (at, container) in list.items().enumerate() {
        validate_container(&container, context, out);
        validate_restart_policy(&container, out);
        let name = container.get("name");
        if seen.contains(name.text()) {
            out.push(name.duplicate());
        } else if !name.text().is_empty() {
            seen.insert(name.text());
        }
        validate_host_ports(&list, at..at + 1, out);
        if container.get("restartPolicy").text() == "Always" {
            probes::validate_probes_and_hooks(&container, context.grace, &os, out);
            continue;
        }
        probes::validate_no_probes(&container, out);
        for policy in container.get("resizePolicy").items() {
            let policy = policy.get("restartPolicy");
            if policy.text() == "RestartContainer" {
                out.push(policy.invalid(
                    "must not be set to 'RestartContainer' for non-sidecar initContainers",
                ));
            }
        }
    }
}

/// Fields forbidden in ephemeral containers, which are added later and have no guarantees.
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

fn validate_ephemeral_containers(spec: &Field, context: &Context, out: &mut Errors) {
    let mut others = validate::values_of(&spec.get("containers"), "name");
    others.extend(validate::values_of(&spec.get("initContainers"), "name"));
    let mut seen = others.clone();
    for container in spec.get("ephemeralContainers").items() {
        validate_container(&container, context, out);
        validate_image_whitespace(&container, out);
        let (name, target) = (container.get("name"), container.get("targetContainerName"));
        if seen.contains(name.text()) {
            out.push(name.duplicate());
        } else {
            seen.insert(name.text());
        }
        if !target.text().is_empty() && !others.contains(target.text()) {
            out.push(FieldError::not_found(target.path(), target.text()));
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
                if !path.text().is_empty() {
                    out.push(path.forbidden("cannot be set for an Ephemeral Container"));
                }
            }
        }
    }
}

/// Rejects white space around an image name. Templates are exempt, for compatibility with existing
/// objects.
pub(super) fn validate_image_whitespace(container: &Field, out: &mut Errors) {
    let image = container.get("image");
    if image.text().trim() != image.text() {
        out.push(image.invalid("must not have leading or trailing whitespace"));
    }
}

fn validate_container(container: &Field, context: &Context, out: &mut Errors) {
    validate::required_format(&container.get("name"), names::dns_label, out);
    validate::required(&container.get("image"), out);
    validate::one_of(
        &container.get("terminationMessagePolicy"),
        &["FallbackToLogsOnError", "File"],
        out,
    );
    validate_ports(&container.get("ports"), out);
    env::validate_variables(&container.get("env"), out);
    env::validate_sources(&container.get("envFrom"), out);
    validate_mounts(container, context.volumes, out);
    validate_devices(container, context.volumes, out);
    validate_pull_policy(&container.get("imagePullPolicy"), out);
    resources::validate_container(&container.get("resources"), context.claims, out);
    validate_resize_policy(&container.get("resizePolicy"), context.restart_policy, out);
    security::validate_container(&container.get("securityContext"), context.host_users, out);
}

/// Validates an image pull policy.
pub(super) fn validate_pull_policy(field: &Field, out: &mut Errors) {
    validate::one_of(field, &["Always", "IfNotPresent", "Never"], out);
}

fn validate_ports(list: &Field, out: &mut Errors) {
    let mut seen = HashSet::new();
    for port in list.items() {
        let (name, number) = (port.get("name"), port.get("containerPort"));
        if !name.text().is_empty() {
            let before = out.len();
            validate::format(&name, names::port_name, out);
            if out.len() == before && seen.contains(&name.text()) {
                out.push(name.duplicate());
            }
            seen.insert(name.text());
        }
        match number.int() {
            None | Some(0) => out.push(number.required("")),
            Some(_) => validate::port_number(&number, out),
        }
        let host = port.get("hostPort");
        if host.int().unwrap_or(0) != 0 {
            validate::port_number(&host, out);
        }
        validate::protocol(&port.get("protocol"), out);
    }
}

/// Rejects duplicate host ports among the containers in `range`.
fn validate_host_ports(list: &Field, range: std::ops::Range<usize>, out: &mut Errors) {
    let mut seen = HashSet::new();
    for container in range.map(|at| list.index(at)) {
        for port in container.get("ports").items() {
            let host = port.get("hostPort");
            let Some(number) = host.int().filter(|number| *number != 0) else { continue };
            let (protocol, ip) = (port.get("protocol").text(), port.get("hostIP").text());
            let key = format!("{protocol}/{ip}/{number}");
            if !seen.insert(key.clone()) {
                out.push(FieldError::duplicate(host.path(), key));
            }
        }
    }
}

fn validate_mounts(container: &Field, volumes: &Volumes, out: &mut Errors) {
    let (list, devices) = (container.get("volumeMounts"), container.get("volumeDevices"));
    let [device_names, device_paths] =
        ["name", "devicePath"].map(|member| validate::values_of(&devices, member));
    let privileged = container.get("securityContext").get("privileged").flag();
    let mut seen = HashSet::new();
    for mount in list.items() {
        let (name, path) = (mount.get("name"), mount.get("mountPath"));
        if name.text().is_empty() {
            out.push(name.required(""));
        }
        if !volumes.contains_key(name.text()) {
            out.push(FieldError::not_found(name.path(), name.text()));
        }
        validate::required(&path, out);
        if !seen.insert(path.text()) {
            out.push(path.invalid("must be unique"));
        }
        if device_names.contains(name.text()) {
            out.push(name.invalid("must not already exist in volumeDevices"));
        }
        if device_paths.contains(path.text()) {
            out.push(path.invalid("must not already exist as a path in volumeDevices"));
        }
        // Upstream omits the mount's index from the field paths of `subPath`, `subPathExpr`,
        // `mountPropagation` and `recursiveReadOnly`.
        let sub = list.named("subPath", mount.get("subPath").value());
        validate::descending_path(&sub, out);
        let expression = mount.get("subPathExpr");
        if !expression.text().is_empty() {
            if !sub.text().is_empty() {
                out.push(expression.invalid("subPathExpr and subPath are mutually exclusive"));
            }
            validate::descending_path(&list.named("subPathExpr", expression.value()), out);
        }
        validate_propagation(&list, &mount, privileged, out);
    }
}

fn validate_propagation(list: &Field, mount: &Field, privileged: bool, out: &mut Errors) {
    let field = list.named("mountPropagation", mount.get("mountPropagation").value());
    validate::optional_one_of(&field, &["Bidirectional", "HostToContainer", "None"], out);
    if field.text() == "Bidirectional" && !privileged {
        let detail = "Bidirectional mount propagation is available only to privileged containers";
        out.push(field.forbidden(detail));
    }
    let recursive = list.named("recursiveReadOnly", mount.get("recursiveReadOnly").value());
    let allowed = ["Disabled", "Enabled", "IfPossible"];
    validate::optional_one_of(&recursive, &allowed, out);
    if matches!(recursive.text(), "Enabled" | "IfPossible") {
        if !mount.get("readOnly").flag() {
            out.push(recursive.forbidden("may only be specified when readOnly is true"));
        }
        if !matches!(field.text(), "" | "None") {
            let detail = "may only be specified when mountPropagation is None or not specified";
            out.push(recursive.forbidden(detail));
        }
    }
}

fn validate_devices(container: &Field, volumes: &Volumes, out: &mut Errors) {
    let mounts = container.get("volumeMounts");
    let [mount_names, mount_paths] =
        ["name", "mountPath"].map(|member| validate::values_of(&mounts, member));
    let (mut names, mut paths) = (HashSet::new(), HashSet::new());
    for device in container.get("volumeDevices").items() {
        let (name, path) = (device.get("name"), device.get("devicePath"));
        validate::required(&name, out);
        if names.contains(&name.text()) {
            out.push(name.invalid("must be unique"));
        }
        match volumes.get(name.text()) {
            None => out.push(FieldError::not_found(name.path(), name.text())),
            Some(volume) if !volume.claim => out.push(name.invalid(
                "can only use volume source type of PersistentVolumeClaim or Ephemeral for block \
                 mode",
            )),
            Some(_) => {}
        }
        validate::required(&path, out);
        if paths.contains(&path.text()) {
            out.push(path.invalid("must be unique"));
        }
        if path.text().split('/').any(|part| part == "..") {
            out.push(path.invalid("can not contain backsteps ('..')"));
        }
        if mount_names.contains(name.text()) {
            out.push(name.invalid("must not already exist in volumeMounts"));
        }
        if mount_paths.contains(path.text()) {
            out.push(path.invalid("must not already exist as a path in volumeMounts"));
        }
        names.insert(name.text());
        paths.insert(path.text());
    }
}

fn validate_resize_policy(list: &Field, pod_restart_policy: &str, out: &mut Errors) {
    let mut seen = HashSet::new();
    for item in list.items() {
        let (resource, policy) = (item.get("resourceName"), item.get("restartPolicy"));
        if !seen.insert(resource.text()) {
            out.push(FieldError::duplicate(item.path(), resource.text()));
        }
        // Upstream reports these errors on the list, not on the item's field.
        let displayed = list.named("", resource.value());
        validate::one_of(&displayed, &["cpu", "memory"], out);
        let displayed = list.named("", policy.value());
        validate::one_of(&displayed, &["NotRequired", "RestartContainer"], out);
        if pod_restart_policy == "Never" && policy.text() != "NotRequired" {
            let detail = "must be 'NotRequired' when pod `restartPolicy` is 'Never'";
            out.push(displayed.invalid(detail));
        }
    }
}

fn validate_restart_policy(container: &Field, out: &mut Errors) {
    let (policy, rules) = (container.get("restartPolicy"), container.get("restartPolicyRules"));
    if !policy.is_set() {
        if !rules.is_empty() {
            out.push(policy.required("must specify restartPolicy when restart rules are used"));
        }
    } else if !RESTART_POLICIES.contains(&policy.text()) {
        out.push(policy.not_supported(RESTART_POLICIES));
    }
    if rules.len() > RESTART_RULES_MAX {
        out.push(rules.too_many(RESTART_RULES_MAX));
    }
    for rule in rules.items() {
        let (action, codes) = (rule.get("action"), rule.get("exitCodes"));
        if !RESTART_ACTIONS.contains(&action.text()) {
            out.push(FieldError::not_supported(action.path(), action.text(), RESTART_ACTIONS));
        }
        if !codes.is_set() {
            out.push(codes.required("must be specified"));
            continue;
        }
        let (operator, values) = (codes.get("operator"), codes.get("values"));
        if !matches!(operator.text(), "In" | "NotIn") {
            let allowed = ["In", "NotIn"];
            out.push(FieldError::not_supported(operator.path(), operator.text(), &allowed));
        }
        if values.len() > EXIT_CODES_MAX {
            out.push(values.too_many(EXIT_CODES_MAX));
        }
    }
}
