//! `clusterd ctl`: the built-in client; one file a verb, listed once below.
//!
//! Why a client of our own beside kubectl: a host that has clusterd has all that is needed to look
//! after its cluster. It holds little knowledge of kinds: names come from discovery, columns from the
//! server's Tables, merging from server-side apply. Only verbs that look inside an object (`describe`,
//! `rollout`, `set`, `expose` …) know what some kinds are made of.

mod commands;
mod errors;
mod output;
mod resource;
mod session;
mod streaming;
mod temp_dir;

use clap::Args;

use commands::{Verb, dispatch};
pub(crate) use session::Global;

/// The exit code of a failed command.
pub(crate) const EXIT_FAILURE: i32 = 1;

/// Options of every verb.
#[derive(Args, Debug)]
pub struct Ctl {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    verb: Verb,
}

impl Ctl {
    /// How often `-v` was given.
    pub(crate) fn verbosity(&self) -> u8 {
        self.global.verbose
    }
}

/// Runs one verb and returns the exit code.
pub(crate) async fn run(options: Ctl) -> anyhow::Result<i32> {
    match dispatch(options.verb, &options.global).await {
        Ok(code) => Ok(code),
        Err(error) => {
            if let Some(text) = errors::text(&error) {
                eprintln!("{text}");
            }
            Ok(EXIT_FAILURE)
        }
    }
}
