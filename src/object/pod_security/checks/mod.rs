//! The versioned checks of the Pod Security Standards.
//!
//! Reasons and details copy upstream (`pod-security-admission/policy`), because users see them in errors
//! and warnings.

mod hooks;
mod messages;
mod settings;
pub(super) mod sysctls;

use std::collections::BTreeSet;

use super::list_at_path;
use super::policy::Level;
use crate::object::well_known::annotation;
use crate::object::well_known::annotation::SECCOMP_PREFIX;
use crate::object::{Value, meta};
use messages::{container_list, describe_violators, join_quoted, pluralize};
use sysctls::{sysctls_1_0, sysctls_1_27, sysctls_1_29, sysctls_1_32, sysctls_1_37};

/// The input of a Pod Security check: the annotations and spec of a pod or pod template.
pub(crate) struct Pod<'a> {
    pub(crate) annotations: Option<&'a crate::object::Map>,
    pub(crate) spec: &'a Value,
}

/// A failed check, with a short reason and optional detail.
pub(crate) struct Violation {
    pub(crate) reason: String,
    pub(crate) detail: String,
}

type Outcome = Option<Violation>;

/// One Pod Security check and its implementations by Kubernetes version.
pub(crate) struct Check {
    pub(crate) id: &'static str,
    pub(crate) level: Level,
    /// Each implementation of the check with its minimum Kubernetes minor version, oldest first.
    pub(crate) versions: &'static [(u32, fn(&Pod<'_>) -> Outcome)],
    /// The baseline check that this check replaces at the restricted level.
    pub(crate) replaces: Option<&'static str>,
}

const fn baseline_check(
    id: &'static str,
    versions: &'static [(u32, fn(&Pod<'_>) -> Outcome)],
) -> Check {
    Check { id, level: Level::Baseline, versions, replaces: None }
}

const fn restricted_check(
    id: &'static str,
    versions: &'static [(u32, fn(&Pod<'_>) -> Outcome)],
    replaces: Option<&'static str>,
) -> Check {
    Check { id, level: Level::Restricted, versions, replaces }
}

/// All checks in upstream's order: baseline checks by name, then restricted checks by name.
pub(crate) const CHECKS: &[Check] = &[
    baseline_check("appArmorProfile", &[(0, check_app_armor)]),
    baseline_check("capabilities_baseline", &[(0, check_baseline_capabilities)]),
    baseline_check("containerSettings", &[(0, settings::check_container_settings)]),
    baseline_check("hostNamespaces", &[(0, check_host_namespaces)]),
    baseline_check("hostPathVolumes", &[(0, check_host_path_volumes)]),
    baseline_check("hostPorts", &[(0, check_host_ports)]),
    baseline_check("hostProbesAndHostLifecycle", &[(34, check_probe_hosts)]),
    baseline_check("privileged", &[(0, check_privileged)]),
    baseline_check("privilegedHooks", &[(0, hooks::check_privileged_hooks)]),
    baseline_check("procMount", &[(0, check_proc_mount), (35, proc_mount_1_35)]),
    baseline_check("seLinuxOptions", &[(0, se_linux_1_0), (31, se_linux_1_31)]),
    baseline_check("seccompProfile_baseline", &[(0, seccomp_1_0), (19, seccomp_1_19)]),
    baseline_check(
        "sysctls",
        &[
            (0, sysctls_1_0),
            (27, sysctls_1_27),
            (29, sysctls_1_29),
            (32, sysctls_1_32),
            (37, sysctls_1_37),
        ],
    ),
    baseline_check("windowsHostProcess", &[(0, check_host_process)]),
    restricted_check(
        "allowPrivilegeEscalation",
        &[(8, escalation_1_8), (25, escalation_1_25)],
        None,
    ),
    restricted_check(
        "capabilities_restricted",
        &[(22, capabilities_1_22), (25, capabilities_1_25)],
        Some("capabilities_baseline"),
    ),
    restricted_check("procMount_restricted", &[(35, check_proc_mount)], Some("procMount")),
    restricted_check("restrictedVolumes", &[(0, check_volume_types)], Some("hostPathVolumes")),
    restricted_check("rootHooks", &[(0, hooks::check_root_hooks)], None),
    restricted_check("runAsNonRoot", &[(0, non_root_1_0), (35, non_root_1_35)], None),
    restricted_check("runAsUser", &[(23, user_1_23), (35, user_1_35)], None),
    restricted_check(
        "seccompProfile_restricted",
        &[(19, seccomp_set_1_19), (25, seccomp_set_1_25)],
        Some("seccompProfile_baseline"),
    ),
];

fn violation(reason: &str, detail: impl Into<String>) -> Outcome {
    Some(Violation { reason: reason.to_owned(), detail: detail.into() })
}

fn containers<'a>(pod: &Pod<'a>) -> impl Iterator<Item = &'a Value> + use<'a> {
    let spec = pod.spec;
    ["initContainers", "containers", "ephemeralContainers"]
        .into_iter()
        .flat_map(move |field| list_at_path(spec, &[field]))
}

/// Returns the names of the containers for which `fails` is true.
fn violating_containers<'a>(
    pod: &Pod<'a>,
    mut fails: impl FnMut(&'a Value) -> bool,
) -> Vec<&'a str> {
    containers(pod)
        .filter(|container| fails(container))
        .map(|container| meta::text(container, &["name"]))
        .collect()
}

fn is_true_at_path(value: &Value, path: &[&str]) -> bool {
    meta::at(value, path) == Some(&Value::Bool(true))
}

fn is_windows(pod: &Pod<'_>) -> bool {
    meta::text(pod.spec, &["os", "name"]) == "windows"
}

/// Returns whether the pod has its own user namespace, where root is unprivileged on the node.
fn has_user_namespace(pod: &Pod<'_>) -> bool {
    pod.spec.get("hostUsers") == Some(&Value::Bool(false))
}

fn check_app_armor(pod: &Pod<'_>) -> Outcome {
    let path = ["securityContext", "appArmorProfile", "type"];
    let mut values = BTreeSet::new();
    let mut violates = |value: &Value| {
        let is_set = meta::at(value, &path[..2]).is_some_and(Value::is_object);
        let kind = meta::text(value, &path);
        let banned = is_set && !["RuntimeDefault", "Localhost"].contains(&kind);
        if banned {
            values.insert(kind.to_owned());
        }
        banned
    };
    let pod_violates = violates(pod.spec);
    let names = violating_containers(pod, &mut violates);
    let mut subject: Vec<String> = describe_violators(pod_violates, &names).into_iter().collect();

    let mut annotations = BTreeSet::new();
    for (key, value) in pod.annotations.into_iter().flatten() {
        let value = value.as_str().unwrap_or("");
        let allowed =
            value.is_empty() || value == "runtime/default" || value.starts_with("localhost/");
        if key.starts_with(annotation::APPARMOR_PREFIX) && !allowed {
            annotations.insert(format!("{key}={value:?}"));
        }
    }
    if !annotations.is_empty() {
        subject.push(pluralize("annotation", "annotations", annotations.len()).to_owned());
    }

    if subject.is_empty() {
        return None;
    }

    let values: Vec<String> = values.into_iter().chain(annotations).collect();
    let reason =
        pluralize("forbidden AppArmor profile", "forbidden AppArmor profiles", values.len());
    let subject = subject.join(" and ");
    violation(
        reason,
        format!("{subject} must not set AppArmor profile type to {}", join_quoted(values)),
    )
}

/// Returns the containers that add capabilities outside `allowed`, and those capabilities.
fn disallowed_capabilities<'a>(
    pod: &Pod<'a>,
    allowed: &[&str],
) -> (Vec<&'a str>, BTreeSet<&'a str>) {
    let mut banned = BTreeSet::new();
    let names = violating_containers(pod, |container| {
        let added = list_at_path(container, &["securityContext", "capabilities", "add"]);
        let bad: Vec<&str> =
            added.iter().filter_map(Value::as_str).filter(|name| !allowed.contains(name)).collect();
        banned.extend(bad.iter().copied());
        !bad.is_empty()
    });
    (names, banned)
}

fn check_baseline_capabilities(pod: &Pod<'_>) -> Outcome {
    const ALLOWED: [&str; 13] = [
        "AUDIT_WRITE",
        "CHOWN",
        "DAC_OVERRIDE",
        "FOWNER",
        "FSETID",
        "KILL",
        "MKNOD",
        "NET_BIND_SERVICE",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_CHROOT",
    ];

    let (names, banned) = disallowed_capabilities(pod, &ALLOWED);
    if names.is_empty() {
        return None;
    }

    let subject = container_list(&names);
    let banned = join_quoted(banned);
    let detail = format!("{subject} must not include {banned} in securityContext.capabilities.add");
    violation("non-default capabilities", detail)
}

fn capabilities_1_22(pod: &Pod<'_>) -> Outcome {
    let missing_drop_all = violating_containers(pod, |container| {
        let dropped = list_at_path(container, &["securityContext", "capabilities", "drop"]);
        !dropped.iter().any(|name| name == "ALL")
    });
    let (names, banned) = disallowed_capabilities(pod, &["NET_BIND_SERVICE"]);

    let mut details = Vec::new();
    if !missing_drop_all.is_empty() {
        let subject = container_list(&missing_drop_all);
        details.push(format!("{subject} must set securityContext.capabilities.drop=[\"ALL\"]"));
    }
    if !names.is_empty() {
        let subject = container_list(&names);
        let banned = join_quoted(banned);
        details.push(format!(
            "{subject} must not include {banned} in securityContext.capabilities.add"
        ));
    }

    if details.is_empty() {
        None
    } else {
        violation("unrestricted capabilities", details.join("; "))
    }
}

fn capabilities_1_25(pod: &Pod<'_>) -> Outcome {
    if is_windows(pod) { None } else { capabilities_1_22(pod) }
}

fn check_host_namespaces(pod: &Pod<'_>) -> Outcome {
    let shared: Vec<String> = ["hostNetwork", "hostPID", "hostIPC"]
        .into_iter()
        .filter(|field| is_true_at_path(pod.spec, &[field]))
        .map(|field| format!("{field}=true"))
        .collect();
    if shared.is_empty() { None } else { violation("host namespaces", shared.join(", ")) }
}

fn check_host_path_volumes(pod: &Pod<'_>) -> Outcome {
    let names: Vec<&str> = list_at_path(pod.spec, &["volumes"])
        .iter()
        .filter(|volume| volume.get("hostPath").is_some_and(Value::is_object))
        .map(|volume| meta::text(volume, &["name"]))
        .collect();
    if names.is_empty() {
        return None;
    }
    let what = pluralize("volume", "volumes", names.len());
    violation("hostPath volumes", format!("{what} {}", join_quoted(names)))
}

fn check_host_ports(pod: &Pod<'_>) -> Outcome {
    let mut ports = BTreeSet::new();
    let names = violating_containers(pod, |container| {
        let own: Vec<String> = list_at_path(container, &["ports"])
            .iter()
            .filter_map(|port| port.get("hostPort").and_then(Value::as_i64))
            .filter(|port| *port != 0)
            .map(|port| port.to_string())
            .collect();
        let any = !own.is_empty();
        ports.extend(own);
        any
    });

    if names.is_empty() {
        return None;
    }
    let uses = pluralize("uses", "use", names.len());
    let what = pluralize("hostPort", "hostPorts", ports.len());
    let ports: Vec<String> = ports.into_iter().collect();
    violation("hostPort", format!("{} {uses} {what} {}", container_list(&names), ports.join(", ")))
}

fn check_probe_hosts(pod: &Pod<'_>) -> Outcome {
    const HANDLERS: [&[&str]; 5] = [
        &["livenessProbe"],
        &["readinessProbe"],
        &["startupProbe"],
        &["lifecycle", "postStart"],
        &["lifecycle", "preStop"],
    ];

    let mut hosts = BTreeSet::new();
    let mut names = violating_containers(pod, |container| {
        let mut any = false;
        for handler in HANDLERS.iter().filter_map(|path| meta::at(container, path)) {
            for action in ["httpGet", "tcpSocket"] {
                let host = meta::text(handler, &[action, "host"]);
                if !host.is_empty() {
                    hosts.insert(host);
                    any = true;
                }
            }
        }
        any
    });

    if names.is_empty() {
        return None;
    }

    names.sort_unstable();
    names.dedup();
    let uses = pluralize("uses", "use", names.len());
    let what = pluralize("probe or lifecycle host", "probe or lifecycle hosts", hosts.len());
    let detail = format!("{} {uses} {what} {}", container_list(&names), join_quoted(hosts));
    violation("probe or lifecycle host", detail)
}

fn check_privileged(pod: &Pod<'_>) -> Outcome {
    let names = violating_containers(pod, |container| {
        is_true_at_path(container, &["securityContext", "privileged"])
    });
    if names.is_empty() {
        return None;
    }
    let subject = container_list(&names);
    violation("privileged", format!("{subject} must not set securityContext.privileged=true"))
}

fn check_proc_mount(pod: &Pod<'_>) -> Outcome {
    let mut kinds = BTreeSet::new();
    let names = violating_containers(pod, |container| {
        let kind = meta::at(container, &["securityContext", "procMount"]).and_then(Value::as_str);
        let banned = kind.filter(|kind| *kind != "Default");
        kinds.extend(banned);
        banned.is_some()
    });
    if names.is_empty() {
        return None;
    }
    let subject = container_list(&names);
    let kinds = join_quoted(kinds);
    violation("procMount", format!("{subject} must not set securityContext.procMount to {kinds}"))
}

fn proc_mount_1_35(pod: &Pod<'_>) -> Outcome {
    if has_user_namespace(pod) { None } else { check_proc_mount(pod) }
}

fn check_se_linux_options(pod: &Pod<'_>, extra_types: &[&str]) -> Outcome {
    let mut kinds = BTreeSet::new();
    let mut user = false;
    let mut role = false;

    let mut violates = |value: &Value| {
        let Some(options) = meta::at(value, &["securityContext", "seLinuxOptions"]) else {
            return false;
        };
        let text = |field: &str| meta::text(options, &[field]);
        let kind = text("type");
        let allowed = ["", "container_t", "container_init_t", "container_kvm_t"].contains(&kind)
            || extra_types.contains(&kind);
        if !allowed {
            kinds.insert(kind.to_owned());
        }
        user |= !text("user").is_empty();
        role |= !text("role").is_empty();
        !allowed || !text("user").is_empty() || !text("role").is_empty()
    };

    let pod_violates = violates(pod.spec);
    let names = violating_containers(pod, &mut violates);
    let subject = describe_violators(pod_violates, &names)?;

    let mut what = Vec::new();
    if !kinds.is_empty() {
        what.push(format!("{} {}", pluralize("type", "types", kinds.len()), join_quoted(kinds)));
    }
    if user {
        what.push("user may not be set".to_owned());
    }
    if role {
        what.push("role may not be set".to_owned());
    }

    let what = what.join("; ");
    let detail = format!("{subject} set forbidden securityContext.seLinuxOptions: {what}");
    violation("seLinuxOptions", detail)
}

fn se_linux_1_0(pod: &Pod<'_>) -> Outcome {
    check_se_linux_options(pod, &[])
}

fn se_linux_1_31(pod: &Pod<'_>) -> Outcome {
    check_se_linux_options(pod, &["container_engine_t"])
}

fn seccomp_1_0(pod: &Pod<'_>) -> Outcome {
    let keys = std::iter::once(annotation::POD_SECCOMP_PROFILE.to_owned()).chain(
        containers(pod)
            .map(|container| format!("{SECCOMP_PREFIX}{}", meta::text(container, &["name"]))),
    );

    let mut banned = BTreeSet::new();
    for key in keys {
        let value = pod.annotations.and_then(|all| all.get(&key)).and_then(Value::as_str);
        let Some(value) = value else { continue };
        let allowed = ["runtime/default", "docker/default"].contains(&value);
        if !allowed && !value.starts_with("localhost/") {
            banned.insert(format!("{key}={value:?}"));
        }
    }

    if banned.is_empty() {
        return None;
    }
    let what = pluralize("annotation", "annotations", banned.len());
    let banned: Vec<String> = banned.into_iter().collect();
    violation("seccompProfile", format!("forbidden {what} {}", banned.join(", ")))
}

/// Returns the seccomp profile type of a pod spec or container, if it sets a profile.
fn seccomp_profile_type(value: &Value) -> Option<&str> {
    let profile = meta::at(value, &["securityContext", "seccompProfile"])?;
    profile.is_object().then(|| meta::text(profile, &["type"]))
}

fn is_allowed_seccomp(kind: &str) -> bool {
    matches!(kind, "RuntimeDefault" | "Localhost")
}

fn seccomp_1_19(pod: &Pod<'_>) -> Outcome {
    let mut values = BTreeSet::new();
    let mut violates = |value: &Value| {
        let banned = seccomp_profile_type(value).filter(|kind| !is_allowed_seccomp(kind));
        values.extend(banned.map(str::to_owned));
        banned.is_some()
    };
    let pod_violates = violates(pod.spec);
    let names = violating_containers(pod, &mut violates);
    let subject = describe_violators(pod_violates, &names)?;
    let values = join_quoted(values);
    let detail = format!("{subject} must not set securityContext.seccompProfile.type to {values}");
    violation("seccompProfile", detail)
}

fn seccomp_set_1_19(pod: &Pod<'_>) -> Outcome {
    if let Some(found) = seccomp_1_19(pod) {
        return Some(found);
    }

    let pod_is_set = seccomp_profile_type(pod.spec).is_some();
    let names = violating_containers(pod, |container| {
        !pod_is_set && seccomp_profile_type(container).is_none()
    });
    if names.is_empty() {
        return None;
    }

    violation(
        "seccompProfile",
        format!(
            "pod or {} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \
             \"Localhost\"",
            container_list(&names)
        ),
    )
}

fn seccomp_set_1_25(pod: &Pod<'_>) -> Outcome {
    if is_windows(pod) { None } else { seccomp_set_1_19(pod) }
}

fn check_host_process(pod: &Pod<'_>) -> Outcome {
    let path = ["securityContext", "windowsOptions", "hostProcess"];
    let names = violating_containers(pod, |container| is_true_at_path(container, &path));
    let subject = describe_violators(is_true_at_path(pod.spec, &path), &names)?;
    let detail = format!("{subject} must not set securityContext.windowsOptions.hostProcess=true");
    violation("hostProcess", detail)
}

fn escalation_1_8(pod: &Pod<'_>) -> Outcome {
    let path = ["securityContext", "allowPrivilegeEscalation"];
    let names = violating_containers(pod, |container| {
        meta::at(container, &path) != Some(&Value::Bool(false))
    });
    if names.is_empty() {
        return None;
    }
    let subject = container_list(&names);
    violation(
        "allowPrivilegeEscalation != false",
        format!("{subject} must set securityContext.allowPrivilegeEscalation=false"),
    )
}

fn escalation_1_25(pod: &Pod<'_>) -> Outcome {
    if is_windows(pod) { None } else { escalation_1_8(pod) }
}

fn check_volume_types(pod: &Pod<'_>) -> Outcome {
    const ALLOWED: [&str; 9] = [
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "ephemeral",
        "image",
        "persistentVolumeClaim",
        "projected",
        "secret",
    ];

    let mut names = Vec::new();
    let mut kinds = BTreeSet::new();
    for volume in list_at_path(pod.spec, &["volumes"]) {
        let sources: Vec<&str> = volume
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(_, source)| source.is_object())
            .map(|(kind, _)| kind.as_str())
            .collect();
        if sources.iter().any(|kind| ALLOWED.contains(kind)) {
            continue;
        }
        names.push(meta::text(volume, &["name"]));
        kinds.insert(sources.first().copied().unwrap_or("unknown"));
    }

    if names.is_empty() {
        return None;
    }

    let detail = format!(
        "{} {} {} {} {}",
        pluralize("volume", "volumes", names.len()),
        join_quoted(&names),
        pluralize("uses", "use", names.len()),
        pluralize("restricted volume type", "restricted volume types", kinds.len()),
        join_quoted(kinds)
    );
    violation("restricted volume types", detail)
}

fn non_root_1_0(pod: &Pod<'_>) -> Outcome {
    const REASON: &str = "runAsNonRoot != true";
    let run_as_non_root = |value: &Value| {
        meta::at(value, &["securityContext", "runAsNonRoot"]).and_then(Value::as_bool)
    };
    let names = violating_containers(pod, |container| run_as_non_root(container) == Some(false));
    if let Some(subject) = describe_violators(run_as_non_root(pod.spec) == Some(false), &names) {
        let detail = format!("{subject} must not set securityContext.runAsNonRoot=false");
        return violation(REASON, detail);
    }

    let pod_is_set = run_as_non_root(pod.spec) == Some(true);
    let names =
        violating_containers(pod, |container| !pod_is_set && run_as_non_root(container).is_none());
    if names.is_empty() {
        return None;
    }
    let subject = container_list(&names);
    violation(REASON, format!("pod or {subject} must set securityContext.runAsNonRoot=true"))
}

fn non_root_1_35(pod: &Pod<'_>) -> Outcome {
    if has_user_namespace(pod) { None } else { non_root_1_0(pod) }
}

fn user_1_23(pod: &Pod<'_>) -> Outcome {
    let is_root = |value: &Value| {
        meta::at(value, &["securityContext", "runAsUser"]).and_then(Value::as_i64) == Some(0)
    };
    let subject = describe_violators(is_root(pod.spec), &violating_containers(pod, is_root))?;
    violation("runAsUser=0", format!("{subject} must not set runAsUser=0"))
}

fn user_1_35(pod: &Pod<'_>) -> Outcome {
    if has_user_namespace(pod) { None } else { user_1_23(pod) }
}
