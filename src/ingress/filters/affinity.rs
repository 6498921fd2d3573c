//! Sends a client to the same endpoint again, by a cookie or by a hash of the request.
//!
//! The choice depends only on the key and the ready endpoints, so all nodes agree without shared state.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use http::{HeaderMap, HeaderValue};
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use super::headers;

/// FNV-1a. Clients keep its results in cookies, so it must be the same in every release.
pub(super) fn stable_hash(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    mix(bytes.iter().fold(0xcbf2_9ce4_8422_2325, step))
}

/// The finalizer of SplitMix64: every input bit affects every output bit.
fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

fn endpoint_id(endpoint: SocketAddr) -> u64 {
    let address = match endpoint.ip() {
        IpAddr::V4(address) => stable_hash(&address.octets()),
        IpAddr::V6(address) => stable_hash(&address.octets()),
    };
    mix(address ^ u64::from(endpoint.port()))
}

/// Rendezvous hashing: a key moves only if its endpoint is removed, or to an endpoint that was added.
pub(super) fn endpoint_for_key(key: u64, ready: &[SocketAddr]) -> Option<usize> {
    (0..ready.len()).max_by_key(|index| mix(key ^ endpoint_id(ready[*index])))
}

/// The settings of the affinity cookie.
#[derive(Clone, Debug)]
pub(crate) struct CookieAffinity {
    pub(super) name: String,
    pub(super) path: String,
    /// Further attributes, each with its leading `; `.
    pub(super) attributes: String,
    pub(super) expires_seconds: Option<u32>,
    /// By default, the cookie is secure if the request is.
    pub(super) is_secure: Option<bool>,
    pub(super) is_http_only: bool,
    /// Whether sessions stay on their endpoint when endpoints are added.
    pub(super) is_persistent: bool,
    /// Whether a session moves to the endpoint that answered after its own failed.
    pub(super) changes_on_failure: bool,
}

/// The cookie of a Service in Traefik.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StickyCookie {
    pub(crate) name: String,
    pub(crate) path: String,
    pub(crate) domain: String,
    pub(crate) same_site: String,
    pub(crate) max_age: i64,
    pub(crate) secure: bool,
    pub(crate) http_only: bool,
}

impl StickyCookie {
    /// `None` if a cookie cannot have this name, path or domain.
    pub(super) fn affinity(&self, service: &str) -> Option<CookieAffinity> {
        let name = match self.name.as_str() {
            "" => format!("_{:05x}", stable_hash(service.as_bytes()) >> 44),
            name => headers::parse_name(name).ok().map(|_| name.to_owned())?,
        };
        let mut texts = self.path.bytes().chain(self.domain.bytes());
        if !texts.all(|byte| byte.is_ascii_graphic() && byte != b';') {
            return None;
        }

        let mut same_site = ["None", "Lax", "Strict"].into_iter();
        let same_site = same_site.find(|value| value.eq_ignore_ascii_case(&self.same_site));
        let attributes = [
            (!self.domain.is_empty()).then(|| format!("; Domain={}", self.domain)),
            (self.max_age != 0).then(|| format!("; Max-Age={}", self.max_age.max(0))),
            same_site.map(|value| format!("; SameSite={value}")),
        ];

        Some(CookieAffinity {
            name,
            path: if self.path.is_empty() { "/".to_owned() } else { self.path.clone() },
            attributes: attributes.into_iter().flatten().collect(),
            expires_seconds: None,
            is_secure: Some(self.secure),
            is_http_only: self.http_only,
            is_persistent: true,
            changes_on_failure: true,
        })
    }
}

/// The content of the cookie. The key is an endpoint's ID, or a random key for [`endpoint_for_key`].
#[derive(Clone, Copy, PartialEq)]
struct CookieValue {
    key: u64,
    is_canary: bool,
}

/// The affinity of one request.
pub(super) struct Session {
    affinity: Arc<CookieAffinity>,
    https: bool,
    received: Option<CookieValue>,
    current: CookieValue,
    preferred: OnceLock<SocketAddr>,
}

impl Session {
    pub(super) fn new(affinity: Arc<CookieAffinity>, headers: &HeaderMap, https: bool) -> Self {
        let received = headers::find_cookie(headers, &affinity.name).and_then(|cookie| {
            let (key, backend) = cookie.split_once('-')?;
            Some(CookieValue { key: u64::from_str_radix(key, 16).ok()?, is_canary: backend == "1" })
        });
        let key = received.map_or_else(rand::random, |cookie| cookie.key);
        let current = CookieValue { key, is_canary: false };
        Self { affinity, https, received, current, preferred: OnceLock::new() }
    }

    /// Whether the client's earlier requests went to a canary, or `None` for a new client.
    pub(super) fn was_on_canary(&self) -> Option<bool> {
        self.received.map(|cookie| cookie.is_canary)
    }

    pub(super) fn move_to_canary(&mut self) {
        self.current.is_canary = true;
    }

    pub(super) fn preferred_endpoint(&self, ready: &[SocketAddr]) -> Option<usize> {
        let key = self.current.key;
        let index = match ready.iter().position(|endpoint| endpoint_id(*endpoint) == key) {
            Some(index) => index,
            None if self.affinity.is_persistent => return None,
            None => endpoint_for_key(key, ready)?,
        };
        self.preferred.get_or_init(|| ready[index]);
        Some(index)
    }

    /// The Set-Cookie value for a response of `endpoint`, or `None` if the client's cookie stays valid.
    pub(super) fn cookie(&self, endpoint: SocketAddr) -> Option<HeaderValue> {
        let affinity = &*self.affinity;
        let keeps_key = self.preferred.get().is_some_and(|preferred| {
            *preferred == endpoint || (self.received.is_some() && !affinity.changes_on_failure)
        });
        let key = if keeps_key { self.current.key } else { endpoint_id(endpoint) };
        if self.received == Some(CookieValue { key, ..self.current }) {
            return None;
        }

        let name = &affinity.name;
        let backend = u8::from(self.current.is_canary);
        let mut cookie = format!("{name}={key:016x}-{backend}");
        if let Some(seconds) = affinity.expires_seconds {
            let expiry = Timestamp::now() + SignedDuration::from_secs(seconds.into());
            cookie += &expiry.strftime("; Expires=%a, %d %b %Y %H:%M:%S GMT").to_string();
        }

        let secure = if affinity.is_secure.unwrap_or(self.https) { "; Secure" } else { "" };
        let http_only = if affinity.is_http_only { "; HttpOnly" } else { "" };
        cookie += &format!("; Path={}{}{secure}{http_only}", affinity.path, affinity.attributes);
        HeaderValue::try_from(cookie).ok()
    }
}
