//! Why an autoscaler cannot read its target or evaluate a metric.
//!
//! Users read the messages in conditions and events, so they have upstream's wording.

use crate::object::status::Status;

/// An object reference names a kind that is not served.
#[derive(Debug, thiserror::Error)]
#[error("no matches for kind {kind:?} in group {group:?}")]
pub(super) struct UnknownKind {
    pub(super) kind: String,
    pub(super) group: String,
}

/// Why the target's Scale could not be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScaleError {
    #[error(transparent)]
    UnknownKind(#[from] UnknownKind),
    #[error("{resource} is not namespaced")]
    NotNamespaced { resource: String },
    #[error("{resource} does not implement the scale subresource")]
    NoSubresource { resource: String },
    #[error("{}", .0.message)]
    Request(#[source] Status),
}

/// Why a metrics API gave no usable answer. `api` is "resource", "custom" or "external".
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    UnknownKind(#[from] UnknownKind),
    #[error("{reason}")]
    InvalidSelector { reason: String },
    #[error(
        "unable to fetch metrics from {api} metrics API: it is not served: enable monitoring, or \
         install a metrics adapter"
    )]
    NotServed { api: &'static str },
    #[error("unable to fetch metrics from {api} metrics API: {}", .source.message)]
    Request { api: &'static str, source: Box<Status> },
    #[error("the {api} metrics API returned an invalid value")]
    InvalidValue { api: &'static str },
    #[error("no metrics returned from {api} metrics API")]
    Empty { api: &'static str },
    #[error("the custom metrics API server returned {count} results when we asked for exactly one")]
    Ambiguous { count: usize },
}

/// Why a metric yields no replica count.
#[derive(Debug, thiserror::Error)]
pub(super) enum MetricError {
    #[error("unable to get metrics for resource {resource}: {source}")]
    FetchResource { resource: String, source: FetchError },
    #[error("unable to get metric {metric}: {source}")]
    FetchPods { metric: String, source: FetchError },
    #[error("unable to get metric {metric} on {object}: {source}")]
    FetchObject { metric: String, object: String, source: FetchError },
    #[error("unable to get external metric {metric}: {source}")]
    FetchExternal { metric: String, source: FetchError },
    /// Never reported, because a member's failed readings are dropped.
    #[error("the metric is read on the hub alone")]
    HubOnly,
    #[error("unknown metric source type {type_:?}")]
    UnknownType { type_: String },

    #[error("neither an average utilization nor an average value target was set")]
    NoPerPodTarget,
    #[error("neither a value target nor an average value target was set")]
    NoTotalTarget,
    #[error("no pods returned by selector while calculating replica count")]
    NoPods,
    #[error("unable to calculate ready pods: {}", Self::NoPods)]
    NoPodsToCount,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    NoMeasuredPods,

    #[error("missing pod-level request for {resource} in Pod {pod}")]
    MissingPodRequest { resource: String, pod: String },
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    MissingContainerRequest { resource: String, container: String, pod: String },
    #[error("container {container} not found in Pod {pod}")]
    ContainerNotFound { container: String, pod: String },
    #[error("the request for {resource} is zero")]
    ZeroRequest { resource: String },
}
