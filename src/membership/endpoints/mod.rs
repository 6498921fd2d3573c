//! The membership endpoints, served under `/clusterd/v1/` on the API port.

pub mod join;
pub mod members;
pub mod version;

use std::sync::Arc;

use crate::api::masters::records::Record;
use crate::api::objects::SharedObjects;
use crate::api::pki::Pki;
use crate::object::Value;
use crate::store::Store;

/// What both paths know.
pub struct Masters {
    /// The store, which knows who takes part.
    pub store: Store,
    /// The cluster's keys.
    pub pki: Arc<Pki>,
    /// The Nodes, among others.
    pub objects: SharedObjects,
    /// What is the same on all machines.
    pub settings: Value,
    /// This master's own record.
    pub own: Record,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::StoreObjects;

    pub(super) fn masters(store: &Store, pki: Pki) -> Masters {
        Masters {
            store: store.clone(),
            pki: Arc::new(pki),
            objects: Arc::new(StoreObjects::new(store.clone())),
            settings: Value::Null,
            own: record("a"),
        }
    }

    pub(super) fn record(name: &str) -> Record {
        let url = "https://192.0.2.1:6443".to_owned();
        Record { name: name.to_owned(), url, ..Record::default() }
    }
}
