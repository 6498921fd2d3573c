//! Says in a few words how one revision differs from the one before it. It never quotes a private value.

use std::collections::{BTreeMap, BTreeSet};

use super::objects::{
    DEPENDS_ON, display_name, image, kind, service_label, set_annotation, template_mut,
};
use crate::compose::names::label_value;
use crate::compose::record::{Record, ServiceRecord};
use crate::model::stack::images::PINNED_IMAGES;
use crate::model::stack_variables::{EXPOSED_VARIABLES, PRIVATE_VARIABLES};
use crate::object::Value;
use crate::object::annotations::STARTS_FIRST;
use crate::object::annotations::TRIAL;

const LISTED_MAX: usize = 10;

/// What two records do not show of a deployment. Both have the names of services.
#[derive(Default)]
pub(super) struct Remarks {
    /// The tasks whose mounted files have changed.
    pub changed_files: BTreeSet<String>,
    /// The tasks that it does not run.
    pub left_alone: BTreeSet<String>,
}

/// Returns the differences. There are none only if the two revisions deploy the same.
pub(super) fn describe(before: &Record, after: &Record, remarks: &Remarks) -> Vec<String> {
    let mut changes = Vec::new();

    if before.spec.is_some() && after.spec.is_some() {
        let changed = &before.variables.all() ^ &after.variables.all();
        let names = BTreeSet::from_iter(changed.into_iter().map(|(name, _)| name));
        changes.extend(names.into_iter().map(|name| format!("variable {name}")));
    }

    for (name, service) in after.services.iter().filter(|(name, _)| after.is_applied(name)) {
        let change = match before.services.get(name).filter(|earlier| !earlier.is_dormant) {
            Some(earlier) => change_of_service([before, after], [earlier, service]),
            None => Some("added".to_owned()),
        };
        changes.extend(match change {
            Some(_) if remarks.left_alone.contains(name) => Some(format!("{name}: not run again")),
            Some(change) => Some(format!("{name}: {change}")),
            None => remarks.changed_files.contains(name).then(|| format!("{name}: mounted files")),
        });
    }

    let removed = before.services.iter().filter(|(name, service)| {
        let is_untouched = after.untouched.services.contains(&label_value(name));
        !(after.services.contains_key(*name) || service.is_dormant || is_untouched)
    });
    changes.extend(removed.map(|(name, _)| format!("{name}: no longer in the file")));
    changes.extend(changed_objects(before, after).into_iter().map(str::to_owned));

    if changes.len() > LISTED_MAX {
        let more = changes.split_off(LISTED_MAX).len();
        changes.push(format!("{more} more"));
    }
    changes
}

fn change_of_service(
    [before, after]: [&Record; 2],
    [old, new]: [&ServiceRecord; 2],
) -> Option<String> {
    let pins = before.pin_of(old).zip(after.pin_of(new));
    let new_name = image(&new.manifest);

    if image(&old.manifest) != new_name {
        Some(format!("image {new_name}"))
    } else if pins.is_some_and(|(old, new)| !old.is_same_image(new)) {
        Some(format!("new image under {new_name}"))
    } else {
        have_other_settings(old, new).then(|| "settings".to_owned())
    }
}

/// A revision that the controller has taken over has its workloads only as they were applied. So two
/// workloads are the same if either of their forms is.
fn have_other_settings(before: &ServiceRecord, after: &ServiceRecord) -> bool {
    before.workload.object != after.workload.object
        && essence(&before.manifest) != essence(&after.manifest)
}

/// Returns a workload without the parts that can differ between two deployments of the same files.
fn essence(workload: &Value) -> Value {
    let mut workload = workload.clone();
    for key in [TRIAL, PINNED_IMAGES, STARTS_FIRST] {
        set_annotation(template_mut(&mut workload), key, None);
    }
    for key in [DEPENDS_ON, PRIVATE_VARIABLES, EXPOSED_VARIABLES] {
        set_annotation(&mut workload, key, None);
    }
    workload
}

/// A changed secret or config has a new name, and so shows in the workload or route that uses it.
fn changed_objects(before: &Record, after: &Record) -> BTreeSet<&'static str> {
    fn by_name<'a>(
        record: &'a Record,
        untouched: &BTreeSet<String>,
    ) -> BTreeMap<String, &'a Value> {
        let deployed = record.services.values().filter(|service| !service.is_dormant);
        let labels = BTreeSet::from_iter(deployed.map(|service| service_label(&service.manifest)));
        let counted = record.objects.iter().filter(|object| {
            let label = service_label(object);
            label.is_empty() || (labels.contains(label) && !untouched.contains(label))
        });
        counted.map(|object| (display_name(object), object)).collect()
    }
    let old = by_name(before, &after.untouched.services);
    let new = by_name(after, &after.untouched.services);

    let differing = old.iter().chain(&new).filter(|(name, _)| old.get(*name) != new.get(*name));
    let topics = differing.filter_map(|(name, object)| match kind(object) {
        "Service" => Some("ports and names"),
        "NetworkPolicy" => Some("networks"),
        "Ingress" | "IngressRoute" | "Middleware" => Some("routes"),
        "PersistentVolumeClaim" if old.contains_key(name) && new.contains_key(name) => {
            Some("volumes")
        }
        _ => None,
    });
    topics.collect()
}
