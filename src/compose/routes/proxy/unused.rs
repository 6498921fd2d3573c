//! Names the settings of a proxy that the conversion has not used.
//!
//! [`Settings`] notes each key that is read, so a setting that no code knows is named too. The table here
//! only adds advice. No warning has a value, because values may be private.

use std::collections::{BTreeMap, BTreeSet};

use super::settings::Settings;

const TRUSTED_PROXIES: &str = "set ingress-trusted-proxies on the hosts instead";
const OWN_CERTIFICATE: &str =
    "to keep a certificate of your own, store it as the Secret tls.HOST of the stack's namespace";
/// What replaces the settings whose names have these parts.
const ADVICE: [(&str, &str); 15] = [
    ("forwardedheaders", TRUSTED_PROXIES),
    ("trust_downstream_proxy", TRUSTED_PROXIES),
    ("proxyprotocol", "set ingress-proxy-protocol-from on the hosts instead"),
    ("proxy_protocol", "set ingress-proxy-protocol-from on the hosts instead"),
    ("dnschallenge", "for DNS-01, set acme-dns-file on the masters"),
    ("acmesh_dns", "for DNS-01, set acme-dns-file on the masters"),
    ("acme.email", "set acme-email on the masters instead"),
    ("_email", "set acme-email on the masters instead"),
    ("acme.caserver", "set acme-server on the masters instead"),
    ("tls.certificates", OWN_CERTIFICATE),
    ("tls.stores", OWN_CERTIFICATE),
    ("cert_name", OWN_CERTIFICATE),
    ("/certs", OWN_CERTIFICATE),
    ("accesslog", "set ingress-access-log on the hosts instead"),
    ("vhost.d", "`x-clusterd` has keys for redirects, passwords and allow lists"),
];

/// Returns the warnings about the unused keys of `sources`, one for each piece of advice. A key counts as
/// used if it is used in any source, because several services may repeat a label.
pub(super) fn describe(proxy: &str, sources: &[&Settings]) -> Vec<String> {
    let used = BTreeSet::from_iter(sources.iter().flat_map(|source| source.used_keys()));
    let unused = sources.iter().flat_map(|source| source.unused());

    let mut by_advice = BTreeMap::<Option<&str>, BTreeSet<&str>>::new();
    for (key, written) in unused.filter(|(key, _)| !used.contains(key)) {
        let advice = ADVICE.iter().find(|(part, _)| key.contains(part));
        by_advice.entry(advice.map(|(_, advice)| *advice)).or_default().insert(written);
    }

    let describe = |(advice, names): (Option<&str>, BTreeSet<&str>)| {
        let names = Vec::from_iter(names).join(", ");
        let advice = advice.map(|advice| format!("; {advice}")).unwrap_or_default();
        format!("the ingress does not apply these settings of {proxy}: {names}{advice}")
    };
    by_advice.into_iter().map(describe).collect()
}
