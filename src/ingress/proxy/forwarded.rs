//! The client's real address and scheme, and the headers that tell them to the backend.

use std::net::{IpAddr, SocketAddr};

use http::header::HOST;
use http::{HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;

use super::headers::{list_items, remove_where};
use super::peer::{Peer, is_in_ranges};
use crate::ingress::table::Scheme;

const FOR: &str = "x-forwarded-for";
const FORWARDED_HOST: &str = "x-forwarded-host";
const PORT: &str = "x-forwarded-port";
const PROTO: &str = "x-forwarded-proto";
const SCHEME: &str = "x-forwarded-scheme";
const REAL_IP: &str = "x-real-ip";
pub(super) const REQUEST_ID: &str = "x-request-id";

/// Where a request came from. The headers are written straight into an HTTP/1 request if no filter needs
/// them in the header map.
pub(super) struct Forwarded<'a> {
    peer: &'a Peer,
    pub address: IpAddr,
    pub is_https: bool,
    /// `None` if the client sent its own.
    pub request_id: Option<[u8; 32]>,
    trusted: Option<Box<TrustedValues>>,
}

/// The header values for a request from a trusted proxy.
struct TrustedValues {
    chain: Vec<u8>,
    address: String,
    host: Option<HeaderValue>,
    port: Option<HeaderValue>,
}

impl<'a> Forwarded<'a> {
    /// Removes the forwarded headers from a request, and uses them if its sender is trusted.
    pub(super) fn take_from(
        headers: &mut HeaderMap,
        peer: &'a Peer,
        scheme: Scheme,
        trusted_proxies: &[IpNet],
    ) -> Self {
        let has_id = headers.keys().any(|name| name.as_str() == REQUEST_ID);
        let mut forwarded = Self {
            peer,
            address: peer.address,
            is_https: scheme == Scheme::Https,
            request_id: (!has_id).then(random_id),
            trusted: None,
        };
        if peer.is_trusted_proxy {
            forwarded.read_trusted(headers, trusted_proxies);
        }

        remove_where(headers, |name| {
            let name = name.as_str();
            let replaced = [FOR, FORWARDED_HOST, PORT, PROTO, SCHEME, REAL_IP];
            is_forwarding_header(name)
                && (!peer.is_trusted_proxy || replaced.contains(&name) || name.contains('_'))
        });
        forwarded
    }

    fn read_trusted(&mut self, headers: &HeaderMap, trusted_proxies: &[IpNet]) {
        let mut chain: Vec<&[u8]> =
            headers.get_all(FOR).iter().map(HeaderValue::as_bytes).collect();
        if chain.is_empty() {
            chain.extend(headers.get(REAL_IP).map(HeaderValue::as_bytes));
        }

        // Each proxy appends its peer. What precedes the last untrusted address is the client's own claim.
        let hops = chain.iter().copied().flat_map(list_items).rev();
        for address in hops.map_while(parse_address) {
            self.address = address;
            if !is_in_ranges(trusted_proxies, address) {
                break;
            }
        }
        chain.push(self.peer.address_text.as_bytes());

        let mut port = headers.get(PORT).cloned();
        if let Some(value) = headers.get_all(PROTO).iter().next_back() {
            let scheme = list_items(value.as_bytes()).next_back().unwrap_or_default();
            self.is_https =
                scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss");
            port.get_or_insert(HeaderValue::from_static(if self.is_https { "443" } else { "80" }));
        }

        self.trusted = Some(Box::new(TrustedValues {
            chain: chain.join(&b", "[..]),
            address: self.address.to_string(),
            host: headers.get(FORWARDED_HOST).cloned(),
            port,
        }));
    }

    /// Visits the names and values of the headers for a request with this Host header. Once it is inlined,
    /// the names are constants, which are copied without a call.
    #[inline(always)]
    pub(super) fn for_each_header(
        &self,
        host: Option<&HeaderValue>,
        mut visit: impl FnMut(&'static str, &[u8]),
    ) {
        let peer = self.peer.address_text.as_bytes();
        let trusted = self.trusted.as_deref();
        let scheme: &[u8] = if self.is_https { b"https" } else { b"http" };
        let host = trusted.and_then(|values| values.host.as_ref()).or(host);
        let port = trusted.and_then(|values| values.port.as_ref());

        visit(FOR, trusted.map_or(peer, |values| values.chain.as_slice()));
        visit(REAL_IP, trusted.map_or(peer, |values| values.address.as_bytes()));
        visit(FORWARDED_HOST, host.map(HeaderValue::as_bytes).unwrap_or_default());
        visit(PORT, port.map_or(self.peer.port_text.as_bytes(), HeaderValue::as_bytes));
        visit(PROTO, scheme);
        visit(SCHEME, scheme);
        if let Some(id) = &self.request_id {
            visit(REQUEST_ID, id);
        }
    }

    /// Returns one header for the rules of routes. As in Traefik, they see only a trusted X-Forwarded-For.
    pub(super) fn header(&self, wanted: &str, host: Option<&HeaderValue>) -> Option<Vec<u8>> {
        let mut found = None;
        self.for_each_header(host, |name, value| {
            if name == wanted && name != REQUEST_ID && (name != FOR || self.trusted.is_some()) {
                found = Some(value.to_vec());
            }
        });
        found
    }

    pub(super) fn insert_into(&self, headers: &mut HeaderMap) {
        let host = headers.get(HOST).cloned();
        self.for_each_header(host.as_ref(), |name, value| {
            if let Ok(value) = HeaderValue::from_bytes(value) {
                headers.insert(HeaderName::from_static(name), value);
            }
        });
    }
}

/// Whether only a proxy may set a header.
fn is_forwarding_header(name: &str) -> bool {
    let prefixes = ["x-forwarded-", "x-original-forwarded-", REAL_IP];
    name == "forwarded" || prefixes.into_iter().any(|prefix| has_prefix(name, prefix))
}

/// CGI and WSGI programs cannot tell `_` from `-`, so the one counts as the other.
#[inline]
fn has_prefix(name: &str, prefix: &str) -> bool {
    let mut pairs = prefix.bytes().zip(name.bytes());
    name.len() >= prefix.len()
        && pairs.all(|(expected, byte)| byte == expected || (byte, expected) == (b'_', b'-'))
}

/// Parses an item of X-Forwarded-For. Some load balancers include the port, or brackets.
fn parse_address(item: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(item).ok()?;
    let with_port = || text.parse::<SocketAddr>().ok().map(|address| address.ip());
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    bare.parse::<IpAddr>().ok().or_else(with_port).map(|address| address.to_canonical())
}

fn random_id() -> [u8; 32] {
    let mut id = [0; 32];
    for (digits, byte) in id.chunks_exact_mut(2).zip(rand::random::<u128>().to_le_bytes()) {
        digits[0] = b"0123456789abcdef"[usize::from(byte >> 4)];
        digits[1] = b"0123456789abcdef"[usize::from(byte & 15)];
    }
    id
}
