//! What tells a server or an agent to stop: its signals, and those that the keeper passes on.

use std::io;

use super::channel::{Channel, Message};
use crate::cli::process::ShutdownSignals;

pub(super) struct StopRequests {
    pub signals: ShutdownSignals,
    /// The channel to the keeper, if the service has one that is another process.
    pub keeper: Option<Channel>,
}

impl StopRequests {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { signals: ShutdownSignals::new()?, keeper: None })
    }

    /// Waits for the next request. The death of the keeper is one: its supervisor takes the service for dead.
    pub(super) async fn next(&mut self) {
        let Some(keeper) = &self.keeper else { return self.signals.next().await };
        let is_keeper_alive = tokio::select! {
            () = self.signals.next() => true,
            received = wait_for_stop(keeper) => received.is_ok(),
        };

        if !is_keeper_alive {
            tracing::info!("stopping, because the process that was first started has been killed");
            self.keeper = None;
        }
    }

    /// Tells the keeper the code to exit with, once this process has exited.
    pub(super) async fn report_exit(self, code: i32) {
        if let Some(keeper) = self.keeper {
            let _ = keeper.send(&Message::Exit { code }).await;
            std::mem::forget(keeper);
        }
    }
}

async fn wait_for_stop(keeper: &Channel) -> io::Result<()> {
    while !matches!(keeper.receive().await?.message, Message::Stop) {}
    Ok(())
}
