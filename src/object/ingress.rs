//! The labels and annotations of the built-in ingress that admission and the load balancer also read.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::IngressClass;

/// The `spec.controller` of the IngressClasses that the built-in ingress serves.
pub(crate) const CONTROLLER_NAME: &str = "clusterd.io/ingress";
/// The name of the built-in IngressClass.
pub(crate) const CLASS_NAME: &str = "clusterd";
/// The annotation of the built-in IngressClass that, if "false", leaves the class name `nginx` to others.
pub(crate) const NGINX_CLASS_ANNOTATION: &str = "clusterd.io/serve-nginx-class";
/// The Node label that selects the serving nodes. They may read TLS Secrets, so a node may not set it.
pub(crate) const SERVING_LABEL: &str = CONTROLLER_NAME;
/// The Node annotation with the host ports that stand for 80 and 443, such as "8080,8443".
pub(crate) const NODE_PORTS_ANNOTATION: &str = "clusterd.io/ingress-ports";
/// The Node annotation that says where pods reach its ingress: an address, or [`POD_GATEWAY`].
pub(crate) const ADDRESS_FOR_PODS_ANNOTATION: &str = "clusterd.io/ingress-address";
/// Stands for the first address of the node's pod CIDR, which it does not know when it registers.
pub(crate) const POD_GATEWAY: &str = "pod-gateway";
/// The annotation of the built-in IngressClass that lists the ports which load balancers must leave free.
pub(crate) const PORTS_IN_USE_ANNOTATION: &str = "clusterd.io/ports-in-use";
pub(crate) const HTTP_PORT: u16 = 80;
pub(crate) const HTTPS_PORT: u16 = 443;
/// The annotation of an Ingress with a path that is removed from the start of each request's path.
pub(crate) const STRIP_PATH_ANNOTATION: &str = "clusterd.io/strip-path";
/// A request with this header gets it back from a stack's route, with the [`site_id`] of that route.
pub(crate) const SITE_CHECK_HEADER: &str = "clusterd-site";

/// Returns the number by which a client tells a stack's route from another server with the same site.
pub(crate) fn site_id(route_uid: &str) -> u32 {
    crc32fast::hash(route_uid.as_bytes())
}

/// Returns the value of a Node's [`SERVING_LABEL`]. Every value but "false" selects the node.
pub(crate) fn serving_label(node: &Node) -> Option<bool> {
    let value = node.metadata.labels.as_ref()?.get(SERVING_LABEL)?;
    Some(!value.eq_ignore_ascii_case("false"))
}

/// The nodes that run the ingress: those that the label selects or, if there are none, all that it does
/// not exclude.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServingNodes {
    needs_label: bool,
}

impl ServingNodes {
    /// `nodes` are all Nodes of the cluster.
    pub(crate) fn new(nodes: &[Arc<Node>]) -> Self {
        Self { needs_label: nodes.iter().any(|node| serving_label(node) == Some(true)) }
    }

    pub(crate) fn contains(self, node: &Node) -> bool {
        serving_label(node).unwrap_or(!self.needs_label)
    }
}

/// The ports on which a node serves HTTP and HTTPS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodePorts {
    pub(crate) http: u16,
    pub(crate) https: u16,
}

impl NodePorts {
    /// Returns `None` if the node runs a release without the ingress.
    pub(crate) fn from_node(node: &Node) -> Option<Self> {
        let text = node.metadata.annotations.as_ref()?.get(NODE_PORTS_ANNOTATION)?;
        let (http, https) = text.split_once(',')?;
        Some(Self { http: http.parse().ok()?, https: https.parse().ok()? })
    }

    /// Returns the value of [`NODE_PORTS_ANNOTATION`].
    pub(crate) fn to_annotation(self) -> String {
        format!("{},{}", self.http, self.https)
    }

    /// Returns the host port that the node binds for a listener's port.
    pub(crate) fn host_port(self, listener_port: u16) -> u16 {
        match listener_port {
            HTTP_PORT => self.http,
            HTTPS_PORT => self.https,
            other => other,
        }
    }
}

/// Returns the listener ports in a class's [`PORTS_IN_USE_ANNOTATION`].
pub(crate) fn ports_in_use(class: &IngressClass) -> BTreeSet<u16> {
    let annotations = class.metadata.annotations.as_ref();
    let text = annotations.and_then(|all| all.get(PORTS_IN_USE_ANNOTATION));
    text.iter().flat_map(|text| text.split(',')).filter_map(|port| port.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_label_limits_or_excludes_nodes() {
        let serving = |values: &[Option<&str>]| -> Vec<bool> {
            let node = |value: &Option<&str>| -> Arc<Node> {
                let labels = value.map(|value| json!({SERVING_LABEL: value}));
                serde_json::from_value(json!({"metadata": {"labels": labels}})).unwrap()
            };
            let nodes: Vec<Arc<Node>> = values.iter().map(node).collect();
            nodes.iter().map(|node| ServingNodes::new(&nodes).contains(node)).collect()
        };
        assert_eq!(serving(&[None, None]), [true, true]);
        assert_eq!(serving(&[None, Some("false")]), [true, false]);
        assert_eq!(serving(&[None, Some("true"), Some("")]), [false, true, true]);
    }
}
