//! Finds the Service that a logged connection error names, and what keeps the pod from that Service.
//!
//! The log names the address wherever it was configured, also in a Secret or in a file of the image.

use std::net::IpAddr;

use super::container::Container;
use super::{DEPENDENCY_DOWN, Scene, pod};
use crate::model::finding::{Finding, Subject};
use crate::observability::diagnosis::inventory::{Item, Kind};
use crate::observability::diagnosis::path::{forwards_all_ports, list};
use crate::observability::diagnosis::workloads;

/// Only the first words of a line are searched.
const WORDS_MAX: usize = 100;
/// The endings of source files. A word such as `main.go:17` names a place in the program, and not a host.
const SOURCE_FILES: &[&str] = &[".go", ".py", ".js", ".ts", ".rb", ".rs", ".php", ".java", ".c"];

/// Why a connection to a Service fails.
pub(super) struct Obstacle {
    pub finding: Finding,
    /// Whether the cluster's objects show the obstacle, and not only the log.
    pub is_predicted: bool,
    /// The Service and its workload, unless the obstacle is on the client's side.
    pub server: Vec<Subject>,
}

/// A host in a line, with the port that the line gives for it.
struct Mention<'a> {
    host: &'a str,
    port: Option<u16>,
}

/// Returns what a line calls a host: `HOST:PORT`, an IP address, and any word if the line has a port
/// elsewhere.
fn mentions(line: &str) -> Vec<Mention<'_>> {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !".-_:".contains(letter);
    let words = line.split(is_separator).map(|word| word.trim_matches(['.', ':']));
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).take(WORDS_MAX).collect();

    // As in `connection to server at "db" (10.43.0.7), port 5432 failed`.
    let spelled_out =
        words.windows(2).find_map(|pair| (pair[0] == "port").then(|| pair[1].parse().ok())?);

    let found = words.iter().filter_map(|word| match word.split_once(':') {
        Some((host, port)) => {
            let is_host = host.parse::<IpAddr>().is_ok()
                || (host.starts_with(char::is_alphabetic)
                    && !SOURCE_FILES.iter().any(|end| host.ends_with(end)));
            is_host.then_some(Mention { host, port: Some(port.parse().ok()?) })
        }
        None if spelled_out.is_some() || word.parse::<IpAddr>().is_ok() => {
            Some(Mention { host: word, port: spelled_out })
        }
        None => None,
    });
    found.collect()
}

pub(super) fn names_no_address(line: &str) -> bool {
    mentions(line).is_empty()
}

pub(super) fn names_pod_address(scene: &Scene, line: &str) -> bool {
    let mut addresses =
        mentions(line).into_iter().filter_map(|mention| mention.host.parse::<IpAddr>().ok());
    addresses.any(|address| scene.network.cluster_cidr.contains(address))
}

fn service_of<'a>(scene: &'a Scene, client: &Item, host: &str) -> Option<&'a Item> {
    if host.parse::<IpAddr>().is_ok() {
        let mut services =
            scene.cluster.all(Kind::SERVICE).iter().filter(|service| service.mentions(host));
        return services
            .find(|service| service.service().spec.cluster_ips.iter().any(|own| own == host));
    }

    let mut labels = host.split('.');
    let name = labels.next()?;
    let namespace = labels.next().unwrap_or(&client.metadata.namespace);
    scene.cluster.get(Kind::SERVICE, namespace, name).found()
}

/// Explains why the container cannot connect to the Service in a log line. Returns `None` if the line names
/// no Service that the caller may list.
pub(super) fn explain(scene: &Scene, container: &Container<'_>, line: &str) -> Option<Obstacle> {
    let mut named = mentions(line);
    named.sort_by_key(|mention| mention.host.parse::<IpAddr>().is_err());
    let (service, port) = named.iter().find_map(|mention| {
        Some((service_of(scene, container.pod, mention.host)?, mention.port))
    })?;

    if let Some(finding) = port.and_then(|port| missing_port(container, service, port)) {
        return Some(Obstacle { finding, is_predicted: true, server: Vec::new() });
    }

    let Scene { local, cluster, network, .. } = scene;
    let namespace = &service.metadata.namespace;
    let selector = &service.service().spec.selector;
    let pods =
        if selector.is_empty() { Vec::new() } else { local.pods_with_labels(namespace, selector) };
    // A program that connects to its own Service finds it closed because of its own failure.
    if pods.iter().any(|pod| pod.metadata.uid == container.pod.metadata.uid) {
        return None;
    }

    let ready = pods.iter().copied().find(|pod| pod.is_ready());
    if network.enforces_policies
        && ready.is_some()
        && let Some(finding) = pod::admission(cluster, container.pod, service, ready)
    {
        return Some(Obstacle { finding, is_predicted: true, server: Vec::new() });
    }

    let subject = service.subject();
    let is_down =
        ready.is_none() && !selector.is_empty() && local.list(Kind::POD, namespace).is_some();
    let failure = format!("Container {} cannot connect to the {subject}", container.name);
    let finding = match is_down {
        true => Finding::risk(DEPENDENCY_DOWN, format!("{failure}, which has no ready pod."))
            .advice("Ask why it has none."),
        false => Finding::risk("ConnectionFails", format!("{failure}."))
            .advice("Ask why about that Service, and check the client's egress policies."),
    };

    let workload = pods.first().map(|pod| workloads::owner_of(local, pod));
    let finding = finding.command(subject.command("why"));
    Some(Obstacle {
        finding,
        is_predicted: is_down,
        server: [subject].into_iter().chain(workload).collect(),
    })
}

fn missing_port(container: &Container<'_>, service: &Item, port: u16) -> Option<Finding> {
    let spec = &service.service().spec;
    let has_any_port =
        ["", "None"].contains(&spec.cluster_ip.as_str()) || forwards_all_ports(service);
    if has_any_port || spec.ports.iter().any(|own| own.port == port) {
        return None;
    }

    let subject = service.subject();
    let ports = list(spec.ports.iter().map(|own| own.port));
    let summary = format!(
        "Container {} connects to port {port} of the {subject}, which has only {ports}.",
        container.name
    );
    let finding = Finding::risk("PortNotInService", summary)
        .advice("Clients use the Service's port, not its targetPort.");
    Some(finding.command(subject.command("get")))
}
