//! The settings of a route that the proxy enforces itself.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::object::annotations::STACK_LABEL;
use crate::object::ingress::site_id;

/// The protocol between the proxy and a backend. A backend's certificate is not verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum BackendProtocol {
    Http,
    Https,
    /// HTTP/2 without TLS.
    Grpc,
    /// HTTP/2 over TLS.
    Grpcs,
}

/// When a request without TLS is redirected to HTTPS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum HttpsRedirect {
    #[default]
    Never,
    /// If TLS is configured for the request's host.
    IfCertificate,
    Always,
}

/// The values that the proxy enforces itself. `None` selects the proxy's default.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct RouteSettings {
    pub(crate) protocol: Option<BackendProtocol>,
    pub(crate) https_redirect: HttpsRedirect,
    pub(crate) body_bytes_max: Option<u64>,
    pub(crate) connect_timeout: Option<Duration>,
    /// The longest pause between two writes to the backend.
    pub(crate) send_timeout: Option<Duration>,
    /// The longest pause between two reads from the backend.
    pub(crate) read_timeout: Option<Duration>,
    pub(crate) request_timeout: Option<Duration>,
    /// How many endpoints a request may be sent to.
    pub(crate) tries: Option<u8>,
    /// Whether requests go to the Service's cluster IP instead of its endpoints.
    pub(crate) use_cluster_address: bool,
    pub(crate) skip_access_log: bool,
    /// Whether the Host header names the endpoint, and not what the client asked for.
    pub(crate) names_endpoint_as_host: bool,
    /// The [`site_id`], if the route belongs to a stack. The text responses of such a route are compressed.
    pub(crate) site_id: Option<u32>,
}

impl RouteSettings {
    /// Adds the settings that one backend of the route can have.
    pub(crate) fn with(&self, backend: &Self) -> Self {
        Self {
            protocol: self.protocol.or(backend.protocol),
            body_bytes_max: self.body_bytes_max.into_iter().chain(backend.body_bytes_max).min(),
            use_cluster_address: self.use_cluster_address || backend.use_cluster_address,
            names_endpoint_as_host: backend.names_endpoint_as_host,
            ..*self
        }
    }

    /// Gives a stack's route what the user of a Compose file expects of a reverse proxy. Other routes keep
    /// their settings.
    pub(crate) fn for_object(self, metadata: &ObjectMeta) -> Self {
        if !metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(STACK_LABEL)) {
            return self;
        }

        let site_id = Some(site_id(metadata.uid.as_deref().unwrap_or_default()));
        Self { site_id, ..self.waiting_like_traefik() }
    }

    /// Replaces the default timeouts. Traefik waits for a quiet backend without a limit; ours frees the
    /// connections of peers that have vanished.
    pub(crate) fn waiting_like_traefik(self) -> Self {
        let day = Some(Duration::from_secs(24 * 3600));
        Self {
            send_timeout: self.send_timeout.or(day),
            read_timeout: self.read_timeout.or(day),
            ..self
        }
    }
}
