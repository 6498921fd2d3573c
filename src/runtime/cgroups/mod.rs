//! The pod cgroup hierarchy.

use clap::Args;

use super::SharedHost;

/// The flags for cgroups and reserved resources.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct CgroupOptions {}

/// Creates, updates and removes the cgroups of pods.
#[derive(Default)]
pub(crate) struct CgroupManager {}

/// Starts the cgroup manager's tasks.
pub(super) fn start(_host: &SharedHost) {}
