//! Refuses the requests of hosts and clients whose release is too old.

use std::net::IpAddr;

use crate::api::context::Attributes;
use crate::api::query::Query;
use crate::object::annotations::STACK_LABEL;
use crate::object::oldest_release;
use crate::object::stack::FIELD_MANAGER;
use crate::object::status::{Result, Status};

/// Refuses an agent or a joining host that is too old. Such a host would silently ignore what it does not
/// know, such as the confinement of a namespace.
pub(super) fn refuse_old_host(
    agent: &str,
    request: &Attributes,
    from: Option<IpAddr>,
) -> Result<()> {
    let Err(refusal) = oldest_release::check_user_agent(agent) else { return Ok(()) };

    let address = from.map(|address| address.to_string()).unwrap_or_default();
    refusal.warn(request.user.name.strip_prefix("system:node:").unwrap_or(&address));

    // After a 403, an old agent would log nothing for some watches, and start pods without their policies.
    Err(Status::bad_request(refusal.to_string()))
}

/// Refuses the stack commands of a `ctl` that would write a stack's objects itself, past the stack
/// controller.
///
/// Such a client's `deploy` and `rm` begin with a list of the stack's Ingresses and Services, so refusing
/// that list stops them before they build, push or change anything. Its `rollback` begins with a dry run.
pub(super) fn refuse_stack_commands(
    agent: &str,
    request: &Attributes,
    query: &Query,
) -> Result<()> {
    // The clients that submit Stacks name their commit after the release, as in `0.5.0 (1a2b3c4)`.
    let Some(release) = agent.strip_prefix("clusterd-ctl/").filter(|rest| !rest.contains(' '))
    else {
        return Ok(());
    };

    let resource = request.gvr.as_ref().map_or("", |gvr| gvr.resource.as_str());
    let stack = request.label_selector.strip_prefix(STACK_LABEL);
    let begins_command = matches!(resource, "ingresses" | "services")
        && stack.is_some_and(|rest| rest.starts_with('='));

    if begins_command || query.get("fieldManager") == FIELD_MANAGER {
        return Err(Status::bad_request(format!(
            "upgrade the client: this cluster deploys stacks by itself, which `clusterd ctl` {release} \
             cannot ask for"
        )));
    }
    Ok(())
}
