//! The stacks that are isolated from the rest of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::{Objects, items};
use crate::compose::names::object_name;
use crate::model::closings::Closing;
use crate::model::stack;
use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};
use crate::object::{Value, meta};

pub(super) fn find(objects: &Objects) -> Vec<Closing> {
    let mut stacks = BTreeMap::<[&str; 2], BTreeSet<&str>>::new();
    for workload in objects.of(&["Deployment", "DaemonSet"]) {
        let label = |key| meta::text(workload, &["metadata", "labels", key]);
        let is_on_host = workload["spec"]["template"]["spec"]["hostNetwork"] == true;

        if !label(STACK_LABEL).is_empty() && !is_on_host {
            let services = stacks.entry([label(STACK_LABEL), meta::namespace(workload)]);
            services.or_default().insert(label(SERVICE_LABEL));
        }
    }

    let closings = stacks.into_iter().map(|([name, namespace], services)| Closing {
        what: format!(
            "The stack {name} ({}) is reached only through its own networks, its sites and its \
             published ports.",
            Vec::from_iter(services).join(", ")
        ),
        step: format!(
            "If another stack or pod connects to it, add a NetworkPolicy in the namespace \
             {namespace} that admits that client. Between stacks, you can instead name one network \
             in both files, and run `{}` for both after the upgrade.",
            stack::command("deploy", name, namespace)
        ),
    });
    let services = objects.of(&["Service"]);
    closings.chain(services.filter_map(|service| internal_ports(objects, service))).collect()
}

/// Only the policy of a service whose networks are all internal limits its outgoing connections.
fn internal_ports(objects: &Objects, service: &Value) -> Option<Closing> {
    let label = |key| service["metadata"]["labels"][key].as_str();
    let stack = label(STACK_LABEL)?;
    let name = label(SERVICE_LABEL)?;
    let policy = objects.find("NetworkPolicy", meta::namespace(service), &object_name(name))?;

    let is_internal = items(&policy["spec"]["policyTypes"]).iter().any(|kind| kind == "Egress");
    let is_published =
        matches!(meta::text(service, &["spec", "type"]), "LoadBalancer" | "NodePort");
    let ports = items(&service["spec"]["ports"]).iter().map(|port| port["port"].to_string());
    (is_internal && is_published).then(|| Closing {
        what: format!(
            "The stack {stack} no longer publishes the port {} of {name}, whose networks are all \
             internal.",
            Vec::from_iter(ports).join(", ")
        ),
        step: format!("Give {name} a network that is not internal, and deploy the stack."),
    })
}
