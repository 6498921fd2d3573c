//! Translates the ownership of the replicas between an object and its Scale.
//!
//! A Scale is not stored, so the object's `managedFields` also record the managers of its Scale.

use std::collections::HashSet;

use super::fields::{Set, field};
use super::managed::{self, Entry};
use crate::object::status::Result;
use crate::object::{Value, meta};

/// The replicas field of a scalable kind and that of a Scale, each as a set of one field.
pub(crate) struct ReplicasOwnership {
    parent_version: String,
    in_parent: Set,
    in_scale: Set,
}

impl ReplicasOwnership {
    /// Describes a kind whose replicas are at `path` in the API version `parent_version`.
    pub(crate) fn new(parent_version: String, path: &[&str]) -> Self {
        Self {
            parent_version,
            in_parent: single_field(path),
            in_scale: single_field(&["spec", "replicas"]),
        }
    }

    /// Makes the owners of the parent's replicas the managers of the Scale.
    pub(crate) fn copy_to_scale(&self, parent: &Value, scale: &mut Value) -> Result<()> {
        let mut owners = owners_of(parent, &self.in_parent)?;
        for owner in &mut owners {
            meta::text(scale, &["apiVersion"]).clone_into(&mut owner.api_version);
            owner.set = self.in_scale.clone();
        }

        managed::write(scale, owners);
        Ok(())
    }

    /// Makes the owners of the Scale's replicas the only owners of the parent's.
    pub(crate) fn copy_to_parent(&self, scale: &Value, parent: &mut Value) -> Result<()> {
        let mut new_owners = owners_of(scale, &self.in_scale)?;
        let mut entries = managed::read_valid(parent)?;

        let retained: HashSet<_> = new_owners.iter().map(ManagerKey::of).collect();
        let mut unchanged = HashSet::new();
        for entry in entries.iter_mut().filter(|entry| owns(entry, &self.in_parent)) {
            let key = ManagerKey::of(entry);
            if retained.contains(&key) {
                unchanged.insert(key);
            } else {
                entry.set = entry.set.difference(&self.in_parent);
            }
        }

        new_owners.retain(|owner| !unchanged.contains(&ManagerKey::of(owner)));
        for owner in new_owners {
            let api_version = self.parent_version.clone();
            let owner = Entry { api_version, set: self.in_parent.clone(), ..owner };
            entries.retain(|entry| !entry.same_manager(&owner));
            entries.push(owner);
        }

        managed::write(parent, entries);
        Ok(())
    }
}

/// Identifies a manager in both objects, whose API versions differ.
#[derive(PartialEq, Eq, Hash)]
struct ManagerKey {
    name: String,
    subresource: String,
    is_apply: bool,
}

impl ManagerKey {
    fn of(entry: &Entry) -> Self {
        Self {
            name: entry.manager.clone(),
            subresource: entry.subresource.clone(),
            is_apply: entry.operation == managed::Operation::Apply,
        }
    }
}

fn single_field(path: &[&str]) -> Set {
    let steps: Vec<String> = path.iter().map(|name| field(name)).collect();
    let mut set = Set::default();
    set.insert(&steps);
    set
}

fn owns(entry: &Entry, replicas: &Set) -> bool {
    !replicas.intersection(&entry.set).is_empty()
}

fn owners_of(object: &Value, replicas: &Set) -> Result<Vec<Entry>> {
    let mut entries = managed::read_valid(object)?;
    entries.retain(|entry| owns(entry, replicas));
    Ok(entries)
}
