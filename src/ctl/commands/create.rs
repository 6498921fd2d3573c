//! `ctl create`: creates objects from manifests or from a generator.
//!
//! There are generators only for the kinds that a first tutorial needs: Namespace, ConfigMap and
//! Deployment.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde_json::json;

use crate::client::{Client, WriteOptions};
use crate::ctl::errors::{self, ManifestError};
use crate::ctl::output::{self, OutputFormat, notice};
use crate::ctl::resource;
use crate::ctl::resource::manifests::Files;
use crate::ctl::session::Session;
use crate::object::{Value, meta};

/// Arguments of `ctl create`.
#[derive(Args, Clone, Debug)]
pub struct Create {
    #[command(flatten)]
    files: Files,
    /// Do not persist: "server" validates on the server, "client" only prints the object (use with -o)
    #[arg(long, global = true, value_name = "server|client", value_parser = ["server", "client"])]
    dry_run: Option<String>,
    /// Output format: json, yaml or name
    #[arg(
        long,
        short = 'o',
        global = true,
        value_name = "FORMAT",
        default_value = "",
        hide_default_value = true
    )]
    output: OutputFormat,
    #[command(subcommand)]
    generator: Option<CreateSubcommand>,
}

#[derive(Clone, Debug, Subcommand)]
enum CreateSubcommand {
    /// Create a Namespace
    #[command(visible_alias = "ns")]
    Namespace {
        /// Name of the Namespace
        name: String,
    },
    /// Create a ConfigMap
    #[command(visible_alias = "cm")]
    Configmap {
        /// Name of the ConfigMap
        name: String,
        /// Key and literal value to store (repeatable)
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse_literal)]
        from_literal: Vec<(String, String)>,
    },
    /// Create a Deployment
    #[command(visible_alias = "deploy")]
    Deployment {
        /// Name of the Deployment
        name: String,
        /// Container image (repeat for multiple containers)
        #[arg(long, required = true)]
        image: Vec<String>,
        /// Number of replicas
        #[arg(long, short, default_value_t = 1)]
        replicas: u32,
        /// Container port to declare
        #[arg(long)]
        port: Option<u16>,
        /// Container command, given after --
        #[arg(last = true)]
        command: Vec<String>,
    },
}

impl Create {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let objects = match &self.generator {
            Some(generator) => vec![(String::new(), generator.build_manifest()?)],
            None => {
                anyhow::ensure!(!self.files.filename.is_empty(), "must specify -f");
                let found = resource::from_files(session, &self.files).await?;
                found.into_iter().map(|info| (info.file, info.object)).collect()
            }
        };

        let mut code = 0;
        for (file, object) in objects {
            if let Err(error) = self.create(session, &file, object).await {
                code = errors::EXIT_FAILURE;
                match errors::format_error(&error) {
                    Some(text) => notice!("{text}"),
                    None => return Err(error),
                }
            }
        }
        Ok(code)
    }

    async fn create(&self, session: &Session, file: &str, mut object: Value) -> anyhow::Result<()> {
        let kind = session.kind_of(&object).await?;
        crate::ctl::resource::pending_crds::wait_until_served(session, kind).await;

        let namespace = match meta::namespace(&object) {
            "" => session.namespace.clone(),
            namespace => namespace.to_owned(),
        };
        let should_send = self.dry_run.as_deref() != Some("client");
        if kind.namespaced && (should_send || session.namespace_is_explicit) {
            meta::set(&mut object, &["metadata", "namespace"], namespace.as_str());
        }

        let suffix = match self.dry_run.as_deref() {
            Some("client") => " (dry run)",
            Some(_) => " (server dry run)",
            None => "",
        };
        let created = if !should_send {
            object
        } else {
            let options = WriteOptions {
                dry_run: self.dry_run.is_some(),
                field_manager: "kubectl-create".to_owned(),
                field_validation: "Strict".to_owned(),
                ..WriteOptions::default()
            };
            let target = session.target(kind, &namespace, "");
            session.http.create(&target, object, &options).await.map_err(|status| {
                match file.is_empty() || status.reason == "Invalid" {
                    true => anyhow::Error::new(status),
                    false => {
                        let source_name = file.to_owned();
                        anyhow::Error::new(ManifestError { verb: "creating", source_name, status })
                    }
                }
            })?
        };

        let named = kind.display_name(meta::name(&created));
        match self.output {
            OutputFormat::Table | OutputFormat::Wide => {
                output::print(&format!("{named} created{suffix}\n"))
            }
            OutputFormat::Name => output::print(&format!("{named}\n")),
            format => output::print_data(&output::object(&created, format)?),
        }
    }
}

impl CreateSubcommand {
    fn build_manifest(&self) -> anyhow::Result<Value> {
        match self {
            Self::Namespace { name } => {
                let metadata = json!({ "name": name });
                Ok(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}))
            }
            Self::Configmap { name, from_literal } => {
                let data: BTreeMap<_, _> = from_literal.iter().cloned().collect();
                let metadata = json!({ "name": name });
                Ok(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata,
                    "data": data}))
            }
            Self::Deployment { name, image, replicas, port, command } => {
                deployment_manifest(name, image, *replicas, *port, command)
            }
        }
    }
}

fn deployment_manifest(
    name: &str,
    image: &[String],
    replicas: u32,
    port: Option<u16>,
    command: &[String],
) -> anyhow::Result<Value> {
    anyhow::ensure!(
        image.len() == 1 || command.is_empty(),
        "cannot specify multiple --image options and command"
    );

    let container = |image: &String| {
        let mut container = json!({"name": container_name(image), "image": image});
        if !command.is_empty() {
            container["command"] = json!(command);
        }
        if let Some(port) = port {
            container["ports"] = json!([{ "containerPort": port }]);
        }
        container
    };
    let containers: Vec<Value> = image.iter().map(container).collect();

    let labels = json!({ "app": name });
    Ok(json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "labels": labels},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": containers}},
        },
    }))
}

/// Parses `KEY=VALUE`.
fn parse_literal(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=').filter(|(key, _)| !key.is_empty());
    let (key, value) = parts.ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Derives a valid container name from the last component of an image name.
fn container_name(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    let name = last.split(['@', ':']).next().unwrap_or(last);
    name.to_lowercase().replace(['_', '.'], "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literal_needs_a_key_and_splits_at_the_first_equals_sign() {
        assert_eq!(parse_literal("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert!(parse_literal("=b").is_err() && parse_literal("a").is_err());
    }

    #[test]
    fn a_container_is_named_after_its_image() {
        assert_eq!(container_name("registry.k8s.io/e2e/My_nginx.x:1.2"), "my-nginx-x");
        assert_eq!(container_name("host:5000/a@sha256:00"), "a");
    }
}
