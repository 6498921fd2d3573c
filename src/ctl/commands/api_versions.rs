//! `ctl api-versions`: the groups and versions that the server serves.
//!
//! Why from the kinds: a version without any is of no use to who asks.

use std::collections::BTreeSet;

use clap::Args;

use crate::ctl::output;
use crate::ctl::session::Session;

/// List the versions that the server knows
#[derive(Args, Clone, Debug)]
pub struct ApiVersions {}

impl ApiVersions {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let kinds = session.kinds().await?.iter();
        let versions: BTreeSet<String> = kinds.map(|kind| kind.gvk().api_version()).collect();
        output::print(&versions.into_iter().map(|version| version + "\n").collect::<String>())?;
        Ok(0)
    }
}
