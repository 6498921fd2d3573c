//! The life of a server's or an agent's process: it starts or takes over, serves, and stops or is replaced.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use futures::FutureExt as _;
use tracing::Instrument as _;

use super::channel::{Channel, Message, Received};
use super::control::{self, ControlSocket};
use super::handover::{Handover, Stopped};
use super::launch::{CommandLine, Launch};
use super::role::Role;
use super::stop_requests::StopRequests;
use crate::cli::process::exit_code::EXIT_FAILURE;
use crate::cli::process::{notify_systemd, read_ahead};
use crate::stdx::net::sockets;
use crate::stdx::os::systemd;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::data_plane::DataPlane;

/// How long after a crash the sockets from systemd wait for their components.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a [`Role`].
pub(crate) struct Service {
    command_line: CommandLine,
    data_plane: DataPlane,
    control: ControlSocket,
    stop: StopRequests,
    /// The process that this one replaces, until the takeover.
    predecessor: Option<Channel>,
    draining: Vec<Channel>,
}

enum End {
    /// By a request or by the failure of a task.
    Stopped,
    Replaced {
        exit_code: i32,
    },
}

impl Service {
    pub(crate) fn new(launch: Launch) -> std::io::Result<Self> {
        let predecessor = launch.predecessor.map(Channel::new).transpose()?;
        let data_plane = match predecessor {
            Some(_) => DataPlane::standing_by(Tasks::new()),
            None => DataPlane::serving(Tasks::new()),
        };

        Ok(Self {
            command_line: launch.command_line,
            data_plane,
            control: ControlSocket::default(),
            stop: StopRequests::new()?,
            predecessor,
            draining: Vec::new(),
        })
    }

    /// Creates the task group for the role's components.
    pub(crate) fn component_tasks(&self) -> Tasks {
        Tasks::with_data_plane(self.data_plane.clone())
    }

    /// Runs `role` until a stop request, a fatal error or a reload, and returns the exit code. A second
    /// request skips the graceful shutdown.
    pub(crate) async fn run(mut self, role: &impl Role) -> anyhow::Result<i32> {
        let served = self.serve(role).await;
        if let Ok(End::Replaced { exit_code }) = served {
            return Ok(exit_code);
        }
        self.shut_down(role).await;

        // The failure of a task is the root cause of any other error.
        let result = match role.fatal_error().or_else(|| self.data_plane.tasks.failure()) {
            Some(reason) => Err(anyhow::Error::msg(reason)),
            None => served.map(|_| 0),
        };

        if let Some(predecessor) = self.predecessor {
            if let Err(error) = &result {
                let _ = predecessor.send(&Message::Failed { reason: format!("{error:#}") }).await;
            }
            // Its closing means that this process has exited.
            std::mem::forget(predecessor);
        }
        self.stop.report_exit(*result.as_ref().unwrap_or(&EXIT_FAILURE)).await;
        result
    }

    async fn serve(&mut self, role: &impl Role) -> anyhow::Result<End> {
        if self.start(role).await?.is_err() {
            return Ok(End::Stopped);
        }

        let mut handover = Handover {
            command_line: &self.command_line,
            data_plane: &self.data_plane,
            control: &self.control,
            stop: &mut self.stop,
            draining: &mut self.draining,
        };
        let accepted = tokio::select! {
            accepted = handover.accept(role) => accepted,
            () = wait_for_failure(role, &self.data_plane) => Err(Stopped),
        };
        let Ok(accepted) = accepted else { return Ok(End::Stopped) };

        let span = tracing::info_span!("reload", version = %accepted.version);
        match handover.run(role, accepted).instrument(span).await? {
            Ok(exit_code) => Ok(End::Replaced { exit_code }),
            Err(Stopped) => Ok(End::Stopped),
        }
    }

    async fn start(&mut self, role: &impl Role) -> anyhow::Result<Result<(), Stopped>> {
        let started = async {
            let Some(predecessor) = &self.predecessor else { return role.start().await };
            let loaded = async {
                role.start().await?;
                self.data_plane.loaded().await;
                Ok(())
            };
            tokio::select! {
                loaded = loaded => loaded,
                () = predecessor.closed() => anyhow::bail!("the old process has exited during the reload"),
            }
        };

        tokio::select! {
            biased;
            () = self.stop.next() => return Ok(Err(Stopped)),
            () = wait_for_failure(role, &self.data_plane) => return Ok(Err(Stopped)),
            started = started => started?,
        }
        if wait_for_failure(role, &self.data_plane).now_or_never().is_some() {
            return Ok(Err(Stopped));
        }

        match self.predecessor.take() {
            Some(predecessor) => {
                let taken_over = self.take_over(predecessor, role.data_dir()).await;
                taken_over.context("the old process did not hand the service over")?;
            }
            None => self.begin_serving(role.data_dir()),
        }

        notify_systemd("READY=1");
        spawn_blocking(read_ahead::limit);
        Ok(Ok(()))
    }

    fn begin_serving(&mut self, data_dir: &Path) {
        self.control = ControlSocket::open(data_dir);

        let data_plane = self.data_plane.clone();
        let stop = data_plane.tasks.stop_token();
        self.data_plane.tasks.spawn_once("inherited sockets", async move {
            stop.run_until_cancelled(tokio::time::timeout(CLAIM_TIMEOUT, data_plane.loaded()))
                .await;
            sockets::release_unclaimed();
        });
    }

    async fn take_over(&mut self, predecessor: Channel, data_dir: &Path) -> std::io::Result<()> {
        predecessor.send(&Message::Ready).await?;
        loop {
            let Received { message, descriptor } = predecessor.receive().await?;
            let channel = descriptor.map(Channel::new).transpose()?;
            match message {
                Message::Draining => self.draining.extend(channel),
                Message::Keeper => self.stop.keeper = channel,
                Message::TakeOver => break,
                _ => {}
            }
        }

        self.data_plane.take_over();
        systemd::set_main_process(self.stop.keeper.is_none());
        sockets::take_over();
        sockets::release_unclaimed();

        control::record_process(data_dir);
        self.control = ControlSocket::open(data_dir);

        // The service is this process's now, even if the old one is gone.
        let _ = predecessor.send(&Message::TookOver).await;
        self.draining.push(predecessor);
        Ok(())
    }

    async fn shut_down(&mut self, role: &impl Role) {
        notify_systemd("STOPPING=1");
        self.control.remove(role.data_dir());
        self.draining.clear();
        sockets::release_all();

        let graceful = async {
            role.resign().await;
            tokio::join!(role.stop(), self.data_plane.tasks.shutdown());
        };
        tokio::select! {
            () = graceful => {}
            () = self.stop.next() => tracing::warn!("received a second signal, exiting without graceful shutdown"),
        }
        control::forget_process(role.data_dir());
    }
}

async fn wait_for_failure(role: &impl Role, data_plane: &DataPlane) {
    let data_plane_failed = data_plane.tasks.stop_token();
    data_plane_failed.run_until_cancelled(role.wait_for_failure()).await;
}
