//! The API of `clusterd upgrade`. Any master serves it, so the command may fail over between requests.
//!
//! GET returns the latest [`Upgrade`], or null. POST takes a [`Command`].

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use serde::{Deserialize, Serialize};

use super::archives::Archives;
use super::plan::hosts_for_rollback;
use super::preflight::{self, Survey};
use super::protocol::{self, Chunk, ChunkHeader, Received};
use super::release::{Architecture, Release, TEXT_BYTES_MAX};
use super::remote::Hosts;
use super::state::{
    Direction, FORMAT, Phase, Plan, Policy, SavedSnapshot, StateError, Step, Stored, Upgrade,
};
use crate::api::authn::MASTERS;
use crate::api::masters::ca_rotation;
use crate::api::object_store::failure;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::cluster::membership::endpoints::version::SaveSnapshot;
use crate::object::oldest_release::{self, OLDEST};
use crate::object::status::{Result, Status};
use crate::object::{Value, time};
use crate::stdx::clock::SharedClock;
use crate::stdx::ids;

/// The path of [`UpgradeEndpoint`].
pub(crate) const PATH: &str = "/clusterd/v1/upgrade";

/// Returns whether a refusal may be over in seconds.
pub(crate) fn is_temporary(refusal: &Status) -> bool {
    refusal.reason == preflight::HOSTS_UNAVAILABLE
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "camelCase")]
pub(crate) enum Command {
    /// Asks whether the upgrade could start. The response is [`Checked`].
    Check { release: Release, policy: Policy },
    /// Stores a chunk, in base64, on every master. The response is [`Received`].
    Upload { header: ChunkHeader, data: String },
    /// The response is the [`Upgrade`].
    Start { release: Release, policy: Policy },
    /// The response is the [`Upgrade`].
    Rollback {
        policy: Policy,
        #[serde(default, rename = "allowHiddenData")]
        allow_hidden_data: bool,
    },
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Checked {
    /// The architectures whose archives have to be uploaded; none if this upgrade is running already.
    pub(crate) architectures: BTreeSet<Architecture>,
    pub(crate) warnings: Vec<String>,
}

pub(crate) struct UpgradeEndpoint {
    pub(crate) hosts: Hosts,
    /// This master's name.
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) save_snapshot: SaveSnapshot,
    pub(crate) clock: SharedClock,
}

impl From<StateError> for Status {
    fn from(error: StateError) -> Self {
        match error {
            StateError::Store(error) => failure(error),
            StateError::Changed => Self::unavailable(error.to_string()),
            StateError::Newer(_) => conflict(error.to_string()),
            StateError::Invalid(_) => Self::internal(error),
        }
    }
}

fn conflict(message: impl Into<String>) -> Status {
    Status::failure(409, "Conflict", message)
}

fn to_value(response: impl Serialize) -> Result<Value> {
    serde_json::to_value(response).map_err(Status::internal)
}

#[async_trait]
impl Endpoint for UpgradeEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        if request.method == Method::GET {
            return to_value(Stored::read(&self.hosts.store).await?.upgrade);
        }
        if request.method != Method::POST {
            return Err(request.unknown_method());
        }

        // An upgrade runs code as root on every host, so a rule for non-resource URLs is not enough.
        if !request.user.groups.iter().any(|group| group == MASTERS) {
            let reason = format!("only members of {MASTERS} may upgrade the cluster");
            return Err(Status::failure(403, "Forbidden", reason));
        }

        let user = &request.user.name;
        let command = serde_json::from_value(request.body);
        match command.map_err(|error| Status::bad_request(error.to_string()))? {
            Command::Check { release, policy } => to_value(self.check(&release, policy).await?),
            Command::Upload { header, data } => to_value(self.upload(header, &data).await?),
            Command::Start { release, policy } => {
                to_value(self.start(release, policy, user).await?)
            }
            Command::Rollback { policy, allow_hidden_data } => {
                to_value(self.roll_back(policy, allow_hidden_data, user).await?)
            }
        }
    }
}

/// Returns the upgrade to `release` if it is running, and fails if anything else is.
fn running_upgrade<'a>(stored: &'a Stored, release: &Release) -> Result<Option<&'a Upgrade>> {
    let running = stored.upgrade.as_ref().filter(|it| it.plan.phase == Phase::Running);
    let Some(upgrade) = running else { return Ok(None) };

    let what = match upgrade.plan.direction {
        Direction::Upgrade if upgrade.plan.release.checksums == release.checksums => {
            return Ok(Some(upgrade));
        }
        Direction::Upgrade => "an upgrade to another release",
        Direction::Rollback => "a rollback",
    };
    Err(conflict(format!("{what} is running; see `clusterd upgrade status`")))
}

fn needed_architectures(survey: &Survey) -> BTreeSet<Architecture> {
    survey.hosts.iter().filter_map(|host| host.architecture).collect()
}

impl UpgradeEndpoint {
    async fn survey(&self, release: &Release, policy: Policy) -> Result<Survey> {
        let signature_bytes = release.signature.as_ref().map_or(0, String::len);
        if release.checksums.len().max(signature_bytes) as u64 > TEXT_BYTES_MAX {
            return Err(Status::too_large("the release's checksums or signature are too large"));
        }

        ca_rotation::check_not_running(&self.hosts.store)?;
        preflight::survey(&self.hosts, release, policy.skip_unavailable).await
    }

    async fn check(&self, release: &Release, policy: Policy) -> Result<Checked> {
        let stored = Stored::read(&self.hosts.store).await?;
        if running_upgrade(&stored, release)?.is_some() {
            return Ok(Checked::default());
        }

        let survey = self.survey(release, policy).await?;
        let mut warnings = Vec::new();
        if self.hosts.store.members().voters.len() < 3 {
            let text = "with fewer than three masters, the API pauses while a master reloads";
            warnings.push(text.to_owned());
        }
        if !survey.packaged.is_empty() {
            let names = preflight::list_names(&survey.packaged);
            warnings
                .push(format!("the package manager will still list the old version on {names}"));
        }

        Ok(Checked { architectures: needed_architectures(&survey), warnings })
    }

    async fn upload(&self, header: ChunkHeader, data: &str) -> Result<Received> {
        // A new archive would displace the one that the upgrade needs.
        if super::state::is_running(&self.hosts.store) {
            return Err(conflict("an upgrade is running; see `clusterd upgrade status`"));
        }

        let data = STANDARD.decode(data).map_err(|error| Status::bad_request(error.to_string()))?;
        let chunk = Chunk { header, data: data.into() };

        let masters = self.hosts.masters();
        let calls = masters.iter().map(|master| self.hosts.send(master, &chunk));
        let answers = futures::future::join_all(calls).await;

        let mut bytes = chunk.header.size;
        for (master, answer) in masters.iter().zip(answers) {
            let received = answer.map_err(|error| {
                let message = format!("master {} cannot store the release: {error}", master.name);
                Status::failure(protocol::REFUSED, "Invalid", message)
            })?;
            bytes = bytes.min(received);
        }
        Ok(Received { bytes })
    }

    async fn start(&self, release: Release, policy: Policy, user: &str) -> Result<Upgrade> {
        let store = &self.hosts.store;
        let mut stored = Stored::read(store).await?;
        if let Some(running) = running_upgrade(&stored, &release)? {
            return Ok(running.clone());
        }

        let survey = self.survey(&release, policy).await?;
        for architecture in needed_architectures(&survey) {
            let archive = release.archive(architecture).map_err(|it| conflict(it.to_string()))?;
            if !Archives::new(&self.data_dir).has(&archive) {
                return Err(conflict(format!("{} has not been uploaded", archive.name)));
            }
        }

        let plan = Plan {
            format: FORMAT,
            id: ids::uid(),
            cluster_id: store.cluster_id().to_owned(),
            direction: Direction::Upgrade,
            phase: Phase::Running,
            release,
            policy,
            started_by: user.to_owned(),
            started_at: time::seconds(self.clock.now()),
            snapshot: self.snapshot().await?,
        };
        let mut upgrade = Upgrade { plan, hosts: survey.hosts };
        if let Some(earlier) = &stored.upgrade {
            inherit_builds(&mut upgrade, earlier);
        }

        stored.replace(store, &upgrade).await?;
        tracing::info!(user, "started an upgrade");
        Ok(upgrade)
    }

    async fn snapshot(&self) -> Result<SavedSnapshot> {
        let path = (self.save_snapshot)().await.map_err(|error| {
            conflict(format!("nothing was changed, because no snapshot could be saved: {error:#}"))
        })?;

        Ok(SavedSnapshot { master: self.name.clone(), path: path.display().to_string() })
    }

    async fn roll_back(
        &self,
        policy: Policy,
        allow_hidden_data: bool,
        user: &str,
    ) -> Result<Upgrade> {
        let store = &self.hosts.store;
        let mut stored = Stored::read(store).await?;
        let Some(latest) = stored.upgrade.take() else {
            return Err(conflict("there is no upgrade to roll back"));
        };

        if latest.plan.direction == Direction::Rollback {
            let is_everywhere = latest.hosts.iter().all(|host| host.step == Step::Done);
            if latest.plan.phase == Phase::Running || is_everywhere {
                return Ok(latest);
            }
        }
        ca_rotation::check_not_running(store)?;
        check_earlier_builds(&latest, store.cluster_version())?;
        if !allow_hidden_data {
            super::hidden_data::check(&self.hosts, &latest).await?;
        }

        let plan = Plan {
            id: ids::uid(),
            direction: Direction::Rollback,
            phase: Phase::Running,
            policy,
            started_by: user.to_owned(),
            started_at: time::seconds(self.clock.now()),
            ..latest.plan
        };
        let rollback = Upgrade { plan, hosts: hosts_for_rollback(&latest.hosts) };

        stored.replace(store, &rollback).await?;
        tracing::info!(user, "started to roll back an upgrade");
        Ok(rollback)
    }
}

/// Keeps what an earlier run with the same release has learned, so that a rollback undoes both runs.
fn inherit_builds(upgrade: &mut Upgrade, earlier: &Upgrade) {
    if earlier.plan.release.checksums != upgrade.plan.release.checksums {
        return;
    }

    // A host that has been rolled back has nothing to undo.
    let was_rollback = earlier.plan.direction == Direction::Rollback;
    let touched = earlier.hosts.iter().filter(|host| !was_rollback || host.step != Step::Done);

    let earlier: HashMap<_, _> = touched.map(|host| (host.id(), host)).collect();
    for host in &mut upgrade.hosts {
        if let Some(earlier) = earlier.get(&host.id()) {
            host.old.clone_from(&earlier.old);
            host.new.clone_from(&earlier.new);
        }
    }
}

/// Fails if a host would go back to a release that is too old, or that cannot read the cluster's data.
fn check_earlier_builds(upgrade: &Upgrade, cluster_version: u32) -> Result<()> {
    for build in upgrade.hosts.iter().filter_map(|host| host.old.as_ref()) {
        let version = &build.description.version;
        let obstacle = if oldest_release::check(version).is_err() {
            format!("is older than {OLDEST}, the oldest release that a rollback installs")
        } else if build.description.supports < cluster_version {
            format!("does not support the cluster version {cluster_version}")
        } else {
            continue;
        };

        let SavedSnapshot { master, path } = &upgrade.plan.snapshot;
        return Err(conflict(format!(
            "clusterd {version} {obstacle}. To go back, restore the snapshot {path} on {master}, as \
             docs/reference/upgrades.md describes"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::upgrades::plan::tests::plan;
    use crate::cluster::upgrades::protocol::{Build, Description};
    use crate::cluster::upgrades::release::Checksum;
    use crate::cluster::upgrades::state::Host;

    /// Returns an upgrade that has replaced this release on one of two hosts.
    fn upgrade_from(version: &str, supports: u32) -> Upgrade {
        let mut description = Description::of_this_executable();
        description.version = version.to_owned();
        description.supports = supports;
        let old = Build { sha256: Checksum::of("old".as_bytes()).unwrap(), description };

        let snapshot = SavedSnapshot { master: "m1".to_owned(), path: "/before".to_owned() };
        let hosts = vec![Host::default(), Host { old: Some(old), ..Host::default() }];
        Upgrade { plan: Plan { snapshot, ..plan() }, hosts }
    }

    #[test]
    fn a_rollback_goes_no_further_than_the_previous_release() {
        check_earlier_builds(&upgrade_from("0.4.0 (cdd1339)", 3), 3).unwrap();

        // That release could read the cluster's data, so only its age stands in the way.
        let refusal = check_earlier_builds(&upgrade_from("0.3.0 (f53a07a)", 2), 2).unwrap_err();
        assert_eq!(refusal.code, 409);
        assert!(refusal.message.contains("0.3.0 (f53a07a) is older than 0.4.0"), "{refusal:?}");
        assert!(refusal.message.contains("restore the snapshot /before on m1"), "{refusal:?}");
    }

    #[test]
    fn a_rollback_needs_support_for_the_cluster_version() {
        let refusal = check_earlier_builds(&upgrade_from("0.4.0 (cdd1339)", 3), 4).unwrap_err();
        assert!(refusal.message.contains("does not support the cluster version 4"), "{refusal:?}");
    }
}
