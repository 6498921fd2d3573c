//! Domain types and pure rules that several components share, such as what a pod requests or which
//! volume a claim may bind.
//!
//! | module | subject |
//! |---|---|
//! | `predicates`, `device_claims`, `pod_credentials`, `container_logs`, `shared_images` | pods |
//! | `storage`, `attachment`, `local_path`, `new_volume`, `volume_names` | volumes |
//! | `volume_operations`, `volume_copies` | backups, moves and standbys, as users and as nodes see them |
//! | `network_policy`, `policy_blocks`, `policy_budget`, `policy_components` | NetworkPolicy |
//! | `floating`, `ownership`, `ingress_classes`, `service_budget` | addresses, host names and ports |
//! | `health_checks`, `host_addresses`, `host_reachability` | the health and addresses of hosts |
//! | `finding`, `risk`, `request_path`, `alerting` | diagnosis and alerts |
//! | `cluster_identity`, `restore_testing`, `saved_namespace`, `migration` | restores and migration |
//! | `view` | the fields of objects that `ctl` and diagnosis read |
//! | `grants` | nodes' access to named objects |
//! | `confinement`, `confinement_rules` | namespaces that are handed to tenants |
//! | `published_dashboard` | the route that serves the dashboard under a host name |
//! | `stack`, `stack_variables` | Compose stacks |
//! | `node_drain` | requests to empty a node |
//! | `authors` | the users as whom controllers act |
//! | `closings`, `closed_ports`, `pod_traffic` | what an upgrade, a firewall and a join refuse |
//! | `default_addresses` | where a node's Docker publishes ports |
//! | `hub_view` | a federation hub's share of a workload |

pub(crate) mod alerting;
pub(crate) mod attachment;
pub(crate) mod authors;
pub(crate) mod closed_ports;
pub(crate) mod closings;
pub(crate) mod cluster_identity;
pub(crate) mod cluster_time_zone;
pub(crate) mod confinement;
pub(crate) mod confinement_rules;
pub(crate) mod container_logs;
pub(crate) mod default_addresses;
pub(crate) mod device_claims;
pub(crate) mod finding;
pub(crate) mod floating;
pub(crate) mod grants;
pub(crate) mod health_checks;
pub(crate) mod host_addresses;
pub(crate) mod host_reachability;
pub(crate) mod hub_view;
pub(crate) mod ingress_classes;
pub(crate) mod local_path;
pub(crate) mod migration;
pub(crate) mod network_policy;
pub(crate) mod new_volume;
pub(crate) mod node_drain;
pub(crate) mod ownership;
pub(crate) mod pod_credentials;
pub(crate) mod pod_traffic;
pub(crate) mod policy_blocks;
pub(crate) mod policy_budget;
pub(crate) mod policy_components;
pub mod predicates;
pub(crate) mod published_dashboard;
pub(crate) mod request_path;
pub(crate) mod restore_testing;
pub(crate) mod revisions;
pub(crate) mod risk;
pub(crate) mod saved_namespace;
pub(crate) mod service_budget;
pub(crate) mod shared_images;
pub(crate) mod stack;
pub(crate) mod stack_variables;
pub(crate) mod storage;
pub(crate) mod view;
pub(crate) mod volume_copies;
pub(crate) mod volume_names;
pub(crate) mod volume_operations;
