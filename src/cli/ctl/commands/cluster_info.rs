//! `ctl cluster-info`: prints the addresses of the API servers and of the cluster's own Services.

use clap::Args;
use k8s_openapi::api::core::v1::Service;

use crate::cli::ctl::output;
use crate::cli::ctl::session::Session;
use crate::client::{ListOptions, Target};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::label;
use crate::reconcile::Object as _;

const CLUSTER_SERVICES: &str = "kubernetes.io/cluster-service=true";

/// Arguments of `ctl cluster-info`.
#[derive(Args, Clone, Debug)]
pub struct ClusterInfo {}

impl ClusterInfo {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let namespace = if session.namespace_is_explicit {
            session.namespace.as_str()
        } else {
            SYSTEM_NAMESPACE
        };
        let kind = session.kind("services").await?;
        let options =
            ListOptions { label_selector: CLUSTER_SERVICES.to_owned(), ..ListOptions::default() };
        let (services, _) =
            session.list(kind, &Target::all(&kind.gvr, namespace), &options).await?;

        // The server that has just answered is the first.
        let servers = session.http.servers().all();
        let server = servers.first().map_or("", |server| server.url.trim_end_matches('/'));
        output::print(&format!("Kubernetes control plane is running at {server}\n"))?;

        for service in services {
            let service = Service::from_value(service)?;
            let labels = service.metadata.labels.as_ref();
            let name = labels.and_then(|labels| labels.get(label::SERVICE_DISPLAY_NAME));
            let name = name.or(service.metadata.name.as_ref()).map_or("", String::as_str);

            let address = service_address(&service, server, namespace);
            output::print(&format!("{name} is running at {address}\n"))?;
        }
        Ok(0)
    }
}

/// Returns the URLs of a Service's load balancer, or else its URL through the API server.
fn service_address(service: &Service, server: &str, namespace: &str) -> String {
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default();

    if let Some(host) = load_balancer_host(service) {
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let urls: Vec<_> = ports.iter().map(|it| format!("http://{host}:{}", it.port)).collect();
        return urls.join(" ");
    }

    let name = service.metadata.name.as_deref().unwrap_or_default();
    let port_name = ports.first().and_then(|port| port.name.as_deref()).unwrap_or_default();
    let is_https = port_name == "https" || ports.first().is_some_and(|port| port.port == 443);
    let backend = match (is_https, port_name) {
        (true, _) => format!("https:{name}:{port_name}"),
        (false, "") => name.to_owned(),
        (false, _) => format!("{name}:{port_name}"),
    };
    format!("{server}/api/v1/namespaces/{namespace}/services/{backend}/proxy")
}

fn load_balancer_host(service: &Service) -> Option<&str> {
    let ingress = service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?.first()?;
    ingress.ip.as_deref().or(ingress.hostname.as_deref())
}
