//! The files in a master's data directory that identify the member and its cluster.
//!
//! | file | content |
//! |---|---|
//! | `member-id` | this master's member ID, generated once |
//! | `next-member-id` | the ID that it requests when it rejoins after losing its store |
//! | `cluster-id` | the cluster ID |
//! | `former-cluster-ids` | clusters superseded by a recovery or restore; their masters are rejected |
//! | `joining.json` | the join response, until the store has been created |
//! | `cluster.json` | the settings of a joined or restored cluster; they override flag defaults |
//! | `members.json` | the last known addresses of the masters |

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context as _;
use rand::Rng;

use crate::api::pki::member::{id_text, parse_id};
use crate::api::pki::{read_secret, write_secret};
use crate::object::Value;
use crate::stdx::ids;

pub const MEMBER: &str = "member-id";
pub const NEXT_MEMBER: &str = "next-member-id";
pub const CLUSTER: &str = "cluster-id";
pub const FORMER: &str = "former-cluster-ids";
pub const JOINING: &str = "joining.json";
pub const SETTINGS: &str = "cluster.json";
/// The cached addresses of the masters.
pub const ADDRESSES: &str = "members.json";
/// The store's folder.
pub const STORE: &str = "store";

/// What a disk holds that is otherwise empty.
const LOST_AND_FOUND: &str = "lost+found";

/// The number of masters that are older than numbers.
pub const FIRST_MEMBER: u64 = 1;

/// What was done to a file that need not be there.
pub fn if_there(done: std::io::Result<()>) -> std::io::Result<()> {
    match done {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Whether there is a store. An empty folder is none: it may be where a disk is to be mounted.
pub fn has_store(dir: &Path) -> anyhow::Result<bool> {
    let store = dir.join(STORE);
    let entries = match std::fs::read_dir(&store) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries.with_context(|| format!("cannot read {}", store.display()))?,
    };
    for entry in entries {
        if entry?.file_name() != LOST_AND_FOUND {
            return Ok(true);
        }
    }
    Ok(false)
}

/// This master's number, minted at the first call.
pub fn member_id(dir: &Path) -> anyhow::Result<u64> {
    number(&dir.join(MEMBER), has_store(dir)?)
}

/// The number in a file, minted at the first call; `is_old`: for a master older than numbers.
pub fn number(path: &Path, is_old: bool) -> anyhow::Result<u64> {
    if let Some(text) = read_secret(path)? {
        let id = parse_id(text.trim());
        return id.with_context(|| format!("{} holds no member's number", path.display()));
    }
    let id = match is_old {
        true => FIRST_MEMBER,
        false => rand::rng().random_range(1..=u64::MAX),
    };
    write_secret(path, &id_text(id))?;
    Ok(id)
}

/// The cluster's id, minted at the first start. The store keeps its own copy and refuses another.
pub fn cluster_id(dir: &Path) -> anyhow::Result<String> {
    let path = dir.join(CLUSTER);
    if let Some(text) = read_secret(&path)? {
        return Ok(text.trim().to_owned());
    }
    let id = ids::uid();
    write_secret(&path, &id)?;
    Ok(id)
}

pub fn former(dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    let text = read_secret(&dir.join(FORMER))?.unwrap_or_default();
    Ok(text.lines().map(str::to_owned).collect())
}

/// Notes from which cluster this master's next one goes on.
pub fn go_on_from(dir: &Path, cluster: &str) -> anyhow::Result<()> {
    let mut all = former(dir)?;
    all.insert(cluster.trim().to_owned());
    let lines: String = all.iter().map(|id| format!("{id}\n")).collect();
    Ok(write_secret(&dir.join(FORMER), &lines)?)
}

/// Says in a folder that is still empty who the first master of a restored cluster is, which has
/// these settings. It goes on from cluster `old`, if the snapshot says whose it is, and from those
/// that `data` knows, which it is for. Gives the master's number and the cluster's id.
pub fn found(
    dir: &Path,
    data: &Path,
    settings: &Value,
    old: Option<&str>,
) -> anyhow::Result<(u64, String)> {
    write_secret(&dir.join(SETTINGS), &settings.to_string())?;
    let (here, known) = (read_secret(&data.join(CLUSTER))?, former(data)?);
    for id in known.iter().map(String::as_str).chain(here.as_deref()).chain(old) {
        go_on_from(dir, id)?;
    }
    Ok((member_id(dir)?, cluster_id(dir)?))
}

/// Forgets the masters of before, for a master that is none of theirs any more.
pub fn forget_masters(dir: &Path) -> anyhow::Result<()> {
    for old in [JOINING, ADDRESSES] {
        if_there(std::fs::remove_file(dir.join(old)))?;
    }
    Ok(())
}

/// Before the store becomes the only one of a new cluster. What was sent for joining the old one would
/// take this master back there with its next start.
pub fn leave_cluster(dir: &Path) -> anyhow::Result<()> {
    if let Some(old) = read_secret(&dir.join(CLUSTER))? {
        go_on_from(dir, &old)?;
    }
    for begun in [JOINING, NEXT_MEMBER] {
        if_there(std::fs::remove_file(dir.join(begun)))?;
    }
    Ok(())
}

/// After the store has become the only one of a new cluster.
pub fn rename_cluster(dir: &Path, id: &str) -> anyhow::Result<()> {
    Ok(write_secret(&dir.join(CLUSTER), id)?)
}
