//! Keeps the hosts of a cluster together: they join, move to another release, and replace their CAs.
//!
//! Upgrades and CA rotations reach each host through the connections that [`membership`] maintains.

pub(crate) mod ca_rotation;
pub(crate) mod membership;
pub(crate) mod upgrades;
