//! Runs jobs on nodes and on this master, and relays data between two nodes.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::error::{Error, Result};
use crate::interfaces::fan_out::{NODE_SERVICE_PREFIX, NodeDirectory};
use crate::interfaces::service::stream_body;
use crate::model::volume_copies::{Inventory, LiveData, NODE_SERVICE, Request, SERVICE_PATH};
use crate::object::Status;
use crate::stdx::budget::{Tenant, Turn, Turns};
use crate::volume_worker::frames::{self, Frame, Frames, HEARTBEAT};
use crate::volume_worker::job::{Job, Origin, Progress, Reserve};
use crate::volume_worker::launch;

/// A node that sends nothing for this long is taken for lost.
const SILENCE_MAX: Duration = HEARTBEAT.saturating_mul(10);
/// The time limit of a request that only inspects a node's data. It needs one of its own, because a node
/// sends heartbeats even while its disk hangs.
const LOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a job counts as slow, and makes way for others.
const SHORT_JOB: Duration = Duration::from_secs(10);
/// The frames that the leader buffers in each direction of a copy.
const RELAYED_FRAMES_MAX: usize = 2;

pub(super) type OnProgress<'a> = &'a (dyn Fn(Progress) + Sync);

/// Kinds of work that do not wait for each other.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Work {
    Backup,
    /// Jobs that have outlasted their turn.
    Slow,
    Standby,
    RestoreOrMove,
    RestoreTest,
    Checkpoint,
}

impl Work {
    /// How many such jobs a node runs at a time. One namespace gets all but one of them.
    fn jobs_per_node(self) -> usize {
        match self {
            // restic needs far more memory than a copy between nodes.
            Self::Backup | Self::RestoreOrMove | Self::RestoreTest => 2,
            Self::Slow => 3,
            Self::Standby | Self::Checkpoint => 4,
        }
    }
}

/// One end of a copy.
pub(super) struct CopyEnd<'a> {
    pub node: &'a str,
    pub request: Request,
}

pub(super) struct Nodes {
    directory: Arc<dyn NodeDirectory>,
    turns: Mutex<HashMap<String, HashMap<Work, Turns>>>,
}

/// A request in progress. Dropping it cancels the work.
pub(super) struct Call {
    peer: String,
    input: mpsc::Sender<io::Result<Bytes>>,
    output: Frames,
}

impl Nodes {
    pub fn new(directory: Arc<dyn NodeDirectory>) -> Self {
        Self { directory, turns: Mutex::default() }
    }

    /// Waits until the node may start another job. Namespaces take turns.
    pub async fn turn(&self, node: &str, work: Work, namespace: &str) -> Turn {
        let turns = {
            let mut all = self.turns.lock();
            let of_node = all.entry(node.to_owned()).or_default();
            of_node.entry(work).or_insert_with(|| Turns::new(work.jobs_per_node())).clone()
        };

        turns.acquire(&Tenant::namespace(namespace)).await
    }

    /// Runs a job in its turn. A slow job gives its turn to the next job as soon as the node can take another
    /// slow one.
    pub async fn in_turn<T>(
        &self,
        node: &str,
        work: Work,
        namespace: &str,
        mut job: BoxFuture<'_, T>,
    ) -> T {
        let turn = self.turn(node, work, namespace).await;
        let slow = async {
            tokio::time::sleep(SHORT_JOB).await;
            self.turn(node, Work::Slow, namespace).await
        };

        tokio::select! {
            result = &mut job => result,
            _slow_turn = slow => {
                drop(turn);
                job.await
            }
        }
    }

    pub fn forget(&self, node: &str) {
        self.turns.lock().remove(node);
    }

    /// Sends a request whose result does not matter.
    pub async fn run(&self, node: &str, request: &Request) -> Result<()> {
        self.open(node, request).await?.finish(None, &|_| ()).await.map(drop)
    }

    pub async fn call<T: DeserializeOwned>(
        &self,
        node: &str,
        request: &Request,
        on_progress: OnProgress<'_>,
    ) -> Result<T> {
        let result = self.open(node, request).await?.finish(None, on_progress).await?;
        Ok(serde_json::from_slice(&result)?)
    }

    pub async fn inspect(&self, node: &str, volume: &Origin) -> Result<LiveData> {
        self.look(node, &Request::Inspect { volume: volume.clone() }).await
    }

    pub async fn inventory(&self, node: &str) -> Result<Inventory> {
        self.look(node, &Request::Inventory).await
    }

    pub async fn room(&self, node: &str) -> Result<u64> {
        self.look(node, &Request::Room).await
    }

    async fn look<T: DeserializeOwned>(&self, node: &str, request: &Request) -> Result<T> {
        let answer = timeout(LOOK_TIMEOUT, self.call(node, request, &|_| ())).await;
        answer.map_err(|_| Error::DiskHangs(node.to_owned()))?
    }

    /// Connects a sending and a receiving job, and reports the sender's progress.
    pub async fn copy(
        &self,
        from: CopyEnd<'_>,
        to: CopyEnd<'_>,
        on_progress: OnProgress<'_>,
    ) -> Result<()> {
        let mut sender = self.open(from.node, &from.request).await?;
        let mut receiver = self.open(to.node, &to.request).await?;

        let to_sender = Some(sender.input.clone());
        let to_receiver = Some(receiver.input.clone());
        let sending = sender.finish(to_receiver, on_progress);
        let receiving = receiver.finish(to_sender, &|_| ());
        futures::future::try_join(sending, receiving).await.map(drop)
    }

    pub async fn open(&self, node: &str, request: &Request) -> Result<Call> {
        let peer = format!("node {node}");
        let (input, relayed) = mpsc::channel(RELAYED_FRAMES_MAX);
        let first = stream::iter([Frame::request(request)?.encode()]);
        let body = stream_body(first.chain(ReceiverStream::new(relayed)));

        let path = format!("{NODE_SERVICE_PREFIX}{NODE_SERVICE}{SERVICE_PATH}");
        let request = http::Request::post(path).body(body).map_err(Status::internal)?;
        let response = timeout(SILENCE_MAX, self.directory.call(node, request)).await;
        let response = response.map_err(|_| disconnected(&peer, "it does not respond"))?;
        let response = response.map_err(|status| disconnected(&peer, status))?;
        if !response.status().is_success() {
            return Err(disconnected(&peer, response.status()));
        }

        Ok(Call { peer, input, output: frames::decode(response.into_body().into_data_stream()) })
    }
}

/// A frame of a node that is neither progress nor an error.
pub(super) enum Answer {
    Data(Bytes),
    Done(Bytes),
}

impl Call {
    /// Reads up to the result, and passes data on to `other`.
    pub async fn finish(
        &mut self,
        other: Option<mpsc::Sender<io::Result<Bytes>>>,
        on_progress: OnProgress<'_>,
    ) -> Result<Bytes> {
        loop {
            match self.next(on_progress).await? {
                Answer::Done(result) => return Ok(result),
                Answer::Data(data) => {
                    // If the other job has ended, its own result says why.
                    if let Some(other) = &other {
                        other.send(Frame::Data(data).encode()).await.ok();
                    }
                }
            }
        }
    }

    /// Lets a job go on that waits for the leader.
    pub async fn signal(&mut self) {
        // If the job has ended, its own result says why.
        self.input.send(Frame::Data(Bytes::new()).encode()).await.ok();
    }

    /// Waits until the job reports that it has finished a step.
    pub async fn await_signal(&mut self, on_progress: OnProgress<'_>) -> Result<()> {
        match self.next(on_progress).await? {
            Answer::Data(_) => Ok(()),
            Answer::Done(_) => Err(disconnected(&self.peer, "it ended the job early")),
        }
    }

    /// Returns the error of a job that should be waiting for [`Self::signal`].
    pub async fn await_failure(&mut self) -> Error {
        let answer = self.next(&|_| ()).await;
        answer.err().unwrap_or_else(|| disconnected(&self.peer, "it did not wait"))
    }

    pub async fn next(&mut self, on_progress: OnProgress<'_>) -> Result<Answer> {
        let peer = &self.peer;
        loop {
            let frame = timeout(SILENCE_MAX, self.output.next()).await;
            let frame = frame.map_err(|_| disconnected(peer, "it does not respond"))?;
            let frame = frame.ok_or_else(|| disconnected(peer, "it closed the connection"))?;

            match frame.map_err(|error| disconnected(peer, error))? {
                Frame::Done(result) => return Ok(Answer::Done(result)),
                Frame::Failed(message) => return Err(Error::Job { peer: peer.clone(), message }),
                Frame::Progress(progress) => on_progress(progress),
                Frame::Request(_) => return Err(disconnected(peer, "it sent a request")),
                Frame::Data(data) => return Ok(Answer::Data(data)),
            }
        }
    }
}

fn disconnected(peer: &str, cause: impl ToString) -> Error {
    Error::Disconnected { peer: peer.to_owned(), cause: cause.to_string() }
}

/// Runs a job in a child process of this master, and returns its result as JSON.
pub(super) async fn run_here(job: &Job) -> Result<Bytes> {
    const PEER: &str = "the leading master";

    let mut output = launch::start(job, Reserve::default(), stream::pending().boxed())?;
    while let Some(frame) = output.next().await {
        match frame? {
            Frame::Done(result) => return Ok(result),
            Frame::Failed(message) => return Err(Error::Job { peer: PEER.to_owned(), message }),
            Frame::Request(_) | Frame::Data(_) | Frame::Progress(_) => {}
        }
    }

    Err(disconnected(PEER, "its worker process ended"))
}
