//! The options of a container that only the services of stacks ask for.

use std::collections::BTreeMap;

use crate::object::container_settings::{CgroupNamespace, Ulimit};

/// Each option that is set takes precedence over what the container would get otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tuning {
    /// By names such as `nofile`.
    pub ulimits: BTreeMap<String, Ulimit>,
    pub cpuset: Option<String>,
    /// The limit of memory and swap together, or -1 for unlimited swap.
    pub memory_and_swap: Option<i64>,
    pub device_cgroup_rules: Vec<String>,
    pub cgroup_namespace: Option<CgroupNamespace>,
    pub has_host_uts: bool,
}
