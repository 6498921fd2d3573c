//! The table that defines the metric families of one kind, and helpers for its entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use crate::object::quantity::Quantity;
use crate::reconcile::{MetadataRef, Object};
use crate::stdx::metrics::ScrapeTimeFamily;

pub(super) type Label<'a> = (&'static str, &'a str);
/// A metric family: its name after `kube_KIND_`, its help, and the function that gives its samples.
type Family<F> = (&'static str, &'static str, F);

/// The metric families of one kind. Every kind also has `kube_KIND_created`.
pub(super) struct Kind<T: 'static> {
    /// The kind in lower case, as in the families' names.
    pub(super) name: &'static str,
    /// The label that has the object's name.
    pub(super) name_label: &'static str,
    pub(super) has_uid_label: bool,
    /// Families of fields that the API leaves out if they are 0.
    pub(super) counts: &'static [Family<fn(&T) -> Option<i32>>],
    /// Families in which an object has no sample if its field is not set.
    pub(super) values: &'static [Family<fn(&T) -> Option<i64>>],
    /// Families with further labels.
    pub(super) labelled: &'static [Family<fn(&T, &mut Samples<'_>)>],
}

/// Is called with the name and help of a family, and a function that adds the samples of the object at
/// an index among the visited ones.
pub(super) type FamilyVisitor<'a> = &'a mut dyn FnMut(&str, &str, &dyn Fn(usize, &mut Samples<'_>));

/// The objects of one kind at one time. Only its implementation is compiled for each kind.
pub(super) trait Objects: Send + Sync {
    fn kind(&self) -> &'static str;
    fn count(&self) -> usize;
    fn metadata(&self, position: usize) -> MetadataRef<'_>;
    fn priority(&self, position: usize) -> Priority;
    fn labels(&self, position: usize) -> Vec<Label<'_>>;
    fn visit_families(&self, positions: &[usize], visit: FamilyVisitor<'_>);
}

/// The order in which objects are reported when not all of them can be.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    Node,
    Normal,
    PodWithProblem,
    /// Other pods and ReplicaSets, which are most of a large cluster's objects.
    Low,
}

pub(super) struct Snapshot<T: 'static> {
    pub(super) kind: &'static Kind<T>,
    pub(super) priority: fn(&T) -> Priority,
    pub(super) objects: Vec<Arc<T>>,
}

impl<T: Object> Objects for Snapshot<T> {
    fn kind(&self) -> &'static str {
        self.kind.name
    }

    fn count(&self) -> usize {
        self.objects.len()
    }

    fn metadata(&self, position: usize) -> MetadataRef<'_> {
        MetadataRef::of(&*self.objects[position])
    }

    fn priority(&self, position: usize) -> Priority {
        (self.priority)(&self.objects[position])
    }

    fn labels(&self, position: usize) -> Vec<Label<'_>> {
        let metadata = MetadataRef::of(&*self.objects[position]);
        identifying_labels(metadata, self.kind.name_label, self.kind.has_uid_label)
    }

    fn visit_families(&self, positions: &[usize], visit: FamilyVisitor<'_>) {
        let objects: Vec<&T> = positions.iter().map(|position| &*self.objects[*position]).collect();
        self.kind.visit_families(&objects, visit);
    }
}

impl<T: Object> Kind<T> {
    pub(super) fn visit_families(&self, objects: &[&T], visit: FamilyVisitor<'_>) {
        visit("created", "Unix time of the creation.", &|index, samples| {
            samples.add_if_set(&[], unix_seconds(&objects[index].metadata().creation_timestamp));
        });

        for (name, help, count) in self.counts {
            visit(name, help, &|index, samples| {
                samples.add(&[], count(objects[index]).unwrap_or(0));
            });
        }
        for (name, help, value) in self.values {
            visit(name, help, &|index, samples| samples.add_if_set(&[], value(objects[index])));
        }
        for (name, help, add) in self.labelled {
            visit(name, help, &|index, samples| add(objects[index], samples));
        }
    }
}

/// Appends every family of a kind, with the samples of the objects at `positions`.
pub(super) fn write_families(objects: &dyn Objects, positions: &[usize], out: &mut String) {
    let labels: Vec<_> = positions.iter().map(|position| objects.labels(*position)).collect();
    objects.visit_families(positions, &mut |name, help, add| {
        let separator = if name.is_empty() { "" } else { "_" };
        let mut family =
            ScrapeTimeFamily::new(format!("kube_{}{separator}{name}", objects.kind()), help);
        for (index, object) in labels.iter().enumerate() {
            add(index, &mut Samples { family: Some(&mut family), object, count: 0 });
        }
        family.write(out);
    });
}

pub(super) fn count_series(objects: &dyn Objects, position: usize) -> usize {
    let mut samples = Samples { family: None, object: &[], count: 0 };
    objects.visit_families(&[position], &mut |_, _, add| add(0, &mut samples));
    samples.count
}

pub(super) fn identifying_labels<'a>(
    metadata: MetadataRef<'a>,
    name_label: &'static str,
    has_uid_label: bool,
) -> Vec<Label<'a>> {
    let labels = [
        ("namespace", text(&metadata.rest.namespace)),
        (name_label, text(metadata.name)),
        ("uid", if has_uid_label { text(metadata.uid) } else { "" }),
    ];
    labels.into_iter().filter(|(_, value)| !value.is_empty()).collect()
}

/// Collects the samples of one object in one family.
pub(super) struct Samples<'a> {
    /// `None` if the samples are only counted.
    family: Option<&'a mut ScrapeTimeFamily>,
    object: &'a [Label<'a>],
    count: usize,
}

impl Samples<'_> {
    pub(super) fn add(&mut self, labels: &[Label<'_>], value: impl Into<f64>) {
        self.count += 1;
        if let Some(family) = &mut self.family {
            family.add_extended_sample(self.object, labels, value.into());
        }
    }

    pub(super) fn add_if_set(&mut self, labels: &[Label<'_>], value: Option<i64>) {
        if let Some(value) = value {
            self.add(labels, value as f64);
        }
    }

    /// Adds a sample for each of `states`, with the value 1 for the current one and 0 for the others.
    pub(super) fn add_states(&mut self, label: &'static str, states: &[&str], current: &str) {
        for state in states {
            self.add(&[(label, state)], state.eq_ignore_ascii_case(current));
        }
    }

    /// Like [`Self::add_states`], for the status of a condition whose type the family's name gives.
    pub(super) fn add_status(&mut self, status: Option<&str>) {
        if let Some(status) = status {
            self.add_states("condition", &CONDITION_STATUSES, status);
        }
    }

    /// Like [`Self::add_states`], for a condition of any type.
    pub(super) fn add_condition(&mut self, labels: &[Label<'_>], status: &str) {
        for state in CONDITION_STATUSES {
            let labels = [labels, &[("status", state)]].concat();
            self.add(&labels, state.eq_ignore_ascii_case(status));
        }
    }

    /// Adds a sample for each owner, or one with empty labels if there is none.
    pub(super) fn add_owners(&mut self, metadata: &ObjectMeta) {
        let owners = metadata.owner_references.iter().flatten();
        let mut owners: Vec<(&str, &str, &str)> = owners
            .map(|owner| (&*owner.kind, &*owner.name, bool_label(owner.controller)))
            .collect();

        // Two owners may differ only in their group or uid.
        owners.sort_unstable();
        owners.dedup();
        if owners.is_empty() {
            owners.push(("", "", ""));
        }

        for (kind, name, is_controller) in owners {
            let labels = [
                ("owner_kind", kind),
                ("owner_name", name),
                ("owner_is_controller", is_controller),
            ];
            self.add(&labels, 1);
        }
    }

    /// Adds a sample for each resource, with the labels `resource` and `unit`.
    pub(super) fn add_resources(
        &mut self,
        labels: &[Label<'_>],
        resources: Option<&BTreeMap<String, ApiQuantity>>,
    ) {
        for (name, quantity) in resources.into_iter().flatten() {
            let unit = match name.as_str() {
                "cpu" => "core",
                "memory" | "storage" | "ephemeral-storage" => "byte",
                name if name.starts_with("hugepages-") => "byte",
                _ => "integer",
            };

            let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            if let Some(value) = amount(quantity) {
                self.add(&[labels, &[("resource", name.as_str()), ("unit", unit)]].concat(), value);
            }
        }
    }
}

const CONDITION_STATUSES: [&str; 3] = ["true", "false", "unknown"];

pub(super) fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or("")
}

pub(super) fn bool_label(field: Option<bool>) -> &'static str {
    if field == Some(true) { "true" } else { "false" }
}

pub(super) fn unix_seconds(field: &Option<Time>) -> Option<i64> {
    field.as_ref().map(|time| time.0.as_second())
}

pub(super) fn amount(quantity: &ApiQuantity) -> Option<f64> {
    Quantity::parse(&quantity.0).ok().map(|quantity| quantity.as_f64())
}
