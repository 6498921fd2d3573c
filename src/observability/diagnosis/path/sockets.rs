//! Compares a Service's target ports with the sockets of a few of its pods.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;

use super::facts::Facts;
use super::trace::{Trace, list};
use crate::model::finding::{Finding, Severity, ctl_command};
use crate::model::network_policy::{NamedPort, Protocol};
use crate::model::request_path::Socket;
use crate::model::view::NumberOrName;
use crate::model::view::network::ServicePort;
use crate::object::annotations::{ALL_PORTS, PLACEHOLDER_PORT};
use crate::observability::diagnosis::inventory::{Item, Kind};
use crate::observability::diagnosis::workloads;
use crate::stdx::net::DOCKER_RESOLVER;

const STEP: &str = "Listening socket";
const NAME_NOT_FOUND: &str = "TargetPortNameNotFound";
const NOT_ACCEPTING: &str = "NotAccepting";
/// How long a pod may take to open a port if it already listens on others. A pod that listens on none gets
/// longer. Without a readiness probe, a pod is ready before its program has opened its ports.
const SOME_PORTS_GRACE_SECONDS: i64 = 30;
const NO_PORTS_GRACE_SECONDS: i64 = 120;
const SAMPLED_OWNERS_MAX: usize = 4;

enum Verdict {
    Listens(Socket),
    Unknown(String),
    Fails(Box<Finding>),
}

/// Checks `port`, or else that any port of the Service works. `pods` are sorted by age.
pub(super) fn check(
    facts: &Facts,
    service: &Item,
    port: Option<&ServicePort>,
    pods: &[&Item],
    trace: &mut Trace,
) {
    let ports = ports_to_check(service, port);

    let mut failure = None;
    let mut working = None;
    let mut gap = None;
    for pod in sample(facts, pods) {
        let node = &pod.spec.node_name;
        trace.wanted_pods.entry(node.clone()).or_default().insert(pod.metadata.uid.clone());
        if pod.is_ready() && !facts.sockets.contains_key(&pod.metadata.uid) {
            let gap = "the listening sockets of some pods: their nodes did not list them";
            trace.not_checked.insert(gap.to_owned());
        }

        match ports.iter().map(|port| judge(facts, service, port, pod)).min_by_key(Verdict::rank) {
            Some(Verdict::Listens(socket)) => working = Some((pod, socket)),
            Some(Verdict::Unknown(reason)) => gap = Some(reason),
            Some(Verdict::Fails(finding)) => {
                failure =
                    Some((pod, Finding { pods: vec![pod.metadata.name.clone()], ..*finding }));
            }
            None => {}
        }
    }

    // While a rollout changes the port, the old pod fails and the new one is still starting.
    match (failure, working, gap) {
        (Some((_, finding)), None, None) => trace.fail(STEP, finding),
        // A pod without the named port is no endpoint, so it loses no requests.
        (Some((failing, finding)), Some((serving, _)), _) if finding.reason != NAME_NOT_FOUND => {
            let finding = blame_selector(facts, finding, failing, serving);
            trace.fail(STEP, Finding { severity: Severity::Degraded, ..finding });
        }
        (_, Some((pod, socket)), _) => trace.pass(STEP, pod, format!("It listens on {socket}.")),
        (_, None, Some(reason)) => trace.skip(STEP, reason),
        (None, None, None) => {}
    }
}

/// Checks a port at a pod's own address. `roles` say what the number is to the pod's Services.
pub(super) fn check_pod(facts: &Facts, pod: &Item, port: u16, roles: &[String], trace: &mut Trace) {
    let uid = &pod.metadata.uid;
    trace.wanted_pods.entry(pod.spec.node_name.clone()).or_default().insert(uid.clone());

    let entry = ServicePort {
        target_port: NumberOrName::Number(port),
        protocol: "TCP".to_owned(),
        ..ServicePort::default()
    };
    match judge(facts, pod, &entry, pod) {
        Verdict::Listens(socket) => trace.pass(STEP, pod, format!("It listens on {socket}.")),
        Verdict::Unknown(reason) => {
            trace.skip(STEP, format!("{reason} {}", roles.join(" ")).trim_end())
        }
        Verdict::Fails(finding) => trace.fail(STEP, roles.iter().fold(*finding, Finding::evidence)),
    }
}

/// Returns the oldest running pod of each of the first few owners, and the newest of all.
fn sample<'a>(facts: &Facts, pods: &[&'a Item]) -> Vec<&'a Item> {
    // Between two attempts of a crash loop, a pod has no process whose sockets its node could list.
    let has_process = |pod: &&Item| {
        pod.is_ready()
            || pod
                .pod()
                .status
                .container_statuses
                .iter()
                .any(|container| container.state.running.is_some())
    };
    let running =
        pods.iter().copied().filter(|pod| pod.status.phase == "Running" && !pod.is_deleting());
    let mut running = running.filter(has_process);
    let newest = running.next_back();

    let mut owners = BTreeSet::new();
    let oldest = running.filter(|pod| owners.insert(workloads::owner_of(&facts.inventory, pod)));
    oldest.take(SAMPLED_OWNERS_MAX).chain(newest).collect()
}

/// Blames the Service's selector for a closed port, if another selected workload serves that port. Changing
/// `targetPort` would then send that workload's requests to the wrong port.
fn blame_selector(facts: &Facts, finding: Finding, failing: &Item, serving: &Item) -> Finding {
    let stranger = workloads::owner_of(&facts.inventory, failing);
    let server = workloads::owner_of(&facts.inventory, serving);
    let are_siblings =
        failing.controller().zip(serving.controller()).is_some_and(|(a, b)| a.uid == b.uid);
    if stranger == server
        || are_siblings
        || ["ListensOnLoopback", NOT_ACCEPTING].contains(&&*finding.reason)
    {
        return finding;
    }

    let summary = format!("The selector also matches the {stranger}, where the port is closed.");
    Finding { reason: "SelectorTooWide".to_owned(), summary, ..finding }
        .evidence(format!("The {server} serves the port."))
        .advice(format!("Narrow the Service's selector, unless the {stranger} should serve too."))
        .command(ctl_command("get pods --show-labels", &failing.metadata.namespace))
}

pub(in crate::observability::diagnosis) fn forwards_all_ports(service: &Item) -> bool {
    service.annotation(ALL_PORTS) == Some("true")
}

/// Returns `port`, or else the ports that the Service's author has declared.
pub(super) fn ports_to_check<'a>(
    service: &'a Item,
    port: Option<&'a ServicePort>,
) -> &'a [ServicePort] {
    match (port, service.service().spec.ports.as_slice()) {
        (Some(port), _) => std::slice::from_ref(port),
        (None, [only]) if only.port == PLACEHOLDER_PORT && forwards_all_ports(service) => &[],
        (None, ports) => ports,
    }
}

/// Whether each container has answered a readiness probe over the network, and so has started.
fn has_answered_probes(pod: &Item) -> bool {
    pod.is_ready()
        && pod.pod().spec.containers.iter().all(|container| {
            let probe = container.readiness_probe.as_ref();
            probe.is_some_and(|probe| {
                probe.http_get.is_some() || probe.tcp_socket.is_some() || probe.grpc.is_some()
            })
        })
}

impl Verdict {
    fn rank(&self) -> u8 {
        match self {
            Self::Listens(_) => 0,
            Self::Unknown(_) => 1,
            Self::Fails(_) => 2,
        }
    }
}

/// Returns the number in a pod to which an entry of a Service's `spec.ports` leads.
pub(super) fn target_number(port: &ServicePort, pod: &Item) -> Option<u16> {
    let name = match &port.target_port {
        NumberOrName::Number(number) => return Some(*number),
        NumberOrName::Name(name) => name,
    };

    let protocol = Protocol::parse(Some(&port.protocol))?;
    let pod: Pod = pod.decode()?;
    NamedPort { name: name.to_owned(), protocol }.numbers_in(&pod).first().copied()
}

/// Decides whether `pod` listens on the target of `port`. `addressee` is the Service that requests are sent
/// to, or the pod itself.
fn judge(facts: &Facts, addressee: &Item, port: &ServicePort, pod: &Item) -> Verdict {
    let Some(number) = target_number(port, pod) else {
        return Verdict::Fails(Box::new(name_not_found(addressee, port, pod)));
    };
    let Some(sockets) = facts.sockets.get(&pod.metadata.uid) else {
        let error = facts.socket_errors.get(&pod.spec.node_name);
        let error = error.map_or("its node did not list them", String::as_str);
        return Verdict::Unknown(format!("The pod's sockets are not known: {error}."));
    };

    // The host's other sockets are not the caller's business.
    let is_on_host = pod.spec.host_network;
    let mut sockets = sockets.clone();
    sockets.retain(|it| {
        it.address.ip() != DOCKER_RESOLVER && (!is_on_host || it.address.port() == number)
    });

    let protocol = port.protocol.as_str();
    let at_port =
        sockets.iter().filter(|it| it.address.port() == number && protocol == protocol_of(it));
    let best = at_port.min_by_key(|it| it.address.ip().is_loopback());
    let since = pod.condition("Ready").and_then(|it| it.last_transition_time);
    if let Some(socket) = best.filter(|it| !it.address.ip().is_loopback()) {
        // Some programs open their port first, and accept connections only when they have started.
        let should_accept =
            pod.is_ready() && facts.inventory.age(since) >= SOME_PORTS_GRACE_SECONDS;
        if socket.is_stuck && should_accept {
            return Verdict::Fails(Box::new(not_accepting(pod, number).about(addressee.subject())));
        }
        return Verdict::Listens(*socket);
    }
    if protocol == "SCTP" || may_serve_unseen(pod) {
        return Verdict::Unknown("The pod may serve the port without a visible socket.".to_owned());
    }

    let is_quick = pod.is_ready() && !sockets.is_empty();
    let grace = if is_quick { SOME_PORTS_GRACE_SECONDS } else { NO_PORTS_GRACE_SECONDS };
    let listening = format!("Sockets of the {}: {}.", pod.subject(), list(&sockets));
    let has_started = has_answered_probes(pod);
    let is_early = !has_started && facts.inventory.age(since) < grace;
    if is_early || (best.is_none() && !pod.is_ready()) {
        let detail =
            format!("Port {number} is not open, but it may still be starting. {listening}");
        return Verdict::Unknown(detail);
    }

    let finding = match best {
        Some(socket) => {
            // The command and environment of a bare pod cannot be edited.
            let owner = workloads::owner_of(&facts.inventory, pod);
            let verb = if owner == pod.subject() { "describe" } else { "edit" };

            let summary = format!("The application listens only on {socket}, inside its pod.");
            Finding::broken("ListensOnLoopback", summary)
                .advice(format!("Make it listen on 0.0.0.0:{number}."))
                .command(owner.command(verb))
        }
        None if addressee.kind == Kind::POD => Finding::broken(
            "NothingListens",
            format!("The pod does not listen on TCP port {number}."),
        )
        .advice("A pod's address takes the container's port, not a Service's or a node's."),
        None => closed_port(addressee, protocol, number, &sockets).unwrap_or_else(|| {
            Finding::broken("NothingListens", format!("Nothing listens on port {number}."))
                .advice("Check the port, and read in the log whether the server has started.")
                .command(pod.subject().command("logs"))
        }),
    };

    let mut finding = finding.evidence(listening);
    if !has_started && best.is_none() {
        finding = finding.evidence("If it is only slow to start, give it a readiness probe.");
    }
    Verdict::Fails(Box::new(finding.about(addressee.subject())))
}

fn not_accepting(pod: &Item, port: u16) -> Finding {
    let summary = format!("The application does not accept the connections to port {port}.");
    Finding::broken(NOT_ACCEPTING, summary)
        .evidence(format!(
            "The {} has the port open, but clients wait until they give up.",
            pod.subject()
        ))
        .advice("The program hangs or is overloaded. Read its log, and then restart it.")
        .command(pod.subject().command("logs"))
}

fn protocol_of(socket: &Socket) -> &'static str {
    if socket.is_udp { "UDP" } else { "TCP" }
}

/// Whether a pod may serve a port without a socket that its node can see. A sandboxed runtime has its own
/// network stack, and a pod with NET_ADMIN can redirect packets.
fn may_serve_unseen(pod: &Item) -> bool {
    let spec = &pod.pod().spec;
    !spec.runtime_class_name.is_empty()
        || spec.all_containers().any(|container| {
            let context = &container.security_context;
            context.privileged || context.capabilities.add.iter().any(|added| added == "NET_ADMIN")
        })
}

/// Returns the finding for a port on which the pod does not listen, or `None` if the pod has no socket that
/// the Service could have meant.
fn closed_port(
    service: &Item,
    protocol: &str,
    number: u16,
    sockets: &BTreeSet<Socket>,
) -> Option<Finding> {
    // Such a port comes from the URL, and the Service has no entry to correct.
    let mut ports = service.service().spec.ports.iter();
    let is_declared = ports.any(|entry| entry.target_port == NumberOrName::Number(number));
    if forwards_all_ports(service) && !is_declared {
        return None;
    }

    let edit = service.subject().command("edit");
    if let Some(other) = sockets.iter().find(|it| it.address.port() == number).map(protocol_of) {
        let summary =
            format!("The Service sends {protocol} to port {number}, which takes {other}.");
        let advice = format!("Set the protocol of the Service's port to {other}.");
        return Some(Finding::broken("WrongProtocol", summary).advice(advice).command(edit));
    }

    let others = sockets.iter().filter(|it| protocol_of(it) == protocol);
    let numbers: Vec<u16> = others.map(|it| it.address.port()).collect();
    if numbers.is_empty() {
        return None;
    }

    let summary =
        format!("The Service's targetPort is {number}, but its pod listens on {}.", list(numbers));
    let advice = format!("Correct the targetPort, or make the application listen on {number}.");
    Some(Finding::broken("WrongTargetPort", summary).advice(advice).command(edit))
}

fn name_not_found(service: &Item, port: &ServicePort, pod: &Item) -> Finding {
    let declared = pod.pod().spec.containers.iter().flat_map(|container| &container.ports);
    let declared = declared.map(|entry| {
        let name = if entry.name.is_empty() { "unnamed" } else { &entry.name };
        format!("{}/{} ({name})", entry.container_port, entry.protocol)
    });

    let summary = format!(
        "The Service's targetPort is {}, but its pods have no {} port of that name.",
        port.target_port.quoted(),
        port.protocol
    );
    Finding::broken(NAME_NOT_FOUND, summary)
        .evidence(format!("Ports of the {}: {}.", pod.subject(), list(declared)))
        .advice("Set targetPort to the port's number, or give the container's port that name.")
        .command(service.subject().command("edit"))
        .about(service.subject())
}
