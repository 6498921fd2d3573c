//! Isolates the services that an earlier release has deployed, without a deployment and without a restart.

use super::error::{Error, Result};
use super::live::Live;
use super::objects::{NETWORK, POLICY, display_name};
use super::scope::Scope;
use crate::client::{Target, WriteOptions};
use crate::compose::isolation::{has_networks, missing_policies};
use crate::object::stack::FIELD_MANAGER;
use crate::object::{Value, meta};

/// Gives each workload its policy, unless it has one. The controller acts as itself here, because such a
/// stack has no author, and the policy only closes. Returns the reason for each policy that was refused.
pub(super) async fn add_missing_policies(scope: &Scope, live: &Live) -> Result<Vec<String>> {
    let workloads = || live.workloads().filter(|workload| !meta::is_deleting(workload));

    // The pass of a deployment has read the stack's policies already.
    let is_isolated = |workload: &Value| {
        let policy = live.by_name(&format!("networkpolicy/{}", meta::name(workload)));
        policy.is_some_and(has_networks)
    };
    if workloads().all(is_isolated) {
        return Ok(Vec::new());
    }

    // Usually nothing is missing, and the Services need not be read.
    let policies = scope.select(&[POLICY], "").await?;
    if missing_policies(workloads(), &policies).is_empty() {
        return Ok(Vec::new());
    }

    let objects = scope.select(&NETWORK, "").await?;
    let options = WriteOptions {
        field_manager: FIELD_MANAGER.to_owned(),
        force: true,
        ..WriteOptions::default()
    };
    let missing = missing_policies(workloads(), &objects);
    let mut refusals = Vec::new();
    for policy in missing {
        let target = Target::object(&POLICY.gvr(), &scope.namespace, meta::name(&policy));
        let Err(status) = scope.client().apply(&target, &policy, &options).await else { continue };

        // A refusal, as by a quota, must not keep the stack from being deployed.
        match Error::of_request(&display_name(&policy), status) {
            Error::Refused(reason) => refusals.push(reason),
            passing => return Err(passing),
        }
    }
    Ok(refusals)
}
