//! Lets a master token admit only one master, because the join hands out the cluster's private keys.
//!
//! The join labels the token's Secret with the new member's ID. From then on, only that member can use the
//! token, to repeat a join whose response was lost. The member deletes the Secret once it has a vote.

use serde_json::json;

use super::{NAMESPACE, secrets, token_secret_target};
use crate::certificates::member::id_text;
use crate::client::{
    Client, DeleteOptions, ListOptions, PatchKind, SharedClient, Target, WriteOptions,
};
use crate::object::meta;
use crate::object::status::{Result, Status};
use crate::stdx::tasks::Tasks;

/// The label whose value is the ID of the member that has used a token.
const USED_BY: &str = "clusterd.io/used-by-member";

/// Reserves a token for one member. Fails if another member has used the token.
pub(crate) async fn reserve(client: &dyn Client, token_id: &str, member: u64) -> Result<()> {
    let target = token_secret_target(token_id);
    let secret = match client.get(&target).await {
        Err(status) if status.is_not_found() => return Err(Status::unauthorized()),
        other => other?,
    };

    let member = id_text(member);
    let used_by = meta::text(&secret, &["metadata", "labels", USED_BY]);
    if used_by == member {
        return Ok(());
    }
    if !used_by.is_empty() {
        let message = "another master has joined with this token: create one for each master with \
                       `clusterd token create --master`";
        return Err(Status::failure(403, "Forbidden", message));
    }

    // With the resource version, only one of two simultaneous joins succeeds. The other one tries again.
    let version = meta::resource_version(&secret);
    let patch = json!({"metadata": {"resourceVersion": version, "labels": {USED_BY: member}}});
    match client.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await {
        Err(status) if status.is_conflict() => Err(Status::unavailable("the token has changed")),
        other => other.map(drop),
    }
}

/// Deletes the token with which this master has joined, in the background. The master must have a vote.
pub(crate) fn spawn_deletion(client: SharedClient, member: u64, tasks: &Tasks) {
    let stop = tasks.stop_token();
    tasks.spawn_once("used join token", async move {
        // If this fails, the token admits nobody until it expires, because a voter cannot join again.
        if let Some(Err(status)) = stop.run_until_cancelled(delete(client.as_ref(), member)).await {
            tracing::debug!(error = %status.message, "failed to delete a used join token");
        }
    });
}

async fn delete(client: &dyn Client, member: u64) -> Result<()> {
    let label_selector = format!("{USED_BY}={}", id_text(member));
    let used = ListOptions { label_selector, ..ListOptions::default() };

    let target = Target::all(&secrets(), NAMESPACE);
    client.delete_collection(&target, &DeleteOptions::default(), &used).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::FakeServer;
    use crate::stdx::clock::SystemClock;

    #[tokio::test]
    async fn a_token_admits_one_master_until_that_master_deletes_it() {
        let fake = FakeServer::new(SystemClock::shared());
        let metadata = json!({"namespace": NAMESPACE, "name": "bootstrap-token-abcdef"});
        fake.put(&secrets(), json!({ "metadata": metadata }));

        let client = fake.client();
        let refusal = async |member: u64| {
            reserve(client.as_ref(), "abcdef", member).await.err().map(|status| status.code)
        };
        assert_eq!(refusal(7).await, None);
        assert_eq!(refusal(8).await, Some(403));

        delete(client.as_ref(), 8).await.unwrap();
        assert_eq!(refusal(7).await, None, "a join can be repeated");

        delete(client.as_ref(), 7).await.unwrap();
        assert_eq!(refusal(7).await, Some(401));
    }
}
