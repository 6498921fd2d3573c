//! DNS-01: proves control of a host with a TXT record, in a zone that the operator has named.
//!
//! [`config`] reads the zones, [`provider`] changes their records, and [`lookup`] asks their authoritative
//! servers. [`challenges`] takes an order through those steps. [`ledger`] stores each record before it is
//! added, so that any later leader can remove it.

mod challenges;
mod cloudflare;
mod config;
mod http_api;
mod ledger;
mod lookup;
mod provider;
mod rfc2136;
#[cfg(test)]
mod tests;
mod webhook;

pub(super) use self::challenges::{DnsChallenge, DnsChallenges};
pub(super) use self::config::{ConfigError, DnsSettings};
pub(super) use self::ledger::Ledger;

use serde::{Deserialize, Serialize};

/// The lowest TTL that Cloudflare accepts.
const RECORD_TTL_SECONDS: u32 = 60;

/// One value in the TXT set of a name. An apex and its wildcard have two values in the same set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TxtRecord {
    /// In lower case, without a trailing dot.
    name: String,
    value: String,
}
