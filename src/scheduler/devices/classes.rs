//! DeviceClasses, and the extended resources that they provide.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::resource::v1::DeviceClass;

use crate::object::device_quota::CLASS_RESOURCE_PREFIX;
use crate::reconcile::Object;

#[derive(Default)]
pub(crate) struct Classes(BTreeMap<String, Arc<DeviceClass>>);

impl Classes {
    /// `None` removes the class.
    pub(crate) fn set(&mut self, name: &str, class: Option<Arc<DeviceClass>>) {
        match class {
            Some(class) => self.0.insert(name.to_owned(), class),
            None => self.0.remove(name),
        };
    }

    pub(super) fn get(&self, name: &str) -> Option<&Arc<DeviceClass>> {
        self.0.get(name)
    }

    /// The class that provides an extended resource. Of several, it is the newest, then the first by name.
    pub(super) fn providing(&self, resource: &str) -> Option<&Arc<DeviceClass>> {
        if let Some(name) = resource.strip_prefix(CLASS_RESOURCE_PREFIX) {
            return self.get(name);
        }

        (self.0.values())
            .filter(|class| class.spec.extended_resource_name.as_deref() == Some(resource))
            .min_by_key(|class| Reverse(class.metadata.creation_timestamp.as_ref().map(|it| it.0)))
    }

    pub(crate) fn resources(&self) -> HashSet<String> {
        let implicit =
            self.0.values().map(|class| format!("{CLASS_RESOURCE_PREFIX}{}", class.name()));
        let named = self.0.values().filter_map(|class| class.spec.extended_resource_name.clone());
        implicit.chain(named).collect()
    }
}
