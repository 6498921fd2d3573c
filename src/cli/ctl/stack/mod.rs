//! Runs a Compose project on a cluster.
//!
//! | module | purpose |
//! |---|---|
//! | `files` | reads the local files that become Secrets and ConfigMaps |
//! | `build` | builds images with the local Docker |
//! | `routes` | decides which host names lead to services, and checks the sites |
//! | `proxy` | turns the settings for Traefik and nginx-proxy into routes |
//! | `convert` | turns a project into manifests, without I/O |
//! | `objects` | finds, validates, applies and deletes the objects of a stack |
//! | `updates` | keeps unchanged services running, and puts changed ones on trial |
//! | `deploy` | the steps of a deployment and of a rollback |
//! | `rollout` | follows the services of one deployment until they have settled |
//! | `failure` | describes a service whose deployment has failed |
//! | `history` | records deployments for a rollback |
//! | `logs` | prints the logs of all services |
//! | `progress` | derives the state of a service from its workload and pods |
//! | `containers` | tells whether the containers of a service have ended, crash or keep running |
//! | `import` | copies a Docker volume into a PVC |
//! | `local_node` | finds the node that runs on this machine |

pub(super) mod build;
pub(super) mod containers;
pub(super) mod definitions;
pub(super) mod deploy;
mod failure;
pub(super) mod files;
mod history;
pub(super) mod import;
pub(super) mod local_node;
pub(super) mod logs;
pub(super) mod objects;
mod ports;
pub(super) mod progress;
mod rollout;
mod sites;
mod targets;
mod updates;

use crate::compose::convert::SPEC_HASH;
pub(super) use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};
use crate::object::{Value, meta};

/// Returns a label of an object, or "".
pub(super) fn label<'a>(object: &'a Value, key: &str) -> &'a str {
    meta::text(object, &["metadata", "labels", key])
}

fn annotation<'a>(object: &'a Value, key: &str) -> &'a str {
    meta::text(object, &["metadata", "annotations", key])
}

fn kind(object: &Value) -> &str {
    meta::text(object, &["kind"])
}

/// Returns the items of a list, or none if the value is something else.
fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
