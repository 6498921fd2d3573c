//! What routes cost, and what each object and namespace has been charged for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::names::{ObjectName, Source};
use super::route::RouteSet;
use crate::stdx::budget::{Charge, Exceeded, KIB, MIB, Pool, Resource, Tenant};

pub(crate) const MEMORY: Resource = Resource::Bytes("memory for routes");
const OBJECT_BYTES_MAX: usize = 16 * MIB;
const NAMESPACE_BYTES_MAX: usize = 64 * MIB;
const TOTAL_BYTES_MAX: usize = 256 * MIB;

/// The estimated cost of one route, host, path, backend or certificate in the table, without its text.
pub(crate) const ENTRY_BYTES: usize = 512;
/// The estimated cost of watching one Secret.
pub(crate) const SECRET_BYTES: usize = 8 * KIB;

/// Returns a charge with the limit of one object, for a translation that is not kept.
pub(crate) fn object_charge() -> Charge {
    Charge::standalone(MEMORY, OBJECT_BYTES_MAX)
}

/// The charges of the objects that a node serves.
pub(crate) struct Ledger {
    pool: Pool,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    charges: BTreeMap<Source, Held>,
    /// A Secret has one watch, and so one charge, however many Ingresses name it.
    secrets: BTreeMap<ObjectName, Weak<SecretCharge>>,
    /// The sum of the objects' own charges.
    total: usize,
    /// The objects that would fit if others left room.
    waiting: BTreeMap<Source, Refusal>,
}

/// What one object holds.
struct Held {
    own: Charge,
    secrets: Box<[Arc<SecretCharge>]>,
}

struct SecretCharge {
    name: ObjectName,
    _charge: Charge,
}

struct Refusal {
    error: Exceeded,
    /// What the namespace, or all namespaces, held at the time. A retry is useless until that is less.
    held: usize,
}

impl Default for Ledger {
    fn default() -> Self {
        let pool = Pool::new(MEMORY, TOTAL_BYTES_MAX, NAMESPACE_BYTES_MAX);
        Self { pool, entries: Mutex::default() }
    }
}

impl Ledger {
    /// Opens the charge for an object's next version. The previous one is returned first, so that an object
    /// can be changed in a namespace that is at its limit.
    pub(crate) fn open(&self, source: &Source) -> Charge {
        self.release(source);
        self.pool.open(&Tenant::Namespace(source.namespace.clone())).limited_to(OBJECT_BYTES_MAX)
    }

    /// Keeps the charge of a translated object, or records why it was refused.
    pub(crate) fn settle(
        &self,
        source: &Source,
        mut charge: Charge,
        outcome: Result<&RouteSet, &Exceeded>,
    ) {
        let mut entries = self.entries.lock();
        match outcome {
            Ok(set) => {
                let secrets = self.share_secrets(set, &mut charge, &mut entries);
                entries.total += charge.amount();
                entries.charges.insert(source.clone(), Held { own: charge, secrets });
            }
            Err(error) => {
                drop(charge);
                if let Some(held) = self.held_for(error, &entries) {
                    entries.waiting.insert(source.clone(), Refusal { error: error.clone(), held });
                }
            }
        }
    }

    /// Moves the cost of an object's TLS Secrets from its own charge to charges that it shares.
    fn share_secrets(
        &self,
        set: &RouteSet,
        own: &mut Charge,
        entries: &mut Entries,
    ) -> Box<[Arc<SecretCharge>]> {
        let names = set.certificates.iter().map(|offer| &offer.secret.name);
        let names: BTreeSet<&ObjectName> = names.filter(|it| !it.name.is_empty()).collect();

        let mut shared = Vec::new();
        for name in names {
            let known = entries.secrets.get(name).and_then(Weak::upgrade);
            let secret = known.or_else(|| {
                let tenant = Tenant::Namespace(name.namespace.clone());
                let charge = self.pool.charge(&tenant, SECRET_BYTES).ok()?;
                Some(Arc::new(SecretCharge { name: name.clone(), _charge: charge }))
            });

            // If the namespace has no room for the move, the object keeps the cost.
            if let Some(secret) = secret {
                own.release(SECRET_BYTES);
                entries.secrets.insert(name.clone(), Arc::downgrade(&secret));
                shared.push(secret);
            }
        }

        shared.into()
    }

    pub(crate) fn release(&self, source: &Source) {
        let mut entries = self.entries.lock();
        entries.waiting.remove(source);
        let Some(held) = entries.charges.remove(source) else { return };

        entries.total -= held.own.amount();
        for unused in held.secrets.into_iter().filter_map(Arc::into_inner) {
            entries.secrets.remove(&unused.name);
        }
    }

    pub(crate) fn release_all(&self) {
        *self.entries.lock() = Entries::default();
    }

    /// Returns the use of the limit that `error` names, unless that is the object's own.
    fn held_for(&self, error: &Exceeded, entries: &Entries) -> Option<usize> {
        match error {
            Exceeded::Item { .. } => None,
            Exceeded::Share { tenant, .. } => Some(self.pool.held_by(tenant)),
            Exceeded::Total { .. } => Some(entries.total),
        }
    }

    #[cfg(test)]
    pub(crate) fn held_by(&self, namespace: &str) -> usize {
        self.pool.held_by(&Tenant::namespace(namespace))
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.entries.lock().waiting.is_empty()
    }

    /// Returns the objects that are not served because others hold the memory.
    pub(crate) fn waiting(&self) -> Vec<(Source, Exceeded)> {
        let entries = self.entries.lock();
        entries.waiting.iter().map(|(source, it)| (source.clone(), it.error.clone())).collect()
    }

    /// Returns the waiting objects for which memory has been returned since they were refused.
    pub(crate) fn worth_retrying(&self) -> Vec<Source> {
        let entries = self.entries.lock();
        let with_room = entries.waiting.iter().filter(|(_, refusal)| {
            self.held_for(&refusal.error, &entries).is_some_and(|held| held < refusal.held)
        });

        with_room.map(|(source, _)| source.clone()).collect()
    }
}
