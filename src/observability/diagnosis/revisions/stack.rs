//! The revisions of a stack. Its controller keeps them, and names the one to go back to.

use super::{Found, Wanted};
use crate::model::revisions::Revision;
use crate::model::shared_images::UserKey;
use crate::model::stack::kind::{Outcome, Stack, object_names};
use crate::object::annotations::STACK_LABEL;
use crate::object::stack::PLURAL;
use crate::object::status::{Result, Status};
use crate::object::{Value, meta, time};
use crate::observability::diagnosis::images::Images;
use crate::observability::diagnosis::inquiry::Inquiry;
use crate::observability::diagnosis::inventory::{Inventory, Kind};
use crate::observability::diagnosis::why;
use crate::reconcile::Object;

pub(super) const STACK: Kind = Kind::namespaced("stack.clusterd.io/v1alpha1", "Stack", PLURAL);

/// Returns the Stack of a workload, if the caller may read it. Objects that somebody has applied from
/// `stack config` have none.
pub(super) async fn of_workload(inquiry: &Inquiry, workload: &Value) -> Result<Option<Value>> {
    let name = meta::text(workload, &["metadata", "labels", STACK_LABEL]);
    if name.is_empty() || !inquiry.may("get", STACK, &inquiry.namespace) {
        return Ok(None);
    }

    for object_name in object_names(name) {
        let subject = STACK.subject(&inquiry.namespace, &object_name);
        let stack = match why::read(inquiry, Some(STACK), &subject, "").await {
            Err(error) if error.is_not_found() => continue,
            result => result?,
        };

        let label = stack["metadata"]["labels"][STACK_LABEL].as_str();
        if label.unwrap_or(&object_name) == name {
            return Ok(Some(stack));
        }
    }
    Ok(None)
}

pub(super) fn fill(inventory: &Inventory, found: &mut Found, wanted: Wanted) -> Result<()> {
    let stack = Stack::from_value(found.object.clone()).map_err(Status::internal)?;
    let status = &stack.status;
    let images = Images::of(inventory, stack.namespace());
    let latest = status.latest_accepted().map(|latest| latest.number);

    // A stack's pods get their builds from pins.
    let nobody = UserKey(String::new());
    let revisions = status.history.iter().map(|revision| {
        let is_latest = Some(revision.number) == latest;
        let pins = revision.images.iter();

        Revision {
            number: revision.number.into(),
            time: time::parse(&revision.time),
            author: revision.author.clone(),
            changes: revision.changes.clone(),
            images: pins.map(|(name, pin)| images.describe(name, &nobody, Some(pin))).collect(),
            outcome: Some(revision.outcome),
            is_serving: is_latest && revision.outcome == Outcome::Succeeded,
            has_failed: revision.outcome == Outcome::Failed,
            is_restorable: revision.record.is_some()
                && (!is_latest || Some(revision.number) == status.rollback_to),
            ..Revision::default()
        }
    });

    let history = &mut found.history;
    history.revisions = revisions.collect();

    let number = match wanted {
        Wanted::Number(number) => Some(number),
        Wanted::Recommended | Wanted::Previous => status.rollback_to.map(i64::from),
    };
    history.target = number.filter(|number| {
        history.revisions.iter().any(|known| known.number == *number && known.is_restorable)
    });
    Ok(())
}
