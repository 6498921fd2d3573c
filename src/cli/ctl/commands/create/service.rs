//! Generates the four types of Service. Each selects the pods with the label `app=NAME`.

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde_json::json;

use super::fields::{int_or_string, non_empty};
use crate::object::{Value, meta};

/// The subcommands of `ctl create service`.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum Service {
    /// Create a ClusterIP Service
    Clusterip {
        #[command(flatten)]
        common: Common,
        /// Address of the Service, or None for a headless Service
        #[arg(long, value_name = "IP")]
        clusterip: Option<String>,
    },
    /// Create a NodePort Service
    Nodeport {
        #[command(flatten)]
        common: Common,
        /// Port on each node [default: a free one]
        #[arg(long, value_name = "PORT")]
        node_port: Option<u16>,
    },
    /// Create a LoadBalancer Service
    Loadbalancer(Common),
    /// Create an ExternalName Service
    Externalname {
        #[command(flatten)]
        common: Common,
        /// DNS name that the Service stands for
        #[arg(long, value_name = "HOST")]
        external_name: String,
    },
}

#[derive(Args, Clone, Debug)]
pub(super) struct Common {
    /// Name of the Service
    name: String,
    /// Port of the Service, and of the pods if it differs (repeatable)
    #[arg(long, value_name = "PORT[:TARGET]", value_delimiter = ',')]
    tcp: Vec<String>,
}

impl Service {
    pub(super) fn manifest(&self) -> anyhow::Result<Value> {
        match self {
            Self::Clusterip { common, clusterip } => {
                if clusterip.as_deref() != Some("None") {
                    common.require_port()?;
                }

                let mut service = common.manifest("ClusterIP", None)?;
                meta::set(&mut service, &["spec", "clusterIP"], clusterip.clone());
                Ok(service)
            }
            Self::Nodeport { common, node_port } => {
                common.require_port()?;
                common.manifest("NodePort", *node_port)
            }
            Self::Loadbalancer(common) => {
                common.require_port()?;
                common.manifest("LoadBalancer", None)
            }
            Self::Externalname { common, external_name } => {
                let mut service = common.manifest("ExternalName", None)?;
                meta::set(&mut service, &["spec", "externalName"], external_name.as_str());
                Ok(service)
            }
        }
    }
}

impl Common {
    fn require_port(&self) -> anyhow::Result<()> {
        anyhow::ensure!(!self.tcp.is_empty(), "pass at least one port, such as --tcp=80:8080");
        Ok(())
    }

    fn manifest(&self, service_type: &str, node_port: Option<u16>) -> anyhow::Result<Value> {
        let ports = self.tcp.iter().map(|pair| service_port(pair, node_port));
        let ports = ports.collect::<anyhow::Result<Vec<_>>>()?;

        let labels = json!({ "app": self.name });
        Ok(json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": self.name, "labels": labels},
            "spec": {"type": service_type, "selector": labels, "ports": non_empty(&ports)},
        }))
    }
}

fn service_port(pair: &str, node_port: Option<u16>) -> anyhow::Result<Value> {
    let (port, target) = pair.split_once(':').unwrap_or((pair, pair));
    let port = port.parse::<u16>().ok().filter(|_| !target.is_empty());
    let port = port.with_context(|| format!("--tcp={pair}: expected PORT or PORT:TARGET"))?;

    Ok(json!({
        "name": pair.replace(':', "-"),
        "protocol": "TCP",
        "port": port,
        "targetPort": int_or_string(target),
        "nodePort": node_port,
    }))
}
