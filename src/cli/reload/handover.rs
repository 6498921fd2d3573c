//! The old process's side of a reload: finds a successor, hands the service to it, and drains.

use std::io;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_all;
use rustix::process::Signal;
use tokio::time::timeout;

use super::channel::{Channel, Message};
use super::control::{ControlSocket, Request};
use super::keeper::{self, Keeper};
use super::launch::CommandLine;
use super::preflight;
use super::role::Role;
use super::stop_requests::StopRequests;
use super::successor::{StartError, Successor, Version};
use crate::stdx::net::sockets;
use crate::stdx::os::systemd;
use crate::stdx::tasks::data_plane::DataPlane;

/// How long a new process may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the old process finishes long responses and WebSockets.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// With so many old processes, a reload waits for one of them to exit.
const DRAINING_PROCESSES_MAX: usize = 8;
/// The pause after the previous version has failed to start again.
const FALLBACK_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The parts of a running service that a reload uses.
pub(super) struct Handover<'a> {
    pub command_line: &'a CommandLine,
    pub data_plane: &'a DataPlane,
    pub control: &'a ControlSocket,
    pub stop: &'a mut StopRequests,
    /// The channels to earlier processes. Each exits soon after its channel has closed.
    pub draining: &'a mut Vec<Channel>,
}

/// A request that has passed the checks.
pub(super) struct Accepted {
    request: Request,
    pub version: String,
}

/// A ready process, and who waits to hear of it.
struct Replacement {
    successor: Successor,
    answer: Option<Answer>,
}

enum Answer {
    Reloaded(Accepted),
    /// With the reason why the previous version runs again.
    FellBack(Request, String),
}

/// The service has been asked to stop.
pub(super) struct Stopped;

impl Handover<'_> {
    /// Waits for a request that can be carried out, and refuses the others.
    pub(super) async fn accept(&mut self, role: &impl Role) -> Result<Accepted, Stopped> {
        loop {
            let request = tokio::select! {
                request = self.control.next_request() => request,
                () = self.stop.next() => return Err(Stopped),
            };

            let checks = self.control.refuse_during(check(self.command_line, role, self.draining));
            let checked = tokio::select! {
                checked = checks => checked,
                () = self.stop.next() => return Err(Stopped),
            };

            match checked {
                Ok(version) => return Ok(Accepted { request, version }),
                Err(error) => {
                    tracing::warn!("refused a reload: {error:#}");
                    request.fail(format!("not reloaded, and nothing was stopped: {error:#}")).await;
                }
            }
        }
    }

    /// Replaces this process, and returns the code that it must exit with.
    pub(super) async fn run(
        mut self,
        role: &impl Role,
        accepted: Accepted,
    ) -> anyhow::Result<Result<i32, Stopped>> {
        tracing::info!(version = %accepted.version, "reloading");
        self.control.refuse_during(role.stop_for_reload()).await;
        tracing::info!("the components have stopped; starting the new process");

        let Ok(Replacement { successor, answer }) = self.find_successor(role, accepted).await
        else {
            return Ok(Err(Stopped));
        };

        tracing::info!("the new process is ready; handing the service over");
        let keeper = self.hand_over(&successor).await?;
        let pid = successor.pid.as_raw_pid().unsigned_abs();
        match answer {
            Some(Answer::Reloaded(accepted)) => {
                accepted.request.succeed(pid, accepted.version).await
            }
            Some(Answer::FellBack(request, reason)) => {
                request
                    .fail(format!("{reason}\nThe previous version and settings are serving."))
                    .await;
            }
            None => {}
        }

        tracing::info!(pid, "the new process has taken over; finishing the open connections");
        Ok(Ok(self.retire(successor, keeper).await))
    }

    /// Starts processes until one is ready. Meanwhile, only the data plane runs here.
    async fn find_successor(
        &mut self,
        role: &impl Role,
        mut accepted: Accepted,
    ) -> Result<Replacement, Stopped> {
        loop {
            let reason = match self.start(Version::OnDisk).await? {
                Ok(successor) => {
                    return Ok(Replacement { successor, answer: Some(Answer::Reloaded(accepted)) });
                }
                Err(error) => format!("not reloaded: the new process {error}"),
            };
            tracing::error!("{reason}; starting the previous version again");

            let mut waiting = Some((accepted.request, reason));
            accepted = loop {
                let error = match self.start(Version::Running).await? {
                    Ok(successor) => {
                        let answer =
                            waiting.map(|(request, reason)| Answer::FellBack(request, reason));
                        return Ok(Replacement { successor, answer });
                    }
                    Err(error) => error,
                };

                let state = format!(
                    "The previous version {error}. Only the ingress and DNS are serving, and it is tried again."
                );
                tracing::error!("{state}");
                if let Some((request, reason)) = waiting.take() {
                    request.fail(format!("{reason}\n{state}")).await;
                }

                // The administrator may have repaired the executable or the configuration on disk.
                if let Ok(next) = timeout(FALLBACK_RETRY_DELAY, self.accept(role)).await {
                    break next?;
                }
            };
        }
    }

    /// Starts a process and waits until it is ready. One that is not has exited when this returns.
    async fn start(&mut self, version: Version) -> Result<Result<Successor, StartError>, Stopped> {
        if self.stop.next().now_or_never().is_some() {
            return Err(Stopped);
        }
        let successor = match Successor::spawn(self.command_line, version) {
            Ok(successor) => successor,
            Err(error) => return Ok(Err(error.into())),
        };

        let ready =
            self.control.refuse_during(timeout(READY_TIMEOUT, successor.start(self.command_line)));
        let failure = tokio::select! {
            ready = ready => ready.unwrap_or(Err(StartError::Timeout(READY_TIMEOUT))).err().map(Ok),
            () = self.stop.next() => Some(Err(Stopped)),
        };

        let Some(failure) = failure else { return Ok(Ok(successor)) };
        self.control.refuse_during(successor.stop()).await;
        failure.map(Err)
    }

    /// Makes a ready process the service. Returns the keeper if this process has to be it.
    async fn hand_over(&mut self, successor: &Successor) -> anyhow::Result<Option<Keeper>> {
        let exchanged = timeout(TAKEOVER_TIMEOUT, self.exchange(successor)).await;
        let keeper = exchanged.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let keeper = keeper
            .map_err(|error| anyhow::anyhow!("the new process failed to take over: {error}"))?;

        self.stop.keeper = None;
        self.draining.clear();
        sockets::release_all();

        // systemd may have sent this before it learned of the new process.
        if self.stop.signals.next().now_or_never().is_some() {
            let _ = rustix::process::kill_process(successor.pid, Signal::TERM);
        }
        Ok(keeper)
    }

    async fn exchange(&self, successor: &Successor) -> io::Result<Option<Keeper>> {
        let channel = &successor.channel;
        for earlier in self.draining.iter() {
            channel.send_with(&Message::Draining, earlier).await?;
        }

        let mut keeper = None;
        if let Some(inherited) = &self.stop.keeper {
            channel.send_with(&Message::Keeper, inherited).await?;
        } else if keeper::is_needed() {
            let (own_end, other_end) = Channel::pair()?;
            channel.send_with(&Message::Keeper, other_end).await?;
            keeper = Some(Keeper::new(own_end)?);
        } else {
            systemd::notify(&format!("MAINPID={}", successor.pid.as_raw_pid()));
        }
        systemd::set_main_process(false);

        channel.send(&Message::TakeOver).await?;
        while !matches!(channel.receive().await?.message, Message::TookOver) {}
        Ok(keeper)
    }

    /// Drains, and returns the code to exit with.
    async fn retire(self, successor: Successor, keeper: Option<Keeper>) -> i32 {
        let signals = &mut self.stop.signals;
        let Some(mut keeper) = keeper else {
            drain(self.data_plane, successor, signals.next()).await;
            return 0;
        };

        tokio::select! {
            () = drain(self.data_plane, successor, std::future::pending()) => {}
            code = keeper.run(signals) => return code,
        }

        let program = self.command_line.arguments.first().cloned().unwrap_or_default();
        if let Err(error) = keeper.shrink(&program) {
            tracing::warn!(%error, "failed to free the memory of the replaced process");
        }
        keeper.run(signals).await
    }
}

/// Returns the version on disk if it can replace this process.
async fn check(
    command_line: &CommandLine,
    role: &impl Role,
    draining: &mut Vec<Channel>,
) -> anyhow::Result<String> {
    draining.retain(|process| !process.is_closed());
    if draining.len() >= DRAINING_PROCESSES_MAX {
        let first_exit = select_all(draining.iter().map(|process| Box::pin(process.closed())));
        let has_exited = timeout(2 * DRAIN_TIMEOUT, first_exit).await.is_ok();
        anyhow::ensure!(has_exited, "{} earlier processes have not exited", draining.len());
    }

    let path = command_line.executable.display();
    let report = preflight::check(command_line, role.data_dir()).await;
    let report = report.map_err(|refusal| anyhow::anyhow!("{path}: {refusal}"))?;

    role.check_reloadable().await?;
    Ok(report.version)
}

/// Finishes the open connections. That is cut short by `interruption`, and by the end of the service.
async fn drain(
    data_plane: &DataPlane,
    successor: Successor,
    interruption: impl Future<Output = ()>,
) {
    tokio::select! {
        drained = timeout(DRAIN_TIMEOUT, data_plane.drain()) => {
            if drained.is_err() {
                tracing::info!("closing the connections that are still open {DRAIN_TIMEOUT:?} after the reload");
            }
        }
        () = successor.channel.closed() => {}
        () = interruption => {}
    }
    data_plane.tasks.shutdown().await;
    tracing::info!("the old process has stopped serving");
}
