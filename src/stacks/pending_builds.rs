//! The builds that a client pushes while the cluster already deploys them.
//!
//! A new service starts from the Docker that has built its image. But until the cluster has stored the image,
//! no running pod is replaced with it, nothing of the earlier version is removed, and the deployment is no
//! success.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::error::{Error, Result};
use super::scope::Scope;
use crate::compose::names::label_value;
use crate::compose::record::Record;
use crate::model::shared_images::reference::canonical_name;
use crate::model::stack::images::PUSH_TIME_MAX;
use crate::model::stack::kind::{Outcome, StackStatus};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Takes the builds off a record's list that a successful revision has run for the same service.
///
/// `stack env` and updates repeat an earlier spec. If its build has been removed since, no client pushes it
/// again, so the deployment must not wait for it.
pub(super) fn forget_earlier(record: &mut Record, status: &StackStatus) {
    let Some(spec) = &mut record.spec else { return };
    let successes = status.history.iter().filter(|earlier| earlier.outcome == Outcome::Succeeded);

    for (service, name) in &spec.builds {
        let has_run = successes.clone().any(|earlier| earlier.images.contains_key(name));
        if has_run && status.known_services.contains(&label_value(service)) {
            spec.pending_builds.remove(name);
        }
    }
}

/// Returns the names of a record's pending builds that the cluster has not stored.
pub(super) async fn unstored(scope: &Scope, record: &Record) -> Result<Vec<String>> {
    let Some(spec) = record.spec.as_ref().filter(|spec| !spec.pending_builds.is_empty()) else {
        return Ok(Vec::new());
    };

    // A master lists an image only after a node has verified it, and has written it to its disk.
    let stored = scope.context.pushed_images.usable_in(&scope.namespace).await?;
    let is_stored = |name: &str, id: &str| {
        let name = canonical_name(name);
        stored.iter().any(|image| image.name == name && image.id.as_str() == id)
    };

    // A deployment does not wait for the build of a service that it leaves alone.
    let is_needed = |name: &String| {
        record.services.iter().any(|(service, own)| {
            (own.image == *name || spec.builds.get(service) == Some(name))
                && !record.untouched.services.contains(&label_value(service))
        })
    };

    let pending = spec.pending_builds.iter();
    let unstored = pending.filter(|(name, id)| is_needed(name) && !is_stored(name, id));
    Ok(unstored.map(|(name, _)| name.clone()).collect())
}

/// Returns once `name` is not among the [`unstored`] builds. `report` is told if that takes a while.
pub(super) async fn until_stored(
    scope: &Scope,
    record: &Record,
    name: &str,
    report: &(dyn Fn(String) + Send + Sync),
) -> Result<()> {
    let started = Instant::now();
    let mut message = Some(waiting_for(name));

    while unstored(scope, record).await?.iter().any(|unstored| unstored == name) {
        if started.elapsed() > PUSH_TIME_MAX {
            return Err(Error::Refused(never_stored(name)));
        }
        message.take().into_iter().for_each(report);
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(super) fn waiting_for(name: &str) -> String {
    format!(
        "waiting until `stack deploy` has pushed {name}; an interrupted push needs a new `deploy`"
    )
}

pub(super) fn never_stored(name: &str) -> String {
    format!("the build {name} has not been pushed to the cluster; deploy again")
}
