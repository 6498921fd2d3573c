//! `ctl expose`: a Service for the pods of an object.
//!
//! Why ports and selector are read from the object: that is all a Service needs, and typing them
//! again is how they come to differ.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::json;

use crate::client::Client;
use crate::ctl::resource::manifests::Files;
use crate::ctl::resource::mutation::{Change, DryRun, report};
use crate::ctl::resource::{Choice, Found};
use crate::ctl::session::Session;
use crate::object::{Value, meta};

/// Longest name of a Service, in bytes.
const NAME_BYTES_MAX: usize = 63;

/// Make a Service for an object's pods
#[derive(Args, Clone, Debug)]
pub struct Expose {
    #[command(flatten)]
    which: Which,
    /// The port of the Service [default: the ports of the object]
    #[arg(long)]
    port: Option<u16>,
    /// Number or name of the container's port [default: the same]
    #[arg(long, value_name = "PORT")]
    target_port: Option<String>,
    /// Protocol of the port [default: the object's, or TCP]
    #[arg(long, value_parser = ["TCP", "UDP", "SCTP"])]
    protocol: Option<String>,
    /// Name of the Service [default: the object's]
    #[arg(long)]
    name: Option<String>,
    /// Its type
    #[arg(long = "type", value_name = "TYPE",
          value_parser = ["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"])]
    kind: Option<String>,
    /// Its address; None for a headless one
    #[arg(long, value_name = "IP")]
    cluster_ip: Option<String>,
    /// Another address that it answers at
    #[arg(long, value_name = "IP")]
    external_ip: Option<String>,
    /// Keep a client at one pod
    #[arg(long, value_parser = ["None", "ClientIP"])]
    session_affinity: Option<String>,
    /// Labels of the Service, NAME=VALUE with commas [default: the object's]
    #[arg(long, short = 'l', value_name = "LABELS", default_value = "", hide_default_value = true)]
    labels: String,
    /// Labels of its pods, NAME=VALUE with commas [default: those that the object selects]
    #[arg(long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    selector: String,
    #[command(flatten)]
    change: Change,
}

/// Which objects; here `--selector` means the Service's.
#[derive(Args, Clone, Debug)]
struct Which {
    /// TYPE NAME, or TYPE/NAME
    #[arg(value_name = "TYPE[/NAME]")]
    words: Vec<String>,
    #[command(flatten)]
    files: Files,
}

/// NAME=VALUE with commas.
pub fn labels(text: &str) -> anyhow::Result<Value> {
    let pairs = text.split(',').map(|pair| match pair.split_once('=') {
        Some(("", _)) => Err(anyhow::anyhow!("unexpected empty label key")),
        Some((name, value)) if !value.contains('=') => Ok((name.to_owned(), value.into())),
        _ => Err(anyhow::anyhow!("unexpected label spec: {pair}")),
    });
    Ok(Value::Object(pairs.collect::<anyhow::Result<_>>()?))
}

/// A Service.
pub fn service(name: &str, labels: &Value, selector: &Value, ports: Vec<Value>) -> Value {
    let mut service = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": name}, "spec": {"selector": selector, "ports": ports}});
    if labels.as_object().is_some_and(|labels| !labels.is_empty()) {
        service["metadata"]["labels"] = labels.clone();
    }
    service
}

/// The labels that the pods of an object have.
fn selector_of(one: &Found<'_>) -> anyhow::Result<Value> {
    let object = &one.object;
    let kind = one.kind.kind.as_str();
    let name = |what: &str| {
        anyhow::anyhow!(
            "couldn't retrieve selectors via --selector flag or \
                                             introspection: {what}"
        )
    };
    let found = match kind {
        "Pod" => object["metadata"].get("labels"),
        "Service" | "ReplicationController" => object["spec"].get("selector"),
        "Deployment" | "ReplicaSet" => {
            let expressions = &object["spec"]["selector"]["matchExpressions"];
            if expressions.as_array().is_some_and(|list| !list.is_empty()) {
                return Err(name("couldn't convert expressions to map-based selector format"));
            }
            object["spec"]["selector"].get("matchLabels")
        }
        kind => anyhow::bail!("cannot expose a {kind}"),
    };
    let labels = found.filter(|found| found.as_object().is_some_and(|map| !map.is_empty()));
    labels.cloned().ok_or_else(|| match kind {
        "Pod" => name("the pod has no labels and cannot be exposed"),
        _ => name("the object has no pod selector set"),
    })
}

/// The ports of an object with the protocols of each, in their order.
fn ports_of(one: &Found<'_>) -> Vec<(u16, Vec<String>)> {
    let spec = &one.object["spec"];
    let (lists, field): (Vec<&Value>, _) = match one.kind.kind.as_str() {
        "Service" => (vec![&spec["ports"]], "port"),
        kind => {
            let pod = if kind == "Pod" { spec } else { &spec["template"]["spec"] };
            let containers = pod["containers"].as_array().into_iter().flatten();
            (containers.map(|container| &container["ports"]).collect(), "containerPort")
        }
    };
    let mut order = Vec::new();
    let mut protocols = BTreeMap::<u16, Vec<String>>::new();
    for port in lists.into_iter().filter_map(Value::as_array).flatten() {
        let Some(number) = port[field].as_u64().and_then(|port| u16::try_from(port).ok()) else {
            continue;
        };
        if !order.contains(&number) {
            order.push(number);
        }
        let protocol = port["protocol"].as_str().unwrap_or("TCP").to_owned();
        let known = protocols.entry(number).or_default();
        if !known.contains(&protocol) {
            known.push(protocol);
        }
    }
    order.into_iter().map(|port| (port, protocols.remove(&port).unwrap_or_default())).collect()
}

impl Expose {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let choice = Choice { words: self.which.words.clone(), ..Choice::default() };
        let mut code = 0;
        for one in choice.find(session, &self.which.files, false, false).await? {
            report(&mut code, self.expose(session, &one).await)?;
        }
        Ok(code)
    }

    async fn expose(&self, session: &Session, one: &Found<'_>) -> anyhow::Result<()> {
        let mut service = self.service(one)?;
        let kind = session.kind_of(&service).await?;
        if self.change.dry_run != DryRun::Client {
            let target = session.target(kind, &one.namespace, "");
            let options = self.change.options("kubectl-expose");
            service = session.http.create(&target, service, &options).await?;
        }
        self.change.tell(kind, &service, "exposed")
    }

    fn service(&self, one: &Found<'_>) -> anyhow::Result<Value> {
        let derived = selector_of(one);
        let selector = match self.selector.as_str() {
            "" => derived?,
            text => labels(text)?,
        };
        let own = ports_of(one);
        let wanted = match self.port {
            Some(port) => {
                let known = own.iter().find(|(number, _)| *number == port);
                vec![known.cloned().unwrap_or((port, vec!["TCP".to_owned()]))]
            }
            None => own,
        };
        let headless = self.cluster_ip.as_deref() == Some("None");
        anyhow::ensure!(
            !wanted.is_empty() || headless,
            "couldn't find port via --port flag or introspection"
        );
        let many = wanted.len() > 1;
        let mut ports = Vec::new();
        for (at, (port, protocols)) in wanted.into_iter().enumerate() {
            let protocols = self.protocol.clone().map_or(protocols, |named| vec![named]);
            let split = protocols.len() > 1;
            for protocol in protocols {
                let target = match &self.target_port {
                    Some(text) => text.parse::<u16>().map_or_else(|_| json!(text), |it| json!(it)),
                    None => json!(port),
                };
                let mut entry = json!({"port": port, "protocol": protocol, "targetPort": target});
                if split {
                    let name = format!("port-{}-{}", at + 1, protocol.to_lowercase());
                    entry["name"] = name.into();
                } else if many {
                    entry["name"] = format!("port-{}", at + 1).into();
                }
                ports.push(entry);
            }
        }
        let labels = match self.labels.as_str() {
            "" => one.object["metadata"]["labels"].clone(),
            text => labels(text)?,
        };
        let name =
            self.name.clone().unwrap_or_else(|| one.name.chars().take(NAME_BYTES_MAX).collect());
        let mut service = service(&name, &labels, &selector, ports);
        let given = [
            ("type", &self.kind),
            ("clusterIP", &self.cluster_ip),
            ("sessionAffinity", &self.session_affinity),
        ];
        for (field, value) in given {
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
    use crate::ctl::resource::discovery::Kind;
    use crate::object::Gvr;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        expose: Expose,
    }

    #[test]
    fn ports_and_labels_come_from_the_object() {
        let kind = Kind {
            gvr: Gvr::new("apps", "v1", "deployments"),
            kind: "Deployment".into(),
            singular: "deployment".into(),
            short: Vec::new(),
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
        let one = Found {
            kind: &kind,
            namespace: "default".into(),
            name: "web".into(),
            object,
            file: String::new(),
        };
        let expose = |words: &str| {
            let words = ["expose", "deploy/web"].into_iter().chain(words.split_whitespace());
            Line::parse_from(words).expose.service(&one).unwrap()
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
        let one = expose("--port 8080 --target-port http --type NodePort");
        let port = json!({"port": 8080, "protocol": "TCP", "targetPort": "http"});
        assert_eq!(one["spec"]["ports"], json!([port]));
        assert_eq!(one["spec"]["type"], "NodePort");
    }
}
