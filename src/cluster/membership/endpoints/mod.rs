//! The membership endpoints, served under `/clusterd/v1/` on the API port.

pub(crate) mod confinement;
pub mod join;
pub mod members;
pub mod version;

use std::sync::Arc;

use crate::api::masters::records::MemberRecord;
use crate::api::objects::SharedObjects;
use crate::certificates::Pki;
use crate::object::Value;
use crate::store::Store;

/// State shared by the join and member endpoints.
pub struct EndpointState {
    pub store: Store,
    pub pki: Arc<Pki>,
    /// Read access to API objects, used to look up Nodes.
    pub objects: SharedObjects,
    /// The cluster settings to send to a joining master.
    pub settings: Value,
    /// This master's name and URL.
    pub own: MemberRecord,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::StoreObjects;

    pub(super) fn test_endpoint_state(store: &Store, pki: Pki) -> EndpointState {
        EndpointState {
            store: store.clone(),
            pki: Arc::new(pki),
            objects: Arc::new(StoreObjects::new(store.clone())),
            settings: Value::Null,
            own: sample_member_record("a"),
        }
    }

    pub(super) fn sample_member_record(name: &str) -> MemberRecord {
        let url = "https://192.0.2.1:6443".to_owned();
        MemberRecord { name: name.to_owned(), url, ..MemberRecord::default() }
    }
}
