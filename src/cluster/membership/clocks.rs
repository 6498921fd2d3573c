//! Measures every host's clock over its tunnel, and tells each host the cluster's time.
//!
//! The cluster's time is that of the masters that most other masters agree with. Agents have no vote. A slow
//! answer is ignored, and a correction is a difference and not a time, so a delay never looks like skew. A
//! leader whose own clock is skewed hands the lead to another master, because the controllers use its clock.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use jiff::SignedDuration;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::tunnel::directory::ClusterDirectory;
use crate::interfaces::fan_out::{FanOut, NodeCall, NodeService, NodeServices};
use crate::interfaces::node::{NodeBody, full_body};
use crate::object::status::{Result, Status};
use crate::stdx::clock::Clock as _;
use crate::stdx::cluster_time::{ClusterTime, PRECISION, Reading, SKEW_MAX};
use crate::stdx::tasks::{RESTART, Tasks};

const SERVICE: &str = "clock";
/// The path of a measurement. The request is a correction in milliseconds, usually 0, and the response is a
/// [`Reading`]. A request of null only asks for a master's vote.
const PATH: &str = "/v1/measure";
const RESPONSE_BYTES_MAX: usize = 1024;

const INTERVAL: Duration = Duration::from_secs(10);
/// In a large cluster, each host adds this much to the interval.
const INTERVAL_PER_HOST: Duration = Duration::from_millis(50);
const CONCURRENT_CALLS_MAX: usize = 8;

/// The least time between two handovers. The lead may come back, for example from a master with a full disk.
const HANDOVER_PAUSE: Duration = Duration::from_secs(120);

/// Lets the leader measure this host's clock.
pub(crate) fn serve(services: &NodeServices) {
    services.insert(SERVICE, Arc::new(ClockService(ClusterTime::of_process())));
}

struct ClockService(Arc<ClusterTime>);

#[async_trait]
impl NodeService for ClockService {
    async fn handle(&self, path: &str, body: Bytes) -> Result<NodeBody> {
        if path != PATH {
            return Err(Status::no_such_path());
        }

        let milliseconds: Option<i64> = serde_json::from_slice(&body)
            .map_err(|error| Status::bad_request(format!("invalid correction: {error}")))?;
        let reading = match milliseconds.map(SignedDuration::from_millis) {
            Some(correction) => self.0.answer_measurement(correction),
            None => self.0.read(),
        };
        Ok(full_body(json!(reading).to_string()))
    }
}

/// Measures the clocks whenever this master is the leader.
pub(crate) fn start(directory: Arc<ClusterDirectory>, tasks: &Tasks) {
    tasks.spawn_loop("clock measurement", RESTART, move || keep_measuring(directory.clone()));
}

async fn keep_measuring(directory: Arc<ClusterDirectory>) -> anyhow::Result<()> {
    let hosts = FanOut::new(directory.clone());
    let leader = Leader { hosts, time: ClusterTime::of_process() };
    let mut leadership = directory.store.leadership();
    let mut next_handover = Instant::now();

    loop {
        leadership.wait_for(|leadership| leadership.is_self).await?;
        let reference = leader.run_round(directory.master_names()).await;

        if let Some(successor) = reference.and_then(|name| directory.member_id(&name))
            && successor != directory.store.member_id()
            && leader.time.is_skewed()
            && Instant::now() >= next_handover
        {
            next_handover = Instant::now() + HANDOVER_PAUSE;
            let transfer = directory.store.transfer_leadership(Some(successor));
            let has_succeeded = matches!(timeout(INTERVAL, transfer).await, Ok(Ok(())));
            tracing::warn!(has_succeeded, "handing over the lead, because this clock is skewed");
        }

        sleep(INTERVAL.max(INTERVAL_PER_HOST * leader.hosts.nodes().len() as u32)).await;
    }
}

/// How far a host's two clocks are ahead of the cluster's time on the leader.
struct Offsets {
    host: String,
    wall: SignedDuration,
    cluster: SignedDuration,
}

struct Leader {
    hosts: FanOut,
    time: Arc<ClusterTime>,
}

impl Leader {
    /// Returns the master whose clock gives the cluster's time, or `None` if too few masters have answered.
    async fn run_round(&self, masters: Vec<String>) -> Option<String> {
        let quorum = masters.len() / 2 + 1;
        let mut calls = Vec::new();
        for master in masters {
            calls.push(self.measure(master, None));
        }

        let answers = futures::future::join_all(calls).await;
        let votes: Vec<Offsets> = answers.into_iter().flatten().collect();
        if votes.len() < quorum {
            return None;
        }

        let reference = choose_reference(&votes)?;
        self.time.answer_measurement(reference.wall);

        let mut corrections = Vec::new();
        for host in self.hosts.nodes() {
            corrections.push(self.correct(host).boxed());
        }
        stream::iter(corrections).buffer_unordered(CONCURRENT_CALLS_MAX).boxed().count().await;
        Some(reference.host.clone())
    }

    async fn correct(&self, host: String) {
        if let Some(offsets) = self.measure(host, Some(SignedDuration::ZERO)).await
            && offsets.cluster.unsigned_abs() > PRECISION
        {
            self.measure(offsets.host, Some(-offsets.cluster)).await;
        }
    }

    async fn measure(&self, host: String, correction: Option<SignedDuration>) -> Option<Offsets> {
        let milliseconds = correction.map(|correction| correction.as_millis() as i64);
        let call = NodeCall {
            service: SERVICE,
            path: PATH,
            body: json!(milliseconds).to_string().into(),
            timeout: PRECISION,
            bytes_max: RESPONSE_BYTES_MAX,
        };

        let before = self.time.now();
        let (host, body) = self.hosts.gather_from(vec![host], &call).await.ok()?.responses.pop()?;
        let round_trip = self.time.now().duration_since(before);
        let reading: Reading = serde_json::from_slice(&body).ok()?;

        let middle = before.checked_add(round_trip / 2).ok()?;
        (round_trip.unsigned_abs() <= PRECISION).then(|| Offsets {
            host,
            wall: reading.wall.duration_since(middle),
            cluster: reading.cluster.duration_since(middle),
        })
    }
}

/// Returns the master that most others agree with. In a tie, the clock that has not been set wins.
fn choose_reference(masters: &[Offsets]) -> Option<&Offsets> {
    masters.iter().min_by_key(|candidate| {
        let disagrees = |other: &&Offsets| (other.wall - candidate.wall).unsigned_abs() > SKEW_MAX;
        (masters.iter().filter(disagrees).count(), candidate.wall.unsigned_abs())
    })
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::interfaces::fan_out::testing::local_fan_out;
    use crate::stdx::clock::ManualClock;

    /// Sets the clocks of four hosts, of which the first leads, and returns the offset that each then
    /// reports.
    async fn offsets_after(steps: [i64; 4], masters: &[&str]) -> [i64; 4] {
        let start = Timestamp::constant(1_800_000_000, 0);
        let clocks = [(); 4].map(|()| ManualClock::at(start));
        let times = clocks.clone().map(|clock| Arc::new(ClusterTime::new(clock)));
        let services =
            times.clone().map(|time| Some(Arc::new(ClockService(time)) as Arc<dyn NodeService>));

        let hosts =
            local_fan_out(SERVICE, ["a", "b", "c", "d"].into_iter().zip(services).collect());
        let leader = Leader { hosts, time: times[0].clone() };
        let masters: Vec<String> = masters.iter().map(ToString::to_string).collect();
        leader.run_round(masters.clone()).await;

        for (clock, seconds) in clocks.iter().zip(steps) {
            clock.set(start + SignedDuration::from_secs(seconds));
        }
        leader.run_round(masters).await;
        times.map(|time| time.offset().as_secs())
    }

    #[tokio::test]
    async fn the_majority_of_masters_decides_the_time() {
        let three = ["a", "b", "c"];
        assert_eq!(offsets_after([0, 0, 0, -420], &three).await, [0, 0, 0, -420]);
        assert_eq!(offsets_after([86_400, 0, 0, 0], &three).await, [86_400, 0, 0, 0]);
        assert_eq!(offsets_after([0, 600, 600, 600], &three).await, [-600, 0, 0, 0]);
        assert_eq!(offsets_after([600; 4], &three).await, [0; 4]);
    }

    #[tokio::test]
    async fn agents_have_no_vote_and_a_tie_keeps_the_time() {
        assert_eq!(offsets_after([0, 600, 600, 600], &["a"]).await, [0, 600, 600, 600]);
        assert_eq!(offsets_after([600, 0, 0, 0], &["a", "b"]).await, [600, 0, 0, 0]);
    }

    #[tokio::test]
    async fn without_a_quorum_of_answers_no_host_is_blamed() {
        assert_eq!(offsets_after([600, 0, 0, 0], &["a", "older", "off"]).await, [0; 4]);
    }
}
