//! An agent's membership: its certificates, the masters that it knows, and its data directory.

pub mod identity;
pub mod join;
pub mod masters;
pub mod serving_certificate;

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use rustix::fs::{FlockOperation, Mode, OFlags};

use self::identity::{Files, Found, Identity};
use self::masters::Masters;
use super::token::JoinToken;
use crate::stdx::clock::SharedClock;

/// What of ours lies in `DATA`; a name that no master uses.
pub const DIRECTORY: &str = "agent";

/// The file whose lock says that an agent runs.
const LOCK: &str = "lock";

/// The folder of what the master said last, for a start without it.
pub const KEPT: &str = "kept";

/// The file that says what is the same on all nodes.
pub const CLUSTER: &str = "cluster.json";

/// The identity that is there, or a new one for a token.
pub async fn identify(
    servers: &[String],
    token_file: Option<&Path>,
    files: &Files,
    masters: &Masters,
    directory: &Path,
    name: &str,
    clock: &SharedClock,
) -> anyhow::Result<Arc<Identity>> {
    if let Found::Unusable(why) = files.look(name, clock.now())? {
        let token = identity::read_token(token_file)?.with_context(|| {
            format!(
                "{why}: a join token is needed, by --token-file or $CLUSTERD_TOKEN (make one with \
                 `clusterd token create` on a master)"
            )
        })?;
        let token = JoinToken::parse(&token).map_err(anyhow::Error::msg)?;
        tracing::info!("{why}; joining {} as node {name}", servers.join(" "));
        let key = files.key()?;
        let joined = join::join(servers, &token, name, &key).await?;
        if files.authority()?.as_ref() != Some(&joined.ca_pem) {
            // What is there is of another cluster.
            masters.forget().context("cannot forget the masters of before")?;
            for path in [directory.join(KEPT), directory.join(CLUSTER)] {
                remove(&path).with_context(|| format!("cannot remove {}", path.display()))?;
            }
        }
        files.keep(&joined.certificate_pem, &joined.ca_pem)?;
    }
    Identity::load(files, name)
}

fn remove(path: &Path) -> std::io::Result<()> {
    let removed = match path.is_dir() {
        true => std::fs::remove_dir_all(path),
        false => std::fs::remove_file(path),
    };
    match removed {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Two agents on one directory would fight for the same pods.
pub fn hold_lock(directory: &Path) -> anyhow::Result<()> {
    let lock = open_lock(directory)?;
    rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)
        .with_context(|| format!("another agent runs on {}", directory.display()))?;
    // Held until the process ends.
    std::mem::forget(lock);
    Ok(())
}

fn open_lock(directory: &Path) -> rustix::io::Result<std::os::fd::OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
    rustix::fs::open(directory.join(LOCK), flags, Mode::RUSR | Mode::WUSR)
}

/// Whether an agent runs on the data directory `data`.
pub fn is_running(data: &Path) -> anyhow::Result<bool> {
    let directory = data.join(DIRECTORY);
    if !directory.exists() {
        return Ok(false);
    }
    match rustix::fs::flock(&open_lock(&directory)?, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(false),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(true),
        Err(error) => Err(error.into()),
    }
}
