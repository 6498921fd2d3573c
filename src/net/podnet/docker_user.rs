//! Adds labelled ACCEPT rules for pod traffic to Docker's DOCKER-USER chain.
//!
//! Docker sets the FORWARD policy to DROP, which an accept in another table cannot override. The rules
//! survive a Docker restart but not a firewall reload, so they are checked whenever the ruleset changes.
//!
//! The chain is either in nftables (including iptables-nft), which is managed over netlink, or in legacy
//! x_tables, which has no netlink interface and is managed by running `iptables-legacy`.

use std::process::Command;

use crate::net::netlink::Socket;
use crate::net::nft::{Expr, Transaction, Verdict, chains, rules};

use super::links::POD_LINK_PREFIX;
use crate::net::proxy::layout::SERVICE_MARK;

/// The table that contains DOCKER-USER.
pub const TABLE: &str = "filter";
const CHAIN: &str = "DOCKER-USER";
/// The comment that identifies our rules.
const LABEL: &str = "clusterd";
/// The command that manages x_tables.
const IPTABLES_LEGACY: &str = "iptables-legacy";
/// Lists the x_tables tables of this network namespace. Reading it does not load a kernel module.
const LEGACY_TABLES: &str = "/proc/thread-self/net/ip_tables_names";

/// A rule's match, as iptables arguments and as nftables expressions.
type Rule = (&'static [&'static str], fn(&mut Expr<'_>));

/// The rules that accept traffic from pods, traffic to pods, and Service traffic forwarded to another
/// host.
const RULES: [Rule; 3] = [
    (&["-i", "cld+"], |rule| {
        rule.from_link(POD_LINK_PREFIX);
    }),
    (&["-o", "cld+"], |rule| {
        rule.to_link(POD_LINK_PREFIX);
    }),
    (&["-m", "connmark", "--mark", "0x200000/0x200000"], |rule| {
        rule.connection_is_marked(SERVICE_MARK);
    }),
];

/// The firewall backend that contains DOCKER-USER.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// nftables, including iptables-nft.
    Nftables,
    /// Legacy x_tables.
    Legacy,
}

/// Returns whether the legacy `filter` table exists.
fn legacy_filter_table_exists() -> bool {
    let tables = std::fs::read_to_string(LEGACY_TABLES).unwrap_or_default();
    tables.lines().any(|table| table == TABLE)
}

/// Returns the backends that have a DOCKER-USER chain.
pub fn backends() -> anyhow::Result<Vec<Backend>> {
    let mut found = Vec::new();
    let mut socket = Socket::open()?;
    if chains(&mut socket, TABLE)?.iter().any(|chain| chain == CHAIN) {
        found.push(Backend::Nftables);
    }
    if legacy_filter_table_exists() && run_iptables_legacy(&["-n", "-L", CHAIN])?.is_some() {
        found.push(Backend::Legacy);
    }
    Ok(found)
}

/// Adds clusterd's missing rules to DOCKER-USER. Returns whether any were added.
pub fn ensure() -> anyhow::Result<bool> {
    let mut changed = false;
    for backend in backends()? {
        let added = match backend {
            Backend::Nftables => ensure_nft()?,
            Backend::Legacy => ensure_legacy_iptables_rules()?,
        };
        if added {
            tracing::info!(?backend, "added rules for pod traffic to Docker's {CHAIN} chain");
        }
        changed |= added;
    }
    Ok(changed)
}

/// Adds missing rules if legacy x_tables is in use. x_tables has no change notifications, so this runs
/// before each pod's network is set up. Costs one file read on hosts without x_tables.
pub fn ensure_before_pod() -> anyhow::Result<()> {
    if legacy_filter_table_exists() {
        ensure()?;
    }
    Ok(())
}

/// Removes clusterd's rules from DOCKER-USER.
pub fn remove() -> anyhow::Result<()> {
    for backend in backends()? {
        match backend {
            Backend::Nftables => remove_nftables_rules()?,
            Backend::Legacy => {
                for (match_args, _) in RULES {
                    while run_iptables_legacy(&legacy_iptables_args("-D", match_args))?.is_some() {}
                }
            }
        }
    }
    Ok(())
}

/// Returns the number of our rules in DOCKER-USER.
pub fn count() -> anyhow::Result<usize> {
    let mut count = 0;
    for backend in backends()? {
        count += match backend {
            Backend::Nftables => nft_rule_handles()?.1.len(),
            Backend::Legacy => {
                let mut found = 0;
                for (match_args, _) in RULES {
                    found += usize::from(
                        run_iptables_legacy(&legacy_iptables_args("-C", match_args))?.is_some(),
                    );
                }
                found
            }
        };
    }
    Ok(count)
}

fn nft_rule_handles() -> anyhow::Result<(Socket, Vec<u64>)> {
    let mut socket = Socket::open()?;
    let all = rules(&mut socket, TABLE, CHAIN)?;
    let handles = all.into_iter().filter(|(_, comment)| comment == LABEL);
    Ok((socket, handles.map(|(handle, _)| handle).collect()))
}

/// Adds missing rules in nftables, if DOCKER-USER exists there. Returns whether any were added.
pub fn ensure_nft() -> anyhow::Result<bool> {
    let mut socket = Socket::open()?;
    if !chains(&mut socket, TABLE)?.iter().any(|chain| chain == CHAIN) {
        return Ok(false);
    }
    let (mut socket, handles) = nft_rule_handles()?;
    if handles.len() == RULES.len() {
        return Ok(false);
    }
    let mut transaction = Transaction::on(TABLE);
    for handle in handles {
        transaction.delete_rule(CHAIN, handle);
    }
    for (_, matches) in RULES {
        transaction.insert_rule(CHAIN, LABEL, |rule| {
            matches(rule);
            rule.count().verdict(Verdict::Accept);
        });
    }
    transaction.commit(&mut socket, "add rules to DOCKER-USER")?;
    Ok(true)
}

fn remove_nftables_rules() -> anyhow::Result<()> {
    let (mut socket, handles) = nft_rule_handles()?;
    let mut transaction = Transaction::on(TABLE);
    for handle in handles {
        transaction.delete_rule(CHAIN, handle);
    }
    Ok(transaction.commit(&mut socket, "remove our rules from DOCKER-USER")?)
}

fn ensure_legacy_iptables_rules() -> anyhow::Result<bool> {
    let mut changed = false;
    for (match_args, _) in RULES {
        if run_iptables_legacy(&legacy_iptables_args("-C", match_args))?.is_none() {
            let added = run_iptables_legacy(&legacy_iptables_args("-I", match_args))?.is_some();
            anyhow::ensure!(added, "{IPTABLES_LEGACY} failed to add a rule to {CHAIN}");
            changed = true;
        }
    }
    Ok(changed)
}

fn legacy_iptables_args(verb: &'static str, match_args: &[&'static str]) -> Vec<&'static str> {
    let label = ["-m", "comment", "--comment", LABEL, "-j", "ACCEPT"];
    [&[verb, CHAIN], match_args, &label].concat()
}

/// Runs `iptables-legacy`. Returns its stdout, or `None` if it fails or is not installed.
fn run_iptables_legacy(arguments: &[&str]) -> anyhow::Result<Option<String>> {
    match Command::new(IPTABLES_LEGACY).arg("-w").args(arguments).output() {
        Ok(output) if output.status.success() => {
            Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()))
        }
        Ok(_) => Ok(None),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}
