//! What an object needs beyond being accepted: settings, data, and things on the hosts.

mod add_ons;
mod cron_jobs;
mod decode;
mod entry_points;
mod network;
mod nodes;
mod pods;
mod storage;
mod traefik;

use jiff::tz::TimeZone;

pub(super) use self::add_ons::{is_known_as_namespaced, missing_definition};
use self::decode::decode;
pub(super) use self::entry_points::EntryPoints;
pub(crate) use self::network::{K3S_DNS_ADDRESS, K3S_SERVICE_CIDR};
pub(super) use self::storage::{bound_volume, is_k3s_volume};
use super::entry::{Entry, Handling, pod_template_path, was_stored};
use super::files::RENDER;
use crate::model::migration::Verdict::{NeedsStep, NotChecked};
use crate::model::migration::{Finding, Inventory, ObjectId};
use crate::object::well_known::secret_type;
use crate::object::{Value, meta, storage_class};

/// What the rules know about the old cluster.
pub(super) struct Surroundings<'a> {
    original: &'a Inventory,
    is_cluster: bool,
    claims: storage::PvcRules<'a>,
    traefik: traefik::Traefik<'a>,
}

impl<'a> Surroundings<'a> {
    pub(super) fn new(original: &'a Inventory, moved: &'a Inventory, is_cluster: bool) -> Self {
        let classes = original.of_kind("storage.k8s.io", "StorageClass").map(|(_, class)| class);
        let default_class =
            storage_class::default_class_name(classes).unwrap_or(storage_class::BUILT_IN);

        let claims = storage::PvcRules { original, default_class };
        Self { original, is_cluster, claims, traefik: traefik::Traefik::new(moved) }
    }
}

/// Sets aside an object whose job a setting or a built-in feature does, or nothing can do.
pub(super) fn set_aside_if_replaced(entry: &mut Entry) {
    let setting = match entry.id.group_kind() {
        ("", "Node") => Some(decode(&entry.object).map(|node| nodes::check(&node))),
        ("networking.k8s.io", "ServiceCIDR") if entry.id.name == "kubernetes" => {
            Some(decode(&entry.object).map(network::check_service_range))
        }
        ("", "PersistentVolume") if is_k3s_volume(&entry.object) => {
            decode(&entry.object).map(storage::check_unclaimed).transpose()
        }
        _ => None,
    };

    if let Some(Ok(finding) | Err(finding)) = setting {
        entry.set_aside(Handling::Omit, finding);
    } else if let Some(finding) = add_ons::replacement(&entry.id, &entry.object) {
        entry.set_aside(Handling::HoldBack, finding);
    }
}

/// `object` has the server's defaults, and no longer its status or its volume.
pub(super) fn check(
    id: &ObjectId,
    object: &Value,
    surroundings: &Surroundings<'_>,
) -> Vec<Finding> {
    let original = surroundings.original.get(id).unwrap_or(object);

    let mut findings = match id.group_kind() {
        ("", "Service") => match decode(original) {
            Ok(service) => network::check_service(&service),
            Err(finding) => vec![finding],
        },
        ("", "PersistentVolume") => {
            vec![storage::check_volume(object).unwrap_or_else(|unreadable| unreadable)]
        }
        ("", "PersistentVolumeClaim") => Vec::from_iter(surroundings.claims.check(id, original)),
        ("", "Secret") => Vec::from_iter(check_token(original)),
        ("storage.k8s.io", "StorageClass") => Vec::from_iter(storage::check_class(object)),
        ("batch", "CronJob") => Vec::from_iter(cron_jobs::check(original, &TimeZone::system())),
        // A cluster has the PVCs themselves.
        ("apps", "StatefulSet") if !surroundings.is_cluster => {
            surroundings.claims.check_templates(object)
        }
        _ => Vec::new(),
    };

    findings.extend(surroundings.traefik.check(id, object));
    if let Some(path) = pod_template_path(id) {
        findings.extend(pods::check(object, path));
    }
    if !surroundings.is_cluster && add_ons::installs_objects(id) {
        findings.push(NotChecked.because("the objects that it installs are not rendered", RENDER));
    }
    findings
}

fn check_token(secret: &Value) -> Option<Finding> {
    let is_token = meta::text(secret, &["type"]) == secret_type::SERVICE_ACCOUNT_TOKEN;
    let step = "Give the new token to the programs outside the cluster that use the old one.";
    (is_token && was_stored(secret)).then(|| NeedsStep.because("it gets a new token", step))
}
