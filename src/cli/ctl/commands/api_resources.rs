//! `ctl api-resources`: lists the resource types that the other commands accept.

use clap::Args;

use crate::cli::ctl::output::{self, ColumnWidths};
use crate::cli::ctl::resource::discovery::Kind;
use crate::cli::ctl::session::Session;
use crate::stdx::sort::StableSort;

/// Arguments of `ctl api-resources`.
#[derive(Args, Clone, Debug)]
pub struct ApiResources {
    /// List only namespaced resources, or only cluster-scoped ones with =false
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    namespaced: Option<bool>,
    /// List only resources in this API group ("" is the core group)
    #[arg(long, value_name = "GROUP")]
    api_group: Option<String>,
    /// List only resources that support all of these verbs
    #[arg(long, value_name = "VERB", value_delimiter = ',')]
    verbs: Vec<String>,
    /// Output format
    #[arg(long, short = 'o', value_name = "FORMAT", value_parser = ["wide", "name"])]
    output: Option<String>,
    /// Do not print the header row
    #[arg(long)]
    no_headers: bool,
}

impl ApiResources {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let mut kinds: Vec<&Kind> = Vec::new();
        for kind in session.kinds().await? {
            let selected = self.namespaced.is_none_or(|is| is == kind.namespaced)
                && self.api_group.as_ref().is_none_or(|group| *group == kind.gvr.group)
                && self.verbs.iter().all(|verb| kind.verbs.contains(verb));
            let duplicate = kinds.iter().any(|other| {
                other.gvr.group == kind.gvr.group && other.gvr.resource == kind.gvr.resource
            });
            // Discovery lists the preferred version of a group first.
            if selected && !duplicate {
                kinds.push(kind);
            }
        }
        kinds.sort_stable_by_key(|kind| (&kind.gvr.group, &kind.gvr.resource));

        if self.output.as_deref() == Some("name") {
            let names = kinds.iter().map(|kind| kind.gvr.group_resource() + "\n");
            output::print(&names.collect::<String>())?;
            return Ok(0);
        }

        let wide = self.output.is_some();
        let mut rows = Vec::new();
        if !self.no_headers {
            let names = ["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND"];
            let extra: &[&str] = if wide { &["VERBS", "CATEGORIES"] } else { &[] };
            rows.push(names.iter().chain(extra).map(|&name| name.to_owned()).collect());
        }
        for kind in kinds {
            let mut row = vec![
                kind.gvr.resource.clone(),
                kind.short_names.join(","),
                kind.gvr.group_version().to_string(),
                kind.namespaced.to_string(),
                kind.kind.clone(),
            ];
            if wide {
                row.extend([kind.verbs.join(","), kind.categories.join(",")]);
            }
            rows.push(row);
        }

        output::print(&ColumnWidths::default().lines(&rows))?;
        Ok(0)
    }
}
