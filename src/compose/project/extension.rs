//! `x-clusterd`: the settings of a service that Compose does not have.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;

use super::normalize;
use super::schema::Shape::{self, *};
use super::schema::TEXT_OR_LIST;
use super::source::Node;

/// The key of a service for the settings that Compose does not have.
pub(super) const EXTENSION: &str = "x-clusterd";
const PORT_NUMBER: Shape = Then(&Count, normalize::port_number);
/// An empty entry stays, so that an unset variable is an error and does not open a site.
const ACCESS_ENTRIES: Shape = Short(|text| Ok(json!([text])), &List(&Text));
pub(super) const CLUSTER_SETTINGS: Shape = Fields(&[
    ("allow", ACCESS_ENTRIES),
    ("auto_update", Text),
    ("backup", FlagsByPath),
    ("hosts", TEXT_OR_LIST),
    ("password", ACCESS_ENTRIES),
    ("port", PORT_NUMBER),
    ("redirect_from", TEXT_OR_LIST),
    ("rollback_data", Flag),
    ("shared_with", TEXT_OR_LIST),
    ("strip_path", Flag),
    ("schedule", Text),
    ("time_zone", Text),
    ("wait_for_ports", List(&PORT_NUMBER)),
]);

/// The settings of a service that Compose does not have.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Extension {
    /// The times at which a new image of its tag is deployed automatically.
    pub auto_update: Option<String>,
    /// Whether to back up the mount at each path of the container, and under `anonymous` all those volumes.
    pub backup: BTreeMap<String, bool>,
    /// The host names under which the service is a site, each with an optional path.
    pub hosts: Vec<String>,
    /// The host names that redirect to the first site.
    pub redirect_from: Vec<String>,
    /// The users of the sites, as `[PATH] USER:PASSWORD`.
    pub password: Vec<String>,
    /// The clients of the sites, as `[PATH] RANGE...`.
    pub allow: Vec<String>,
    /// Whether the service gets its requests without the path of the site.
    pub strip_path: bool,
    /// The stacks that may have paths on the host names.
    pub shared_with: Vec<String>,
    /// The port to which routes lead, unless they name one.
    pub port: Option<u16>,
    /// Whether the stack returns to its earlier revision and data if this service fails in an update.
    pub rollback_data: bool,
    /// The cron expression that says when the service runs. It then runs at no other time.
    pub schedule: Option<String>,
    /// The time zone of `schedule` and `auto_update`. `None` stands for that of the cluster.
    pub time_zone: Option<String>,
    /// The ports on which a new version must listen. `None` leaves the choice to `deploy`.
    pub wait_for_ports: Option<Vec<u16>>,
}

/// Takes the ports, sites and replicas out of the `base` that `service` extends, if `service` has a schedule.
pub(super) fn narrow_base(base: &mut Node, service: &Node) {
    if service.get(EXTENSION).and_then(|settings| settings.text_of("schedule")).is_none() {
        return;
    }

    base.take("ports");
    base.take("scale");
    if let Some(deploy) = base.get_mut("deploy") {
        deploy.take("replicas");
        deploy.take("mode");
    }

    if let Some(settings) = base.get_mut(EXTENSION).and_then(Node::map_mut) {
        settings.retain(|key, _| ["auto_update", "backup", "time_zone"].contains(&key.as_str()));
    }
    if let Some(labels) = base.get_mut("labels").and_then(Node::map_mut) {
        labels.retain(|key, _| !key.starts_with("traefik."));
    }
}
