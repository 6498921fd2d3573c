//! Selects endpoints by their topology hints, which implement `trafficDistribution` and `topology-mode`.

use k8s_openapi::api::discovery::v1::Endpoint;

/// Whether an endpoint's hints name this node and its zone. `None` if it has no hint of that kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Hints {
    for_node: Option<bool>,
    for_zone: Option<bool>,
}

impl Hints {
    pub(super) fn of(endpoint: &Endpoint, node: &str, zone: Option<&str>) -> Self {
        let Some(hints) = &endpoint.hints else { return Self::default() };
        let nodes = hints.for_nodes.iter().flatten().map(|hint| hint.name == node);
        let zones = hints.for_zones.iter().flatten().map(|hint| Some(&*hint.name) == zone);
        Self { for_node: nodes.max(), for_zone: zones.max() }
    }
}

/// The endpoints of a Service port that this node uses.
#[derive(Clone, Copy, Debug)]
pub(super) enum Preference {
    SameNode,
    SameZone,
    Any,
}

impl Preference {
    /// As in kube-proxy, a kind of hint applies if every ready endpoint has it and one of them matches.
    pub(super) fn of(ready: impl Iterator<Item = Hints> + Clone) -> Self {
        let applies = |hint: fn(Hints) -> Option<bool>| {
            let hints = || ready.clone().map(hint);
            hints().all(|hint| hint.is_some()) && hints().any(|hint| hint == Some(true))
        };

        if applies(|hints| hints.for_node) {
            Self::SameNode
        } else if applies(|hints| hints.for_zone) {
            Self::SameZone
        } else {
            Self::Any
        }
    }

    pub(super) fn admits(self, hints: Hints) -> bool {
        match self {
            Self::SameNode => hints.for_node == Some(true),
            Self::SameZone => hints.for_zone == Some(true),
            Self::Any => true,
        }
    }
}
