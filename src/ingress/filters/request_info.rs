//! The client, scheme and listener of a request, as filters see them.

use std::net::IpAddr;

/// What the proxy knows about a request besides its head.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestInfo<'a> {
    /// The client's address, after the PROXY protocol and trusted forwarded headers.
    pub(crate) client: IpAddr,
    /// Whether the client used TLS, to this node or to a trusted proxy.
    pub(crate) https: bool,
    /// In lower case and without a port.
    pub(crate) host: &'a str,
    /// The listener's port.
    pub(crate) port: u16,
    /// The port for redirects to HTTPS.
    pub(crate) https_port: u16,
}

impl RequestInfo<'_> {
    pub(super) fn scheme(&self) -> &'static str {
        if self.https { "https" } else { "http" }
    }
}
