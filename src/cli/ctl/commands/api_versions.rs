//! `ctl api-versions`: lists the served API group versions, omitting those without resources.

use std::collections::BTreeSet;

use clap::Args;

use crate::cli::ctl::output;
use crate::cli::ctl::session::Session;

/// Arguments of `ctl api-versions`.
#[derive(Args, Clone, Debug)]
pub struct ApiVersions {}

impl ApiVersions {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let kinds = session.kinds().await?.iter();
        let versions: BTreeSet<String> = kinds.map(|kind| kind.gvk().api_version()).collect();
        output::print(&versions.into_iter().map(|version| version + "\n").collect::<String>())?;
        Ok(0)
    }
}
