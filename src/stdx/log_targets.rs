//! Keeps the targets of log lines stable when modules move.
//!
//! `tracing` names a line's target after its module path, and operators have those names in their filters and
//! queries. So the log shows the names of release 0.3.0.

use std::borrow::Cow;

const CRATE: &str = "clusterd::";

/// A module that has moved. Both paths are relative to the crate.
struct Move {
    from: &'static str,
    to: &'static str,
}

/// The moves from the names that the log shows to today's module paths. The first that matches
/// applies, so a renamed module precedes its moved parent.
const SINCE_0_3: &[Move] = &[
    Move { from: "membership::store_fitness", to: "cluster::membership::store_health" },
    Move { from: "model::fitness", to: "model::health_checks" },
    Move { from: "net::fitness", to: "net::health_checks" },
    Move { from: "volume_copies::claims", to: "recovery::volumes::pvcs" },
    Move { from: "ca_rotation", to: "cluster::ca_rotation" },
    Move { from: "cluster_settings", to: "config::cluster_settings" },
    Move { from: "commands", to: "cli::commands" },
    Move { from: "ctl", to: "cli::ctl" },
    Move { from: "dashboard", to: "observability::dashboard" },
    Move { from: "diagnosis", to: "observability::diagnosis" },
    Move { from: "host_risks", to: "roles::host_risks" },
    Move { from: "logging", to: "observability::logging" },
    Move { from: "membership", to: "cluster::membership" },
    Move { from: "monitoring", to: "observability::monitoring" },
    Move { from: "networking_warnings", to: "roles::networking_warnings" },
    Move { from: "ownership", to: "ingress::ownership" },
    Move { from: "process", to: "cli::process" },
    Move { from: "reload", to: "cli::reload" },
    Move { from: "snapshots", to: "recovery::snapshots" },
    Move { from: "upgrades", to: "cluster::upgrades" },
    Move { from: "volume_copies", to: "recovery::volumes" },
];

/// Replaces the module `from` at the start of a target or a filter's directive with the module `to`.
fn replace_module(text: &str, from: &str, to: &str) -> Option<String> {
    let rest = text.strip_prefix(CRATE)?.strip_prefix(from)?;
    let is_whole_name = !rest.starts_with(|next: char| next.is_alphanumeric() || next == '_');
    is_whole_name.then(|| format!("{CRATE}{to}{rest}"))
}

/// Returns the target that the log shows for a module path.
pub(crate) fn shown(module_path: &str) -> Cow<'_, str> {
    let released =
        SINCE_0_3.iter().find_map(|moved| replace_module(module_path, moved.to, moved.from));
    released.map_or(Cow::Borrowed(module_path), Cow::Owned)
}

/// Rewrites the targets in a filter, such as `warn,clusterd::monitoring=debug`, to today's module paths.
pub(crate) fn with_module_paths(filter: &str) -> String {
    let directives = filter.split(',').map(|directive| {
        let directive = directive.trim();
        let current =
            SINCE_0_3.iter().find_map(|moved| replace_module(directive, moved.from, moved.to));
        current.unwrap_or_else(|| directive.to_owned())
    });
    directives.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn a_filter_names_todays_modules() {
        for (filter, expected) in [
            ("warn,clusterd=info,clusterd::net=debug", "warn,clusterd=info,clusterd::net=debug"),
            (
                "clusterd::monitoring::rules=trace",
                "clusterd::observability::monitoring::rules=trace",
            ),
            (
                "clusterd::snapshots[snapshot]=debug",
                "clusterd::recovery::snapshots[snapshot]=debug",
            ),
            ("clusterd::upgrades", "clusterd::cluster::upgrades"),
            ("clusterd::upgradesx", "clusterd::upgradesx"),
            ("clusterd::recovery=debug", "clusterd::recovery=debug"),
        ] {
            assert_eq!(with_module_paths(filter), expected);
        }
    }

    #[test]
    fn the_log_shows_the_released_name() {
        assert_eq!(shown("clusterd::recovery::volumes::calls"), "clusterd::volume_copies::calls");
        assert_eq!(shown("clusterd::recovery::volumes::pvcs"), "clusterd::volume_copies::claims");
        assert_eq!(shown("clusterd::client::http"), "clusterd::client::http");
    }

    #[test]
    fn every_move_leads_to_a_module() {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");

        for moved in SINCE_0_3 {
            let module = with_module_paths(&format!("{CRATE}{}", moved.from));
            let path = source.join(module[CRATE.len()..].replace("::", "/"));
            assert!(path.is_dir() || path.with_extension("rs").is_file(), "{module}");
        }
    }
}
