//! Validation of a PersistentVolumeSpec, including the inline spec of a VolumeAttachment.

use crate::api::resources::core::persistentvolumeclaim::{
    VOLUME_MODES, validate_access_modes, validate_non_negative_quantity,
};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::{scheduling, sources};
use crate::api::resources::{names, validate};
use crate::object::quantity::Quantity;

const RECLAIM: &[&str] = &["Delete", "Recycle", "Retain"];
/// The volume source fields of a PersistentVolumeSpec. Exactly one must be set.
pub(super) const SOURCES: &[&str] = &[
    "hostPath",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "glusterfs",
    "flocker",
    "nfs",
    "rbd",
    "quobyte",
    "cephfs",
    "iscsi",
    "cinder",
    "fc",
    "flexVolume",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "scaleIO",
    "local",
    "storageos",
    "csi",
];
const CSI_SECRETS: [&str; 4] = [
    "controllerPublishSecretRef",
    "controllerExpandSecretRef",
    "nodePublishSecretRef",
    "nodeExpandSecretRef",
];

/// Validates the spec of the PersistentVolume `name`.
pub(super) fn validate_volume_spec(name: &str, spec: &Field, out: &mut Errors) {
    let modes = spec.get("accessModes");
    validate::require_non_empty(&modes, out);
    validate_access_modes(&modes, out);

    let capacity = spec.get("capacity");
    validate::require_non_empty(&capacity, out);
    if capacity.len() > 1 || !capacity.map_entry("storage").is_set() {
        out.push(capacity.not_supported(&["storage"]));
    }
    for (_, size) in capacity.entries() {
        validate_non_negative_quantity(&size, out);
        if let Some(amount) =
            validate::parse_quantity(size.value()).filter(|it| *it <= Quantity::ZERO)
        {
            out.push(size.invalid_with_value(amount.to_string(), validate::NOT_POSITIVE));
        }
    }

    let policy = spec.get("persistentVolumeReclaimPolicy");
    validate::optional_one_of(&policy, RECLAIM, out);

    let affinity = spec.get("nodeAffinity");
    let required = affinity.get("required");
    if required.is_set() {
        scheduling::validate_node_selector(&required, out);
    } else if affinity.is_set() {
        out.push(required.required("must specify required node constraints"));
    }

    validate_single_source(name, spec, out);
    let path = std::path::Path::new(spec.get("hostPath").get("path").str_or_empty());
    if path.has_root() && path.parent().is_none() && policy.str_or_empty() == "Recycle" {
        out.push(policy.forbidden("may not be 'recycle' for a hostPath mount of '/'"));
    }

    validate::optional_format(&spec.get("storageClassName"), names::validate_dns_subdomain, out);
    validate::optional_one_of(&spec.get("volumeMode"), VOLUME_MODES, out);

    let class = spec.get("volumeAttributesClassName");
    validate::optional_format(&class, names::validate_dns_subdomain, out);
    if class.is_set() && class.is_empty() {
        out.push(class.required("an empty string is disallowed"));
    }
    if class.is_set() && !spec.get("csi").is_set() {
        out.push(
            spec.get("csi").required("has to be specified when using volumeAttributesClassName"),
        );
    }
}

/// Validates the `inlineVolumeSpec` of a VolumeAttachment.
pub(in crate::api::resources) fn validate_inline_volume_spec(spec: &Field, out: &mut Errors) {
    const CONTEXT: &str = "in the context of inline volumes";
    let given = ["claimRef", "nodeAffinity"].into_iter().filter(|name| spec.get(name).is_set());
    let filled =
        ["capacity", "storageClassName"].into_iter().filter(|name| !spec.get(name).is_empty());
    for name in given.chain(filled) {
        out.push(spec.get(name).forbidden(format!("may not be specified {CONTEXT}")));
    }

    if !spec.get("csi").is_set() {
        out.push(spec.get("csi").required(&format!("has to be specified {CONTEXT}")));
    }
    validate::require_non_empty(&spec.get("accessModes"), out);
    validate_access_modes(&spec.get("accessModes"), out);

    let policy = spec.get("persistentVolumeReclaimPolicy");
    let mode = spec.get("volumeMode");
    if !matches!(policy.str_or_empty(), "" | "Retain") {
        out.push(policy.forbidden(format!("may only be Retain {CONTEXT}")));
    }

    validate_single_source("", spec, out);
    if mode.is_set() && mode.str_or_empty() != "Filesystem" {
        out.push(
            mode.forbidden(format!("may not specify volumeMode other than Filesystem {CONTEXT}")),
        );
    }
}

fn validate_single_source(volume: &str, spec: &Field, out: &mut Errors) {
    let mut given = SOURCES.iter().copied().filter(|name| spec.get(name).is_set());
    match given.next() {
        Some(name) => validate_source(volume, name, spec, out),
        None => out.push(spec.required("must specify a volume type")),
    }
    for name in given {
        let displayed = if name == "cephfs" { "cephFS" } else { name };
        out.push(spec.get(displayed).forbidden("may not specify more than 1 volume type"));
    }
}

fn validate_source(volume: &str, name: &str, spec: &Field, out: &mut Errors) {
    let source = spec.get(name);
    match name {
        "csi" => {
            sources::validate_driver_name(&source.get("driver"), out);
            validate::require_non_empty(&source.get("volumeHandle"), out);
            for secret in CSI_SECRETS.iter().map(|name| source.get(name)).filter(Field::is_set) {
                validate::required_format(&secret.get("name"), names::validate_dns_subdomain, out);
                validate::required_format(&secret.get("namespace"), names::validate_dns_label, out);
            }
        }
        // Upstream reports `gcePersistentDisk` errors under the field path `persistentDisk`.
        "gcePersistentDisk" => sources::validate_volume_source(
            name,
            &spec.named_child("persistentDisk", source.value()),
            out,
        ),
        "local" => {
            validate::require_non_empty(&source.get("path"), out);
            validate::reject_dot_dot_segments(&source.get("path"), out);
            if !spec.get("nodeAffinity").is_set() {
                out.push(spec.get("nodeAffinity").required("Local volume requires node affinity"));
            }
        }
        _ => {
            sources::validate_volume_source(name, &source, out);
            validate_persistent_only_rules(volume, name, &source, out);
        }
    }
}

/// Validates the source rules that apply to a PersistentVolume but not to a pod volume.
fn validate_persistent_only_rules(volume: &str, name: &str, source: &Field, out: &mut Errors) {
    let secret = source.get("secretRef");
    match name {
        "cinder" | "storageos" if secret.is_set() => {
            validate::require_non_empty(&secret.get("namespace"), out)
        }
        "azureFile" if source.get("secretNamespace").is_set() => {
            validate::require_non_empty(&source.get("secretNamespace"), out)
        }
        "glusterfs" if source.get("endpointsNamespace").is_set() => {
            validate::string_format(
                &source.get("endpointsNamespace"),
                names::validate_dns_label,
                out,
            );
        }
        "iscsi" => {
            let portal = source.get("targetPortal").str_or_empty();
            if source.get("initiatorName").is_set() && volume.len() + 1 + portal.len() > 64 {
                let detail = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 \
                           characters if iscsi.initiatorName is specified.";
                out.push(source.get("targetportal").invalid_with_value(portal, detail));
            }
            if secret.is_set() {
                validate::require_non_empty(&secret.get("name"), out);
            }
        }
        _ => {}
    }
}
