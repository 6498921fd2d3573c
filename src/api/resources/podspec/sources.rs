//! Validation of storage-backed volume sources, such as NFS and iSCSI. PersistentVolumes share many of
//! them.

use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};

/// The volume source types in the order that upstream validates them, each with its required fields.
pub(super) const SOURCES: &[(&str, &[&str])] = &[
    ("emptyDir", &[]),
    ("hostPath", &["path"]),
    ("gitRepo", &["repository"]),
    ("gcePersistentDisk", &["pdName"]),
    ("awsElasticBlockStore", &["volumeID"]),
    ("secret", &["secretName"]),
    ("nfs", &["server", "path"]),
    ("iscsi", &["targetPortal", "iqn"]),
    ("glusterfs", &["endpoints", "path"]),
    ("flocker", &[]),
    ("persistentVolumeClaim", &["claimName"]),
    ("rbd", &["monitors", "image"]),
    ("cinder", &["volumeID"]),
    ("cephfs", &["monitors"]),
    ("quobyte", &["registry", "volume"]),
    ("downwardAPI", &[]),
    ("fc", &[]),
    ("flexVolume", &["driver"]),
    ("configMap", &["name"]),
    ("azureFile", &["secretName", "shareName"]),
    ("vsphereVolume", &["volumePath"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("storageos", &["volumeName"]),
    ("projected", &[]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("csi", &[]),
    ("ephemeral", &["volumeClaimTemplate"]),
    ("image", &[]),
];

const HOST_PATH_TYPES: &[&str] = &[
    "",
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
];

/// Validates the volume source of type `name`.
pub(in crate::api::resources) fn validate_volume_source(
    name: &str,
    source: &Field,
    out: &mut Errors,
) {
    let required =
        SOURCES.iter().filter(|(known, _)| *known == name).flat_map(|(_, fields)| *fields);
    required.for_each(|field| validate::require_non_empty(&source.get(field), out));

    let path = source.get("path");
    match name {
        "hostPath" if !path.is_empty() => {
            validate::reject_dot_dot_segments(&path, out);
            validate::optional_one_of(&source.get("type"), HOST_PATH_TYPES, out);
        }
        "nfs" if !path.str_or_empty().starts_with('/') => {
            out.push(path.invalid_with_value(path.str_or_empty(), "must be an absolute path"))
        }
        "gitRepo" => validate::relative_volume_path(&source.get("directory"), out),
        "gcePersistentDisk" | "awsElasticBlockStore" => {
            validate::in_range(&source.get("partition"), 0, 255, out)
        }
        "iscsi" => validate_iscsi(source, out),
        "fc" => validate_fibre_channel(source, out),
        "flocker" => validate_flocker(source, out),
        "quobyte" => validate_quobyte(source, out),
        "flexVolume" => validate_flex_options(source, out),
        "azureDisk" => validate_azure_disk(source, out),
        "cinder" => validate_secret_reference(&source.get("secretRef"), out),
        "storageos" => {
            for name in ["volumeName", "volumeNamespace"] {
                validate::optional_format(&source.get(name), names::validate_dns_label, out);
            }
            validate_secret_reference(&source.get("secretRef"), out);
        }
        "csi" => {
            validate_driver_name(&source.get("driver"), out);
            let secret = source.get("nodePublishSecretRef");
            validate_secret_reference(&secret, out);
            let name = source.named_child("name", secret.get("name").value());
            validate::optional_format(&name, names::validate_dns_subdomain, out);
        }
        _ => {}
    }
}

fn validate_secret_reference(reference: &Field, out: &mut Errors) {
    if reference.is_set() {
        validate::require_non_empty(&reference.get("name"), out);
    }
}

/// Validates the name of a CSI or DRA driver.
pub(in crate::api::resources) fn validate_driver_name(field: &Field, out: &mut Errors) {
    const BYTES_MAX: usize = 63;
    if field.str_or_empty().len() > BYTES_MAX {
        out.push(field.too_long(BYTES_MAX));
    }
    validate::required_format(
        field,
        |name| names::validate_dns_subdomain(&name.to_lowercase()),
        out,
    );
}

/// Validates an iSCSI source, except for its required fields.
pub(in crate::api::resources) fn validate_iscsi(source: &Field, out: &mut Errors) {
    validate::optional_format(&source.get("iqn"), iscsi_name_errors, out);
    validate::in_range(&source.get("lun"), 0, 255, out);
    let secret = source.get("secretRef");
    if (source.get("chapAuthDiscovery").is_true() || source.get("chapAuthSession").is_true())
        && !secret.is_set()
    {
        out.push(secret.required(""));
    }
    let initiator = source.named_child("initiatorname", source.get("initiatorName").value());
    validate::format_if_set(&initiator, iscsi_name_errors, out);
}

fn iscsi_name_errors(text: &str) -> Vec<String> {
    let is_id = |length: usize| {
        text.len() == 4 + length && text.bytes().skip(4).all(|byte| byte.is_ascii_alphanumeric())
    };
    let valid = match text.get(..3) {
        Some("iqn") => is_iscsi_qualified_name(text),
        Some("eui") => is_id(16),
        Some("naa") => is_id(32),
        _ => return vec!["must be valid format starting with iqn, eui, or naa".to_owned()],
    };
    Vec::from_iter((!valid).then(|| "must be valid format".to_owned()))
}

/// Matches an iSCSI qualified name such as `iqn.2001-04.com.example:disk`.
fn is_iscsi_qualified_name(text: &str) -> bool {
    const START: &str = "iqn.0000-00.";
    let Some((start, rest)) = text.split_at_checked(START.len()) else { return false };
    let (authority, name) = rest.split_once(':').unwrap_or_default();
    start.replace(|c: char| c.is_ascii_digit(), "0") == START
        && !authority.is_empty()
        && authority.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c))
        && !name.is_empty()
        && !name.contains(|c: char| c.is_ascii_whitespace() || ",;*&$|".contains(c))
}

fn validate_fibre_channel(source: &Field, out: &mut Errors) {
    let targets = source.get("targetWWNs");
    let ids = source.get("wwids");
    let lun = source.get("lun");
    if targets.is_empty() {
        if ids.is_empty() {
            out.push(targets.required("must specify either targetWWNs or wwids, but not both"));
        }
        return;
    }

    if !ids.is_empty() {
        out.push(targets.invalid("targetWWNs and wwids can not be specified simultaneously"));
    }
    if !lun.is_set() {
        out.push(lun.required("lun is required if targetWWNs is specified"));
    }
    validate::in_range(&lun, 0, 255, out);
}

fn validate_flocker(source: &Field, out: &mut Errors) {
    let name = source.get("datasetName");
    match (name.is_empty(), source.get("datasetUUID").is_empty()) {
        (true, true) => out.push(source.required("one of datasetName and datasetUUID is required")),
        (false, false) => {
            let detail = "datasetName and datasetUUID can not be specified simultaneously";
            out.push(source.invalid_with_value("resource", detail));
        }
        _ => {}
    }
    if name.str_or_empty().contains('/') {
        out.push(name.invalid("must not contain '/'"));
    }
}

fn validate_quobyte(source: &Field, out: &mut Errors) {
    let registry = source.get("registry");
    let tenant = source.get("tenant");
    if tenant.str_or_empty().len() > 64 {
        out.push(tenant.required("must be a UUID and may not exceed a length of 64 characters"));
    } else if !registry.is_empty()
        && !registry.str_or_empty().split(',').all(|pair| pair.contains(':'))
    {
        out.push(
            registry.invalid("must be a host:port pair or multiple pairs separated by commas"),
        );
    }
}

/// Validates the `options` of a FlexVolume source.
pub(in crate::api::resources) fn validate_flex_options(source: &Field, out: &mut Errors) {
    for (key, option) in source.get("options").entries() {
        let domain = format!(".{}", key.split('/').next().unwrap_or(key).to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            out.push(
                option.invalid_with_value(key, "kubernetes.io and k8s.io namespaces are reserved"),
            );
        }
    }
}

fn validate_azure_disk(source: &Field, out: &mut Errors) {
    const MANAGED: &str = "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/\
                           microsoft.compute/disks/{disk-id}";
    const BLOB: &str =
        "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd";

    let kind = source.get("kind");
    let uri = source.get("diskURI");
    validate::optional_one_of(&source.get("cachingMode"), &["None", "ReadOnly", "ReadWrite"], out);
    validate::optional_one_of(&kind, &["Dedicated", "Managed", "Shared"], out);

    let (start, form) = if kind.str_or_empty() == "Managed" {
        ("/subscriptions/", MANAGED)
    } else {
        ("https://", BLOB)
    };
    if !uri.str_or_empty().starts_with(start) {
        out.push(uri.not_supported(&[form]));
    }
}
