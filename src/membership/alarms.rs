//! The store's alarms, where they are seen: in `/metrics`, and as an Event about the master's Node.
//!
//! Why under etcd's name: what watches an etcd knows it, and `etcdctl alarm list` has the same
//! words. Why an Event too: people without monitoring read those first. A full disk needs none, for
//! each write that it refuses says so.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio::sync::watch;

use crate::api::pki::member::id_text;
use crate::api::server::Metrics;
use crate::reconcile::change::reference_to;
use crate::reconcile::{EventType, Recorder};
use crate::stdx::metrics::Family;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{Alarm, Consistency, Store};

/// How long a comparison may take: until each master has spoken, one that is right may look as if
/// it were not.
const COMPARISON: Duration = Duration::from_secs(10);
const REASON: &str = "StateDiffers";
const MESSAGE: &str = "This master's copy of the cluster's state differs from the others': see \
                       clusterd member list";

/// The alarms in `/metrics`.
pub struct Figures(pub Store);

impl Metrics for Figures {
    fn write(&self, out: &mut String) {
        const NAME: &str = "etcd_debugging_server_alarms";
        const HELP: &str = "Whether a master's disk is nearly full (NOSPACE), or its state differs \
                            from the others' (CORRUPT).";
        let mut family = Family::new(NAME, HELP);
        let (own, raised) = (self.0.member_id(), self.0.alarms());
        // This master's are there also while nothing is wrong: a rule about them can be tried.
        let mut shown = BTreeSet::from(Alarm::ALL.map(|alarm| (own, alarm)));
        shown.extend(raised.iter().copied());
        for (member, alarm) in shown {
            let value = u8::from(raised.contains(&(member, alarm)));
            let labels = [("alarm_type", alarm.as_str()), ("server_id", &id_text(member))];
            family.add(&labels, value.into());
        }
        family.write(out);
    }
}

/// Records an Event after each comparison that finds another state at this master, member `own`,
/// than at most, or where nobody can say who is right.
pub fn report(
    found: watch::Receiver<Vec<Consistency>>,
    own: u64,
    node: &str,
    recorder: Recorder,
    tasks: &Tasks,
) {
    // Events about a Node carry its name as the uid, as the kubelet's do.
    let (name, uid) = (Some(node.to_owned()), Some(node.to_owned()));
    let metadata = ObjectMeta { name, uid, ..ObjectMeta::default() };
    let node = reference_to(&Node { metadata, ..Node::default() });
    tasks.spawn_loop("alarms", RESTART, move || {
        let (mut found, node, recorder) = (found.clone(), node.clone(), recorder.clone());
        async move {
            loop {
                found.changed().await?;
                tokio::time::sleep(COMPARISON).await;
                let differs = |one: &Consistency| one.id == own && one.agrees == Some(false);
                let is_other = found.borrow_and_update().iter().any(differs);
                if is_other {
                    recorder.event(&node, EventType::Warning, REASON, MESSAGE);
                }
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::FakeServer;
    use crate::object::Gvr;
    use crate::stdx::clock::SystemClock;
    use crate::store::{Config, Keyspace, Op, Txn};

    #[tokio::test]
    async fn metrics_say_of_each_alarm_whether_it_is_raised() {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        let full = Config { disk_free_bytes_min: u64::MAX / 2, ..Config::new(dir.path()) };
        let store = Store::open(full, &tasks).await.unwrap();
        // The disk is looked at before a write.
        let refused = store.txn(Txn::new(Keyspace::Internal).then(Op::put("a", "1"))).await;
        assert!(refused.is_err());
        let mut text = String::new();
        Figures(store).write(&mut text);
        let name = "etcd_debugging_server_alarms";
        for (alarm, value) in [("NOSPACE", 1), ("CORRUPT", 0)] {
            let labels = format!("alarm_type=\"{alarm}\",server_id=\"0000000000000001\"");
            let series = format!("{name}{{{labels}}} {value}");
            assert!(text.lines().any(|line| line == series), "{series}\n{text}");
        }
        tasks.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_master_reports_another_state_and_not_what_only_looked_like_one() {
        let (server, tasks) = (FakeServer::new(SystemClock::shared()), Tasks::new());
        let recorder =
            Recorder::new(server.client(), SystemClock::shared(), &tasks, "clusterd", "m1");
        let (tell, found) = watch::channel(Vec::new());
        report(found, 1, "m1", recorder, &tasks);
        let events = || server.all(&Gvr::new("", "v1", "events"));
        let compared = |index: u64, same: bool| {
            tell.send_replace(vec![Consistency { id: 1, index, agrees: Some(same) }]);
        };
        // Two masters had spoken, then the third.
        compared(5, false);
        tokio::time::sleep(COMPARISON / 2).await;
        compared(5, true);
        tokio::time::sleep(COMPARISON * 2).await;
        assert!(events().is_empty());
        compared(6, false);
        tokio::time::sleep(COMPARISON * 2).await;
        let events = events();
        assert_eq!(events[0]["reason"], REASON);
        assert_eq!(events[0]["involvedObject"]["name"], "m1");
        tasks.shutdown().await;
    }
}
