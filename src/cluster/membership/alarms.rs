//! Exposes the store's alarms in `/metrics` and as Events on the master's Node.
//!
//! The metric and alarm names are etcd's, so existing alert rules apply and they match `etcdctl alarm
//! list`. The Event is for clusters without monitoring. A full disk gets no Event, because every rejected
//! write already reports it.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio::sync::watch;

use crate::api::server::Metrics;
use crate::certificates::member::id_text;
use crate::reconcile::change::reference_to;
use crate::reconcile::{EventType, Recorder};
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{Alarm, Consistency, Store};

/// How long to wait for all masters to report in a store consistency check. Until they have, a healthy
/// master may appear to differ from the majority.
const CONSISTENCY_CHECK_DELAY: Duration = Duration::from_secs(10);
const REASON: &str = "StateDiffers";
const MESSAGE: &str = "This master's state is inconsistent with the other masters: see \
    clusterd member list";

pub struct AlarmMetrics(pub Store);

impl Metrics for AlarmMetrics {
    fn write(&self, out: &mut String) {
        const NAME: &str = "etcd_debugging_server_alarms";
        const HELP: &str = "Whether a master's disk is nearly full (NOSPACE), or its state differs \
                            from the others' (CORRUPT).";
        let mut family = ScrapeTimeFamily::new(NAME, HELP);
        let own = self.0.member_id();
        let raised = self.0.alarms();

        // Always export this master's alarm time series, even with value 0, so that alert rules can be
        // tested.
        let mut presented = BTreeSet::from(Alarm::ALL.map(|alarm| (own, alarm)));
        presented.extend(raised.iter().copied());

        for (member, alarm) in presented {
            let value = u8::from(raised.contains(&(member, alarm)));
            let labels = [("alarm_type", alarm.as_str()), ("server_id", &id_text(member))];
            family.add_sample(&labels, value.into());
        }
        family.write(out);
    }
}

/// Records an Event after each consistency check in which this master (member `own`) differs from the
/// majority, or in which there is no majority.
pub fn spawn_consistency_reporter(
    results: watch::Receiver<Vec<Consistency>>,
    own: u64,
    node: &str,
    recorder: Recorder,
    tasks: &Tasks,
) {
    // Like the kubelet, use the Node's name as the UID of the involved object.
    let name = Some(node.to_owned());
    let uid = Some(node.to_owned());
    let metadata = ObjectMeta { name, uid, ..ObjectMeta::default() };
    let node = reference_to(&Node { metadata, ..Node::default() });

    tasks.spawn_loop("alarms", RESTART, move || {
        let mut results = results.clone();
        let node = node.clone();
        let recorder = recorder.clone();
        async move {
            loop {
                results.changed().await?;
                tokio::time::sleep(CONSISTENCY_CHECK_DELAY).await;

                let differs = |one: &Consistency| one.id == own && one.agrees == Some(false);
                let is_inconsistent = results.borrow_and_update().iter().any(differs);
                if is_inconsistent {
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
    async fn metrics_report_each_alarm() {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        let full = Config { disk_free_bytes_min: u64::MAX / 2, ..Config::new(dir.path()) };
        let store = Store::open(full, &tasks).await.unwrap();
        // The store checks free disk space before a write, so a write is needed to raise the alarm.
        let rejected = store.txn(Txn::new(Keyspace::Internal).then(Op::put("a", "1"))).await;
        assert!(rejected.is_err());
        let mut text = String::new();
        AlarmMetrics(store).write(&mut text);
        let name = "etcd_debugging_server_alarms";
        for (alarm, value) in [("NOSPACE", 1), ("CORRUPT", 0)] {
            let labels = format!("alarm_type=\"{alarm}\",server_id=\"0000000000000001\"");
            let series = format!("{name}{{{labels}}} {value}");
            assert!(text.lines().any(|line| line == series), "{series}\n{text}");
        }
        tasks.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_mismatch_records_an_event() {
        let (server, tasks) = (FakeServer::new(SystemClock::shared()), Tasks::new());
        let recorder =
            Recorder::new(server.client(), SystemClock::shared(), &tasks, "clusterd", "m1");
        let (sender, results) = watch::channel(Vec::new());
        spawn_consistency_reporter(results, 1, "m1", recorder, &tasks);
        let events = || server.all(&Gvr::new("", "v1", "events"));
        let compared = |index: u64, same: bool| {
            sender.send_replace(vec![Consistency { id: 1, index, agrees: Some(same) }]);
        };
        // A mismatch between the first two masters to report is cleared when the third master reports.
        compared(5, false);
        tokio::time::sleep(CONSISTENCY_CHECK_DELAY / 2).await;
        compared(5, true);
        tokio::time::sleep(CONSISTENCY_CHECK_DELAY * 2).await;
        assert!(events().is_empty());
        compared(6, false);
        tokio::time::sleep(CONSISTENCY_CHECK_DELAY * 2).await;
        let events = events();
        assert_eq!(events[0]["reason"], REASON);
        assert_eq!(events[0]["involvedObject"]["name"], "m1");
        tasks.shutdown().await;
    }
}
