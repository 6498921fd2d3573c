//! `ctl restore`; see [`crate::cli::ctl::restore`].

use clap::{Args, Subcommand};

use crate::cli::ctl::restore::{self, Request};
use crate::cli::ctl::session::Session;
use crate::cli::ctl::volumes::operations::Operations;

#[derive(Args, Debug)]
pub(crate) struct Restore {
    #[command(subcommand)]
    subject: Subject,
}

#[derive(Debug, Subcommand)]
enum Subject {
    /// Restore a namespace's objects from a snapshot, and its volumes from their copies
    #[command(alias = "ns")]
    Namespace(Request),
}

impl Restore {
    pub(super) async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let Subject::Namespace(request) = &self.subject;
        let operations = Operations::new(&session.http);
        operations.run_command(Box::pin(restore::run(request, session, &operations))).await
    }
}
