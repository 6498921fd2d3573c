//! Lists the revisions of a workload or a stack, chooses the one to go back to, and rolls back.
//!
//! `ctl rollout undo`, the advice of a finding and the dashboard all get their answer here. A rollback is one
//! patch, which is sent as the caller, so it passes the same authorization and admission as any edit.

mod patch;
mod stack;
#[cfg(test)]
mod tests;
mod workload;

use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;

pub(super) use self::workload::{Revisions, template_of};
use super::inquiry::{Inquiry, compute};
use super::inventory::{Inventory, Item, Kind};
use super::why;
use crate::client::{PatchKind, Target, WriteOptions};
use crate::interfaces::service::Parameters;
use crate::model::revisions::{History, PREVIOUS, RolledBack};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};

const KINDS: [Kind; 4] = [Kind::DEPLOYMENT, Kind::STATEFUL_SET, Kind::DAEMON_SET, stack::STACK];
/// The owner of the restored fields, as after `kubectl rollout undo`.
const FIELD_MANAGER: &str = "kubectl-rollout";

/// The revision that a request asks for.
#[derive(Clone, Copy, PartialEq)]
enum Wanted {
    Recommended,
    Previous,
    Number(i64),
}

impl Wanted {
    fn parse(text: &str) -> Result<Self> {
        match text {
            "" => Ok(Self::Recommended),
            PREVIOUS => Ok(Self::Previous),
            number => number.parse().map(Self::Number).map_err(|_| {
                Status::bad_request(format!("to must be a revision's number, or {PREVIOUS:?}"))
            }),
        }
    }
}

/// A workload or a Stack, with its history.
struct Found {
    kind: Kind,
    object: Value,
    history: History,
    /// The annotations of the target's ReplicaSet or ControllerRevision.
    target_annotations: Value,
    /// When a restart has brought the current version, if no deployment has.
    restarted_at: Option<Timestamp>,
}

/// Answers GET.
pub(super) async fn list(inquiry: &Inquiry, parameters: &Parameters) -> Result<History> {
    let found = find(inquiry, parameters).await?;

    if parameters.get("whole") == "true"
        && let Some(stack) = stack::of_workload(inquiry, &found.object).await?
    {
        let whole = examine(inquiry, stack::STACK, stack, Wanted::Recommended).await?.history;

        // A stack's history has no line for a restart. If that came last, its rollback would go too far.
        if found.restarted_at <= whole.revisions.last().and_then(|latest| latest.time) {
            return Ok(whole);
        }
    }
    Ok(found.history)
}

/// Answers POST. The change history records a write only if it has the `source` address of a client.
pub(super) async fn roll_back(
    inquiry: &Inquiry,
    parameters: &Parameters,
    source: Option<IpAddr>,
) -> Result<RolledBack> {
    let found = find(inquiry, parameters).await?;
    ensure_unchanged(&found.history, parameters)?;

    let operations = patch::of(&found, Wanted::parse(parameters.get("to"))?)?;
    let Some(operations) = operations else {
        return Ok(RolledBack { is_skipped: true, generation: meta::generation(&found.object) });
    };

    // The diagnosis' own client may do anything, and so must never send this.
    let client = (inquiry.context.client_of)(&inquiry.caller.user, source);
    let target = Target::object(&found.kind.gvr(), &inquiry.namespace, meta::name(&found.object));
    let options =
        WriteOptions { field_manager: FIELD_MANAGER.to_owned(), ..WriteOptions::default() };

    let patched = client.patch(&target, PatchKind::Json, operations, &options).await?;
    Ok(RolledBack { is_skipped: false, generation: meta::generation(&patched) })
}

/// Fails if the object is not the one that the user has confirmed, or has been deployed again since.
fn ensure_unchanged(history: &History, parameters: &Parameters) -> Result<()> {
    let latest = history.revisions.last().map_or(0, |revision| revision.number).to_string();
    let is_as_seen = |name: &str, present: &str| ["", present].contains(&parameters.get(name));
    if is_as_seen("uid", &history.uid) && is_as_seen("from", &latest) {
        return Ok(());
    }

    let text = format!(
        "the {} has changed meanwhile, and was not rolled back: check its revisions again",
        history.subject
    );
    Err(Status::failure(409, "Conflict", text))
}

async fn find(inquiry: &Inquiry, parameters: &Parameters) -> Result<Found> {
    let kind = KINDS.into_iter().find(|kind| kind.name == parameters.get("kind"));
    let kind = kind.ok_or_else(|| {
        Status::bad_request("kind must be Deployment, StatefulSet, DaemonSet or Stack")
    })?;
    let wanted = Wanted::parse(parameters.get("to"))?;

    let subject = kind.subject(&inquiry.namespace, parameters.get("name"));
    let object = why::read(inquiry, Some(kind), &subject, "").await?;
    examine(inquiry, kind, object, wanted).await
}

async fn examine(inquiry: &Inquiry, kind: Kind, object: Value, wanted: Wanted) -> Result<Found> {
    let namespace = &inquiry.namespace;
    let source = workload::source_kind(kind);
    if let Some(source) = source.filter(|source| !inquiry.may("list", *source, namespace)) {
        return Err(inquiry.forbidden("list", &Target::all(&source.gvr(), namespace)));
    }

    let kinds = Vec::from_iter(source.into_iter().chain([Kind::POD]));
    let inventory = inquiry.inventory(namespace, &kinds).await?;

    let shared = Arc::clone(&inventory);
    let found = compute(move || Found::new(&shared, kind, object, wanted)).await?;
    inquiry.ensure_complete(&inventory)?;
    found
}

impl Found {
    fn new(inventory: &Inventory, kind: Kind, object: Value, wanted: Wanted) -> Result<Self> {
        let history = History {
            subject: kind.subject(meta::namespace(&object), meta::name(&object)),
            uid: meta::uid(&object).to_owned(),
            revisions: Vec::new(),
            target: None,
            template: Value::Null,
        };
        let mut found =
            Self { kind, object, history, target_annotations: Value::Null, restarted_at: None };

        if kind == stack::STACK {
            stack::fill(inventory, &mut found, wanted)?;
        } else {
            let item = Item::new(kind, found.object.to_string().into());
            found.fill(Revisions::of(inventory, &item), wanted);
        }
        Ok(found)
    }

    fn fill(&mut self, revisions: Revisions<'_>, wanted: Wanted) {
        let target = match wanted {
            Wanted::Recommended => revisions.recommended(),
            Wanted::Previous => revisions.previous(),
            Wanted::Number(number) => revisions.numbered(number),
        };

        if let Some(target) = target {
            target.item.with_json(|source| {
                self.history.target = Some(target.revision.number);
                self.history.template = workload::restorable_template(source);
                self.target_annotations = source["metadata"]["annotations"].clone();
            });
        }

        self.restarted_at = revisions.restarted_at();
        self.history.revisions = revisions.into_list();
    }
}
