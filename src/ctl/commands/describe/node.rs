//! Describes a node, its pods, and their total requests and limits.
//!
//! Requests are shown instead of usage because they decide whether another pod fits.

use std::collections::BTreeMap;

use super::writer::{
    DescribeWriter, format_scalar, format_time, items, none_placeholder_if_empty, since,
    string_array_at, text,
};
use crate::client::ListOptions;
use crate::ctl::session::Session;
use crate::object::quantity::Quantity;
use crate::object::{Value, meta};

const ROLE: &str = "node-role.kubernetes.io/";

pub async fn describe(session: &Session, object: &Value) -> anyhow::Result<DescribeWriter> {
    let mut out = DescribeWriter::default();
    out.field(0, "Name", meta::name(object));
    let labels = meta::labels(object).into_iter().flatten();
    let roles: Vec<&str> = labels.filter_map(|(name, _)| name.strip_prefix(ROLE)).collect();
    out.field(0, "Roles", none_placeholder_if_empty(&roles.join(",")));
    out.write_string_map("Labels", meta::at(object, &["metadata", "labels"]), "=");
    out.annotations(meta::at(object, &["metadata", "annotations"]));
    let created = format_time(meta::text(object, &["metadata", "creationTimestamp"]));
    out.field(0, "CreationTimestamp", created);
    let taints: Vec<String> = items(object, &["spec", "taints"])
        .map(|taint| match text(taint, "value") {
            "" => format!("{}:{}", text(taint, "key"), text(taint, "effect")),
            value => format!("{}={value}:{}", text(taint, "key"), text(taint, "effect")),
        })
        .collect();
    out.list("Taints", &taints);
    let unschedulable = meta::at(object, &["spec", "unschedulable"]).and_then(Value::as_bool);
    out.field(0, "Unschedulable", unschedulable.unwrap_or(false));
    write_node_lease(session, object, &mut out).await?;
    write_status(object, &mut out);
    for (title, field) in [("PodCIDR", "podCIDR"), ("ProviderID", "providerID")] {
        out.write_field_if_set(0, title, meta::text(object, &["spec", field]));
        if field == "podCIDR" {
            out.write_field_if_set(
                0,
                "PodCIDRs",
                &string_array_at(object, &["spec", "podCIDRs"]).join(","),
            );
        }
    }
    let kind = session.kind("pods").await?;
    let fields = format!(
        "spec.nodeName={},status.phase!=Failed,status.phase!=Succeeded",
        meta::name(object)
    );
    let options = ListOptions { field_selector: fields, ..ListOptions::default() };
    let (pods, _) = session.list(kind, &session.target(kind, "", ""), &options).await?;
    write_allocated_resources(object, &pods, &mut out);
    Ok(out)
}

async fn write_node_lease(
    session: &Session,
    object: &Value,
    out: &mut DescribeWriter,
) -> anyhow::Result<()> {
    let kind = session.kind("leases.coordination.k8s.io").await?;
    let target = session.target(kind, "kube-node-lease", meta::name(object));
    match session.get(&target).await {
        Err(error) => out.field(0, "Lease", format!("Failed to get lease: {}", error.message)),
        Ok(lease) => {
            let spec = |field: &str| meta::text(&lease, &["spec", field]).to_owned();
            out.write_line(0, "Lease:");
            let holder = spec("holderIdentity");
            out.field(1, "HolderIdentity", if holder.is_empty() { "<unset>" } else { &holder });
            out.field(1, "AcquireTime", format_time(&spec("acquireTime")));
            out.field(1, "RenewTime", format_time(&spec("renewTime")));
        }
    }
    Ok(())
}

fn write_status(object: &Value, out: &mut DescribeWriter) {
    let mut conditions = items(object, &["status", "conditions"]).peekable();
    if conditions.peek().is_some() {
        out.write_line(0, "Conditions:");
        let names = "Type\tStatus\tLastHeartbeatTime\tLastTransitionTime\tReason\tMessage";
        out.write_line(1, names);
        out.write_line(1, "----\t------\t-----------------\t------------------\t------\t-------");
        for condition in conditions {
            let [kind, state, reason, message] =
                ["type", "status", "reason", "message"].map(|field| text(condition, field));
            let [heartbeat, transition] = ["lastHeartbeatTime", "lastTransitionTime"]
                .map(|field| format_time(text(condition, field)));
            out.write_line(
                1,
                &format!("{kind} \t{state} \t{heartbeat} \t{transition} \t{reason} \t{message}"),
            );
        }
    }
    out.write_line(0, "Addresses:");
    for address in items(object, &["status", "addresses"]) {
        out.field(1, text(address, "type"), text(address, "address"));
    }
    for (title, field) in [("Capacity", "capacity"), ("Allocatable", "allocatable")] {
        if let Some(quantities) = meta::at(object, &["status", field]).and_then(Value::as_object) {
            out.write_line(0, &format!("{title}:"));
            quantities
                .iter()
                .for_each(|(name, quantity)| out.field(1, name, format_scalar(quantity)));
        }
    }
    out.write_line(0, "System Info:");
    for (title, field) in [
        ("Machine ID", "machineID"),
        ("System UUID", "systemUUID"),
        ("Boot ID", "bootID"),
        ("Kernel Version", "kernelVersion"),
        ("OS Image", "osImage"),
        ("Operating System", "operatingSystem"),
        ("Architecture", "architecture"),
        ("Container Runtime Version", "containerRuntimeVersion"),
        ("Kubelet Version", "kubeletVersion"),
    ] {
        out.field(1, title, meta::text(object, &["status", "nodeInfo", field]));
    }
}

type ResourceList = BTreeMap<String, Quantity>;

fn add_resource_quantity(to: &mut ResourceList, name: &str, quantity: Quantity) {
    let sum = match to.get(name) {
        Some(before) => before.plus(&quantity),
        None => quantity,
    };
    to.insert(name.to_owned(), sum);
}

fn container_resources(container: &Value, field: &str) -> ResourceList {
    let quantities = meta::at(container, &["resources", field]).and_then(Value::as_object);
    let quantities = quantities.into_iter().flatten();
    let read = |(name, quantity): (&String, &Value)| {
        Some((name.clone(), Quantity::parse(&format_scalar(quantity)).ok()?))
    };
    quantities.filter_map(read).collect()
}

/// Returns a pod's effective requests or limits: the sum of its containers and sidecars, or the largest
/// init container plus the sidecars started before it, whichever is greater.
fn pod_resources(pod: &Value, field: &str) -> ResourceList {
    let mut sum = ResourceList::new();
    for container in items(pod, &["spec", "containers"]) {
        container_resources(container, field)
            .into_iter()
            .for_each(|(name, quantity)| add_resource_quantity(&mut sum, &name, quantity));
    }
    let mut sidecars = ResourceList::new();
    let mut init_max = ResourceList::new();
    for container in items(pod, &["spec", "initContainers"]) {
        let sidecar = text(container, "restartPolicy") == "Always";
        for (name, quantity) in container_resources(container, field) {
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

fn format_with_percentage(list: &ResourceList, name: &str, allocatable: &Value) -> String {
    let zero = Some(Quantity::ZERO);
    let Some(quantity) = list.get(name).cloned().or(zero) else { return String::new() };
    let total = Quantity::parse(&format_scalar(&allocatable[name])).map_or(0, |all| all.millis());
    let percent = match total {
        0 => 0,
        total => (quantity.millis() as i128 * 100 / i128::from(total)) as i64,
    };
    format!("{quantity} ({percent}%)")
}

fn write_allocated_resources(object: &Value, pods: &[Value], out: &mut DescribeWriter) {
    let allocatable = &object["status"]["allocatable"];
    out.field(0, "Non-terminated Pods", format!("({} in total)", pods.len()));
    let names = "CPU Requests\tCPU Limits\tMemory Requests\tMemory Limits\tAge";
    out.write_line(1, &format!("Namespace\tName\t\t{names}"));
    let lines = "------------\t----------\t---------------\t-------------\t---";
    out.write_line(1, &format!("---------\t----\t\t{lines}"));
    let (mut requests, mut limits) = (ResourceList::new(), ResourceList::new());
    for pod in pods {
        let (pod_requests, pod_limits) =
            (pod_resources(pod, "requests"), pod_resources(pod, "limits"));
        let cells: Vec<String> = ["cpu", "memory"]
            .iter()
            .flat_map(|name| {
                [
                    format_with_percentage(&pod_requests, name, allocatable),
                    format_with_percentage(&pod_limits, name, allocatable),
                ]
            })
            .collect();
        let age = since(meta::text(pod, &["metadata", "creationTimestamp"]));
        let name_cells = format!("{}\t{}", meta::namespace(pod), meta::name(pod));
        out.write_line(1, &format!("{name_cells}\t\t{}\t{age}", cells.join("\t")));
        pod_requests
            .into_iter()
            .for_each(|(name, quantity)| add_resource_quantity(&mut requests, &name, quantity));
        pod_limits
            .into_iter()
            .for_each(|(name, quantity)| add_resource_quantity(&mut limits, &name, quantity));
    }
    out.write_line(0, "Allocated resources:");
    out.write_line(1, "(Total limits may be over 100 percent, i.e., overcommitted.)");
    out.write_line(1, "Resource\tRequests\tLimits");
    out.write_line(1, "--------\t--------\t------");
    let standard = ["cpu", "memory", "ephemeral-storage"];
    let others = allocatable.as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let others = others.filter(|name| !standard.contains(name) && *name != "pods");
    for name in standard.into_iter().chain(others) {
        let (pod_requests, pod_limits) = (
            format_with_percentage(&requests, name, allocatable),
            format_with_percentage(&limits, name, allocatable),
        );
        out.write_line(1, &format!("{name}\t{pod_requests}\t{pod_limits}"));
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
        assert_eq!(pod_resources(&pod, "requests")["cpu"].millis(), 1000);
        let pod = json!({"spec": {
            "containers": [cpu("100m"), cpu("200m")], "initContainers": [cpu("250m")]}});
        assert_eq!(pod_resources(&pod, "requests")["cpu"].millis(), 300);
    }
}
