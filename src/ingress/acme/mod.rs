//! Automatic certificates from an ACME server (RFC 8555), with HTTP-01 and DNS-01 challenges.
//!
//! # Guarantees
//!
//! - The leader pursues one order at a time for each TLS Secret ([`controller`]). It replaces only Secrets
//!   that it manages, and only with an issued certificate.
//! - A namespace gets no certificate for another's host ([`ownership`]), though a wildcard may cover
//!   the host of a namespace that has not been given the zone.
//! - The time of the next attempt is stored on the Ingress or Gateway once an order is placed
//!   ([`annotations`]), so a restart or a new leader does not reset the backoff.
//! - A TXT record is noted before it is added, so any later leader can remove it ([`dns`]).
//!
//! # Assumptions
//!
//! - For HTTP-01, the host's port 80 leads to serving nodes. They make routes from the challenges in the
//!   Ingress's annotation.
//! - An order may be lost: it and its private key are only in memory. The next leader places a new one.
//!
//! # States of a Secret
//!
//! | state | ends when | next |
//! |---|---|---|
//! | current | [`renewal`] is due, a host is added, the server changes or the Secret is gone | waiting |
//! | waiting | the backoff and the limits allow an [`order`], and HTTP-01 has a ready node | publishing |
//! | publishing | nodes and name servers have the challenges, or the wait for them times out | validating |
//! | validating | the server has accepted all hosts | signing |
//! | signing | the server returns the chain | issued |
//! | issued | the Secret is written | current |
//!
//! A refusal or an overdue order leads back to waiting, for a time that depends on the [`failure`]. Other
//! hosts, or another server, abandon the order and reset the backoff. The steps are logged in the span
//! `order`, within the `reconcile` span that names the Secret.

mod account;
mod annotations;
mod certificate;
mod controller;
mod dns;
mod failure;
mod gateways;
mod names;
mod options;
mod order;
mod ownership;
mod renewal;
mod request;
mod requesters;
mod settings;
#[cfg(test)]
mod tests;
mod transport;

pub(crate) use self::annotations::warnings;
pub(super) use self::annotations::{challenge_routes, is_requested, uses_cert_manager};
pub(super) use self::certificate::{Certificate, is_managed};
pub(super) use self::controller::AcmeController;
pub(crate) use self::options::{AcmeConfig, AcmeOptions, parse_email, parse_server};
pub(crate) use self::settings::AcmeSettings;
