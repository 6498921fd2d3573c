//! `x-clusterd`: the settings of a service that Compose does not have.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::normalize;
use super::schema::Shape::{self, *};
use super::schema::TEXT_OR_LIST;

/// The key of a service for the settings that Compose does not have.
pub(super) const EXTENSION: &str = "x-clusterd";
const PORT_NUMBER: Shape = Then(&Count, normalize::port_number);
pub(super) const CLUSTER_SETTINGS: Shape = Fields(&[
    ("backup", FlagsByPath),
    ("hosts", TEXT_OR_LIST),
    ("port", PORT_NUMBER),
    ("wait_for_ports", List(&PORT_NUMBER)),
]);

/// The settings of a service that Compose does not have.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Extension {
    /// Whether to back up the mount at each path of the container, and under `anonymous` all those volumes.
    pub backup: BTreeMap<String, bool>,
    /// The host names under which the service is a site.
    pub hosts: Vec<String>,
    /// The port to which routes lead, unless they name one.
    pub port: Option<u16>,
    /// The ports on which a new version must listen. `None` leaves the choice to `deploy`.
    pub wait_for_ports: Option<Vec<u16>>,
}
