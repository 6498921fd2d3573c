//! The ports that `stack run --publish` and `--service-ports` open, as host ports of the command's pod.
//!
//! The service's NetworkPolicy admits outside clients only to the ports of its file. So any other port is
//! published only on the loopback address.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::str::FromStr;

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::core::v1::{ContainerPort, PodSpec};
use serde::Deserialize;

use super::mounts::{keep_on_node, this_node};
use crate::cli::ctl::output::notice;
use crate::cli::ctl::stack::items;
use crate::cli::ctl::stack::objects::{self, Stack, empty_if_unreadable};
use crate::compose::project::model::Port;
use crate::object::container_settings::{CONTAINER_SETTINGS, ContainerSettings, SharedNamespace};
use crate::object::{Value, meta};

/// A value of `--publish`.
#[derive(Clone, Debug)]
pub(super) struct Published(pub ContainerPort);

impl FromStr for Published {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        ensure!(matches!(protocol, "tcp" | "udp"), "the protocol must be tcp or udp");

        let (address, host, container) = match Vec::from_iter(ports.split(':'))[..] {
            [host, container] => (Ipv4Addr::LOCALHOST, host, container),
            [address, host, container] => (address.parse()?, host, container),
            _ => bail!("write HOST-PORT:CONTAINER-PORT"),
        };
        ensure!(
            address == Ipv4Addr::LOCALHOST,
            "the stack's firewall admits other hosts only to the ports in its file; publish on \
             127.0.0.1, or use --service-ports"
        );

        let number = |text: &str| {
            let number = text.parse::<std::num::NonZeroU16>();
            number.map(|number| i32::from(number.get())).context("give one port from 1 to 65535")
        };
        Ok(Self(ContainerPort {
            container_port: number(container)?,
            host_port: Some(number(host)?),
            host_ip: Some(address.to_string()),
            protocol: Some(protocol.to_uppercase()),
            name: None,
        }))
    }
}

fn is_load_balancer(object: &Value) -> bool {
    object["kind"] == "Service" && object["spec"]["type"] == "LoadBalancer"
}

/// Returns the ports that a service publishes. `declared` is its `ports` in the Stack's project.
///
/// The workload has those that are limited to one address, also by a default of Docker. The others belong to
/// a Service, which does not exist until the service is deployed.
pub(super) fn of_service(workload: &Value, declared: &Value) -> Result<Vec<ContainerPort>> {
    let own = &workload["spec"]["template"]["spec"]["containers"][0]["ports"];
    let mut ports = Option::<Vec<ContainerPort>>::deserialize(own)?.unwrap_or_default();

    for port in Option::<Vec<Port>>::deserialize(declared)?.unwrap_or_default() {
        let number = port.published.as_deref().and_then(|number| number.parse::<i32>().ok());
        let number = number.context(
            "--service-ports: a port of the file has no fixed number; publish it with --publish",
        )?;

        let protocol = Some(port.protocol.to_uppercase());
        if !ports.iter().any(|own| own.host_port == Some(number) && own.protocol == protocol) {
            ports.push(ContainerPort {
                container_port: port.target.into(),
                host_port: Some(number),
                host_ip: port.host_ip,
                protocol,
                name: None,
            });
        }
    }
    Ok(ports)
}

/// Publishes ports of a pod, on this machine if that is a node. Fails if one of them is in use.
pub(super) async fn publish(
    stack: &Stack<'_>,
    workload: &Value,
    ports: Vec<ContainerPort>,
    pod: &mut PodSpec,
) -> Result<()> {
    if ports.is_empty() {
        return Ok(());
    }
    ensure!(
        has_own_network(workload),
        "cannot publish a port, because the service has the network of its host or of another service"
    );

    // A host port would take the requests of a Service that has the same port.
    let mut services = objects::list(stack.session, &["services"], "", "").await;
    if services.as_ref().is_err_and(objects::is_forbidden) {
        services = objects::list(stack.session, &["services"], stack.namespace, "").await;
    }
    let services = empty_if_unreadable(services);

    let node = this_node(stack).await;
    for port in &ports {
        let number = port.host_port.unwrap_or_default();
        if let Some(service) = services.iter().find(|service| has_port(service, port)) {
            bail!(
                "the port {number} is published by {}/{}, even while that is stopped; publish another \
                 one with --publish",
                meta::namespace(service),
                meta::name(service)
            );
        }
        ensure!(node.is_none() || is_free(port), "the port {number} is in use on this machine");
    }

    match node {
        Some(node) => keep_on_node(pod, &node)?,
        None => notice!("The ports are published on the command's node, and not on this machine."),
    }
    pod.containers.first_mut().context("the service has no container")?.ports = Some(ports);
    Ok(())
}

fn has_own_network(workload: &Value) -> bool {
    let template = &workload["spec"]["template"];
    let settings = meta::text(template, &["metadata", "annotations", CONTAINER_SETTINGS]);
    let joins = ContainerSettings::parse(settings).unwrap_or_default().joins;
    template["spec"]["hostNetwork"] != true && !joins.contains_key(&SharedNamespace::Network)
}

fn has_port(service: &Value, port: &ContainerPort) -> bool {
    is_load_balancer(service)
        && items(&service["spec"]["ports"]).iter().any(|own| {
            own["port"].as_i64() == port.host_port.map(i64::from)
                && own["protocol"].as_str() == port.protocol.as_deref()
        })
}

/// The node would leave a port to the program that has it, and say so only in an event.
fn is_free(port: &ContainerPort) -> bool {
    let address = port.host_ip.as_deref().and_then(|address| address.parse().ok());
    let address = address.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    let number = port.host_port.and_then(|number| u16::try_from(number).ok()).unwrap_or(0);

    let bound = match port.protocol.as_deref() {
        Some("UDP") => UdpSocket::bind((address, number)).map(drop),
        _ => TcpListener::bind((address, number)).map(drop),
    };
    !bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_port_of_the_command_line_is_published_only_on_loopback() {
        let parse = |text: &str| text.parse::<Published>().ok().map(|port| json!(port.0));
        let expected = json!({"containerPort": 53, "hostPort": 5353, "hostIP": "127.0.0.1", "protocol": "UDP"});
        assert_eq!(parse("5353:53/udp"), Some(expected));
        assert_eq!(parse("127.0.0.1:8080:80"), parse("8080:80"));
        for refused in ["0.0.0.0:8080:80", "80", "0:80", "80-81:80-81", "80:80/sctp"] {
            assert_eq!(parse(refused), None, "{refused}");
        }
    }

    #[test]
    fn a_port_of_the_file_keeps_the_address_that_the_workload_has_for_it() {
        let private = json!({"containerPort": 81, "hostPort": 8081, "hostIP": "127.0.0.1", "protocol": "TCP"});
        let workload =
            json!({"spec": {"template": {"spec": {"containers": [{"ports": [private]}]}}}});
        let declared = json!([
            {"target": 81, "published": "8081", "protocol": "tcp", "mode": "ingress"},
            {"target": 80, "published": "8080", "protocol": "tcp", "mode": "ingress"},
        ]);

        let public = json!({"containerPort": 80, "hostPort": 8080, "protocol": "TCP"});
        assert_eq!(json!(of_service(&workload, &declared).unwrap()), json!([private, public]));
    }
}
