//! Refuses the stack commands of a `ctl` that would write a stack's objects itself, past the stack
//! controller.
//!
//! Such a client's `deploy` and `rm` begin with a list of the stack's Ingresses and Services, so refusing
//! that list stops them before they build, push or change anything. Its `rollback` begins with a dry run.

use crate::api::context::Attributes;
use crate::api::query::Query;
use crate::object::annotations::STACK_LABEL;
use crate::object::stack::FIELD_MANAGER;
use crate::object::status::{Result, Status};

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
