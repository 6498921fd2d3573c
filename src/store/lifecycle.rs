//! Start and end: opens the directory, recovers, starts the threads, and joins them.
//!
//! Why threads of our own: they wait for the disk, which a tokio thread never does. Their death is
//! the process's: a store that no longer applies must not go on answering.

use std::fs::File;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

use rand::Rng;
use rustix::fs::FlockOperation;
use tokio::sync::oneshot;

use super::config::Config;
use super::disk::deferred_writes::Unwritten;
use super::disk::{Batch, Disk};
use super::encoding::rows;
use super::error::Error;
use super::raft::node::{Node, Parts};
use super::raft::storage::{
    FIRST_CUT, Identity, LogStore, add_head, add_identity, add_members, add_wish_for_state,
    decode_members, encode_members, next_session, plain_members, read_identity,
};
use super::raft::{ConfState, Helpers, Input};
use super::recovery::corruption;
use super::shared::{Leadership, Run, Shared};
use super::state::apply::{Applier, Work};
use super::state::machine::State;
use super::version;
use crate::stdx::tasks::{Policy, Tasks};
use crate::stdx::{format, ids};

/// The file whose lock says that a process uses the directory.
pub(super) const LOCK_FILE: &str = "lock";

/// Bytes of a new group's state that are written at once.
const WRITE_BYTES: usize = 1024 * 1024;

/// What the Raft thread tells when it has recovered.
type Recovered = Result<Arc<Shared>, Error>;

/// Starts everything; returns when recovered, and, in a group of one, when this member leads.
pub(super) async fn start(
    config: Config,
    tasks: &Tasks,
) -> Result<(Arc<Shared>, Sender<Input>), Error> {
    let (inputs, from_inputs) = channel();
    let (recovered, recovery) = oneshot::channel();
    let (ended, end) = oneshot::channel::<()>();
    let thread = Thread { config, inputs: inputs.clone(), tasks: tasks.clone() };
    let body = move || {
        let _ended = ended;
        thread.run(&from_inputs, recovered)
    };
    spawn_thread("store-raft", tasks, body)?;
    let shared = recovery.await.map_err(|_| Error::Closed)??;
    let mut end = Some(end);
    let stop_inputs = inputs.clone();
    tasks.spawn("store", Policy::Once, move |stop| {
        let (end, inputs) = (end.take(), stop_inputs.clone());
        async move {
            stop.cancelled().await;
            let _ = inputs.send(Input::Stop);
            if let Some(end) = end {
                // Ends when the thread drops its sender, the directory closed.
                let _ = end.await;
            }
            Ok(())
        }
    });
    // Alone, it leads at once. The log may say that others have come since the state was flushed:
    // then it leads or follows with them, once their messages reach it.
    let mut leadership = shared.leadership.subscribe();
    let mut members = shared.members.subscribe();
    tokio::select! {
        led = leadership.wait_for(|known| known.is_self) => drop(led.map_err(|_| Error::Closed)?),
        others = members.wait_for(|members| !members.is_sole_voter(shared.member)) => {
            drop(others.map_err(|_| Error::Closed)?);
        }
    }
    Ok((shared, inputs))
}

/// Runs `body` on a thread of its own; its failure is fatal.
fn spawn_thread(
    name: &str,
    tasks: &Tasks,
    body: impl FnOnce() -> Result<(), Error> + Send + 'static,
) -> Result<std::thread::JoinHandle<()>, Error> {
    let (label, tasks) = (name.to_owned(), tasks.clone());
    let run = move || match std::panic::catch_unwind(AssertUnwindSafe(body)) {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tasks.fail(format!("{label}: {error}")),
        Err(_) => tasks.fail(format!("{label}: panicked")),
    };
    let builder = std::thread::Builder::new().name(name.to_owned());
    builder.spawn(run).map_err(|error| Error::Disk(format!("thread {name}: {error}")))
}

/// What the Raft thread starts with.
struct Thread {
    config: Config,
    inputs: Sender<Input>,
    tasks: Tasks,
}

impl Thread {
    /// Recovers, tells so, and drives Raft; then ends the apply thread and closes the directory.
    fn run(
        self,
        inputs: &Receiver<Input>,
        recovered: oneshot::Sender<Recovered>,
    ) -> Result<(), Error> {
        let opened = self.open();
        let (_lock, Recovery { disk, log, shared, state, .. }) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                // The caller's to report: a refusal to start is not a crash.
                let _ = recovered.send(Err(error));
                return Ok(());
            }
        };
        let (work, from_work) = channel();
        let applier = Applier {
            disk: disk.clone(),
            shared: shared.clone(),
            inputs: self.inputs.clone(),
            state,
            unwritten: Unwritten::default(),
        };
        let apply = spawn_thread("store-apply", &self.tasks, move || applier.run(&from_work))?;
        let parts = Parts {
            config: self.config,
            disk,
            log,
            shared: shared.clone(),
            work: work.clone(),
            inputs: self.inputs,
            helpers: Box::new(Threads),
        };
        let _end = End(shared.clone());
        let end = Node::new(parts).and_then(|node| {
            let _ = recovered.send(Ok(shared.clone()));
            node.run(inputs)
        });
        let _ = work.send(Work::Stop);
        let _ = apply.join();
        match end {
            // The apply thread has said why it ended.
            Err(Error::Closed) => Ok(()),
            other => other,
        }
    }

    fn open(&self) -> Result<(File, Recovery), Error> {
        let config = &self.config;
        let lock = prepare(config)?;
        Ok((lock, open(config, rand::rng().random())?))
    }
}

/// Opens and reads a directory that no other process uses. What is damaged and can be replaced, or done
/// without, gets new files.
pub(super) fn open(config: &Config, salt: u64) -> Result<Recovery, Error> {
    let began = Instant::now();
    let disk = Arc::new(corruption::open(config)?);
    let opened = began.elapsed();
    let mut recovery = recover(config, disk, salt)?;
    if recovery.unreadable {
        let is_there = recovery.state.index > 0;
        // Closes it.
        drop(recovery);
        let disk = match is_there {
            true => corruption::open_without_history(&config.dir)?,
            false => corruption::open_without_state(&config.dir)?,
        };
        recovery = recover(config, Arc::new(disk), salt)?;
    }
    let took = began.elapsed();
    tracing::info!(index = recovery.state.index, ?opened, ?took, "store recovered");
    Ok(recovery)
}

/// Makes the directory and locks it.
fn prepare(config: &Config) -> Result<File, Error> {
    if config.node_id == 0 {
        return Err(Error::Invalid("member id 0".to_owned()));
    }
    let failed = |error: std::io::Error| Error::Disk(format!("{}: {error}", config.dir.display()));
    std::fs::create_dir_all(&config.dir).map_err(failed)?;
    // The directory's own name must survive a power cut as surely as what is written into it.
    for dir in config.dir.ancestors().take(2).filter(|dir| !dir.as_os_str().is_empty()) {
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)?;
    }
    lock(&config.dir)
}

/// Founds a group with `contents` in a directory that has none, while no process uses it.
pub(super) fn found_with(config: &Config, contents: State) -> Result<(), Error> {
    let _lock = prepare(config)?;
    let disk = Disk::open(&config.dir)?;
    if let Some(found) = read_identity(&disk)? {
        let what = "is a store already, of cluster";
        let found = format!("{} {what} {}", config.dir.display(), found.cluster_id);
        return Err(Error::Invalid(found));
    }
    found_group(config, &disk, contents).map(drop)
}

/// What a disk holds, ready to go on.
pub(super) struct Recovery {
    pub(super) disk: Arc<Disk>,
    pub(super) log: LogStore,
    pub(super) shared: Arc<Shared>,
    pub(super) state: State,
    /// There are rows of the state that cannot be read.
    pub(super) unreadable: bool,
}

/// Reads the disk and checks that everything fits; an empty one gets a new group, or joins one.
/// `salt` tells this member's election timeouts from those of others.
pub(super) fn recover(config: &Config, disk: Arc<Disk>, salt: u64) -> Result<Recovery, Error> {
    let identity = match read_identity(&disk)? {
        Some(found) => check_identity(config, found)?,
        // A state that has moved on without its log is no new directory.
        None if disk.flushed_index()? > FIRST_CUT.0 => {
            return Err(Error::Corrupt("the log is missing".to_owned()));
        }
        None if config.joining => join_group(config, &disk)?,
        None => found_group(config, &disk, State::default())?,
    };
    let (state, unreadable) = corruption::load_state(config, &disk)?;
    let members = plain_members(&decode_members(&state.members)?);
    let Identity { cluster_id, node_id: member } = identity;
    let run = Run { member, session: next_session(&disk)?, salt, cluster_id };
    let shared = Arc::new(Shared::new(run, members, state.clone()));
    let _ = shared.disk.set(Arc::downgrade(&disk));
    let log = LogStore::load(disk.clone(), shared.clone())?;
    Ok(Recovery { disk, log, shared, state, unreadable })
}

/// The threads that really run.
struct Threads;

impl Helpers for Threads {
    fn start(&self, name: &str, job: Box<dyn FnOnce() + Send>) -> Result<(), Error> {
        let builder = std::thread::Builder::new().name(name.to_owned());
        let started = builder.spawn(job);
        started.map(|_| ()).map_err(|error| Error::Disk(format!("thread {name}: {error}")))
    }

    fn wait(&self, done: &Receiver<()>) -> Result<(), Error> {
        done.recv().map_err(|_| Error::Closed)
    }
}

/// Tells everyone who waits that nothing comes any more, also when the thread panics.
struct End(Arc<Shared>);

impl Drop for End {
    fn drop(&mut self) {
        self.0.alone.store(false, Ordering::SeqCst);
        self.0.leadership.send_replace(Leadership::default());
        self.0.fail_waiting(&Error::Unknown);
        self.0.hub.wake_all(true);
    }
}

pub(super) fn lock(dir: &Path) -> Result<File, Error> {
    let failed = |error: std::io::Error| Error::Disk(format!("{}: {error}", dir.display()));
    if let Some(what) = format::unsupported(dir).map_err(failed)? {
        return Err(Error::UnsupportedVersion(what));
    }
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(dir.join(LOCK_FILE))
        .map_err(failed)?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(Error::Locked(dir.to_owned())),
        Err(error) => Err(failed(error.into())),
    }
}

fn check_identity(config: &Config, found: Identity) -> Result<Identity, Error> {
    let foreign = |what, found: &str, expected: &str| Error::Foreign {
        dir: config.dir.clone(),
        what,
        found: found.to_owned(),
        expected: expected.to_owned(),
    };
    if !config.cluster_id.is_empty() && config.cluster_id != found.cluster_id {
        return Err(foreign("cluster", &found.cluster_id, &config.cluster_id));
    }
    if config.node_id != found.node_id {
        let (found, expected) = (found.node_id.to_string(), config.node_id.to_string());
        return Err(foreign("member", &found, &expected));
    }
    Ok(found)
}

/// Makes a member of a group that others lead: without members, log or state.
fn join_group(config: &Config, disk: &Disk) -> Result<Identity, Error> {
    if config.cluster_id.is_empty() {
        return Err(Error::Invalid("joining a cluster without its id".to_owned()));
    }
    let identity = Identity { cluster_id: config.cluster_id.clone(), node_id: config.node_id };
    let mut batch = Batch::default();
    add_identity(disk, &mut batch, &identity);
    add_head(disk, &mut batch, (0, 0));
    add_wish_for_state(disk, &mut batch);
    disk.write_log(batch, true)?;
    Ok(identity)
}

/// Makes a new group that begins with `contents`. Every first member writes the same rows, so they
/// agree from the start.
fn found_group(config: &Config, disk: &Disk, contents: State) -> Result<Identity, Error> {
    let cluster_id = match config.cluster_id.is_empty() {
        true => ids::uid(),
        false => config.cluster_id.clone(),
    };
    let identity = Identity { cluster_id, node_id: config.node_id };
    let voters = match config.voters.is_empty() {
        true => vec![config.node_id],
        false => config.voters.clone(),
    };
    let members = ConfState { voters, ..ConfState::default() };
    let (index, term) = FIRST_CUT;
    let state = State { index, term, members: encode_members(&members).into(), ..contents };
    disk.mark_version(version::of(&state))?;
    // The identity comes last: without it, the next start does all of this again.
    let mut batch = Batch::default();
    disk.add_clear(&mut batch);
    disk.write_state(batch)?;
    let mut rest = Some(Vec::new());
    while let Some(from) = rest {
        let mut batch = Batch::default();
        rest = rows::after(&state, &from, WRITE_BYTES, |row| disk.add(&mut batch, row))?;
        disk.write_state(batch)?;
    }
    disk.flush_state()?;
    let mut batch = Batch::default();
    add_identity(disk, &mut batch, &identity);
    add_head(disk, &mut batch, FIRST_CUT);
    add_members(disk, &mut batch, &members, FIRST_CUT.0);
    disk.write_log(batch, true)?;
    Ok(identity)
}
