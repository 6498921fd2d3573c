//! The job `Checkpoint`: a complete copy of one point in time, on the volumes' own node.
//!
//! 1. It copies every file while the pods run, syncs those copies, and sends one byte.
//! 2. It waits for one byte from its caller, who stops some pods meanwhile.
//! 3. It pauses the other pods, patches the copies of the files that have changed, and sends one byte.
//! 4. It arranges the copies in trees and syncs them. The pods no longer wait for that.

use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use super::capture::Baselines;
use super::channel::{Input, Output};
use super::freezer::Urgency;
use super::job::{Checkpoint, Checkpointed, Progress};
use super::tree::{At, Root};

pub(super) fn run(
    job: &Checkpoint,
    input: &mut Input,
    output: &mut Output,
) -> io::Result<Checkpointed> {
    let mut baselines = Baselines::take_for_copy_ahead(&job.sources)?;
    baselines.copy_ahead(&|progress| output.report(progress))?;
    output.write_all(&[0])?;
    input.read_exact(&mut [0])?;

    let urgency = Urgency::raise()?;
    let paused = baselines.catch_up(&read_cgroups(&job.cgroups_file)?)?;
    let paused_millis = Some(paused.as_millis() as u64);
    output.report(Progress { paused_millis, ..Progress::default() })?;
    output.write_all(&[0])?;
    drop(urgency);

    let point = baselines.into_point_in_time(paused)?;
    for (capture, target) in point.volumes.iter().zip(&job.targets) {
        // A file without a staged copy would silently become a hole.
        let listing = &capture.listing;
        let is_missing =
            |&index: &usize| listing[index].owns_data() && capture.staged(index).is_none();
        if let Some(index) = listing.indices().find(is_missing) {
            return Err(io::Error::other("it was not read")).at("copy", &listing.path(index));
        }

        fs::create_dir(target).at("create", target)?;
        capture.build_tree(target, false)?;
    }

    // All targets are on the node's storage disk.
    if let Some(target) = job.targets.first() {
        rustix::fs::syncfs(Root::open(target)?).at("sync the disk of", target)?;
    }

    let bytes = point.volumes.iter().map(|capture| capture.size.disk_bytes).collect();
    Ok(Checkpointed { time: point.time, bytes })
}

/// Reads [`Checkpoint::cgroups_file`].
pub(super) fn read_cgroups(file: &Path) -> io::Result<Vec<Vec<PathBuf>>> {
    Ok(serde_json::from_slice(&fs::read(file).at("read", file)?)?)
}
