//! What an Ingress asks of ACME, and the order state that the leader keeps in its annotations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;
use k8s_openapi::api::networking::v1::{Ingress, IngressTLS};
use serde::{Deserialize, Serialize};

use crate::ingress::table::budget::ENTRY_BYTES;
use crate::ingress::table::{
    Action, HostMatch, Listener, PathMatch, Route, Source, creation_millis,
};
pub(super) use crate::object::well_known::annotation::TLS_ACME as OPT_IN;
use crate::object::well_known::annotation::{ACME_ORDER_PREFIX, CERT_MANAGER_ISSUERS};
use crate::reconcile::Object;
use crate::stdx::budget::{Charge, Exceeded};
use crate::stdx::crypto::sha256_hex;

/// Maximum length of the name part of an annotation key.
const KEY_NAME_BYTES_MAX: usize = 63;
/// Each warning becomes an event.
const WARNINGS_MAX: usize = 20;

/// The state of the attempts to get the certificate of one Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct OrderState {
    pub(super) secret: String,
    /// A digest of the server and the hosts. A change of either resets the backoff.
    pub(super) request: String,
    /// The number of orders that were placed or refused.
    pub(super) attempts: u32,
    /// The number of consecutive attempts that failed before an order was placed.
    pub(super) transient_failures: u32,
    /// The earliest time of the next attempt, in RFC 3339.
    pub(super) retry_at: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) error: String,
    /// The key authorization for each host: the challenge's token, a dot and the account's thumbprint.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) challenges: BTreeMap<String, String>,
}

/// Returns the key of the annotation that holds a Secret's [`OrderState`].
pub(super) fn state_key(secret: &str) -> String {
    match secret.len() <= KEY_NAME_BYTES_MAX {
        true => format!("{ACME_ORDER_PREFIX}{secret}"),
        false => format!("{ACME_ORDER_PREFIX}{}", &sha256_hex(secret)[..32]),
    }
}

pub(super) fn order_states(object: &impl Object) -> impl Iterator<Item = OrderState> {
    let annotations = k8s_openapi::Metadata::metadata(object).annotations.iter().flatten();
    let ours = annotations.filter(|(key, _)| key.starts_with(ACME_ORDER_PREFIX));
    ours.filter_map(|(_, value)| serde_json::from_str(value).ok())
}

fn names_issuer(object: &impl Object) -> bool {
    CERT_MANAGER_ISSUERS.iter().any(|key| object.annotation(key).is_some())
}

/// Whether an object asks for certificates, and not from cert-manager.
pub(super) fn opts_in(object: &impl Object) -> bool {
    object.annotation(OPT_IN).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
        && !names_issuer(object)
}

pub(crate) fn uses_cert_manager(ingress: &Ingress) -> bool {
    names_issuer(ingress)
}

pub(crate) fn is_requested(ingress: &Ingress) -> bool {
    opts_in(ingress)
}

fn requested_entries(ingress: &Ingress) -> &[IngressTLS] {
    let spec = ingress.spec.as_ref().filter(|_| is_requested(ingress));
    spec.and_then(|spec| spec.tls.as_deref()).unwrap_or_default()
}

pub(super) fn is_wildcard(host: &str) -> bool {
    host.starts_with('*')
}

/// Returns, for each Secret's name, the hosts for which an Ingress needs a certificate.
pub(super) fn requested_hosts(ingress: &Ingress) -> BTreeMap<&str, BTreeSet<&str>> {
    let mut requests: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for tls in requested_entries(ingress) {
        let Some(secret) = tls.secret_name.as_deref().filter(|it| !it.is_empty()) else { continue };
        for host in tls.hosts.iter().flatten() {
            requests.entry(secret).or_default().insert(host);
        }
    }
    requests
}

/// Returns why hosts of an Ingress that asks for certificates get none.
pub(crate) fn warnings(ingress: &Ingress) -> Vec<String> {
    let entries = requested_entries(ingress);
    if entries.is_empty() && is_requested(ingress) {
        return vec![format!("{OPT_IN} needs an entry in spec.tls, with hosts and a secretName")];
    }

    let mut warnings = Vec::new();
    for (index, tls) in entries.iter().enumerate() {
        let hosts = tls.hosts.as_deref().unwrap_or_default();
        if hosts.is_empty() || tls.secret_name.as_deref().is_none_or(str::is_empty) {
            warnings.push(format!("spec.tls[{index}]: {OPT_IN} needs hosts and a secretName"));
        }
    }

    warnings.truncate(WARNINGS_MAX);
    warnings
}

/// Returns the URL path of the challenge that a key authorization answers.
pub(super) fn challenge_path(key_authorization: &str) -> String {
    let token = key_authorization.split('.').next().unwrap_or_default();
    format!("/.well-known/acme-challenge/{token}")
}

/// Returns the routes that answer an Ingress's pending challenges. They match only their own tokens, so
/// the challenges of other ACME clients still reach their backends.
pub(crate) fn challenge_routes(
    ingress: &Ingress,
    charge: &mut Charge,
) -> Result<Vec<Arc<Route>>, Exceeded> {
    let requested = requested_hosts(ingress);
    let mut routes = Vec::new();
    for state in order_states(ingress) {
        let Some(hosts) = requested.get(state.secret.as_str()) else { continue };
        for (host, response) in state.challenges {
            if hosts.contains(host.as_str()) && !is_wildcard(&host) {
                charge.add(2 * (ENTRY_BYTES + response.len()))?;
                routes.push(Arc::new(Route::new(
                    Source::new("Ingress", ingress.namespace(), ingress.name()),
                    creation_millis(&ingress.metadata),
                    0,
                    vec![Listener::HTTP],
                    HostMatch::ingress(&host),
                    PathMatch::exact(&challenge_path(&response)),
                    Action::Respond { status: StatusCode::OK, body: Bytes::from(response) },
                )));
            }
        }
    }
    Ok(routes)
}
