//! `ctl config set-context`, `set-cluster` and `set-credentials`.
//!
//! A flag that is not given leaves its field as it is, and an empty value removes the field.

use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::json;

use super::files::{Entry, Kubeconfigs, Section, entry_name};
use crate::object::{Value, meta};

const INSECURE: &str = "insecure-skip-tls-verify";

/// Arguments of `ctl config set-context`.
#[derive(Args, Clone, Debug)]
pub(super) struct SetContext {
    /// Name of the context
    #[arg(required_unless_present = "current")]
    name: Option<String>,
    /// Change the current context
    #[arg(long, conflicts_with = "name")]
    current: bool,
    /// Cluster entry of the context
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// User entry of the context
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Default namespace of the context
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
}

impl SetContext {
    pub(super) fn apply(&self, files: &mut Kubeconfigs) -> anyhow::Result<String> {
        let name = self.name.as_deref().unwrap_or(files.current_context()).to_owned();
        anyhow::ensure!(!self.current || !name.is_empty(), "current-context is not set");
        let operation = if files.has(Section::Contexts, &name) { "modified" } else { "created" };

        let mut context = files.entry(Section::Contexts, &name)?;
        context.set_text(&["cluster"], self.cluster.as_deref());
        context.set_text(&["user"], self.user.as_deref());
        context.set_text(&["namespace"], self.namespace.as_deref());
        Ok(format!("Context {name:?} {operation}."))
    }
}

/// Arguments of `ctl config set-cluster`.
#[derive(Args, Clone, Debug)]
pub(super) struct SetCluster {
    /// Name of the cluster entry
    name: String,
    /// URL of the API server
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// File with the CA certificates of the API server
    #[arg(long, value_name = "PATH")]
    certificate_authority: Option<String>,
    /// Store the file's content instead of its path
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true,
          requires = "certificate_authority")]
    embed_certs: Option<bool>,
    /// Name to verify in the server's certificate
    #[arg(long, value_name = "HOST")]
    tls_server_name: Option<String>,
    /// Do not verify the server (for kubectl; ctl refuses such a cluster)
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    insecure_skip_tls_verify: Option<bool>,
    /// Proxy to connect through (for kubectl; ctl refuses such a cluster)
    #[arg(long, value_name = "URL")]
    proxy_url: Option<String>,
}

impl SetCluster {
    pub(super) fn apply(&self, files: &mut Kubeconfigs) -> anyhow::Result<String> {
        let authority = self.certificate_authority.as_deref();
        let has_authority = authority.is_some_and(|path| !path.is_empty());
        let is_insecure = self.insecure_skip_tls_verify == Some(true);
        anyhow::ensure!(
            !(has_authority && is_insecure),
            "--certificate-authority cannot be combined with --{INSECURE}"
        );

        let mut cluster = files.entry(Section::Clusters, &self.name)?;
        if self.server.is_some() {
            // The name belonged to the old server.
            cluster.remove("tls-server-name");
        }
        cluster.set_text(&["server"], self.server.as_deref());
        cluster.set_text(&["tls-server-name"], self.tls_server_name.as_deref());
        cluster.set_text(&["proxy-url"], self.proxy_url.as_deref());
        cluster.set_file("certificate-authority", authority, self.embed_certs == Some(true))?;

        if is_insecure {
            meta::set(cluster.fields, &[INSECURE], true);
            cluster.remove("certificate-authority");
            cluster.remove("certificate-authority-data");
        } else if has_authority || self.insecure_skip_tls_verify.is_some() {
            cluster.remove(INSECURE);
        }
        Ok(format!("Cluster {:?} set.", self.name))
    }
}

/// Arguments of `ctl config set-credentials`.
#[derive(Args, Clone, Debug)]
pub(super) struct SetCredentials {
    /// Name of the user entry
    name: String,
    /// File with the client certificate
    #[arg(long, value_name = "PATH")]
    client_certificate: Option<String>,
    /// File with the client certificate's key
    #[arg(long, value_name = "PATH")]
    client_key: Option<String>,
    /// Store the files' content instead of their paths
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    embed_certs: Option<bool>,
    /// Bearer token
    #[arg(long)]
    token: Option<String>,
    /// Program that prints the credentials
    #[arg(long, value_name = "PROGRAM")]
    exec_command: Option<String>,
    /// API version of the program's output, such as client.authentication.k8s.io/v1
    #[arg(long, value_name = "VERSION")]
    exec_api_version: Option<String>,
    /// Argument of the program (repeatable)
    #[arg(long, value_name = "ARG", value_delimiter = ',', allow_hyphen_values = true)]
    exec_arg: Vec<String>,
    /// Environment variable of the program to set or remove (repeatable)
    #[arg(long, value_name = "NAME=VALUE|NAME-")]
    exec_env: Vec<String>,
    /// Whether the program gets standard input
    #[arg(long, value_name = "MODE", value_parser = ["Never", "IfAvailable", "Always"])]
    exec_interactive_mode: Option<String>,
    /// Tell the program the cluster's address and CA
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    exec_provide_cluster_info: Option<bool>,
}

impl SetCredentials {
    pub(super) fn apply(&self, files: &mut Kubeconfigs) -> anyhow::Result<String> {
        let embed = self.embed_certs == Some(true);
        anyhow::ensure!(
            !embed || self.client_certificate.is_some() || self.client_key.is_some(),
            "--embed-certs needs --client-certificate or --client-key"
        );

        let mut user = files.entry(Section::Users, &self.name)?;
        user.set_file("client-certificate", self.client_certificate.as_deref(), embed)?;
        user.set_file("client-key", self.client_key.as_deref(), embed)?;

        user.set_text(&["token"], self.token.as_deref());
        if self.token.as_ref().is_some_and(|token| !token.is_empty()) {
            user.remove("username");
            user.remove("password");
        }

        self.apply_plugin(&mut user)?;
        Ok(format!("User {:?} set.", self.name))
    }

    fn apply_plugin(&self, user: &mut Entry) -> anyhow::Result<()> {
        if self.exec_command.as_deref() == Some("") {
            user.remove("exec");
        } else if let Some(command) = &self.exec_command {
            // The arguments belonged to the old program.
            meta::remove(user.fields, &["exec", "args"]);
            meta::set(user.fields, &["exec", "command"], command.as_str());
        }

        user.set_text(&["exec", "apiVersion"], self.exec_api_version.as_deref());
        user.set_text(&["exec", "interactiveMode"], self.exec_interactive_mode.as_deref());
        if let Some(provide) = self.exec_provide_cluster_info {
            meta::set(user.fields, &["exec", "provideClusterInfo"], provide);
        }
        if !self.exec_arg.is_empty() {
            meta::set(user.fields, &["exec", "args"], self.exec_arg.clone());
        }
        for change in &self.exec_env {
            change_plugin_variable(user.fields, change)?;
        }

        let plugin = meta::at(user.fields, &["exec"]).filter(|plugin| !plugin.is_null());
        anyhow::ensure!(
            plugin.is_none_or(|plugin| !meta::text(plugin, &["command"]).is_empty()),
            "the user has no credential plugin: pass --exec-command"
        );
        Ok(())
    }
}

fn change_plugin_variable(user: &mut Value, change: &str) -> anyhow::Result<()> {
    let path = ["exec", "env"];
    let mut variables =
        meta::at(user, &path).and_then(Value::as_array).cloned().unwrap_or_default();

    let assignment = change.split_once('=');
    let name = assignment.map(|(name, _)| name).or(change.strip_suffix('-'));
    let name = name.filter(|name| !name.is_empty());
    let name = name.context("--exec-env: expected NAME=VALUE or NAME-")?;

    variables.retain(|variable| entry_name(variable) != name);
    variables.extend(assignment.map(|(_, value)| json!({"name": name, "value": value})));
    meta::set(user, &path, variables);
    Ok(())
}

impl Entry<'_> {
    fn remove(&mut self, field: &str) {
        meta::remove(self.fields, &[field]);
    }

    fn set_text(&mut self, field: &[&str], text: Option<&str>) {
        match text {
            None => {}
            Some("") => drop(meta::remove(self.fields, field)),
            Some(text) => meta::set(self.fields, field, text),
        }
    }

    /// Sets either `field` to the path, or `field-data` to the file's content.
    fn set_file(&mut self, field: &str, path: Option<&str>, embed: bool) -> anyhow::Result<()> {
        let Some(path) = path else { return Ok(()) };
        let data_field = format!("{field}-data");
        self.remove(field);

        if embed {
            let content = std::fs::read(path).with_context(|| format!("cannot read {path}"))?;
            meta::set(self.fields, &[&data_field], STANDARD.encode(content));
        } else if !path.is_empty() {
            self.remove(&data_field);
            meta::set(self.fields, &[field], path_from_kubeconfig(self.file, path)?);
        }
        Ok(())
    }
}

/// Converts a path from the command line: in a kubeconfig, a relative one starts at the file's directory.
pub(super) fn path_from_kubeconfig(kubeconfig: &Path, path: &str) -> anyhow::Result<String> {
    let path = std::path::absolute(path)?;
    let kubeconfig = std::path::absolute(kubeconfig)?;

    let below = kubeconfig.parent().and_then(|directory| path.strip_prefix(directory).ok());
    Ok(below.unwrap_or(&path).display().to_string())
}
