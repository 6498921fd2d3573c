//! Shows what a restore from backups would do, and submits exactly that.

use anyhow::anyhow;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{Result, Subject, conflict, stored, submitted};
use crate::client::Client;
use crate::compose::restore::{Cluster, Options, Plan};
use crate::model::stack::command;
use crate::model::stack::kind::Stack;
use crate::model::stack::requests::Requests;
use crate::model::storage::PvcOrVolume;
use crate::object::{Value, time};
use crate::reconcile::Object;
use crate::stdx::ids;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Wish {
    name: String,
    namespace: String,
    at: Option<Timestamp>,
    undo: bool,
    /// The digest of the plan that the user has seen.
    plan: String,
}

async fn make_plan(requests: Requests<'_>, stack: &Stack, wish: &Wish) -> Result<Plan> {
    let restore = command("restore", requests.name, requests.namespace);
    if wish.undo && wish.at.is_some() {
        return Err(anyhow!("either undo the last restore, or name a time").into());
    }

    let cluster = Cluster::read(requests).await?;
    let options = Options { at: wish.at, undo: wish.undo, ..Options::default() };
    let from_snapshot = async |_time: Timestamp| {
        Err(anyhow!(
            "the stack's history has no successful revision of that time; `{restore}` also looks \
             in the cluster's snapshots"
        ))
    };
    let plan = Plan::make(requests, Some(stack), &cluster, &options, from_snapshot).await?;

    let is_bound = |name: &str| {
        cluster.claims.iter().any(|claim| claim.name() == name && claim.phase() == "Bound")
    };
    for item in plan.items.iter().filter(|item| item.is_restored() && item.path.is_some()) {
        if !is_bound(&item.claim) {
            let data = &item.description;
            return Err(anyhow!("{data} has no PVC now; `{restore}` creates one").into());
        }
    }
    Ok(plan)
}

fn digest(stack: &Stack, plan: &Plan) -> String {
    let all = json!([stored::base_of(stack), plan.spec(None)]);
    ids::hex(&Sha256::digest(all.to_string()))
}

/// Answers `POST /restore/plan`.
pub(super) async fn plan(client: &dyn Client, wish: Wish) -> Result<Value> {
    let subject = Subject::new(&wish.name, &wish.namespace)?;
    let requests = subject.requests(client);
    let stack = stored::find(requests).await?;
    let plan = make_plan(requests, &stack, &wish).await?;

    let items = plan.items.iter().map(|item| {
        let copy = item.copy.as_ref().filter(|_copy| item.is_restored());
        json!({
            "description": item.description,
            "node": item.node,
            "time": copy.map(|copy| time::seconds(copy.time)),
            "action": item.describe_action(),
        })
    });
    Ok(json!({
        "problems": [],
        "plan": digest(&stack, &plan),
        "revision": plan.version.revision.number,
        "revisionTime": plan.version.revision.time,
        "items": Vec::from_iter(items),
    }))
}

/// Answers `POST /restore/submit`.
pub(super) async fn submit(client: &dyn Client, wish: Wish) -> Result<Value> {
    let subject = Subject::new(&wish.name, &wish.namespace)?;
    let requests = subject.requests(client);
    let stack = stored::find(requests).await?;

    let plan = make_plan(requests, &stack, &wish).await?;
    if digest(&stack, &plan) != wish.plan {
        return Err(conflict("the stack or its backups have changed; look at the plan again"));
    }
    submitted(requests.submit(&stack, plan.spec(None)).await?)
}
