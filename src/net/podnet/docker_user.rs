//! Adds labelled ACCEPT rules for routed pod traffic to iptables' `filter` table.
//!
//! Docker and ufw set the FORWARD policy to DROP, which an accept in another table cannot override. The
//! rules follow FORWARD's jump to DOCKER-USER, so that the user's rules in that chain come first. Without
//! such a jump, they go to the start of FORWARD if its policy is DROP. They do not survive a firewall reload,
//! so they are checked whenever the ruleset changes.
//!
//! With CNI plug-ins they go to the end of FORWARD, because a plug-in's own policy rules must come first.
//! `net::cni` gives the connections of its pods the mark that the rule for Services accepts.
//!
//! The table is either in nftables (including iptables-nft), which is managed over netlink, or in legacy
//! x_tables, which has no netlink interface and is managed by running `iptables-legacy`.
//!
//! ip6tables has a table of its own, whose FORWARD policy Docker 27 and later also set to DROP.

use std::collections::BTreeMap;
use std::process::Command;

use super::links::POD_LINK_PREFIX;
use crate::net::conntrack::{SERVICE_MARK, UNPUBLISHED_MARK};
use crate::net::host_files::read_or_empty;
use crate::net::netlink::Socket;
use crate::net::nft::ruleset::{Expression, TableId, nested_verdict};
use crate::net::nft::{CNI_TABLE, Expr, Transaction, Verdict};
use crate::net::proxy::layout::TUNNEL_LINK_PREFIX;
use crate::stdx::net::ip::Family;

/// The table that contains DOCKER-USER.
pub const TABLE: &str = "filter";
pub(in crate::net) const DOCKER_USER: &str = "DOCKER-USER";
pub(in crate::net) const FORWARD: &str = "FORWARD";
/// The chains that may contain our rules. Releases up to 0.4.0 put them into DOCKER-USER.
const CHAINS: [&str; 2] = [FORWARD, DOCKER_USER];
/// The comment that identifies our rules.
const LABEL: &str = "clusterd";

/// A rule's match, as iptables arguments and as nftables expressions.
type Rule = (&'static [&'static str], fn(&mut Expr<'_>));

/// The rules that accept traffic from pods, traffic to pods, Service traffic forwarded to another host,
/// and neighbour discovery. They leave out the connections from outside to addresses that are not published.
///
/// Their number differs from that in 0.4.0, which is how each release knows to replace those of the other.
static RULES: [Rule; 5] = [
    (&["-i", "cld+"], |rule| {
        rule.comes_from_link(POD_LINK_PREFIX);
    }),
    (&["-i", "clusterd-+", "-o", "cld+"], |rule| {
        rule.comes_from_link(TUNNEL_LINK_PREFIX).goes_to_link(POD_LINK_PREFIX);
    }),
    (&["-o", "cld+", "-m", "connmark", "--mark", "0x0/0x800000"], |rule| {
        rule.goes_to_link(POD_LINK_PREFIX).has_connection_mark(0, UNPUBLISHED_MARK);
    }),
    (&["-m", "connmark", "--mark", "0x200000/0xa00000"], |rule| {
        rule.has_connection_mark(SERVICE_MARK, SERVICE_MARK | UNPUBLISHED_MARK);
    }),
    (&["-p", "58", "-m", "conntrack", "--ctstate", "UNTRACKED"], |rule| {
        rule.has_protocol(libc::IPPROTO_ICMPV6 as u8).is_untracked();
    }),
];

/// Neighbour discovery passes FORWARD only on a plug-in's bridge. It has no connection that could be marked.
fn needed_rules(family: Family) -> &'static [Rule] {
    if family == Family::V6 && has_cni(family) { &RULES[..] } else { &RULES[..4] }
}

/// The firewall backend that contains DOCKER-USER.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Backend {
    /// nftables, including iptables-nft.
    Nftables,
    /// Legacy x_tables.
    Legacy,
}

/// Our rules in the `filter` table of one family. The methods block.
#[derive(Clone, Copy)]
pub struct ForwardRules {
    family: Family,
}

impl ForwardRules {
    /// Returns the rules of `family`.
    pub fn of(family: Family) -> Self {
        Self { family }
    }

    /// Adds the missing rules. Returns whether anything changed.
    pub fn ensure(self) -> anyhow::Result<bool> {
        let changed = self.ensure_nft()?;
        Ok(ensure_legacy(self.family)? || changed)
    }

    /// Like [`Self::ensure`], in nftables only.
    pub(crate) fn ensure_nft(self) -> anyhow::Result<bool> {
        let mut socket = Socket::open()?;
        let place = ForwardChain::read_nft(&mut socket, self.family)?.place();
        set_nft_rules(&mut socket, self.family, place)
    }

    /// Adds missing rules if legacy x_tables is in use. x_tables has no change notifications, so this runs
    /// before each pod's network is set up. Costs one file read on hosts without x_tables.
    pub(crate) fn ensure_before_pod(self) -> anyhow::Result<()> {
        ensure_legacy(self.family).map(drop)
    }
}

/// Returns the command that manages x_tables.
pub(crate) fn legacy_program(family: Family) -> &'static str {
    match family {
        Family::V4 => "iptables-legacy",
        Family::V6 => "ip6tables-legacy",
    }
}

/// Returns the output of `iptables-legacy -S`, or `None` if there is no legacy `filter` table.
pub(crate) fn list_legacy_rules(family: Family) -> anyhow::Result<Option<String>> {
    // Unlike running the command, reading these files does not load a kernel module.
    let tables = read_or_empty(match family {
        Family::V4 => "/proc/thread-self/net/ip_tables_names",
        Family::V6 => "/proc/thread-self/net/ip6_tables_names",
    });

    let exists = tables.lines().any(|table| table == TABLE);
    if exists { run_iptables_legacy(family, &["-S"]) } else { Ok(None) }
}

/// Removes clusterd's rules of both families.
pub fn remove() -> anyhow::Result<()> {
    for family in Family::ALL {
        set_nft_rules(&mut Socket::open()?, family, None)?;
        if let Some(listing) = list_legacy_rules(family)? {
            set_legacy_rules(family, &listing, None)?;
        }
    }
    Ok(())
}

/// Returns the number of our rules in each chain that has any.
pub fn count_by_chain() -> anyhow::Result<BTreeMap<&'static str, usize>> {
    let mut socket = Socket::open()?;
    let mut counts = BTreeMap::new();

    for family in Family::ALL {
        let listing = list_legacy_rules(family)?.unwrap_or_default();
        for chain in CHAINS {
            let in_nftables = nft_rule_handles(&mut socket, family, chain)?.len();
            *counts.entry(chain).or_insert(0) += in_nftables + legacy_rules(&listing, chain).len();
        }
    }

    counts.retain(|_, count| *count > 0);
    Ok(counts)
}

fn always_jumps_to_docker_user(rule: &[Expression]) -> bool {
    unconditional_verdict(rule).is_some_and(|(_, chain)| chain == DOCKER_USER)
}

/// Returns the code and the chain of a rule's verdict, if the rule applies to every packet.
fn unconditional_verdict(rule: &[Expression]) -> Option<(i32, String)> {
    const IMMEDIATE_DATA: u16 = 2;

    let mut parts = rule.iter().filter(|part| part.name != "counter");
    let first = parts.next().filter(|part| part.name == "immediate");
    first.and_then(|part| nested_verdict(&part.attribute(IMMEDIATE_DATA)?))
}

fn has_line(listing: &str, wanted: &str) -> bool {
    listing.lines().any(|line| line == wanted)
}

/// Asks the kernel, so that `clusterd check` gets the same answer as the node.
fn has_cni(family: Family) -> bool {
    let table = TableId::of(family, CNI_TABLE);
    Socket::open().and_then(|mut socket| table.exists(&mut socket)).unwrap_or(false)
}

/// Where in FORWARD our rules belong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Start,
    /// After the rule with this index, which is the jump to DOCKER-USER.
    After(usize),
    End,
}

impl Place {
    /// Returns whether our rules are complete and follow the user's. `own` has their indexes in FORWARD.
    fn is_taken_by(self, own: &[usize], family: Family) -> bool {
        let is_in_order = match self {
            Self::After(jump) => own.iter().all(|index| *index > jump),
            Self::Start | Self::End => true,
        };
        is_in_order && own.len() == needed_rules(family).len()
    }
}

/// What decides where our rules go.
struct ForwardChain {
    has_cni: bool,
    /// The index of the rule that sends every packet to DOCKER-USER.
    jump: Option<usize>,
    drops_by_default: bool,
}

impl ForwardChain {
    fn read_nft(socket: &mut Socket, family: Family) -> anyhow::Result<Self> {
        let chain = TableId::of(family, TABLE).chains(socket)?.remove(FORWARD).unwrap_or_default();
        Ok(Self {
            has_cni: has_cni(family),
            jump: chain.rules.iter().position(|rule| always_jumps_to_docker_user(rule)),
            drops_by_default: chain.drops_by_default,
        })
    }

    fn parse_legacy(family: Family, listing: &str) -> Self {
        Self {
            has_cni: has_cni(family),
            jump: legacy_chain(listing, FORWARD).iter().position(|rule| *rule == "-j DOCKER-USER"),
            drops_by_default: has_line(listing, "-P FORWARD DROP"),
        }
    }

    /// Returns `None` if the table needs no rules of ours.
    fn place(&self) -> Option<Place> {
        match self.jump {
            _ if self.has_cni => self.drops_by_default.then_some(Place::End),
            Some(index) => Some(Place::After(index)),
            None => self.drops_by_default.then_some(Place::Start),
        }
    }
}

/// Returns whether DOCKER-USER has rules of the user, besides the `RETURN` that Docker puts there. Blocks.
pub(crate) fn has_rules_of_user() -> anyhow::Result<bool> {
    let mut socket = Socket::open()?;
    for family in Family::ALL {
        let chain = TableId::of(family, TABLE).chains(&mut socket)?.remove(DOCKER_USER);
        let rules = chain.unwrap_or_default().rules;
        let in_nft = rules.iter().filter(|rule| !only_returns(rule)).count();
        if in_nft > nft_rule_handles(&mut socket, family, DOCKER_USER)?.len() {
            return Ok(true);
        }

        let listing = list_legacy_rules(family)?.unwrap_or_default();
        let in_legacy = legacy_chain(&listing, DOCKER_USER);
        if in_legacy.iter().any(|rule| *rule != "-j RETURN" && !is_own_legacy_rule(rule)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn only_returns(rule: &[Expression]) -> bool {
    unconditional_verdict(rule).is_some_and(|(code, _)| code == libc::NFT_RETURN)
}

/// Returns whether the nftables table needs our rules and does not have them yet.
pub(crate) fn lacks_nft_rules(socket: &mut Socket, family: Family) -> anyhow::Result<bool> {
    let is_needed = ForwardChain::read_nft(socket, family)?.place().is_some();
    Ok(is_needed && nft_rule_handles(socket, family, FORWARD)?.len() != needed_rules(family).len())
}

/// Returns whether the legacy table needs our rules and does not have them yet.
pub(crate) fn lacks_legacy_rules(family: Family, listing: &str) -> bool {
    ForwardChain::parse_legacy(family, listing).place().is_some()
        && legacy_rules(listing, FORWARD).len() != needed_rules(family).len()
}

fn nft_rule_handles(socket: &mut Socket, family: Family, chain: &str) -> anyhow::Result<Vec<u64>> {
    let rules = TableId::of(family, TABLE).rule_comments(socket, chain)?;
    let ours = rules.into_iter().filter(|(_, comment)| comment == LABEL);
    Ok(ours.map(|(handle, _)| handle).collect())
}

/// Returns the arguments of each rule in a legacy chain.
fn legacy_chain<'a>(listing: &'a str, chain: &str) -> Vec<&'a str> {
    let prefix = format!("-A {chain} ");
    listing.lines().filter_map(|line| line.strip_prefix(&prefix)).collect()
}

fn is_own_legacy_rule(rule: &str) -> bool {
    rule.ends_with(&format!("--comment {LABEL} -j ACCEPT"))
}

/// Returns the arguments of each of our rules in a legacy chain.
fn legacy_rules<'a>(listing: &'a str, chain: &str) -> Vec<&'a str> {
    legacy_chain(listing, chain).into_iter().filter(|rule| is_own_legacy_rule(rule)).collect()
}

fn ensure_legacy(family: Family) -> anyhow::Result<bool> {
    // Pods start concurrently, and each would otherwise add its own copy of the rules.
    static UPDATE: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _update = UPDATE.lock();

    let Some(listing) = list_legacy_rules(family)? else { return Ok(false) };
    set_legacy_rules(family, &listing, ForwardChain::parse_legacy(family, &listing).place())
}

/// Leaves one copy of our rules at `place`, and none elsewhere. Returns whether anything changed.
fn set_nft_rules(
    socket: &mut Socket,
    family: Family,
    place: Option<Place>,
) -> anyhow::Result<bool> {
    let table = TableId::of(family, TABLE);
    let mut transaction = Transaction::of(family, TABLE);
    for handle in nft_rule_handles(socket, family, DOCKER_USER)? {
        transaction.delete_rule(DOCKER_USER, handle);
    }

    let rules = table.rule_comments(socket, FORWARD)?;
    let own: Vec<usize> = (0..rules.len()).filter(|&index| rules[index].1 == LABEL).collect();
    if !place.is_some_and(|place| place.is_taken_by(&own, family)) {
        for index in own {
            transaction.delete_rule(FORWARD, rules[index].0);
        }

        for (_, matches) in needed_rules(family) {
            let fill = |rule: &mut Expr<'_>| {
                matches(rule);
                rule.count().verdict(Verdict::Accept);
            };
            match place {
                None => break,
                Some(Place::Start) => transaction.insert_rule(FORWARD, LABEL, fill),
                Some(Place::End) => transaction.append_rule(FORWARD, LABEL, fill),
                Some(Place::After(index)) => match rules.get(index) {
                    Some((jump, comment)) if comment != LABEL => {
                        transaction.insert_rule_after(FORWARD, *jump, LABEL, fill)
                    }
                    // The chain has changed meanwhile. Its notification causes another attempt.
                    _ => return Ok(false),
                },
            };
        }
    }

    let changed = !transaction.is_empty();
    transaction
        .commit(socket, &format!("update the rules for pod traffic in the table `{table}`"))?;
    Ok(log_change(family, changed, Backend::Nftables, place))
}

/// The equivalent of [`set_nft_rules`] for x_tables.
fn set_legacy_rules(family: Family, listing: &str, place: Option<Place>) -> anyhow::Result<bool> {
    let rules = legacy_chain(listing, FORWARD);
    let own: Vec<usize> =
        (0..rules.len()).filter(|&index| is_own_legacy_rule(rules[index])).collect();

    let mut commands = Vec::new();
    if !place.is_some_and(|place| place.is_taken_by(&own, family)) {
        commands.extend(own.iter().map(|&index| format!("-D {FORWARD} {}", rules[index])));

        for (matches, _) in needed_rules(family) {
            let action = match place {
                None => break,
                Some(Place::Start) => format!("-I {FORWARD}"),
                Some(Place::End) => format!("-A {FORWARD}"),
                // iptables counts from 1, and our former rules are gone by then.
                Some(Place::After(jump)) => {
                    let removed = own.iter().filter(|index| **index < jump).count();
                    format!("-I {FORWARD} {}", jump - removed + 2)
                }
            };
            let matches = matches.join(" ");
            commands.push(format!("{action} {matches} -m comment --comment {LABEL} -j ACCEPT"));
        }
    }

    // Last, so that pods keep their connections during an upgrade.
    for rule in legacy_rules(listing, DOCKER_USER) {
        commands.push(format!("-D {DOCKER_USER} {rule}"));
    }

    for command in &commands {
        let arguments: Vec<&str> = command.split(' ').collect();
        let done = run_iptables_legacy(family, &arguments)?.is_some();
        anyhow::ensure!(done, "`{} {command}` failed", legacy_program(family));
    }

    Ok(log_change(family, !commands.is_empty(), Backend::Legacy, place))
}

fn log_change(family: Family, changed: bool, backend: Backend, place: Option<Place>) -> bool {
    if changed && place.is_some() {
        tracing::info!(?backend, %family, "added rules for pod traffic to the {FORWARD} chain");
    }
    changed
}

/// Runs `iptables-legacy`. Returns its stdout, or `None` if it fails or is not installed.
fn run_iptables_legacy(family: Family, arguments: &[&str]) -> anyhow::Result<Option<String>> {
    match Command::new(legacy_program(family)).arg("-w").args(arguments).output() {
        Ok(output) if output.status.success() => {
            Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()))
        }
        Ok(_) => Ok(None),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}
