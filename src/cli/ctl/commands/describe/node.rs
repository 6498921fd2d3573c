//! Describes a node, its pods, and their total requests and limits.
//!
//! Requests are shown instead of usage because they decide whether another pod fits.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::writer::{DescribeWriter, format_time, none_placeholder_if_empty, or_if_empty, since};
use crate::cli::ctl::session::Session;
use crate::client::ListOptions;
use crate::model::view::nodes::{Node, NodeStatus, Taint};
use crate::model::view::pods::{ContainerSpec, Pod};
use crate::model::view::{self, Condition, Quantities};
use crate::object::quantity::Quantity;
use crate::object::{Value, time};

const ROLE: &str = "node-role.kubernetes.io/";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Lease {
    spec: LeaseSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LeaseSpec {
    holder_identity: String,
    acquire_time: String,
    renew_time: String,
}

pub async fn describe(session: &Session, object: &Value) -> anyhow::Result<DescribeWriter> {
    let Node { metadata, spec, status } = view::read(object);
    let roles: Vec<&str> =
        metadata.labels.keys().filter_map(|key| key.strip_prefix(ROLE)).collect();
    let taints: Vec<String> = spec.taints.iter().map(format_taint).collect();

    let mut out = DescribeWriter::default();
    out.field(0, "Name", &metadata.name);
    out.field(0, "Roles", none_placeholder_if_empty(&roles.join(",")));
    out.labels_and_annotations(&metadata);
    out.field(0, "CreationTimestamp", format_time(metadata.creation_timestamp));
    out.list("Taints", &taints);
    out.field(0, "Unschedulable", spec.unschedulable);

    write_node_lease(session, &metadata.name, &mut out).await?;
    write_status(&status, &mut out);
    out.write_field_if_set(0, "PodCIDR", &spec.pod_cidr);
    out.write_field_if_set(0, "PodCIDRs", &spec.pod_cidrs.join(","));
    out.write_field_if_set(0, "ProviderID", &spec.provider_id);

    let kind = session.kind("pods").await?;
    let fields =
        format!("spec.nodeName={},status.phase!=Failed,status.phase!=Succeeded", metadata.name);
    let options = ListOptions { field_selector: fields, ..ListOptions::default() };
    let (pods, _) = session.list(kind, &session.target(kind, "", ""), &options).await?;

    let allocatable = status.allocatable.unwrap_or_default();
    write_allocated_resources(&allocatable, &view::read_all(&pods), &mut out);
    Ok(out)
}

fn format_taint(Taint { key, value, effect }: &Taint) -> String {
    if value.is_empty() { format!("{key}:{effect}") } else { format!("{key}={value}:{effect}") }
}

async fn write_node_lease(
    session: &Session,
    node: &str,
    out: &mut DescribeWriter,
) -> anyhow::Result<()> {
    let kind = session.kind("leases.coordination.k8s.io").await?;
    let target = session.target(kind, "kube-node-lease", node);

    match session.get(&target).await {
        Err(error) => out.field(0, "Lease", format!("Failed to get lease: {}", error.message)),
        Ok(lease) => {
            let Lease { spec } = view::read(&lease);
            out.write_line(0, "Lease:");
            out.field(1, "HolderIdentity", or_if_empty(&spec.holder_identity, "<unset>"));
            out.field(1, "AcquireTime", format_time(time::parse(&spec.acquire_time)));
            out.field(1, "RenewTime", format_time(time::parse(&spec.renew_time)));
        }
    }
    Ok(())
}

fn write_status(status: &NodeStatus, out: &mut DescribeWriter) {
    if !status.conditions.is_empty() {
        out.write_line(0, "Conditions:");
        let names = "Type\tStatus\tLastHeartbeatTime\tLastTransitionTime\tReason\tMessage";
        out.write_line(1, names);
        out.write_line(1, "----\t------\t-----------------\t------------------\t------\t-------");
        for condition in &status.conditions {
            let Condition { kind, status: state, reason, message, .. } = condition;
            let heartbeat = format_time(condition.last_heartbeat_time);
            let transition = format_time(condition.last_transition_time);
            out.write_line(
                1,
                &format!("{kind} \t{state} \t{heartbeat} \t{transition} \t{reason} \t{message}"),
            );
        }
    }

    out.write_line(0, "Addresses:");
    for address in &status.addresses {
        out.field(1, &address.kind, &address.address);
    }

    for (title, quantities) in
        [("Capacity", &status.capacity), ("Allocatable", &status.allocatable)]
    {
        let Some(quantities) = quantities else { continue };
        out.write_line(0, &format!("{title}:"));
        quantities.iter().for_each(|(name, quantity)| out.field(1, name, quantity));
    }

    let info = &status.node_info;
    out.write_line(0, "System Info:");
    out.field(1, "Machine ID", &info.machine_id);
    out.field(1, "System UUID", &info.system_uuid);
    out.field(1, "Boot ID", &info.boot_id);
    out.field(1, "Kernel Version", &info.kernel_version);
    out.field(1, "OS Image", &info.os_image);
    out.field(1, "Operating System", &info.operating_system);
    out.field(1, "Architecture", &info.architecture);
    out.field(1, "Container Runtime Version", &info.container_runtime_version);
    out.field(1, "Kubelet Version", &info.kubelet_version);
}

type ResourceList = BTreeMap<String, Quantity>;

fn add_resource_quantity(to: &mut ResourceList, name: &str, quantity: Quantity) {
    let sum = match to.get(name) {
        Some(before) => before.plus(&quantity),
        None => quantity,
    };
    to.insert(name.to_owned(), sum);
}

fn add_resources(to: &mut ResourceList, more: ResourceList) {
    for (name, quantity) in more {
        add_resource_quantity(to, &name, quantity);
    }
}

fn parse_quantities(quantities: &Quantities) -> ResourceList {
    quantities
        .iter()
        .filter_map(|(name, quantity)| {
            Some((name.clone(), Quantity::parse(&quantity.to_string()).ok()?))
        })
        .collect()
}

fn requests_of(container: &ContainerSpec) -> ResourceList {
    parse_quantities(&container.resources.requests)
}

fn limits_of(container: &ContainerSpec) -> ResourceList {
    parse_quantities(&container.resources.limits)
}

/// Returns a pod's effective requests or limits: the sum of its containers and sidecars, or the largest
/// init container plus the sidecars started before it, whichever is greater.
fn pod_resources(pod: &Pod, resources_of: fn(&ContainerSpec) -> ResourceList) -> ResourceList {
    let mut sum = ResourceList::new();
    for container in &pod.spec.containers {
        add_resources(&mut sum, resources_of(container));
    }

    let mut sidecars = ResourceList::new();
    let mut init_max = ResourceList::new();
    for container in &pod.spec.init_containers {
        let sidecar = container.restart_policy == "Always";
        for (name, quantity) in resources_of(container) {
            let mut with_sidecars = quantity;
            if let Some(before) = sidecars.get(&name) {
                with_sidecars = with_sidecars.plus(before);
            }
            if sidecar {
                add_resource_quantity(&mut sidecars, &name, quantity);
                add_resource_quantity(&mut sum, &name, quantity);
            }
            if init_max.get(&name).is_none_or(|init_max| init_max.millis() < with_sidecars.millis())
            {
                init_max.insert(name, with_sidecars);
            }
        }
    }

    for (name, init_max) in init_max {
        if sum.get(&name).is_none_or(|sum| sum.millis() < init_max.millis()) {
            sum.insert(name, init_max);
        }
    }
    sum
}

fn format_with_percentage(list: &ResourceList, name: &str, allocatable: &Quantities) -> String {
    let quantity = list.get(name).copied().unwrap_or(Quantity::ZERO);
    let total = allocatable.get(name).and_then(|it| Quantity::parse(&it.to_string()).ok());
    let total = total.map_or(0, |total| total.millis());

    let percent = match total {
        0 => 0,
        total => (quantity.millis() as i128 * 100 / i128::from(total)) as i64,
    };
    format!("{quantity} ({percent}%)")
}

/// Formats the two cells of a resource.
fn format_requests_and_limits(
    requests: &ResourceList,
    limits: &ResourceList,
    name: &str,
    allocatable: &Quantities,
) -> String {
    [requests, limits].map(|list| format_with_percentage(list, name, allocatable)).join("\t")
}

fn write_allocated_resources(allocatable: &Quantities, pods: &[Pod], out: &mut DescribeWriter) {
    out.field(0, "Non-terminated Pods", format!("({} in total)", pods.len()));
    let names = "CPU Requests\tCPU Limits\tMemory Requests\tMemory Limits\tAge";
    out.write_line(1, &format!("Namespace\tName\t\t{names}"));
    let lines = "------------\t----------\t---------------\t-------------\t---";
    out.write_line(1, &format!("---------\t----\t\t{lines}"));

    let mut all_requests = ResourceList::new();
    let mut all_limits = ResourceList::new();
    for pod in pods {
        let requests = pod_resources(pod, requests_of);
        let limits = pod_resources(pod, limits_of);

        let cpu = format_requests_and_limits(&requests, &limits, "cpu", allocatable);
        let memory = format_requests_and_limits(&requests, &limits, "memory", allocatable);
        let age = since(pod.metadata.creation_timestamp);
        let name_cells = format!("{}\t{}", pod.metadata.namespace, pod.metadata.name);
        out.write_line(1, &format!("{name_cells}\t\t{cpu}\t{memory}\t{age}"));

        add_resources(&mut all_requests, requests);
        add_resources(&mut all_limits, limits);
    }

    out.write_line(0, "Allocated resources:");
    out.write_line(1, "(Total limits may be over 100 percent, i.e., overcommitted.)");
    out.write_line(1, "Resource\tRequests\tLimits");
    out.write_line(1, "--------\t--------\t------");

    let standard = ["cpu", "memory", "ephemeral-storage"];
    let others = allocatable.keys().map(String::as_str);
    let others = others.filter(|name| !standard.contains(name) && *name != "pods");
    for name in standard.into_iter().chain(others) {
        let cells = format_requests_and_limits(&all_requests, &all_limits, name, allocatable);
        out.write_line(1, &format!("{name}\t{cells}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pod_request_is_the_maximum_of_init_and_regular_containers() {
        let cpu = |quantity: &str| json!({"resources": {"requests": {"cpu": quantity}}});
        let pod = json!({"spec": {
            "containers": [cpu("100m"), cpu("200m")], "initContainers": [cpu("1")]}});
        assert_eq!(pod_resources(&view::read(&pod), requests_of)["cpu"].millis(), 1000);
        let pod = json!({"spec": {
            "containers": [cpu("100m"), cpu("200m")], "initContainers": [cpu("250m")]}});
        assert_eq!(pod_resources(&view::read(&pod), requests_of)["cpu"].millis(), 300);
    }
}
