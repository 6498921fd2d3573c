//! Allocates node ports, with one store key per allocated port.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;

use super::spec::{Port, ServiceSpec};
use super::{OwningService, PORTS_PREFIX, claimed_ports, create_key, delete_key};
use crate::api::storage::{self, Companion, Lookup};
use crate::object::node_ports::{CONFIG_MAP, NodePortSettings, PortRange};
use crate::object::status::{FieldError, Result};
use crate::object::{Status, Value};

fn read_settings(view: &dyn Lookup) -> NodePortSettings {
    let stored = view.get(&storage::key("configmaps", "", "kube-system", CONFIG_MAP));
    let object = stored.and_then(|(bytes, _)| serde_json::from_slice::<Value>(&bytes).ok());
    object.as_ref().map(NodePortSettings::from_config_map).unwrap_or_default()
}

fn node_port_key(port: i64) -> Bytes {
    Bytes::from(format!("{PORTS_PREFIX}{port}"))
}

/// Returns the stored value of a port's key: the Service's `namespace/name`.
fn owner_store_value(owner: &OwningService) -> Value {
    Value::from(format!("{}/{}", owner.namespace, owner.name))
}

/// Why a node port cannot be reserved.
#[derive(Debug, thiserror::Error)]
enum ReserveError {
    #[error("provided port is not in the valid range. The range of valid ports is {0}")]
    OutOfRange(PortRange),
    #[error("provided port is reserved by the nodes")]
    Reserved,
    #[error("provided port is already allocated")]
    Taken,
    #[error(
        "provided port is already allocated: a Service of another namespace has it at a node's \
         address, as a load balancer or through externalIPs"
    )]
    Claimed,
    #[error("range is full")]
    Full,
}

/// Tracks the node ports that one write allocates.
struct PortAllocator<'a> {
    view: &'a dyn Lookup,
    namespace: &'a str,
    settings: NodePortSettings,
    /// What other namespaces have without an allocation. Only a write that needs a port reads it.
    claimed: Option<BTreeSet<i64>>,
    /// The ports that automatic assignment has not tried. One write passes over the range at most once.
    candidates: Box<dyn Iterator<Item = i64>>,
    held: BTreeSet<i64>,
    /// The `healthCheckNodePort` that the Service keeps across this update, or 0.
    health_port: i64,
    taken: BTreeSet<i64>,
}

impl PortAllocator<'_> {
    fn is_free(&self, port: i64) -> bool {
        !self.taken.contains(&port)
            && !self.held.contains(&port)
            && self.view.get(&node_port_key(port)).is_none()
    }

    fn reserve(&mut self, port: i64) -> std::result::Result<(), ReserveError> {
        if !self.settings.range.contains(port) {
            return Err(ReserveError::OutOfRange(self.settings.range));
        }
        if self.settings.is_reserved(port) {
            return Err(ReserveError::Reserved);
        }
        if !self.is_free(port) {
            return Err(ReserveError::Taken);
        }

        let read = || claimed_ports::of_others(self.view, self.namespace, self.settings.range);
        if self.claimed.get_or_insert_with(read).contains(&port) {
            return Err(ReserveError::Claimed);
        }

        self.taken.insert(port);
        Ok(())
    }

    fn reserve_any(&mut self) -> std::result::Result<i64, ReserveError> {
        while let Some(port) = self.candidates.next() {
            if self.reserve(port).is_ok() {
                return Ok(port);
            }
        }
        Err(ReserveError::Full)
    }
}

/// Assigns the Service's node ports, and adds the creates and deletes of their keys to the transaction.
pub(super) fn allocate(
    owner: &OwningService,
    new: &mut ServiceSpec,
    old: Option<&ServiceSpec>,
    view: &dyn Lookup,
    changes: &mut Vec<Companion>,
) -> Result<()> {
    let held = old.map(ServiceSpec::node_ports).unwrap_or_default();
    let health_port = old.filter(|_| new.needs_health_port()).map_or(0, |old| old.health_port);
    let shared = old.is_some_and(|old| old.ports.iter().any(|port| port.node_port == health_port));
    // Earlier releases allowed a service port to share its number with the health check port.
    let health_port = if shared { 0 } else { health_port };

    let settings =
        if new.uses_node_ports() { read_settings(view) } else { NodePortSettings::default() };
    let mut allocator = PortAllocator {
        view,
        namespace: &owner.namespace,
        claimed: None,
        candidates: Box::new(settings.range.assignment_order()),
        settings,
        held: held.iter().copied().collect(),
        health_port,
        taken: BTreeSet::new(),
    };

    let every_port = new.needs_node_ports();
    if new.uses_node_ports() {
        let ports = &mut new.ports;
        match old {
            None => allocate_on_create(owner, ports, every_port, &mut allocator)?,
            Some(_) => allocate_on_update(owner, ports, every_port, &mut allocator)?,
        }
    }

    let had_health_port = old.is_some_and(ServiceSpec::needs_health_port);
    // Numbers outside the TCP port range are left for validation to report.
    if new.needs_health_port() && !had_health_port && (0..=65_535).contains(&new.health_port) {
        let number = new.health_port;
        let result = match number {
            0 => allocator.reserve_any().map_err(|reason| {
                format!("failed to allocate a HealthCheck NodePort {number}: {reason}")
            }),
            _ => allocator.reserve(number).map(|()| number).map_err(|reason| {
                format!("failed to allocate requested HealthCheck NodePort {number}: {reason}")
            }),
        };
        new.health_port = result.map_err(Status::internal)?;
    }

    changes.extend(
        allocator
            .taken
            .iter()
            .map(|port| create_key(node_port_key(*port), owner_store_value(owner))),
    );

    let retained = if new.uses_node_ports() { new.node_ports() } else { Vec::new() };
    let released: Vec<i64> =
        held.into_iter().filter(|port| retained.binary_search(port).is_err()).collect();
    release(owner, &released, view, changes);
    Ok(())
}

fn invalid_port(owner: &OwningService, at: usize, port: i64, reason: ReserveError) -> Status {
    let error = FieldError::invalid(format!("spec.ports[{at}].nodePort"), port, reason.to_string());
    Status::invalid("", "Service", &owner.name, &[error])
}

fn range_full_error(reason: ReserveError) -> Status {
    Status::internal(format!("failed to allocate a nodePort: {reason}"))
}

/// Allocates the node ports of a new Service. Entries with the same `port` share one across protocols.
fn allocate_on_create(
    owner: &OwningService,
    ports: &mut [Port],
    every_port: bool,
    allocator: &mut PortAllocator<'_>,
) -> Result<()> {
    let mut by_port: HashMap<i64, i64> = HashMap::new();
    let named = ports.iter().rev().filter(|port| port.node_port != 0);
    let first_requested: HashMap<i64, i64> =
        named.map(|port| (port.port, port.node_port)).collect();

    for (at, entry) in ports.iter_mut().enumerate() {
        let port = entry.port;
        let requested = entry.node_port;
        if requested == 0 && !every_port {
            continue;
        }

        match by_port.get(&port) {
            None => {
                let number = match first_requested.get(&port).copied() {
                    Some(number) => {
                        allocator
                            .reserve(number)
                            .map_err(|reason| invalid_port(owner, at, number, reason))?;
                        number
                    }
                    None => allocator.reserve_any().map_err(range_full_error)?,
                };
                entry.node_port = number;
                by_port.insert(port, number);
            }
            Some(number) if requested == 0 => entry.node_port = *number,
            Some(number) if *number != requested => {
                allocator
                    .reserve(requested)
                    .map_err(|reason| invalid_port(owner, at, requested, reason))?;
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Allocates the node ports of an updated Service, which keeps those that it already holds.
fn allocate_on_update(
    owner: &OwningService,
    ports: &mut [Port],
    every_port: bool,
    allocator: &mut PortAllocator<'_>,
) -> Result<()> {
    let mut seen = BTreeSet::new();
    for (at, entry) in ports.iter_mut().enumerate() {
        let requested = entry.node_port;
        if requested == 0 && !every_port {
            continue;
        }

        if requested == 0 {
            entry.node_port = allocator.reserve_any().map_err(range_full_error)?;
        } else if requested == allocator.health_port
            || (!allocator.held.contains(&requested) && !allocator.taken.contains(&requested))
        {
            allocator
                .reserve(requested)
                .map_err(|reason| invalid_port(owner, at, requested, reason))?;
        }

        let number = entry.node_port;
        let protocol = &entry.protocol;
        if !seen.insert((number, protocol.clone())) {
            return Err(Status::internal(format!("duplicate nodePort: {{{protocol} {number}}}")));
        }
    }
    Ok(())
}

/// Releases the given node ports, if the Service still holds them.
pub(super) fn release(
    owner: &OwningService,
    ports: &[i64],
    view: &dyn Lookup,
    changes: &mut Vec<Companion>,
) {
    for port in ports {
        let Some((bytes, revision)) = view.get(&node_port_key(*port)) else { continue };
        if serde_json::from_slice::<Value>(&bytes).ok() == Some(owner_store_value(owner)) {
            changes.push(delete_key(node_port_key(*port), revision));
        }
    }
}
