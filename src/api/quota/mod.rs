//! Enforces ResourceQuotas and updates their usage.
//!
//! Usage is written in the object's own transaction, so concurrent writers conflict in the store instead
//! of exceeding the quota. Usage never drifts, and a delete frees quota immediately. (Upstream charges
//! during admission and recounts every five minutes.) The quota controller sets `status.hard` and the
//! initial usage.

mod commit;
mod devices;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::BTreeSet;

use bytes::Bytes;
use jiff::Timestamp;

use super::storage::{self, Companion, CompanionChange, Lookup};
use crate::object::device_quota::is_claim;
use crate::object::quantity::Quantity;
use crate::object::quota::{Amounts, amounts, consumes_quota_resource, in_scope, usage_at};
use crate::object::status::Result;
use crate::object::{Gvr, Status, Value, meta};

/// Resources that are exempt from quota.
const EXEMPT_RESOURCES: [&str; 1] = ["events"];

/// A write to be charged against the quotas of its namespace.
pub struct Write<'a> {
    /// The API group of the written object.
    pub group: &'a str,
    /// The plural resource name of the written object.
    pub resource: &'a str,
    /// The object's namespace, or "" if it is cluster-scoped.
    pub namespace: &'a str,
    /// The store key of the object that is written.
    pub key: &'a Bytes,
    /// The subresource that is written, or "".
    pub subresource: &'a str,
    /// The new object, or `None` for a delete.
    pub new: Option<&'a Value>,
    /// The old object, or `None` for a create.
    pub old: Option<&'a Value>,
}

fn format_amounts(amounts: &Amounts, names: &[&str]) -> String {
    let shown = names
        .iter()
        .map(|name| format!("{name}={}", amounts.get(*name).copied().unwrap_or(Quantity::ZERO)));
    shown.collect::<Vec<_>>().join(",")
}

impl Write<'_> {
    fn forbidden_error(&self, why: &str) -> Status {
        let object = self.new.or(self.old);
        Status::forbidden(
            &Gvr::new(self.group, "v1", self.resource),
            object.map_or("", meta::name),
            why,
        )
    }

    fn object_quota_usage(
        &self,
        quota: &Value,
        object: Option<&Value>,
        devices: &Amounts,
        now: Timestamp,
    ) -> Amounts {
        let object = object.filter(|object| in_scope(quota, self.group, self.resource, object));
        let Some(object) = object else { return Amounts::new() };

        let mut used = usage_at(self.group, self.resource, object, now);
        used.extend(devices.clone());
        used
    }

    /// Returns the extended resources of a ResourceClaim. An update cannot change them.
    fn device_usage(&self, view: &dyn Lookup) -> Amounts {
        match self.new.xor(self.old).filter(|_| is_claim(self.group, self.resource)) {
            Some(claim) => devices::extended_usage(view, claim, self.new.is_some()),
            None => Amounts::new(),
        }
    }

    /// Returns a quota's usage after the write, or `None` if it is unchanged.
    fn usage_after_write(&self, quota: &Value, devices: &Amounts) -> Result<Option<Amounts>> {
        let hard = amounts(meta::at(quota, &["status", "hard"]));
        let limited: BTreeSet<&str> = hard
            .keys()
            .map(String::as_str)
            .filter(|name| consumes_quota_resource(self.group, self.resource, name))
            .collect();
        if limited.is_empty() {
            return Ok(None);
        }

        let now = Timestamp::now();
        let after = self.object_quota_usage(quota, self.new, devices, now);
        let before = self.object_quota_usage(quota, self.old, devices, now);
        let mut used = amounts(meta::at(quota, &["status", "used"]));
        let name = meta::name(quota);
        let enters_scope = before.is_empty() && !after.is_empty();
        if enters_scope && self.subresource != "status" {
            self.check_chargeable(name, &limited, &used)?;
        }

        let mut requested = Amounts::new();
        let mut exceeded = Vec::new();
        let mut changed = Amounts::new();
        for one in limited {
            let amount = |of: &Amounts| of.get(one).copied().unwrap_or(Quantity::ZERO);
            let delta = amount(&after).minus(&amount(&before));
            if delta.is_zero() {
                continue;
            }

            let sum = amount(&used).plus(&delta).max(Quantity::ZERO);
            if !delta.is_negative() && sum > amount(&hard) {
                exceeded.push(one);
            }
            requested.insert(one.to_owned(), delta);
            changed.insert(one.to_owned(), sum);
        }

        if !exceeded.is_empty() && self.subresource != "status" {
            let requested = format_amounts(&requested, &exceeded);
            let have = format_amounts(&used, &exceeded);
            let limits = format_amounts(&hard, &exceeded);
            return Err(self.forbidden_error(&format!(
                "exceeded quota: {name}, requested: {requested}, used: {have}, limited: {limits}"
            )));
        }

        if changed.is_empty() {
            return Ok(None);
        }
        used.extend(changed);
        Ok(Some(used))
    }

    /// Fails unless both the object's amount and the usage of quota `name` are known for all `limited`
    /// resources.
    fn check_chargeable(&self, name: &str, limited: &BTreeSet<&str>, used: &Amounts) -> Result<()> {
        if let Some(pod) = self.new.filter(|_| self.group.is_empty() && self.resource == "pods") {
            let missing = crate::object::quota::missing_resources(pod, limited);
            if !missing.is_empty() {
                let why = format!("failed quota: {name}: must specify {missing}");
                return Err(self.forbidden_error(&why));
            }
        }

        if limited.iter().any(|one| !used.contains_key(*one)) {
            let names: Vec<&str> = limited.iter().copied().collect();
            let names = names.join(",");
            let why = format!("status unknown for quota: {name}, resources: {names}");
            return Err(self.forbidden_error(&why));
        }
        Ok(())
    }

    /// Returns the ResourceQuota updates to commit with the write, or a 403 if a quota is exceeded.
    pub fn companions(&self, view: &dyn Lookup) -> Result<Vec<Companion>> {
        if self.namespace.is_empty() || EXEMPT_RESOURCES.contains(&self.resource) {
            return Ok(Vec::new());
        }

        let prefix = storage::namespace_prefix("resourcequotas", "", self.namespace);
        let mut keys = Vec::new();
        view.scan(prefix.as_bytes(), &mut |key, _| {
            if key != self.key {
                keys.push(key.clone());
            }
            true
        });

        let devices = LazyCell::new(|| self.device_usage(view));
        let mut companions = Vec::new();
        for key in keys {
            let Some((bytes, expected)) = view.get(&key) else { continue };
            let mut quota: Value = serde_json::from_slice(&bytes).map_err(Status::internal)?;
            if let Some(used) = self.usage_after_write(&quota, &devices)? {
                let used = used.into_iter().map(|(name, amount)| (name, amount.to_string().into()));
                meta::set(&mut quota, &["status", "used"], Value::Object(used.collect()));
                companions.push(Companion { key, expected, change: CompanionChange::Put(quota) });
            }
        }
        Ok(companions)
    }
}
