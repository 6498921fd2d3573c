//! Connects a client to a container before that starts, so that the client gets all of its output.
//!
//! The client's request waits here. The worker of a pod with the annotation [`AWAITS_CLIENT`] creates the
//! container, attaches to it, hands the streams to the request, and only then starts the container.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::session::{self, Channel, Client, Process, SessionOutcome, StreamOptions};
use crate::object::container_commands::AWAITS_CLIENT;
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::runtime::engine::{EngineError, Session, State};
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::pod::start_error;
use crate::runtime::{Host, SharedHost};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a worker waits for the client before it tries again later. Other containers wait for its turn.
const CLIENT_PATIENCE: Duration = Duration::from_secs(1);
/// How often a waiting request checks that its pod is still there.
const POD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long after the end of its output a container may take to count as exited.
const EXIT_PATIENCE: Duration = Duration::from_secs(60);

/// Why a container that awaits a client cannot start yet.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum AttachError {
    #[error("waiting for a client to attach")]
    NoClient,
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// The requests that wait for a container, by the UID of its pod.
#[derive(Default)]
pub(in crate::runtime) struct FirstAttaches(Mutex<HashMap<String, oneshot::Sender<Session>>>);

/// Whether this container starts only with a client. Only a pod's first container can.
pub(in crate::runtime) fn awaits_client(pod: &Pod, container: &str) -> bool {
    let first = pod.spec.as_ref().and_then(|spec| spec.containers.first());
    pod.annotation(AWAITS_CLIENT) == Some("true")
        && first.is_some_and(|first| first.name == container)
}

impl FirstAttaches {
    /// Returns the streams of the pod's container, which is then about to start.
    pub(super) async fn wait(&self, host: &Host, pod: &Pod, container: &str) -> Result<Session> {
        let refusal = |text: &str| Status::bad_request(format!("the pod {} {text}", pod.name()));
        if !awaits_client(pod, container) {
            return Err(refusal("awaits no client"));
        }

        let (sender, mut receiver) = oneshot::channel();
        {
            let mut waiting = self.0.lock();
            waiting.retain(|_, other| !other.is_closed());
            if waiting.contains_key(pod.uid()) {
                return Err(refusal("has a client already"));
            }
            waiting.insert(pod.uid().to_owned(), sender);
        }

        loop {
            if let Ok(session) = tokio::time::timeout(POD_CHECK_INTERVAL, &mut receiver).await {
                return session.map_err(|_| refusal("could not be attached to"));
            }

            let latest = host.pods.get(pod.namespace(), pod.name());
            let is_pending = latest.is_some_and(|latest| {
                let phase = latest.status.as_ref().and_then(|status| status.phase.as_deref());
                latest.uid() == pod.uid() && !latest.is_deleting() && phase == Some("Pending")
            });
            if !is_pending {
                return Err(refusal("no longer awaits a client"));
            }
        }
    }

    /// Attaches the waiting client to a container that has been created, if the container awaits one.
    pub(in crate::runtime) async fn connect(
        &self,
        host: &Host,
        model: &PodModel,
        unit: &PodContainer,
        id: &str,
    ) -> std::result::Result<(), AttachError> {
        if !awaits_client(&model.pod, unit.name()) {
            return Ok(());
        }

        let started = Instant::now();
        let client = loop {
            if let Some(client) = self.take(model.pod.uid()) {
                break client;
            }
            if started.elapsed() > CLIENT_PATIENCE {
                return Err(AttachError::NoClient);
            }
            sleep(POLL_INTERVAL).await;
        };

        let has_stdin = unit.spec.stdin == Some(true);
        let session = host.engine.attach(id, has_stdin, unit.spec.tty == Some(true)).await?;
        client.send(session).map_err(|_| AttachError::NoClient)
    }

    fn take(&self, uid: &str) -> Option<oneshot::Sender<Session>> {
        self.0.lock().remove(uid)
    }
}

/// Copies the container's streams until it exits, and returns its exit code. Returns `None` if the client
/// has left.
pub(super) async fn relay(
    host: &SharedHost,
    pod: &Pod,
    streams: Session,
    options: StreamOptions,
    client: &mut Client,
) -> Option<SessionOutcome> {
    let id = streams.id.clone();
    let process = Process::Own { container: id.clone(), tty: options.tty };
    let outcome = session::relay(host, &process, options, Ok(streams), client).await?;
    if outcome != SessionOutcome::Code(0) {
        return Some(outcome);
    }

    let started = Instant::now();
    let (code, error) = loop {
        match host.engine.inspect(&id).await.map(|container| container.state) {
            Ok(State::Exited { code, error, .. }) => break (code, error),
            Ok(_) if started.elapsed() < EXIT_PATIENCE => sleep(POLL_INTERVAL).await,
            Ok(_) => return Some(SessionOutcome::Failed("its output was cut off".to_owned())),
            Err(error) => return Some(SessionOutcome::Failed(error.to_string())),
        }
    };

    let spec = pod.spec.as_ref().and_then(|spec| spec.containers.first());
    if let Some(spec) = spec
        && !error.is_empty()
    {
        let end = if options.tty { "\r\n" } else { "\n" };
        let text = format!("error: {}{end}", start_error::without_values(&error, spec));
        let channel = if options.tty { Channel::Stdout } else { Channel::Stderr };
        client.outputs.send(channel, text.into()).await.ok();
    }
    Some(SessionOutcome::Code(code))
}
