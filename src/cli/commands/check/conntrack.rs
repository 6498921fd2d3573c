//! Checks that the connection tracking table has room, and says what a node does to its limit.

use super::report::Outcome::{Met, Unmet};
use super::report::{CheckResult, recommendation};
use crate::net::conntrack_table::{Usage, least_limit};
use crate::net::options::ConntrackOptions;
use crate::stdx::os::sysctl::Sysctls;

/// The name of the check of a table that could be read.
pub(super) const TABLE: &str = "conntrack";

/// Returns `None` if the kernel tracks no connections yet, or has no limit.
pub(super) fn check(sysctls: Sysctls<'_>, options: ConntrackOptions) -> Option<CheckResult> {
    let usage = match Usage::read(sysctls) {
        Ok(usage) => usage?,
        Err(error) => {
            let problem = format!("{:#}", anyhow::Error::new(error));
            return Some(recommendation("sysctls", Unmet(problem)));
        }
    };

    let state = format!("{} of {} entries are in use", usage.entries, usage.limit);
    let outcome = if !usage.is_nearly_full() {
        Met(format!("{state}; {}", describe_limit(sysctls, options)))
    } else if sysctls.owns_machine() {
        Unmet(format!("{state}: raise the sysctl net.netfilter.nf_conntrack_max"))
    } else {
        Unmet(format!(
            "{state}: raise the sysctl net.netfilter.nf_conntrack_max outside this container"
        ))
    };
    Some(recommendation(TABLE, outcome))
}

fn describe_limit(sysctls: Sysctls<'_>, options: ConntrackOptions) -> String {
    match least_limit(options) {
        None => "conntrack-max-per-core is 0, so the node leaves the limit alone".to_owned(),
        Some(_) if !sysctls.owns_machine() => {
            "a node in a container leaves the limit alone".to_owned()
        }
        Some(limit) => {
            format!("a node raises a lower limit to {limit}, which lasts until a reboot")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::os::sysctl::FakeSysctls;

    #[test]
    fn a_table_is_nearly_full_above_three_quarters() {
        let problem = |entries| {
            let host = FakeSysctls::of_machine(&[
                ("net.netfilter.nf_conntrack_count", entries),
                ("net.netfilter.nf_conntrack_max", 1000),
            ]);
            let result = check(host.sysctls(), ConntrackOptions::default()).unwrap();
            result.problem().map(str::to_owned)
        };

        assert_eq!(problem(750), None);
        assert!(problem(751).unwrap().starts_with("751 of 1000 entries are in use: raise"));

        let without_module = FakeSysctls::of_machine(&[]);
        assert!(check(without_module.sysctls(), ConntrackOptions::default()).is_none());
    }
}
