//! The oldest release whose hosts can be in one cluster with this one, and the refusal of older ones.
//!
//! Two releases run together only during an upgrade from the previous release, or its rollback. Each place
//! where hosts meet learns the other's release from something that all releases send.
//!
//! | where | evidence | checked in |
//! |---|---|---|
//! | a join, and each request of an agent | the User-Agent | `api::chain` |
//! | a join, on the joining host | the master's `/version` | `membership::agent::join` |
//! | a tunnel | whether the node serves its clock | `membership::tunnel::master` |
//! | a Raft connection | the newest cluster version that the peer supports | `membership::peers` |
//! | `clusterd upgrade`, before it starts | the master's `/version`, and the Nodes | `commands::upgrade` |
//! | `clusterd upgrade`, on each host | the `--version` of both executables | `cluster::upgrades` |

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use semver::Version;
use tokio::time::Instant;

use crate::object::{Value, meta};
use crate::stdx::build_info;

/// The previous release.
pub(crate) const OLDEST: Version = Version::new(0, 4, 0);
/// The newest cluster version that [`OLDEST`] supports. The releases before it support less.
const CLUSTER_VERSION: u32 = 3;

/// A refused host tries again within seconds, so the log names it only once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const WARNED_HOSTS_MAX: usize = 100;

/// A host runs a release before [`OLDEST`].
#[derive(Debug, thiserror::Error)]
#[error(
    "clusterd {} is too old to run in one cluster with clusterd {}. To upgrade, stop clusterd \
     on every host, replace the executable on all of them, and start them again. A host that \
     already runs the new release can keep running \
     (docs/reference/upgrades.md#from-a-release-before-040)",
    .release.as_ref().map_or_else(|| format!("before {OLDEST}"), Version::to_string),
    build_info::description()
)]
pub(crate) struct TooOld {
    /// `None` if the evidence does not name the release.
    pub(crate) release: Option<Version>,
}

impl TooOld {
    /// Logs that this master has refused `host`, unless it has just done so.
    pub(crate) fn warn(&self, host: &str) {
        static WARNED_AT: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

        let mut warned_at = WARNED_AT.lock();
        warned_at.retain(|_, time| time.elapsed() < WARNING_INTERVAL);
        if warned_at.len() < WARNED_HOSTS_MAX && !warned_at.contains_key(host) {
            warned_at.insert(host.to_owned(), Instant::now());
            tracing::warn!(host, "refused a host: {self}");
        }
    }
}

/// Checks a text that starts with a release number, such as "0.3.0 (1a2b3c4)". Any other text passes.
pub(crate) fn check(text: &str) -> Result<(), TooOld> {
    match leading_release(text) {
        Some(release) if release < OLDEST => Err(TooOld { release: Some(release) }),
        _ => Ok(()),
    }
}

fn leading_release(text: &str) -> Option<Version> {
    let mut numbers = text.split(|next: char| !next.is_ascii_digit()).map(|part| part.parse().ok());
    Some(Version::new(numbers.next()??, numbers.next()??, numbers.next()??))
}

/// Checks the User-Agent of a request. Only agents and joining hosts are refused, and clients are not.
pub(crate) fn check_user_agent(user_agent: &str) -> Result<(), TooOld> {
    user_agent.strip_prefix("clusterd-agent/").map_or(Ok(()), check)
}

/// Checks the body of a master's response to `/version`.
pub(crate) fn check_master(response: &[u8]) -> Result<(), TooOld> {
    let Ok(version) = serde_json::from_slice::<Value>(response) else { return Ok(()) };
    check_git_version(meta::text(&version, &["gitVersion"]))
}

/// Checks a text such as "v1.36.2+clusterd.0.3.0.1a2b3c4".
pub(crate) fn check_git_version(git_version: &str) -> Result<(), TooOld> {
    match git_version.split_once("+clusterd") {
        // Release 0.1.0 does not name itself.
        Some((_, "")) => Err(TooOld { release: None }),
        Some((_, release)) => check(release.trim_start_matches('.')),
        None => Ok(()),
    }
}

/// Checks the newest cluster version that a master supports.
pub(crate) fn check_supported_version(supports: u32) -> Result<(), TooOld> {
    if supports < CLUSTER_VERSION { Err(TooOld { release: None }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::version::git_version;
    use crate::stdx::encoding::format;

    #[test]
    fn what_the_releases_before_the_previous_one_send_is_refused_with_the_upgrade_step() {
        for (result, release) in [
            (check("0.3.0 (f53a07a)"), "0.3.0"),
            (check_user_agent("clusterd-agent/0.1.0"), "0.1.0"),
            (check_git_version("v1.36.2+clusterd.0.2.0.f5f9912"), "0.2.0"),
            (check_master(br#"{"gitVersion": "v1.36.2+clusterd"}"#), "before 0.4.0"),
            (check_supported_version(2), "before 0.4.0"),
        ] {
            let message = result.unwrap_err().to_string();
            assert!(message.starts_with(&format!("clusterd {release} is too old")), "{message}");
            assert!(message.contains("replace the executable on all of them"), "{message}");
        }
    }

    #[test]
    fn the_previous_release_and_later_ones_pass() {
        for version in ["0.4.0 (cdd1339)", "0.10.0", "1.0.0-rc.1", build_info::description()] {
            check(version).unwrap();
        }
        check_user_agent("clusterd-agent/0.4.0").unwrap();
        check_git_version("v1.36.2+clusterd.0.4.0.cdd1339").unwrap();
        check_git_version(&git_version()).unwrap();
        check_supported_version(3).unwrap();
        check_supported_version(format::SUPPORTED).unwrap();
    }

    #[test]
    fn clients_and_other_programs_pass() {
        for user_agent in ["clusterd-ctl/0.2.0", "kubectl/v1.36.0", "clusterd-agent/x", ""] {
            check_user_agent(user_agent).unwrap();
        }
        check_git_version("v1.36.2+k3s1").unwrap();
    }
}
