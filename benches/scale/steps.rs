//! What can be measured on a cluster that is filled with pods.

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::client::{Client, Verb};
use crate::cluster::{Cluster, Idle};
use crate::pod::Pod;
use crate::scan;
use crate::users::{self, Load, Outcome, User};

/// Memory is reported for this many parts of the churn, each the mean of as many samples.
const MEMORY_PARTS: u32 = 10;
/// The parts in which the history and the Events may still grow to their limits.
const WARM_UP_PARTS: usize = 3;
/// The quiet client's calls per second.
pub const QUIET_RATE: f64 = 50.0;
const QUIET_RATE_IN_FLOOD: f64 = 100.0;
/// A flood aims at this multiple of the capacity, to reach ten although it is sometimes late.
const FLOOD_FACTOR: f64 = 11.0;
/// The time in which a flood connects and fills its queues, before the quiet client starts.
const FLOOD_LEAD: Duration = Duration::from_secs(1);
const CAPACITY_DURATION: Duration = Duration::from_secs(3);
/// Longer than the 50 s after which a silent node is marked NotReady, plus the time to notice it.
const OUTAGE_OBSERVATION: Duration = Duration::from_secs(70);
/// Longer than the five minutes for which the watch history keeps a change.
const HISTORY_EXPIRY: Duration = Duration::from_secs(330);
const EXPIRY_SAMPLES: u32 = 11;

impl Cluster<'_> {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.options.seconds)
    }

    /// Chooses a running pod at random, and never the same one again.
    fn choose_pod(&self) -> Option<Rc<Pod>> {
        let mut pods = self.fleet.pods.borrow_mut();
        while !pods.is_empty() {
            let index = rand::random_range(0..pods.len());
            if let Some(pod) = pods.swap_remove(index).upgrade() {
                return Some(pod);
            }
        }
        None
    }

    /// Deletes pods, which their ReplicaSets replace: two changes each. Returns the number deleted.
    async fn replace_pods(&self) -> Result<usize> {
        let (client, mut deletions) = (Client::new(self.user("churn")?), JoinSet::new());
        let mut ticks = tokio::time::interval(Duration::from_secs(2) / self.options.changes);
        let (began, mut deleted) = (Instant::now(), 0);
        while ticks.tick().await.into_std() < began + self.duration() {
            let Some(pod) = self.choose_pod() else { continue };
            let (client, path) = (client.clone(), pod.path());
            deletions.spawn_local(async move { client.expect(Verb::Delete, &path, "").await });
            deleted += 1;
            while let Some(deletion) = deletions.try_join_next() {
                deletion??;
            }
        }
        while let Some(deletion) = deletions.join_next().await {
            deletion??;
        }
        Ok(deleted)
    }

    /// Describes the control plane's memory during the churn.
    async fn sample_memory(&self) -> String {
        let (period, mut parts) = (self.duration() / MEMORY_PARTS.pow(2), Vec::new());
        let mut ticks = tokio::time::interval(period);
        for _ in 0..MEMORY_PARTS {
            let mut sum = 0.0;
            for _ in 0..MEMORY_PARTS {
                ticks.tick().await;
                sum += self.plane.resident_mb();
            }
            parts.push(sum / f64::from(MEMORY_PARTS));
        }
        let warm = &parts[WARM_UP_PARTS..];
        let lowest = warm.iter().copied().fold(f64::INFINITY, f64::min);
        let highest = warm.iter().copied().fold(0.0, f64::max);
        let all: Vec<_> = parts.iter().map(|it| format!("{it:.0}")).collect();
        format!(
            "{}; after the first {WARM_UP_PARTS}: {lowest:.0} to {highest:.0}, within {:.1} %, the \
             last {:+.1} % from the first",
            all.join(" "),
            (highest / lowest - 1.0) * 100.0,
            (warm[warm.len() - 1] / warm[0] - 1.0) * 100.0
        )
    }

    pub async fn churn(&self, idle: Idle) -> Result<()> {
        let churn = async {
            let (quiet, before) = (User::quiet(self.user("quiet")?, QUIET_RATE), self.read());
            let started = self.tally().started_pods.get();
            let (deleted, memory) = tokio::join!(self.replace_pods(), self.sample_memory());
            let deleted = deleted?;
            let calls = quiet.finish().await?;
            let what = format!("{} pod changes/s", self.options.changes);
            self.report(&format!("single-object calls at {what}"), format_args!("{calls}"));
            self.report(&format!("MB at each tenth of {what}"), format_args!("{memory}"));
            self.until(|| self.tally().started_pods.get() >= started + deleted).await;
            let lag = before.at.elapsed().saturating_sub(self.duration()).as_secs_f64();
            let cpu = before.cpu_until(&self.complete(idle).await?, idle) * 1000.0 / deleted as f64;
            let figures =
                format!("{cpu:.2} ms CPU per replaced pod, the last ran {lag:.1} s later");
            self.report(&what, format_args!("{figures}; peak {:.0} MB", self.plane.peak_mb()));
            Ok(())
        };
        self.phase("churn", self.duration(), churn).await
    }

    fn flood_duration(&self) -> Duration {
        Duration::from_secs(self.options.flood_seconds)
    }

    async fn quiet_calls(&self) -> Result<Outcome> {
        let quiet = User::quiet(self.user("quiet")?, QUIET_RATE_IN_FLOOD);
        sleep(self.flood_duration()).await;
        quiet.finish().await
    }

    /// Returns the quiet client's p99 during the flood.
    async fn flood_with(&self, load: Load) -> Result<f64> {
        load.prepare(&self.admin).await?;
        let flood = User::flood(self.user("flood")?, load, None);
        sleep(CAPACITY_DURATION).await;
        let full = flood.finish().await?;
        let capacity = full.served.max(1) as f64 / full.seconds;
        let not_ready = self.tally().not_ready.get();
        let flood = User::flood(self.user("flood")?, load, Some(capacity * FLOOD_FACTOR));
        sleep(FLOOD_LEAD).await;
        let calls = self.quiet_calls().await?;
        let Outcome { latencies, served, rejected, failed, seconds, .. } = flood.finish().await?;
        let offered = latencies.len() as f64 / seconds;
        let figures = format!(
            "{calls}; capacity {capacity:.0}/s, offered {offered:.0}/s, {:.1}x \
             that: {served} served, {rejected} rejected, {failed} failed; {} nodes marked NotReady",
            offered / capacity,
            self.tally().not_ready.get() - not_ready,
        );
        let what = format!("quiet client in a flood of {}", load.name());
        self.report(&what, format_args!("{figures}"));
        Ok(calls.percentile(0.99))
    }

    async fn quiet_alone(&self, when: &str) -> Result<f64> {
        let name = format!("quiet-{when}");
        let alone = self.phase(&name, self.flood_duration(), self.quiet_calls()).await?;
        self.report(&format!("quiet client alone, {when} the floods"), format_args!("{alone}"));
        Ok(alone.percentile(0.99))
    }

    pub async fn flood(&self) -> Result<()> {
        let (before, mut tails) = (self.quiet_alone("before").await?, Vec::new());
        for load in self.options.floods.iter().copied() {
            let name = format!("flood-{}", load.name());
            let planned = CAPACITY_DURATION + FLOOD_LEAD + self.flood_duration();
            tails.push((load, self.phase(&name, planned, self.flood_with(load)).await?));
        }
        // The lower one, because a disturbed baseline would flatter the server.
        let alone = before.min(self.quiet_alone("after").await?);
        for (load, tail) in tails {
            let what = format!("p99 in a flood of {}", load.name());
            self.report(&what, format_args!("{:.1}x the {alone:.1} ms alone", tail / alone));
        }
        Ok(())
    }

    /// Measures the recovery from the end of a master, which has just been killed.
    async fn recover(&self, what: &str) -> Result<()> {
        let (began, tally) = (Instant::now(), self.tally());
        let (not_ready, relists) = (tally.not_ready.get(), tally.relists.get());
        let (client, elapsed) =
            (Client::new(self.user("quiet")?), || began.elapsed().as_secs_f64());
        while !users::can_write(&client).await {
            sleep(Duration::from_millis(50)).await;
        }
        let (serving, serving_since) = (elapsed(), Instant::now());
        self.report(what, format_args!("first write after {serving:.1} s"));
        let quiet = User::quiet(self.user("quiet")?, QUIET_RATE);
        let controllers = async {
            let (pod, started) =
                (self.choose_pod().context("no pod runs")?, tally.started_pods.get());
            while !client.call(Verb::Delete, &pod.path(), "").await.is_ok_and(|it| it.code < 405) {
                sleep(Duration::from_millis(50)).await;
            }
            self.until(|| tally.started_pods.get() > started).await;
            anyhow::Ok(elapsed())
        };
        let watches = async {
            self.until(|| tally.pending_watches.get() == 0).await;
            Ok(elapsed())
        };
        let leases = async {
            self.until(|| self.nodes.borrow().iter().all(|it| it.renewed.get() > began)).await;
            Ok(elapsed())
        };
        let (controllers, watches, leases) = tokio::try_join!(controllers, watches, leases)?;
        let calls = quiet.finish().await?;
        let figures = format!("connected in {:.1} s, then {calls}", calls.connecting.as_secs_f64());
        self.report(&format!("single-object calls during the {what}"), format_args!("{figures}"));
        sleep(OUTAGE_OBSERVATION.saturating_sub(serving_since.elapsed())).await;
        let still = scan::count(&client.get("/api/v1/nodes").await?, "NodeStatusUnknown");
        let figures = format!(
            "a pod replaced after {controllers:.1} s, all watches back after {watches:.1} s ({} \
             relisted), all Leases renewed after {leases:.1} s; {} nodes marked NotReady{}; {:.0} MB \
             (peak {:.0})",
            tally.relists.get() - relists,
            tally.not_ready.get() - not_ready,
            if still > 0 { ", and some still are" } else { "" },
            self.plane.resident_mb(),
            self.plane.peak_mb(),
        );
        self.report(what, format_args!("{figures}"));
        Ok(())
    }

    pub async fn restart(&self) -> Result<()> {
        self.plane.kill(0);
        self.plane.revive(0)?;
        self.phase("restart", OUTAGE_OBSERVATION, self.recover("restart")).await
    }

    /// The leader stays down.
    pub async fn failover(&self) -> Result<()> {
        self.plane.kill(self.plane.leader(&self.admin).await?);
        self.phase("failover", OUTAGE_OBSERVATION, self.recover("leader change")).await
    }

    pub async fn delete(&self) -> Result<()> {
        let delete = async {
            self.workload.delete_deployments(&self.admin).await?;
            self.until(|| self.tally().bound_pods.get() == 0).await;
            self.workload.delete_namespaces(&self.admin).await
        };
        self.phase("delete", Duration::ZERO, delete).await?;
        self.rest("idle after deletion").await.map(drop)
    }

    pub async fn expire(&self) -> Result<()> {
        let wait = async {
            for sample in 1..=EXPIRY_SAMPLES {
                let period = HISTORY_EXPIRY / EXPIRY_SAMPLES;
                sleep(period).await;
                let what = format!("history expiry, after {} s", (period * sample).as_secs());
                self.report(&what, format_args!("{:.0} MB", self.plane.resident_mb()));
            }
            Ok(())
        };
        self.phase("expire", HISTORY_EXPIRY, wait).await
    }
}
