//! Pod configuration: turns a pod spec into the container specs and files that the engine needs.

pub(crate) mod admission;
pub(super) mod allocation;
pub(crate) mod config_cache;
pub(crate) mod container_spec;
pub mod env;
pub(super) mod env_files;
pub(crate) mod etc_files;
pub(super) mod expansion;
pub(super) mod joined;
pub mod model;
pub(super) mod nested_mounts;
pub(super) mod placement;
pub(super) mod preemption;
pub mod resources;
pub(crate) mod security;
pub(super) mod settings;
pub(super) mod shims;
pub(super) mod start_error;
pub(super) mod sysctls;
pub(in crate::runtime) mod user;
