//! `ctl expose`: creates a Service for the pods of an object.
//!
//! The selector and ports default to those of the object, so that they cannot be mistyped.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::json;

use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::{DryRun, MutationFlags, report_error};
use crate::cli::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::cli::ctl::session::Session;
use crate::client::Client;
use crate::model::view;
use crate::model::view::network::Service;
use crate::model::view::pods::Pod;
use crate::model::view::workloads::Workload;
use crate::object::{Value, meta};

/// Maximum length of a Service name, in bytes.
const NAME_BYTES_MAX: usize = 63;

/// Arguments of `ctl expose`.
#[derive(Args, Clone, Debug)]
pub struct Expose {
    #[command(flatten)]
    targets: ObjectsToExpose,
    /// Service port [default: the object's ports]
    #[arg(long)]
    port: Option<u16>,
    /// Number or name of the container port [default: same as --port]
    #[arg(long, value_name = "PORT")]
    target_port: Option<String>,
    /// Protocol of the port [default: the object's, or TCP]
    #[arg(long, value_parser = ["TCP", "UDP", "SCTP"])]
    protocol: Option<String>,
    /// Name of the Service [default: the object's]
    #[arg(long)]
    name: Option<String>,
    /// Service type
    #[arg(long = "type", value_name = "TYPE",
          value_parser = ["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"])]
    kind: Option<String>,
    /// Cluster IP to assign; None creates a headless Service
    #[arg(long, value_name = "IP")]
    cluster_ip: Option<String>,
    /// Additional external IP of the Service
    #[arg(long, value_name = "IP")]
    external_ip: Option<String>,
    /// Session affinity; ClientIP routes each client to the same pod
    #[arg(long, value_parser = ["None", "ClientIP"])]
    session_affinity: Option<String>,
    /// Service labels, as comma-separated NAME=VALUE pairs [default: the object's labels]
    #[arg(long, short = 'l', value_name = "LABELS", default_value = "", hide_default_value = true)]
    labels: String,
    /// Pod selector, as comma-separated NAME=VALUE pairs [default: the object's selector]
    #[arg(long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    selector: String,
    #[command(flatten)]
    mutation: MutationFlags,
}

/// The objects to expose. Unlike other commands, `expose` cannot choose them with `--selector`, because
/// that flag sets the Service's pod selector.
#[derive(Args, Clone, Debug)]
struct ObjectsToExpose {
    /// TYPE NAME, or TYPE/NAME
    #[arg(value_name = "TYPE[/NAME]")]
    args: Vec<String>,
    #[command(flatten)]
    files: Files,
}

/// Parses comma-separated `NAME=VALUE` pairs.
pub fn labels(text: &str) -> anyhow::Result<Value> {
    let pairs = text.split(',').map(|pair| match pair.split_once('=') {
        Some(("", _)) => Err(anyhow::anyhow!("unexpected empty label key")),
        Some((name, value)) if !value.contains('=') => Ok((name.to_owned(), value.into())),
        _ => Err(anyhow::anyhow!("unexpected label spec: {pair}")),
    });
    Ok(Value::Object(pairs.collect::<anyhow::Result<_>>()?))
}

/// Builds a Service manifest.
pub fn service(name: &str, labels: &Value, selector: &Value, ports: Vec<Value>) -> Value {
    let mut service = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": name}, "spec": {"selector": selector, "ports": ports}});
    if labels.as_object().is_some_and(|labels| !labels.is_empty()) {
        service["metadata"]["labels"] = labels.clone();
    }
    service
}

/// Returns the labels that select an object's pods.
fn pod_selector_labels(info: &ObjectInfo<'_>) -> anyhow::Result<Value> {
    let object = &info.object;
    let kind = info.kind.kind.as_str();
    let name = |reason: &str| {
        anyhow::anyhow!(
            "couldn't retrieve selectors via --selector flag or \
                                             introspection: {reason}"
        )
    };

    let labels = match kind {
        "Pod" => view::read::<Pod>(object).metadata.labels,
        "Service" | "ReplicationController" => view::read::<Service>(object).spec.selector,
        "Deployment" | "ReplicaSet" => {
            let selector = view::read::<Workload>(object).spec.selector;
            if !selector.match_expressions.is_empty() {
                return Err(name("couldn't convert expressions to map-based selector format"));
            }
            selector.match_labels
        }
        kind => anyhow::bail!("cannot expose a {kind}"),
    };

    (!labels.is_empty()).then(|| json!(labels)).ok_or_else(|| match kind {
        "Pod" => name("the pod has no labels and cannot be exposed"),
        _ => name("the object has no pod selector set"),
    })
}

/// Returns the ports of an object in declaration order, each with its protocols.
fn declared_ports(info: &ObjectInfo<'_>) -> Vec<(u16, Vec<String>)> {
    let ports: Vec<(u16, String)> = match info.kind.kind.as_str() {
        "Service" => {
            let ports = view::read::<Service>(&info.object).spec.ports;
            ports.into_iter().map(|port| (port.port, port.protocol)).collect()
        }
        kind => {
            let pod = match kind {
                "Pod" => view::read::<Pod>(&info.object).spec,
                _ => view::read::<Workload>(&info.object).spec.template.spec,
            };
            let ports = pod.containers.into_iter().flat_map(|container| container.ports);
            ports.map(|port| (port.container_port, port.protocol)).collect()
        }
    };

    let mut order = Vec::new();
    let mut protocols = BTreeMap::<u16, Vec<String>>::new();
    for (number, protocol) in ports {
        if !order.contains(&number) {
            order.push(number);
        }

        let protocol = if protocol.is_empty() { "TCP".to_owned() } else { protocol };
        let known = protocols.entry(number).or_default();
        if !known.contains(&protocol) {
            known.push(protocol);
        }
    }
    order.into_iter().map(|port| (port, protocols.remove(&port).unwrap_or_default())).collect()
}

impl Expose {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let selection = ObjectSelectionArgs {
            args: self.targets.args.clone(),
            ..ObjectSelectionArgs::default()
        };
        let mut code = 0;
        for info in selection.find(session, &self.targets.files, false, false).await? {
            report_error(&mut code, self.expose(session, &info).await)?;
        }
        Ok(code)
    }

    async fn expose(&self, session: &Session, info: &ObjectInfo<'_>) -> anyhow::Result<()> {
        let mut service = self.build_service(info)?;
        let kind = session.kind_of(&service).await?;
        if self.mutation.dry_run != DryRun::Client {
            let target = session.target(kind, &info.namespace, "");
            let options = self.mutation.options("kubectl-expose");
            service = session.http.create(&target, service, &options).await?;
        }
        self.mutation.print_result(kind, &service, "exposed")
    }

    fn build_service(&self, info: &ObjectInfo<'_>) -> anyhow::Result<Value> {
        let derived = pod_selector_labels(info);
        let selector = match self.selector.as_str() {
            "" => derived?,
            text => labels(text)?,
        };

        let declared = declared_ports(info);
        let selected = match self.port {
            Some(port) => {
                let known = declared.iter().find(|(number, _)| *number == port);
                vec![known.cloned().unwrap_or((port, vec!["TCP".to_owned()]))]
            }
            None => declared,
        };
        let headless = self.cluster_ip.as_deref() == Some("None");
        anyhow::ensure!(
            !selected.is_empty() || headless,
            "couldn't find port via --port flag or introspection"
        );

        let multiple_ports = selected.len() > 1;
        let mut ports = Vec::new();
        for (index, (port, protocols)) in selected.into_iter().enumerate() {
            let protocols = self.protocol.clone().map_or(protocols, |named| vec![named]);
            let multiple_protocols = protocols.len() > 1;
            for protocol in protocols {
                let target = match &self.target_port {
                    Some(text) => text.parse::<u16>().map_or_else(|_| json!(text), |it| json!(it)),
                    None => json!(port),
                };
                let mut entry = json!({"port": port, "protocol": protocol, "targetPort": target});
                if multiple_protocols {
                    let name = format!("port-{}-{}", index + 1, protocol.to_lowercase());
                    entry["name"] = name.into();
                } else if multiple_ports {
                    entry["name"] = format!("port-{}", index + 1).into();
                }
                ports.push(entry);
            }
        }

        let labels = match self.labels.as_str() {
            "" => json!(meta::labels(&info.object)),
            text => labels(text)?,
        };
        let name =
            self.name.clone().unwrap_or_else(|| info.name.chars().take(NAME_BYTES_MAX).collect());
        let mut service = service(&name, &labels, &selector, ports);

        let optional_fields = [
            ("type", &self.kind),
            ("clusterIP", &self.cluster_ip),
            ("sessionAffinity", &self.session_affinity),
        ];
        for (field, value) in optional_fields {
            if let Some(value) = value {
                meta::set(&mut service, &["spec", field], value.as_str());
            }
        }
        if let Some(ip) = &self.external_ip {
            service["spec"]["externalIPs"] = json!([ip]);
        }
        Ok(service)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::ctl::resource::discovery::Kind;
    use crate::object::Gvr;
    use clap::Parser;

    #[derive(Parser)]
    struct TestArgsParser {
        #[command(flatten)]
        expose: Expose,
    }

    #[test]
    fn ports_and_labels_come_from_the_object() {
        let kind = Kind {
            gvr: Gvr::new("apps", "v1", "deployments"),
            kind: "Deployment".into(),
            singular: "deployment".into(),
            short_names: Vec::new(),
            categories: Vec::new(),
            verbs: Vec::new(),
            namespaced: true,
            subresources: Vec::new(),
        };
        let ports = json!([{"containerPort": 80}, {"containerPort": 53, "protocol": "UDP"},
            {"containerPort": 53}]);
        let object = json!({"metadata": {"name": "web", "labels": {"l": "1"}}, "spec": {
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"spec": {"containers": [{"name": "c", "ports": ports}]}}}});
        let info = ObjectInfo {
            kind: &kind,
            namespace: "default".into(),
            name: "web".into(),
            object,
            file: String::new(),
        };
        let expose = |args: &str| {
            let args = ["expose", "deploy/web"].into_iter().chain(args.split_whitespace());
            TestArgsParser::parse_from(args).expose.build_service(&info).unwrap()
        };
        let all = expose("");
        assert_eq!(all["metadata"], json!({"name": "web", "labels": {"l": "1"}}));
        assert_eq!(all["spec"]["selector"], json!({"app": "web"}));
        let names: Vec<&str> = all["spec"]["ports"]
            .as_array()
            .unwrap()
            .iter()
            .map(|p| meta::text(p, &["name"]))
            .collect();
        assert_eq!(names, ["port-1", "port-2-udp", "port-2-tcp"]);
        let info = expose("--port 8080 --target-port http --type NodePort");
        let port = json!({"port": 8080, "protocol": "TCP", "targetPort": "http"});
        assert_eq!(info["spec"]["ports"], json!([port]));
        assert_eq!(info["spec"]["type"], "NodePort");
    }
}
