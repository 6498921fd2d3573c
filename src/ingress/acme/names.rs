//! The names that Let's Encrypt refuses by their form alone.
//!
//! It refuses an order as a whole, so one such name would stop the renewal of all others in its Secret.
//! Private servers do sign these names.

use std::net::IpAddr;

use instant_acme::LetsEncrypt;

const LABELS_MAX: usize = 10;
const LABEL_BYTES_MAX: usize = 63;
/// The domains that RFC 2606 reserves for documentation.
const EXAMPLE_DOMAINS: [&str; 3] = [".example.com", ".example.net", ".example.org"];
/// The usual private top-level domains. The server refuses the rest by the Public Suffix List, which keeps
/// changing.
const PRIVATE_TOP_LEVEL_DOMAINS: [&str; 11] = [
    "arpa",
    "corp",
    "example",
    "home",
    "internal",
    "invalid",
    "lan",
    "local",
    "localhost",
    "svc",
    "test",
];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("it is not a public domain name")]
    NotPublic,
    #[error("it has more than {LABELS_MAX} labels")]
    TooManyLabels,
    #[error("a label has more than {LABEL_BYTES_MAX} characters")]
    LongLabel,
    #[error("a label has hyphens as its third and fourth characters")]
    ReservedLabel,
}

fn is_lets_encrypt(server: &str) -> bool {
    [LetsEncrypt::Production.url(), LetsEncrypt::Staging.url()].contains(&server)
}

/// Whether `server` refuses to register an account with this contact address.
pub(super) fn refuses_email(server: &str, email: &str) -> bool {
    let domain = email.rsplit('@').next().unwrap_or(email).to_ascii_lowercase();
    let is_example = EXAMPLE_DOMAINS.iter().any(|example| format!(".{domain}").ends_with(example));
    is_lets_encrypt(server) && (is_example || check(server, &domain).is_err())
}

pub(super) fn check(server: &str, host: &str) -> Result<(), Refusal> {
    if !is_lets_encrypt(server) {
        return Ok(());
    }

    let labels: Vec<&str> = host.trim_start_matches("*.").split('.').collect();
    let is_private = labels.last().is_some_and(|last| PRIVATE_TOP_LEVEL_DOMAINS.contains(last));
    let is_reserved = |label: &&str| label.get(2..4) == Some("--") && !label.starts_with("xn");

    if labels.len() < 2 || is_private || host.parse::<IpAddr>().is_ok() {
        Err(Refusal::NotPublic)
    } else if labels.len() > LABELS_MAX {
        Err(Refusal::TooManyLabels)
    } else if labels.iter().any(|label| label.len() > LABEL_BYTES_MAX) {
        Err(Refusal::LongLabel)
    } else if labels.iter().any(is_reserved) {
        Err(Refusal::ReservedLabel)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lets_encrypt_refuses_names() {
        let long = format!("{}.org", "a".repeat(64));

        for (host, expected) in [
            ("xn--bcher-kva.org", None),
            ("*.a.b.c.d.e.f.g.h.i.org", None),
            ("nas", Some(Refusal::NotPublic)),
            ("*.org", Some(Refusal::NotPublic)),
            ("nas.local", Some(Refusal::NotPublic)),
            ("192.0.2.1", Some(Refusal::NotPublic)),
            ("a.b.c.d.e.f.g.h.i.j.org", Some(Refusal::TooManyLabels)),
            (long.as_str(), Some(Refusal::LongLabel)),
            ("pr--12.a.org", Some(Refusal::ReservedLabel)),
        ] {
            assert_eq!(check(LetsEncrypt::Staging.url(), host).err(), expected, "{host}");
            assert_eq!(check("https://ca.test/dir", host), Ok(()));
        }
    }
}
