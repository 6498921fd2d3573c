//! The tracing spans that name the pod in the kubelet's log lines.

/// Returns the tracing span that adds a pod's "namespace/name" to every log line inside it.
///
/// The span's field is called `key` because the JSON log format uses `name` for the span's own name.
pub(super) fn pod_span(namespace: &str, name: &str) -> tracing::Span {
    tracing::info_span!(parent: None, "pod", key = %format_args!("{namespace}/{name}"))
}

/// Like [`pod_span`], for a deleted pod of which only the uid is known.
pub(super) fn orphan_span(uid: &str) -> tracing::Span {
    tracing::info_span!(parent: None, "pod", %uid)
}
