//! One request of the leader while it runs: its streams, its cancellation and its worker processes.
//!
//! A cancelled request is not dropped. Its waits fail instead, so that it can still run hooks and unmount.

use std::task::{Poll, ready};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::{IntervalStream, ReceiverStream};
use tokio_util::sync::CancellationToken;

use super::interrupt::Interrupt;
use crate::volume_worker::frames::{Frame, Frames, HEARTBEAT};
use crate::volume_worker::job::{Job, Progress, Reserve};
use crate::volume_worker::launch;

/// The number of frames that may wait in each direction.
const QUEUED_FRAMES_MAX: usize = 1;

pub(super) struct Call {
    pub interrupt: Interrupt,
    /// Cancelled once the job no longer reads the live data.
    pub point_in_time: CancellationToken,
    to_worker: mpsc::Sender<Frame>,
    /// The first job other than `Settle` takes it. No request has a second job that reads data.
    from_leader: Mutex<Option<mpsc::Receiver<Frame>>>,
    to_leader: mpsc::Sender<Frame>,
    progress: watch::Sender<Progress>,
}

impl Call {
    /// Returns the call and its response. Dropping that cancels the call, and so does `shutdown`.
    pub fn new(shutdown: &CancellationToken) -> (Self, Frames) {
        let (to_worker, from_leader) = mpsc::channel(QUEUED_FRAMES_MAX);
        let (to_leader, frames) = mpsc::channel(QUEUED_FRAMES_MAX);
        let cancel = shutdown.child_token();

        let call = Self {
            interrupt: Interrupt::new(cancel.clone()),
            point_in_time: CancellationToken::new(),
            to_worker,
            from_leader: Mutex::new(Some(from_leader)),
            to_leader,
            progress: watch::Sender::default(),
        };
        let response = with_heartbeats(frames, call.progress.subscribe(), cancel);
        (call, response)
    }

    /// Passes the leader's frames to the worker, and cancels the call at their end. It never returns.
    pub async fn forward<T>(&self, mut input: Frames) -> T {
        while let Some(Ok(frame)) = input.next().await {
            // A worker that has ended needs no more data.
            self.to_worker.send(frame).await.ok();
        }

        self.interrupt.raise("the leader has cancelled the request");
        std::future::pending().await
    }

    /// Makes `input` the frames that the next job reads, and returns the leader's frames instead.
    pub fn replace_input(&self, input: mpsc::Receiver<Frame>) -> Option<mpsc::Receiver<Frame>> {
        self.from_leader.lock().replace(input)
    }

    /// Waits for something that is safe to drop, and fails if the call is cancelled first.
    pub async fn wait<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            reason = self.interrupt.raised() => bail!(reason),
            value = future => Ok(value),
        }
    }

    /// Runs a job in a worker process, and returns its result as JSON.
    pub async fn run(&self, job: &Job, reserve: Reserve) -> Result<Bytes> {
        self.wait(self.relay(job, reserve)).await?
    }

    async fn relay(&self, job: &Job, reserve: Reserve) -> Result<Bytes> {
        let input = match self.from_leader.lock().take_if(|_| !matches!(job, Job::Settle { .. })) {
            Some(frames) => ReceiverStream::new(frames).map(Ok).boxed(),
            None => stream::pending().boxed(),
        };
        let mut output =
            launch::start(job, reserve, input).context("cannot start a worker process")?;

        loop {
            let frame = output.next().await.context("the worker ended without a result")??;
            match frame {
                Frame::Done(result) => return Ok(result),
                Frame::Failed(message) => bail!(message),
                Frame::Progress(progress) => {
                    if progress.paused_millis.is_some() {
                        self.point_in_time.cancel();
                    }
                    self.progress.send_replace(progress);
                }
                Frame::Request(_) | Frame::Data(_) => {}
            }

            self.to_leader.send(frame).await.ok().context("the leader no longer listens")?;
        }
    }

    /// Tells the leader that what it has asked for is there, for as long as the call lasts.
    pub async fn announce_ready(&self) {
        // If the leader no longer listens, the call has been cancelled.
        self.to_leader.send(Frame::Data(Bytes::new())).await.ok();
    }

    pub async fn finish(self, result: Result<Bytes>) {
        let frame = result.map_or_else(|error| Frame::Failed(format!("{error:#}")), Frame::Done);

        // After a cancellation, nobody may be listening.
        self.to_leader.send(frame).await.ok();
    }
}

/// Repeats the last progress between `frames`, up to the result.
fn with_heartbeats(
    mut frames: mpsc::Receiver<Frame>,
    progress: watch::Receiver<Progress>,
    cancel: CancellationToken,
) -> Frames {
    let mut interval = tokio::time::interval(HEARTBEAT / 2);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut beats = IntervalStream::new(interval).map(move |_| Frame::Progress(*progress.borrow()));

    let mut running = Some(cancel.drop_guard());
    let merged = stream::poll_fn(move |context| {
        if running.is_none() {
            return Poll::Ready(None);
        }

        let beat = beats.poll_next_unpin(context);
        if beat.is_ready() {
            return beat;
        }

        let frame = ready!(frames.poll_recv(context));
        if matches!(frame, None | Some(Frame::Done(_) | Frame::Failed(_))) {
            running = None;
        }
        Poll::Ready(frame)
    });
    merged.map(Ok).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_call_has_heartbeats_until_its_result() {
        let (call, mut response) = Call::new(&CancellationToken::new());
        for _ in 0..3 {
            let frame = tokio::time::timeout(HEARTBEAT, response.next()).await.unwrap();
            assert!(matches!(frame, Some(Ok(Frame::Progress(_)))));
        }

        call.finish(Ok(Bytes::new())).await;
        assert!(matches!(response.collect::<Vec<_>>().await[..], [Ok(Frame::Done(_))]));
    }

    #[tokio::test]
    async fn the_end_of_either_direction_cancels_a_call() {
        let (call, response) = Call::new(&CancellationToken::new());
        drop(response);
        assert!(call.wait(std::future::pending::<()>()).await.is_err());

        let (call, _response) = Call::new(&CancellationToken::new());
        assert!(call.wait(call.forward::<()>(stream::empty().boxed())).await.is_err());
    }
}
