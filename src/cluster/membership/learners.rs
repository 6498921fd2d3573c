//! Reports a master that has joined but stays a learner. It has no Node yet, so nothing else would show it.

use std::time::Duration;

use crate::api::masters::records::{self, MemberRecord};
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::Store;

/// A master that is a learner at two checks in a row is reported.
const INTERVAL: Duration = Duration::from_secs(25);

/// Watches the learners whenever this master is the leader.
pub(crate) fn start(store: Store, tasks: &Tasks) {
    let job = BackgroundJob::new(JobKind::MASTER_PROMOTION);
    tasks.spawn_loop("learners", RESTART, move || watch(store.clone(), job.clone()));
}

async fn watch(store: Store, job: BackgroundJob) -> anyhow::Result<()> {
    loop {
        let before = store.members().learners;
        tokio::time::sleep(INTERVAL).await;

        let stuck = store.members().learners.into_iter().find(|id| before.contains(id));
        match stuck.and_then(|id| explain(&store, id)) {
            Some(cause) if store.leadership().borrow().is_self => job.failed(cause),
            _ => job.clear_failure(),
        }
    }
}

fn explain(store: &Store, id: u64) -> Option<String> {
    let masters = records::list(store);
    let MemberRecord { name, url, .. } = masters.get(&id)?;
    let own_url = &masters.get(&store.member_id())?.url;

    if store.progress().iter().any(|member| member.id == id && member.active) {
        return Some(format!("the master {name} has not caught up with the leader: see its log"));
    }
    Some(format!(
        "the master {name} stays a learner, because it does not answer: clusterd must run there, \
         the leader must reach it at {url}, and it must reach the leader at {own_url}. With a \
         private network, set node-ip on every master to its private address"
    ))
}
