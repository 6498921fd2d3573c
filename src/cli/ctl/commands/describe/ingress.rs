//! Describes an Ingress, with the ready endpoints of each backend.

use std::collections::BTreeSet;

use k8s_openapi::api::networking::v1::{IngressBackend, IngressSpec, ServiceBackendPort};
use serde::Deserialize;

use super::service::{format_ready_endpoints, list_slices};
use super::writer::{DescribeWriter, or_if_empty};
use crate::cli::ctl::session::Session;
use crate::model::view::network::{Service, ServiceStatus};
use crate::model::view::{self, Metadata};
use crate::object::Value;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Ingress {
    metadata: Metadata,
    status: ServiceStatus,
}

pub(super) async fn describe(session: &Session, object: &Value) -> anyhow::Result<DescribeWriter> {
    let Ingress { metadata, status } = view::read(object);
    let spec = IngressSpec::deserialize(&object["spec"])?;
    let namespace = &metadata.namespace;

    let addresses = status.load_balancer.ingress.iter();
    let addresses: BTreeSet<&str> = addresses.map(|it| or_if_empty(&it.ip, &it.hostname)).collect();
    let default_backend = match &spec.default_backend {
        Some(backend) => format_backend(session, namespace, backend).await,
        None => "<default>".to_owned(),
    };

    let mut out = DescribeWriter::default();
    out.field(0, "Name", &metadata.name);
    out.write_string_map("Labels", &metadata.labels, "=");
    out.field(0, "Namespace", namespace);
    out.field(0, "Address", Vec::from_iter(addresses).join(","));
    out.field(0, "Ingress Class", spec.ingress_class_name.as_deref().unwrap_or("<none>"));
    out.field(0, "Default backend", &default_backend);
    write_tls(&mut out, &spec);

    out.write_line(0, "Rules:");
    out.write_line(1, "Host\tPath\tBackends");
    out.write_line(1, "----\t----\t--------");

    let rules = spec.rules.unwrap_or_default();
    for rule in &rules {
        let Some(http) = &rule.http else { continue };
        out.write_line(1, &format!("{}\t", rule.host.as_deref().unwrap_or("*")));

        for route in &http.paths {
            let backend = format_backend(session, namespace, &route.backend).await;
            out.write_line(2, &format!("\t{} \t{backend}", route.path.as_deref().unwrap_or("")));
        }
    }
    if rules.iter().all(|rule| rule.http.is_none()) {
        out.write_line(1, &format!("*\t*\t{default_backend}"));
    }

    out.annotations(&metadata);
    Ok(out)
}

fn write_tls(out: &mut DescribeWriter, spec: &IngressSpec) {
    let entries = spec.tls.as_deref().unwrap_or_default();
    if !entries.is_empty() {
        out.write_line(0, "TLS:");
    }

    for entry in entries {
        let hosts = entry.hosts.as_deref().unwrap_or_default().join(",");
        match &entry.secret_name {
            Some(secret) => out.write_line(1, &format!("{secret} terminates {hosts}")),
            None => out.write_line(1, &format!("SNI routes {hosts}")),
        }
    }
}

async fn format_backend(session: &Session, namespace: &str, backend: &IngressBackend) -> String {
    if let Some(resource) = &backend.resource {
        let group = resource.api_group.as_deref().unwrap_or("<none>");
        return format!("APIGroup: {group}, Kind: {}, Name: {}", resource.kind, resource.name);
    }

    let service = backend.service.clone().unwrap_or_default();
    let port = service.port.unwrap_or_default();
    let endpoints = find_endpoints(session, namespace, &service.name, &port).await;
    let endpoints = endpoints.unwrap_or_else(|error| format!("<error: {error}>"));

    let port = port.number.map(|number| number.to_string()).or(port.name).unwrap_or_default();
    format!("{}:{port} ({endpoints})", service.name)
}

async fn find_endpoints(
    session: &Session,
    namespace: &str,
    name: &str,
    port: &ServiceBackendPort,
) -> anyhow::Result<String> {
    let target = session.target(session.kind("services").await?, namespace, name);
    let service: Service = view::read(&session.get(&target).await?);
    let slices = list_slices(session, &service.metadata).await?;
    if slices.is_empty() {
        return Ok("<none>".to_owned());
    }

    // If no port matches, kubectl shows the endpoints of an unnamed port, which get no request.
    let found =
        service.spec.ports.iter().find(|it| {
            port.number == Some(i32::from(it.port)) || port.name.as_ref() == Some(&it.name)
        });
    Ok(found.map(|it| format_ready_endpoints(&slices, &it.name)).unwrap_or_default())
}
