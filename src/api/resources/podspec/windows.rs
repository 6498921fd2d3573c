//! Validation of `windowsOptions`, and of the fields that `spec.os` rules out.

use super::each_container;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};

/// Linux-only fields of a pod or container security context.
const LINUX_ONLY: &[&str] = &[
    "allowPrivilegeEscalation",
    "appArmorProfile",
    "capabilities",
    "fsGroup",
    "fsGroupChangePolicy",
    "privileged",
    "procMount",
    "readOnlyRootFilesystem",
    "runAsGroup",
    "runAsUser",
    "seLinuxChangePolicy",
    "seLinuxOptions",
    "seccompProfile",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "sysctls",
];
const CREDENTIAL_BYTES_MAX: usize = 64 * 1024;

/// Rejects the fields that do not apply to the operating system `os`.
pub(super) fn validate_os_fields(spec: &Field, os: &str, out: &mut Errors) {
    let (fields, detail) = match os {
        "linux" => (&["windowsOptions"][..], "windows options cannot be set for a linux pod"),
        "windows" => (LINUX_ONLY, "cannot be set for a windows pod"),
        _ => return,
    };
    let mut forbid = |owner: &Field, fields: &[&str]| {
        let set = fields.iter().map(|name| owner.get(name)).filter(Field::is_set);
        out.extend(set.map(|field| field.forbidden(detail)));
    };
    if os == "windows" {
        forbid(spec, &["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace", "resources"]);
    }
    forbid(&spec.get("securityContext"), fields);
    each_container(spec, |container| forbid(&container.get("securityContext"), fields));
}

/// Validates the `windowsOptions` of a security context.
pub(super) fn validate_options(field: &Field, out: &mut Errors) {
    validate::format_if_set(
        &field.get("gmsaCredentialSpecName"),
        names::validate_dns_subdomain,
        out,
    );
    let credential = field.get("gmsaCredentialSpec");
    if credential.is_set() && credential.is_empty() {
        out.push(credential.invalid("gmsaCredentialSpec cannot be an empty string"));
    } else if credential.str_or_empty().len() > CREDENTIAL_BYTES_MAX {
        out.push(credential.invalid_omitting_value("gmsaCredentialSpec size must be under 64 KiB"));
    }
    validate::format_if_set(&field.get("runAsUserName"), user_name_errors, out);
}

fn user_name_errors(text: &str) -> Vec<String> {
    let (domain, user) = text.split_once('\\').unwrap_or(("", text));
    let has_reserved = user.contains(|c| r#""/:;|=,+*?<>@[]"#.contains(c));
    let rules = [
        (text.is_empty(), " cannot be an empty string"),
        (text.contains(char::is_control), " cannot contain control characters"),
        (user.contains('\\'), " cannot contain more than one backslash"),
        (domain.len() >= 256, "'s Domain length must be under 256 characters"),
        (user.is_empty(), "'s User cannot be empty"),
        (user.len() > 104, "'s User length must not be longer than 104 characters"),
        (user.chars().all(|c| ". ".contains(c)), "'s User cannot contain only periods or spaces"),
        (has_reserved, r#"'s User cannot contain the following characters: "/\:;|=,+*?<>@[]"#),
    ];
    let broken = rules.iter().find(|(broken, _)| *broken);
    Vec::from_iter(broken.map(|(_, detail)| format!("runAsUserName{detail}")))
}

/// Either all containers or none must be HostProcess containers, and they require `hostNetwork`.
pub(super) fn validate_host_process(spec: &Field, out: &mut Errors) {
    let pod_setting =
        spec.get("securityContext").get("windowsOptions").get("hostProcess").value().as_bool();

    let mut any = false;
    let mut all = true;
    each_container(spec, |container| {
        let context = container.get("securityContext");
        let options = context.get("windowsOptions");
        let field = options.get("hostProcess");
        let effective = field.value().as_bool().or(pod_setting).unwrap_or(false);
        if pod_setting == Some(!effective) {
            let detail = "pod hostProcess value must be identical if both are specified";
            out.push(field.invalid(format!("{detail}, was {}", !effective)));
        }
        any |= effective;
        all &= effective;
    });

    if any && !all {
        let detail = "If pod contains any hostProcess containers then all containers must be \
                   HostProcess containers";
        out.push(spec.invalid_with_value("", detail));
    }
    if any && !spec.get("hostNetwork").is_true() {
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        out.push(spec.get("hostNetwork").invalid_with_value(false, detail));
    }
}
