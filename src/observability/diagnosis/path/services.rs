//! Follows a Service to its pods. A port that nobody is known to use counts as failing only if all the
//! Service's other ports fail too.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;

use super::facts::{Facts, Purpose};
use super::trace::{Trace, list};
use super::{policies, remarks, sockets, wording};
use crate::model::finding::{Finding, Severity, ctl_command};
use crate::model::health_checks::Check;
use crate::model::request_path::Backend;
use crate::model::stack::one_off::ONE_OFF;
use crate::model::view::network::{ServiceBody, ServicePort};
use crate::model::view::{NumberOrName, Strings};
use crate::object::annotations::SERVICE_LABEL;
use crate::object::well_known::label::SERVICE_NAME;
use crate::observability::diagnosis::application::Identity;
use crate::observability::diagnosis::inventory::{Item, Kind, Lookup};
use crate::observability::diagnosis::{hints, workloads};

pub(super) const STEP: &str = "Service";
pub(super) const SCALED_TO_ZERO: &str = "ScaledToZero";
const PODS_STEP: &str = "Pods";
const NETWORK_STEP: &str = "Pod network";
const ADDRESS_GRACE_SECONDS: i64 = 60;
/// The evidence covers no more keys of a selector.
const SELECTOR_KEYS_MAX: usize = 4;
const WORKLOADS: [Kind; 5] =
    [Kind::DEPLOYMENT, Kind::STATEFUL_SET, Kind::DAEMON_SET, Kind::CRON_JOB, Kind::JOB];

/// How requests come to a Service.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage<'a> {
    pub route: Option<&'a Item>,
    /// An entry of `spec.ports`, or `None` if it is not known which are used.
    pub port: Option<&'a ServicePort>,
}

pub(super) fn follow_backend(facts: &Facts, route: &Item, backend: &Backend, trace: &mut Trace) {
    let Backend { namespace, service: name, .. } = backend;
    trace.related.insert(Kind::SERVICE.subject(namespace, name));

    match facts.inventory.get(Kind::SERVICE, namespace, name) {
        Lookup::Found(service) => follow_port(facts, service, Some(route), backend, trace),
        Lookup::Absent => {
            trace.fail(STEP, not_found(facts, namespace, name).about(route.subject()))
        }
        Lookup::Unknown => trace.skip(STEP, format!("You may not list Services in {namespace}.")),
    }
}

pub(super) fn not_found(facts: &Facts, namespace: &str, name: &str) -> Finding {
    let neighbours = facts.inventory.list(Kind::SERVICE, namespace).unwrap_or_default();
    let summary = format!("The Service {name} does not exist in the namespace {namespace}.");
    let finding = Finding::broken("ServiceNotFound", summary)
        .evidence(format!(
            "Services there: {}.",
            list(neighbours.iter().map(|it| &it.metadata.name))
        ))
        .advice("Correct the name or the namespace. An Ingress must be in that of its Service.")
        .command(ctl_command("get services", namespace));

    if let Some(workload) = workloads::named(&facts.inventory, namespace, name) {
        let subject = workload.subject();
        let finding = finding
            .evidence(format!(
                "The {subject} exists, but requests reach it only through a Service."
            ))
            .advice(format!("Create a Service {name} that selects the pods of the {subject}."));
        let finding = Finding { affects: vec![subject], ..finding };
        return match workload.kind {
            Kind::DEPLOYMENT => finding.command(workloads::expose_command(workload)),
            _ => finding,
        };
    }

    match hints::meant_elsewhere(
        &facts.inventory,
        &facts.inventory,
        &Kind::POD.subject(namespace, ""),
        name,
    ) {
        Some(service) => {
            finding.evidence(format!("There is one in {}.", service.metadata.namespace))
        }
        None => finding,
    }
}

/// Follows the port that `wanted` names.
pub(super) fn follow_port(
    facts: &Facts,
    service: &Item,
    route: Option<&Item>,
    wanted: &Backend,
    trace: &mut Trace,
) {
    let ports = &service.service().spec.ports;
    let port = ports.iter().find(|port| {
        let has_number = wanted.port.parse::<u16>().is_ok_and(|number| port.port == number);
        let has_name = !port.name.is_empty() && port.name == wanted.port;
        (has_number || has_name) && port.protocol == wanted.protocol
    });

    // The name of a headless Service leads to all ports of its pods.
    let has_any_port =
        service.service().spec.kind == "ExternalName" || (route.is_none() && is_headless(service));
    if port.is_some() || has_any_port {
        return follow(facts, service, Usage { route, port }, trace);
    }

    if route.is_none()
        && sockets::forwards_all_ports(service)
        && let Ok(number) = wanted.port.parse::<u16>()
    {
        let port = ServicePort {
            port: number,
            target_port: NumberOrName::Number(number),
            protocol: wanted.protocol.clone(),
            ..ServicePort::default()
        };
        return follow(facts, service, Usage { route, port: Some(&port) }, trace);
    }

    let subject = route.unwrap_or(service).subject();
    let summary =
        format!("The {} has no {} port {}.", service.subject(), wanted.protocol, wanted.port);
    let role = wanted.port.parse().ok().and_then(|it| wording::port_role(service, it));
    let declared = sockets::ports_to_check(service, None);
    let finding = Finding::broken("ServicePortNotFound", summary)
        .evidence(format!("Its ports: {}.", list(declared.iter().map(port_name))))
        .evidence(role.unwrap_or_default());

    let finding = match service.metadata.labels.get(SERVICE_LABEL) {
        Some(name) => finding.advice(format!(
            "If {name} listens on that port, add the port to `expose` in the Compose file, and \
             deploy the stack again. `stack deploy --host` makes a route without that step."
        )),
        None => finding
            .advice("Use one of the Service's ports, not its targetPort or nodePort.")
            .command(subject.command(if route.is_some() { "edit" } else { "get" })),
    };
    let affects = if route.is_some() { vec![service.subject()] } else { Vec::new() };
    trace.fail(STEP, Finding { affects, ..finding }.about(subject));
}

fn port_name(port: &ServicePort) -> String {
    let name = format!("{} {}/{}", port.name, port.port, port.protocol);
    name.trim_start().to_owned()
}

pub(super) fn follow_alone(facts: &Facts, service: &Item, trace: &mut Trace) {
    let ServiceBody { spec, status, .. } = service.service();
    if spec.kind == "LoadBalancer"
        && spec.load_balancer_class.is_empty()
        && status.load_balancer.ingress.is_empty()
    {
        check_pending_address(facts, service, trace);
    }
    super::ownership::check_withheld(facts, service, trace);
    follow(facts, service, Usage::default(), trace);
}

fn check_pending_address(facts: &Facts, service: &Item, trace: &mut Trace) {
    let reasons = ["SyncLoadBalancerFailed", "AllocationFailed", "AddressConflict"];
    let warning = facts.warning_text(service, &reasons);
    // With this policy, only the nodes of ready pods lend their addresses.
    let awaits_pods = service.service().spec.external_traffic_policy == "Local"
        && !selected_pods(facts, service).into_iter().any(Item::is_ready);
    if warning.is_empty() && (awaits_pods || facts.age(service) < ADDRESS_GRACE_SECONDS) {
        return;
    }

    let finding = Finding::degraded("LoadBalancerPending", "The Service has no external address.")
        .evidence(if warning.is_empty() { "No event tells why." } else { warning })
        .advice("Check that its ports are free on the nodes, or that a pool has an address left.");
    trace.fail("Load balancer", finding.about(service.subject()));
}

pub(super) fn follow(facts: &Facts, service: &Item, usage: Usage<'_>, trace: &mut Trace) {
    trace.related.insert(service.subject());
    if facts.purpose == Purpose::Why {
        trace.hints.extend(remarks::service(service));
    }

    if service.service().spec.kind == "ExternalName" {
        let name = &service.service().spec.external_name;
        return trace.skip(STEP, format!("It stands for {name}, which is not followed."));
    }
    if facts.inventory.list(Kind::POD, &service.metadata.namespace).is_none() {
        return trace.skip(PODS_STEP, "You may not list its pods.");
    }

    let pods = selected_pods(facts, service);
    let Some(first) = pods.first() else { return explain_no_pods(facts, service, usage, trace) };
    trace.pass(STEP, service, format!("It selects the pods with {}.", selector_text(service)));
    trace.related.insert(workloads::owner_of(&facts.inventory, first));
    if facts.purpose == Purpose::Why && usage.route.is_none() {
        add_addresses(facts, service, trace);
    }

    let takes_unready = service.service().spec.publish_not_ready_addresses;
    let ready: Vec<&Item> = pods.iter().copied().filter(|pod| pod.is_ready()).collect();
    if ready.is_empty() {
        // A readiness probe cannot reach such a socket either.
        sockets::check(facts, service, usage.port, &pods, trace);
        return match workloads::cause_of_pods(&facts.inventory, &pods) {
            Some(cause) if takes_unready => {
                trace.fail(PODS_STEP, Finding { severity: Severity::Degraded, ..cause })
            }
            Some(cause) => trace.fail(PODS_STEP, cause),
            None => trace.skip(PODS_STEP, "No pod is ready yet."),
        };
    }

    if facts.purpose == Purpose::Why {
        let owners = list(pods.iter().map(|pod| workloads::owner_of(&facts.inventory, pod)));
        let detail = format!("{} of {} are ready ({owners}).", ready.len(), pods.len());
        trace.pass(PODS_STEP, ready[0], detail);
    }

    if let Some((route, port)) = usage.route.zip(usage.port) {
        policies::check_ingress(facts, route, port, &ready, trace);
    } else if facts.purpose == Purpose::Why {
        policies::check_clients(facts, service, usage.port, ready[0], trace);
    }
    check_pod_network(facts, &ready, trace);
    if usage.port.is_some() || !is_headless(service) {
        sockets::check(facts, service, usage.port, &ready, trace);
    }
    if facts.purpose == Purpose::Why {
        policies::check_dns(facts, &ready, trace);
    }
}

/// Adds only the steps that the explanation of the Service's workload lacks.
pub(super) fn follow_to_pods(facts: &Facts, service: &Item, trace: &mut Trace) {
    add_addresses(facts, service, trace);
    if !is_headless(service) {
        let pods = selected_pods(facts, service);
        check_pod_network(facts, &pods, trace);
        sockets::check(facts, service, None, &pods, trace);
    }
}

fn add_addresses(facts: &Facts, service: &Item, trace: &mut Trace) {
    trace.pass("Address", service, wording::address(service, &facts.network.domain));
    trace.pass("Reach", service, wording::reach(service));
    trace.hints.extend(remarks::firewalls(facts, service));
}

fn is_headless(service: &Item) -> bool {
    service.service().spec.cluster_ip == "None"
}

fn selector(service: &Item) -> &Strings {
    &service.service().spec.selector
}

fn selector_text(service: &Item) -> String {
    list(selector(service).iter().map(|(key, value)| format!("{key}={value}")))
}

/// Returns the pods of a Service that have not ended, oldest first.
pub(super) fn selected_pods<'a>(facts: &'a Facts, service: &Item) -> Vec<&'a Item> {
    let selector = selector(service);
    if selector.is_empty() {
        return Vec::new();
    }

    let mut pods = facts.inventory.pods_with_labels(&service.metadata.namespace, selector);
    pods.retain(|pod| !["Succeeded", "Failed"].contains(&pod.status.phase.as_str()));
    pods.retain(|pod| !pod.is_stopped() && !pod.metadata.labels.contains_key(ONE_OFF));
    pods.sort_unstable_by_key(|pod| pod.metadata.creation_timestamp);
    pods
}

fn explain_no_pods(facts: &Facts, service: &Item, usage: Usage<'_>, trace: &mut Trace) {
    let inventory = &facts.inventory;
    let namespace = &service.metadata.namespace;
    let selector = selector(service);

    let all = WORKLOADS.iter().filter_map(|kind| inventory.list(*kind, namespace)).flatten();
    let candidates = all.filter(|workload| makes_pods_with(workload, selector));
    if !selector.is_empty()
        && let Some(workload) = candidates.min_by_key(|workload| workloads::is_off(workload))
    {
        if (usage.route.is_some() || service.service().spec.is_published())
            && is_left_at_zero(facts, workload)
        {
            let finding = Finding { severity: Severity::Broken, ..scaled_to_zero(workload) };
            let evidence = "It is published, and the rest of its application runs.";
            return trace.fail(PODS_STEP, finding.evidence(evidence));
        }
        return explain_idle(facts, workload, trace);
    }

    let needed = [Kind::ENDPOINT_SLICE, Kind::DEPLOYMENT];
    if needed.iter().any(|kind| inventory.list(*kind, namespace).is_none()) {
        return trace.skip(STEP, "It has no pods. You may not list its endpoints or workloads.");
    }

    let slices = inventory.list(Kind::ENDPOINT_SLICE, namespace).unwrap_or_default();
    let has_endpoints = slices.iter().any(|slice| {
        slice.metadata.labels.get(SERVICE_NAME) == Some(&service.metadata.name)
            && !slice.endpoint_slice().endpoints.is_empty()
    });
    if has_endpoints {
        return trace.pass(STEP, service, "It has endpoints that are not its pods.");
    }

    // Charts and operators create such Services for pods that may never exist.
    let may_be_spare = usage.port.is_none()
        && (selector.is_empty()
            || is_headless(service)
            || !service.metadata.owner_references.is_empty());
    if !may_be_spare {
        trace.fail(STEP, matches_nothing(facts, service));
    } else if facts.purpose == Purpose::Why {
        trace.fail(
            STEP,
            Finding { severity: Severity::Degraded, ..matches_nothing(facts, service) },
        );
    }
}

fn makes_pods_with(workload: &Item, selector: &Strings) -> bool {
    let labels = &workload.workload().spec.pod_template().metadata.labels;
    selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// Whether a person has scaled a workload to zero while others of its application run. An application that
/// is off as a whole is stopped, which is no failure.
fn is_left_at_zero(facts: &Facts, workload: &Item) -> bool {
    let inventory = &facts.inventory;
    let is_intended =
        workload.is_stopped() || workloads::stopped_by_autoscaler(inventory, workload).is_some();
    if is_intended || !workloads::is_off(workload) {
        return false;
    }

    let identity = Identity::of(workload);
    let kinds = workloads::SERVER_KINDS.into_iter();
    let lists = kinds.filter_map(|kind| inventory.list(kind, &workload.metadata.namespace));
    lists.flatten().any(|other| workloads::should_run(other) && Identity::of(other) == identity)
}

fn scaled_to_zero(workload: &Item) -> Finding {
    let subject = workload.subject();
    Finding::degraded(SCALED_TO_ZERO, format!("The {subject} is scaled to zero."))
        .evidence("Its spec.replicas is 0.")
        .advice("Scale it up if it should take requests.")
        .command(subject.command("scale --replicas 1"))
        .about(subject)
}

/// Explains a Service whose selector is right, but whose workload has no pods at present.
fn explain_idle(facts: &Facts, workload: &Item, trace: &mut Trace) {
    let subject = workload.subject();
    let finding = if let Some(failure) = workload.condition_with("ReplicaFailure", "True") {
        Finding::broken("NoEndpoints", format!("The {subject} cannot create its pods."))
            .evidence(&failure.message)
    } else if workload.is_stopped() {
        return trace.skip(PODS_STEP, "The service has been stopped; `ctl stack start` starts it.");
    } else if facts.purpose != Purpose::Why || workload.has_done_its_work() {
        return;
    } else if let Some(detail) = workloads::stopped_by_autoscaler(&facts.inventory, workload) {
        return trace.pass(PODS_STEP, workload, detail);
    } else if workload.workload().spec.replicas == Some(0) {
        return trace.fail(PODS_STEP, scaled_to_zero(workload));
    } else {
        Finding::degraded("NoEndpoints", format!("The {subject} has no pods at present."))
            .evidence("The Service's selector matches its template.")
    };

    let finding = finding.advice("Ask why it has no pods.").command(subject.command("why"));
    trace.fail(PODS_STEP, finding.about(subject));
}

fn matches_nothing(facts: &Facts, service: &Item) -> Finding {
    let namespace = &service.metadata.namespace;
    let selector = selector(service);
    if selector.is_empty() {
        return Finding::broken("NoEndpoints", "The Service has no selector and no endpoints.")
            .evidence("No EndpointSlice lists an address for it.")
            .advice("Set spec.selector to the labels of its pods.")
            .about(service.subject());
    }

    let summary = format!("The Service's selector {} matches no pod.", selector_text(service));
    let mut finding = Finding::broken("SelectorMatchesNothing", summary)
        .advice("Set spec.selector to the labels of pods in its namespace, or start its pods.")
        .command(ctl_command("get pods --show-labels", namespace));

    let pods = facts.inventory.list(Kind::POD, namespace).unwrap_or_default();
    for key in selector.keys().take(SELECTOR_KEYS_MAX) {
        let values = list(pods.iter().filter_map(|pod| pod.metadata.labels.get(key)));
        finding = finding.evidence(format!("Values of {key} on the namespace's pods: {values}."));
    }
    finding.about(service.subject())
}

fn check_pod_network(facts: &Facts, pods: &[&Item], trace: &mut Trace) {
    let names: BTreeSet<&str> = pods.iter().map(|pod| pod.spec.node_name.as_str()).collect();
    let nodes: Vec<&Item> =
        names.iter().filter_map(|it| facts.inventory.get(Kind::NODE, "", it).found()).collect();

    if let Some(finding) = nodes.iter().copied().find_map(network_fault) {
        trace.fail(NETWORK_STEP, finding);
    } else if nodes.iter().any(|node| node.condition_with("Ready", "Unknown").is_some()) {
        trace.skip(NETWORK_STEP, "A node of the pods has stopped reporting.");
    } else if let Some(node) = nodes.first() {
        trace.pass(NETWORK_STEP, node, "The pods' nodes report no fault.");
    } else {
        trace.skip(NETWORK_STEP, "You may not list nodes.");
    }
}

fn network_fault(node: &Item) -> Option<Finding> {
    [Check::Forwarding, Check::PodNetwork].into_iter().find_map(|check| {
        let condition = node.condition(check.condition())?;
        if !check.fails_on(&node.decode::<Node>()?) {
            return None;
        }

        let summary =
            format!("The pod network fails on {}: {}.", node.metadata.name, condition.message);
        let finding = Finding::degraded(&condition.reason, summary)
            .evidence(format!("It runs a pod of the Service, and reports {}.", condition.kind))
            .advice("Repair the network between the hosts.")
            .since(condition.last_transition_time);
        Some(finding.about(node.subject()))
    })
}
