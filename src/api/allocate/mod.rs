//! Allocates the ClusterIPs and node ports of Services.
//!
//! ClusterIPs are IPAddress objects and node ports are plain keys. Both are written in the *same*
//! transaction as the Service, so an allocation never exists without its Service or the reverse, and no
//! repair loop is needed. If two creates pick the same address, one transaction fails and picks again.
//!
//! The Service strategy calls [`prepare_update`] and [`companions`] from its methods of the same names.
//!
//! The pod CIDRs of Nodes are reserved in the same way ([`pod_ranges`]).

mod addresses;
mod claimed_ports;
mod families;
pub(crate) mod pod_ranges;
mod ports;
mod spec;
#[cfg(test)]
mod tests;

use jiff::Timestamp;

use self::addresses::ServiceCidrs;
use self::spec::ServiceSpec;
use crate::api::storage::{Companion, CompanionChange, Lookup};
use crate::object::status::{FieldError, Result};
use crate::object::{Status, Value, meta};

/// The key prefix of node ports. It cannot collide with a resource name.
const PORTS_PREFIX: &str = "~nodeports/";

/// Copies allocated values into an update that omits them, and drops the fields that do not apply to a
/// new Service type (upstream's `patchAllocatedValues`, `normalizeClusterIPs` and
/// `dropTypeDependentFields`).
pub fn prepare_update(new: &mut Value, old: &Value) {
    let before = ServiceSpec::from_service(old);
    let mut after = ServiceSpec::from_service(new);
    after.keep_allocated_values(&before);
    after.normalize_cluster_ips(Some(&before));
    after.drop_by_type(&before);
    after.write_to_service(new);
}

/// Allocates the IPs and ports that a Service needs, writes them into `new`, and returns the keys to
/// write in the same transaction. `new` is `None` for a delete, and `old` for a create.
pub fn companions(
    new: Option<&mut Value>,
    old: Option<&Value>,
    view: &dyn Lookup,
    now: Timestamp,
) -> Result<Vec<Companion>> {
    let before = old.map(ServiceSpec::from_service);
    let mut changes = Vec::new();

    let Some(new) = new else {
        if let Some((object, before)) = old.zip(before.as_ref()) {
            let owner = OwningService::from_service(object);
            addresses::release(&owner, before.addresses(), view, &mut changes);
            ports::release(&owner, &before.node_ports(), view, &mut changes);
        }
        return Ok(changes);
    };

    let owner = OwningService::from_service(new);
    let mut after = ServiceSpec::from_service(new);
    let ranges = ServiceCidrs::read(view);

    after.normalize_cluster_ips(before.as_ref());
    let fields = |errors: &[FieldError]| Status::invalid("", "Service", &owner.name, errors);
    families::default_and_validate(&mut after, before.as_ref(), &ranges)
        .map_err(|list| fields(&list))?;

    let allocator = addresses::IpAllocator { owner: &owner, ranges: &ranges, view, now };
    allocator.allocate(&mut after, before.as_ref(), &mut changes)?;
    ports::allocate(&owner, &mut after, before.as_ref(), view, &mut changes)?;

    after.write_to_service(new);
    Ok(changes)
}

/// The Service that holds an allocation.
struct OwningService {
    namespace: String,
    name: String,
}

impl OwningService {
    fn from_service(object: &Value) -> Self {
        Self { namespace: meta::namespace(object).to_owned(), name: meta::name(object).to_owned() }
    }
}

/// Returns a transaction operation that creates an allocation key if it does not exist.
fn create_key(key: bytes::Bytes, value: Value) -> Companion {
    Companion { key, expected: 0, change: CompanionChange::Put(value) }
}

/// Returns a transaction operation that deletes an allocation key if its revision is unchanged.
fn delete_key(key: bytes::Bytes, revision: u64) -> Companion {
    Companion { key, expected: revision, change: CompanionChange::Delete }
}
