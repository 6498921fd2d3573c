//! Reads the annotations of an Ingress that were written for Traefik.

use std::collections::BTreeMap;

use crate::ingress::table::Listener;

const MIDDLEWARES: &str = "traefik.ingress.kubernetes.io/router.middlewares";
const ENTRY_POINTS: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
const TLS: &str = "traefik.ingress.kubernetes.io/router.tls";

type Annotations = BTreeMap<String, String>;

/// Returns the list of Middlewares that an Ingress names.
pub(crate) fn middleware_names(annotations: Option<&Annotations>) -> Option<&str> {
    annotations?.get(MIDDLEWARES).map(|names| names.trim()).filter(|names| !names.is_empty())
}

/// Whether an annotation with this value takes effect.
pub(super) fn is_supported(key: &str, value: &str) -> bool {
    match key {
        MIDDLEWARES => true,
        ENTRY_POINTS => parse_entry_points(value).is_some(),
        TLS => matches!(value.trim(), "true" | "false"),
        _ => false,
    }
}

/// Returns the listener to which the annotations restrict an Ingress.
pub(super) fn only_listener(annotations: &Annotations) -> Option<Listener> {
    if annotations.get(TLS).is_some_and(|value| value.trim() == "true") {
        return Some(Listener::HTTPS);
    }

    let listeners = parse_entry_points(annotations.get(ENTRY_POINTS)?)?;
    listeners.first().copied().filter(|first| listeners.iter().all(|other| other == first))
}

fn parse_entry_points(text: &str) -> Option<Vec<Listener>> {
    text.split(',').map(|name| Listener::of_entry_point(name.trim())).collect()
}
