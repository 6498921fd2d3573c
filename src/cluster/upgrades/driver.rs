//! Carries out the stored upgrade, on the leader.
//!
//! Each step is derived from the store and from what the host reports, so a new leader simply goes on.
//! Without an upgrade, the task waits on a watch of one key.

use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;
use tracing::Instrument as _;

use super::archives::Archives;
use super::plan::{self, Action, Contact, Observation};
use super::protocol::{InstallRequest, ReportRequest, Source, StageRequest, Staged};
use super::release::Archive;
use super::remote::{CallError, Hosts, shorten};
use super::state::{Direction, Host, PLAN_KEY, Phase, Plan, StateError, Step, Stored, Upgrade};
use crate::api::masters::ca_rotation;
use crate::cluster::membership::restart_safety;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{self, KeyRange, Keyspace};

/// How often a host is asked while the upgrade waits for it.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs upgrades until `tasks` stop, as the leader of `term`.
pub(crate) fn spawn(hosts: Hosts, data_dir: &Path, term: u64, tasks: &Tasks) {
    let archives = Archives::new(data_dir);
    tasks.spawn_loop("upgrade", RESTART, move || {
        let driver = Driver { hosts: hosts.clone(), archives: archives.clone(), term, turn: None };
        async move { Ok(driver.run().await?) }
    });
}

struct Driver {
    hosts: Hosts,
    archives: Archives,
    term: u64,
    turn: Option<Turn>,
}

/// The host that is being worked on. A new leader gives it the whole timeout again.
struct Turn {
    host: String,
    attempt: String,
    since: Instant,
}

/// The outcome of one step.
enum Progress {
    Advanced,
    Waiting,
}

#[derive(Debug, thiserror::Error)]
enum InstallError {
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Host(#[from] CallError),
}

impl Driver {
    async fn run(mut self) -> Result<(), StateError> {
        loop {
            match self.step().await {
                Ok(Progress::Advanced) | Err(StateError::Changed) => continue,
                Ok(Progress::Waiting) => {}
                // The leader is changing, which usually ends this task.
                Err(StateError::Store(error)) if !matches!(error, store::Error::Closed) => {
                    tracing::debug!(%error, "cannot read or record the upgrade");
                }
                Err(error) => return Err(error),
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn step(&mut self) -> Result<Progress, StateError> {
        let store = self.hosts.store.clone();
        let mut changes = store.watch(Keyspace::Internal, KeyRange::key(PLAN_KEY), 0)?;
        let mut stored = Stored::read(&store).await?;

        let upgrade = match stored.upgrade.take() {
            Some(upgrade) if upgrade.plan.phase == Phase::Running => upgrade,
            ended => {
                let _alert = ended.and_then(|upgrade| raise_alert(&upgrade));
                changes.next().await.ok_or(store::Error::Closed)??;
                return Ok(Progress::Advanced);
            }
        };

        let plan = &upgrade.plan;
        let span = tracing::info_span!("upgrade", id = %plan.id, direction = ?plan.direction);
        self.advance(stored, upgrade).instrument(span).await
    }

    async fn advance(
        &mut self,
        mut stored: Stored,
        upgrade: Upgrade,
    ) -> Result<Progress, StateError> {
        let Upgrade { plan, hosts } = upgrade;
        let leader = self.hosts.store.member_id();
        let Some(host) = plan::next_host(plan.direction, &hosts, leader) else {
            return self.complete(&mut stored, plan).await;
        };

        let mut host = host.clone();
        let seen = self.observe(&plan, &host).await;
        if let Contact::Report(report) = &seen.contact {
            host.version = Some(shorten(&report.version));
        }

        let action = match plan::decide(&plan, &host, &seen) {
            Action::Install => match self.install(&mut stored, &plan, &mut host).await {
                Ok(action) => action,
                Err(InstallError::State(error)) => return Err(error),
                Err(InstallError::Host(CallError::Refused(reason))) => Action::Fail(reason),
                Err(InstallError::Host(CallError::Unavailable(reason))) => {
                    plan::wait(&plan, &reason, self.waited(&plan, &host))
                }
            },
            other => other,
        };
        self.record(&mut stored, plan, host, action).await
    }

    fn waited(&mut self, plan: &Plan, host: &Host) -> Duration {
        let id = host.id();
        let attempt = host.attempt(plan);
        self.turn.take_if(|turn| turn.host != id || turn.attempt != attempt);

        self.turn.get_or_insert(Turn { host: id, attempt, since: Instant::now() }).since.elapsed()
    }

    async fn observe(&mut self, plan: &Plan, host: &Host) -> Observation {
        let target = host.target(plan.direction).map(|build| build.sha256.clone());
        let contact = match self.hosts.report(host, &ReportRequest { target, release: None }).await
        {
            Ok(report) => Contact::Report(report),
            Err(_) if !self.hosts.contains(host) => Contact::Removed,
            Err(error) => Contact::Unreachable(error.to_string()),
        };

        Observation {
            contact,
            obstacle: self.obstacle(host).await,
            is_node_ready: self.hosts.is_node_ready(host),
            waited: self.waited(plan, host),
        }
    }

    /// Returns why `host` must not restart now.
    async fn obstacle(&self, host: &Host) -> Option<String> {
        // If both were started at the same moment, the rotation goes first.
        if let Err(refusal) = ca_rotation::check_not_running(&self.hosts.store) {
            return Some(refusal.message);
        }

        // The rest protects the quorum.
        host.member?;

        // Raft does not know that a master is about to restart, as one may be when a rollback begins.
        for other in self.hosts.masters().iter().filter(|other| other.member != host.member) {
            match self.hosts.report(other, &ReportRequest::default()).await {
                Ok(report) if !report.is_installing => {}
                Ok(_) => return Some(format!("master {} is restarting", other.name)),
                Err(error) => return Some(format!("master {}: {error}", other.name)),
            }
        }

        restart_safety::check(&self.hosts.store).err().map(|risk| risk.to_string())
    }

    /// Stages the executable on a host, and has the host install it. Returns what to record about that.
    async fn install(
        &self,
        stored: &mut Stored,
        plan: &Plan,
        host: &mut Host,
    ) -> Result<Action, InstallError> {
        let Staged { running, staged, has_target } = self.stage(plan, host).await?;
        if plan.direction == Direction::Upgrade {
            host.new = Some(staged.clone());
        }
        if has_target {
            return Ok(Action::Finish);
        }

        // Staging takes seconds, in which a master may have failed.
        if let Some(obstacle) = self.obstacle(host).await {
            return Err(CallError::Unavailable(obstacle).into());
        }

        if plan.direction == Direction::Upgrade && running.sha256 != staged.sha256 {
            host.old = Some(running);
        }
        host.step = Step::Installing;
        host.attempts += 1;
        host.was_ready |= self.hosts.is_node_ready(host);
        host.message.clear();
        stored.update(&self.hosts.store, self.term, plan, std::slice::from_ref(host)).await?;

        let version = staged.description.version;
        tracing::info!(host = %host.name, %version, "installing another executable on a host");
        let request = InstallRequest {
            attempt: host.attempt(plan),
            sha256: staged.sha256,
            min_ready_seconds: plan.policy.min_ready_seconds,
        };
        self.hosts.install(host, &request).await?;
        Ok(Action::Wait(String::new()))
    }

    async fn stage(&self, plan: &Plan, host: &Host) -> Result<Staged, CallError> {
        let source = match (plan.direction, &host.old, host.architecture) {
            (Direction::Rollback, Some(old), _) => Source::Previous(old.sha256.clone()),
            (Direction::Upgrade, _, Some(architecture)) => {
                let archive = plan.release.archive(architecture);
                let archive = archive.map_err(|error| CallError::Refused(error.to_string()))?;
                self.transfer(host, &archive).await?;
                Source::Release(plan.release.clone())
            }
            _ => return Err(CallError::Refused("its record is incomplete".to_owned())),
        };

        let cluster_version = self.hosts.store.cluster_version();
        self.hosts.stage(host, &StageRequest { source, cluster_version }).await
    }

    /// Sends the part of an archive that the host does not have.
    async fn transfer(&self, host: &Host, archive: &Archive) -> Result<(), CallError> {
        let mut offset = None;
        loop {
            let archives = self.archives.clone();
            let archive = archive.clone();
            let chunk = spawn_blocking(move || archives.read(&archive, offset)).await;
            let chunk = chunk.map_err(|error| CallError::Unavailable(error.to_string()))?;
            let chunk = chunk.map_err(|error| {
                CallError::Refused(format!("the leader cannot read the release: {error}"))
            })?;

            let received = self.hosts.send(host, &chunk).await?;
            if received >= chunk.header.size {
                return Ok(());
            }
            if Some(received) <= offset {
                return Err(CallError::Unavailable("it has lost a part of the release".to_owned()));
            }
            offset = Some(received);
        }
    }

    async fn record(
        &self,
        stored: &mut Stored,
        mut plan: Plan,
        mut host: Host,
        action: Action,
    ) -> Result<Progress, StateError> {
        let (step, message) = match action {
            Action::Wait(obstacle) if obstacle == host.message => return Ok(Progress::Waiting),
            Action::Wait(obstacle) => (host.step, obstacle),
            Action::Install => return Ok(Progress::Waiting),
            Action::Finish => (Step::Done, String::new()),
            Action::Skip(reason) => (Step::Skipped, reason),
            Action::Fail(reason) => (Step::Failed, reason),
        };

        let progress = if step == host.step { Progress::Waiting } else { Progress::Advanced };
        if step == Step::Failed {
            plan.phase = Phase::Failed;
            tracing::warn!(host = %host.name, "the upgrade has stopped: {message}");
        }

        host.step = step;
        host.message = shorten(&message);
        stored.update(&self.hosts.store, self.term, &plan, std::slice::from_ref(&host)).await?;

        let name = &host.name;
        match step {
            Step::Done => tracing::info!(host = %name, "a host is done"),
            Step::Skipped => tracing::info!(host = %name, "skipped a host: {message}"),
            // The reason for a wait may differ at every poll.
            Step::Pending | Step::Installing => tracing::debug!(host = %name, "waiting: {message}"),
            Step::Failed => {}
        }
        Ok(progress)
    }

    async fn complete(&self, stored: &mut Stored, mut plan: Plan) -> Result<Progress, StateError> {
        for master in self.hosts.masters() {
            // The next upgrade replaces an archive that stays behind.
            if let Err(error) = self.hosts.clean(&master).await {
                tracing::debug!(master = %master.name, %error, "cannot remove the archives");
            }
        }

        plan.phase = Phase::Complete;
        stored.update(&self.hosts.store, self.term, &plan, &[]).await?;
        tracing::info!(direction = ?plan.direction, "the upgrade is complete");
        Ok(Progress::Advanced)
    }
}

/// Reports a failed upgrade as an event, a metric and an alert, for as long as the result is kept.
fn raise_alert(upgrade: &Upgrade) -> Option<BackgroundJob> {
    let host = upgrade.hosts.iter().find(|host| host.step == Step::Failed)?;

    let job = BackgroundJob::new(JobKind::UPGRADE);
    job.failed(format!("stopped at {}: {}", host.name, host.message));
    Some(job)
}
