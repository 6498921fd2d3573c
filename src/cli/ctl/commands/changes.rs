//! `ctl changes`: who changed what, and when.

use clap::Args;
use jiff::Timestamp;

use crate::cli::ctl::changes::{self, Filter};
use crate::cli::ctl::output::{self, OutputFormat, notice};
use crate::cli::ctl::past_time::parse_time;
use crate::cli::ctl::session::Session;

const EXAMPLES: &str = "Examples:
  clusterd ctl changes --since 1h                # everything that you may read
  clusterd ctl changes deploy/web cm/web -n shop # two objects
  clusterd ctl changes secrets -n shop           # which keys changed";

/// Arguments of `ctl changes`.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Changes {
    /// Objects or whole kinds, also deleted objects [default: everything]
    #[arg(value_name = "KIND[/NAME]")]
    objects: Vec<String>,
    /// Show all namespaces even if --namespace is set; without that flag, this is the default
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Show changes from this time: a duration ago, such as 15m or 2d, or an RFC 3339 time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
    /// Show changes up to this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<Timestamp>,
    /// Number of most recent changes to show, at most 1000
    #[arg(long, value_name = "COUNT", default_value_t = 50)]
    limit: usize,
    /// Output format
    #[arg(long, short, value_name = "FORMAT", value_parser = ["json", "yaml"])]
    output: Option<String>,
}

impl Changes {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let mut objects = Vec::new();
        let mut has_namespace = self.objects.is_empty();
        for object in &self.objects {
            let (kind, name) = object.split_at(object.find('/').unwrap_or(object.len()));
            let kind = session.kind(kind).await?;
            has_namespace |= kind.namespaced;
            objects.push(format!("{}.{}{name}", kind.kind, kind.gvr.group));
        }

        let is_narrowed = has_namespace && session.namespace_is_explicit && !self.all_namespaces;
        let filter = Filter {
            namespace: if is_narrowed { session.namespace.as_str() } else { "" },
            objects: &objects,
            since: self.since,
            until: self.until,
            limit: self.limit,
        };
        let list = changes::fetch(session, &filter).await?;

        if let Some(format) = &self.output {
            let format = if format == "yaml" { OutputFormat::Yaml } else { OutputFormat::Json };
            output::print_data(&output::serialize(&serde_json::to_value(&list)?, format)?)?;
            return Ok(0);
        }

        let lines = list.items.iter().rev().flat_map(changes::lines);
        output::print(&String::from_iter(lines.map(|line| line + "\n")))?;

        if list.items.is_empty() {
            notice!("No changes found. The history has one week, of the objects that you may get.");
        } else if list.truncated {
            notice!("These are the newest {} changes; --limit and --until show more.", self.limit);
        }
        for warning in &list.warnings {
            notice!("Warning: {warning}");
        }
        Ok(0)
    }
}
