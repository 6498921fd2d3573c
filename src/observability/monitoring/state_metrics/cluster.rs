//! The series of Nodes, Namespaces, ResourceQuotas and Services.

use k8s_openapi::api::core::v1::{Namespace, Node, ResourceQuota, Service};

use super::kind::{Kind, Samples, amount, text};

pub(super) static NODES: Kind<Node> = Kind {
    name: "node",
    name_label: "node",
    has_uid_label: false,
    counts: &[("spec_unschedulable", "Whether the node is cordoned.", |node| {
        node.spec.as_ref()?.unschedulable.map(i32::from)
    })],
    values: &[],
    labelled: &[
        ("info", "Information about the node.", add_node_info),
        ("role", "The node's roles.", |node, samples| {
            let keys = node.metadata.labels.iter().flat_map(|labels| labels.keys());
            for role in keys.filter_map(|key| key.strip_prefix("node-role.kubernetes.io/")) {
                samples.add(&[("role", role)], 1);
            }
        }),
        ("spec_taint", "The node's taints.", |node, samples| {
            for taint in node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()) {
                let value = ("value", text(&taint.value));
                samples.add(&[("key", &taint.key), value, ("effect", &taint.effect)], 1);
            }
        }),
        ("status_condition", "The node's conditions.", |node, samples| {
            for one in node.status.iter().flat_map(|status| status.conditions.iter().flatten()) {
                samples.add_condition(&[("condition", &one.type_)], &one.status);
            }
        }),
        ("status_capacity", "The node's resources.", |node, samples| {
            samples.add_resources(&[], node.status.as_ref().and_then(|it| it.capacity.as_ref()));
        }),
        ("status_allocatable", "The resources that pods may request.", |node, samples| {
            samples.add_resources(&[], node.status.as_ref().and_then(|it| it.allocatable.as_ref()));
        }),
    ],
};

fn add_node_info(node: &Node, samples: &mut Samples<'_>) {
    let spec = node.spec.as_ref();
    let status = node.status.as_ref();
    let info = status.and_then(|status| status.node_info.clone()).unwrap_or_default();
    let mut addresses = status.into_iter().flat_map(|status| status.addresses.iter().flatten());
    let internal = addresses.find(|address| address.type_ == "InternalIP");
    let labels = [
        ("kernel_version", info.kernel_version.as_str()),
        ("os_image", &info.os_image),
        ("container_runtime_version", &info.container_runtime_version),
        ("kubelet_version", &info.kubelet_version),
        ("system_uuid", &info.system_uuid),
        ("provider_id", spec.map_or("", |spec| text(&spec.provider_id))),
        ("pod_cidr", spec.map_or("", |spec| text(&spec.pod_cidr))),
        ("internal_ip", internal.map_or("", |internal| &internal.address)),
    ];
    samples.add(&labels, 1);
}

pub(super) static NAMESPACES: Kind<Namespace> = Kind {
    name: "namespace",
    name_label: "namespace",
    has_uid_label: false,
    counts: &[],
    values: &[],
    labelled: &[("status_phase", "The namespace's phase.", |namespace, samples| {
        let phase = namespace.status.as_ref().map_or("", |status| text(&status.phase));
        samples.add_states("phase", &["Active", "Terminating"], phase);
    })],
};

pub(super) static QUOTAS: Kind<ResourceQuota> = Kind {
    name: "resourcequota",
    name_label: "resourcequota",
    has_uid_label: false,
    counts: &[],
    values: &[],
    labelled: &[("", "The quota's limits and usage.", |quota, samples| {
        let Some(status) = &quota.status else { return };
        for (kind, resources) in [("hard", &status.hard), ("used", &status.used)] {
            for (resource, quantity) in resources.iter().flatten() {
                if let Some(value) = amount(quantity) {
                    samples.add(&[("resource", resource), ("type", kind)], value);
                }
            }
        }
    })],
};

pub(super) static SERVICES: Kind<Service> = Kind {
    name: "service",
    name_label: "service",
    has_uid_label: true,
    counts: &[],
    values: &[],
    labelled: &[
        ("info", "Information about the Service.", |service, samples| {
            let Some(spec) = &service.spec else { return };
            let labels = [
                ("cluster_ip", text(&spec.cluster_ip)),
                ("external_name", text(&spec.external_name)),
                ("external_traffic_policy", text(&spec.external_traffic_policy)),
                ("load_balancer_ip", text(&spec.load_balancer_ip)),
            ];
            samples.add(&labels, 1);
        }),
        ("spec_type", "The Service's type.", |service, samples| {
            samples.add(&[("type", service.spec.as_ref().map_or("", |spec| text(&spec.type_)))], 1);
        }),
        ("status_load_balancer_ingress", "The load balancer's addresses.", |service, samples| {
            let balancer = service.status.iter().filter_map(|status| status.load_balancer.as_ref());
            for one in balancer.flat_map(|balancer| balancer.ingress.iter().flatten()) {
                samples.add(&[("ip", text(&one.ip)), ("hostname", text(&one.hostname))], 1);
            }
        }),
    ],
};
