//! `ctl config`: views the kubeconfig and switches contexts.
//!
//! It creates no API client, so that it still works when the current context is invalid.

use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use clap::{Args, Subcommand};
use serde::Deserialize;

use crate::ctl::output::{self, ColumnWidths, OutputFormat};
use crate::ctl::session::GlobalFlags;
use crate::ctl::view;
use crate::object::schema::encode;
use crate::object::{Value, meta};
use crate::stdx::sort::StableSort;

/// The fields that the subcommands read. The file is printed and rewritten as JSON.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Kubeconfig {
    #[serde(rename = "current-context")]
    current_context: String,
    contexts: Vec<NamedContext>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NamedContext {
    name: String,
    context: Context,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Context {
    cluster: String,
    user: String,
    namespace: String,
}

/// Arguments of `ctl config`.
#[derive(Args, Clone, Debug)]
pub struct Config {
    #[command(subcommand)]
    action: ConfigSubcommand,
}

#[derive(Clone, Debug, Subcommand)]
enum ConfigSubcommand {
    /// Print the kubeconfig with credentials redacted
    View {
        /// Include credentials and certificate data
        #[arg(long)]
        raw: bool,
        /// Print only the entries used by the current context
        #[arg(long)]
        minify: bool,
        /// Output format: json or yaml
        #[arg(long, short = 'o', value_name = "FORMAT", default_value = "yaml")]
        output: OutputFormat,
    },
    /// List the contexts
    GetContexts {
        /// Show only the context with this name
        name: Option<String>,
        /// Do not print the header row
        #[arg(long)]
        no_headers: bool,
        /// Print only the context names
        #[arg(long, short = 'o', value_name = "name", value_parser = ["name"])]
        output: Option<String>,
    },
    /// Print the name of the current context
    CurrentContext,
    /// Set the current context
    #[command(visible_alias = "use")]
    UseContext {
        /// Name of the context
        name: String,
    },
}

impl Config {
    pub async fn run(&self, global: &GlobalFlags) -> anyhow::Result<i32> {
        let files = global.read_kubeconfig()?;
        let mut config = files.merged();
        let Kubeconfig { current_context, contexts } = view::read(&config);
        let current = global.context.clone().unwrap_or(current_context);

        match &self.action {
            ConfigSubcommand::View { raw, minify, output } => {
                if *minify {
                    minify_config(&mut config, &contexts, &current)?;
                }
                if !raw {
                    redact_credentials(&mut config);
                }
                output::print_data(&match output {
                    OutputFormat::Json => output::object(&config, OutputFormat::Json)?,
                    _ => encode::yaml(&config),
                })?;
            }
            ConfigSubcommand::GetContexts { name, no_headers, output } => {
                let names_only = output.is_some();
                output::print(&format_context_list(
                    contexts,
                    &current,
                    name.as_deref(),
                    *no_headers,
                    names_only,
                )?)?;
            }
            ConfigSubcommand::CurrentContext => {
                anyhow::ensure!(!current.is_empty(), "current-context is not set");
                output::print(&format!("{current}\n"))?;
            }
            ConfigSubcommand::UseContext { name } => {
                let known = contexts.iter().any(|context| context.name == *name);
                anyhow::ensure!(known, "no context exists with the name: {name:?}");

                let (path, mut first) = files.first().clone();
                meta::set(&mut first, &["current-context"], name.as_str());
                replace_kubeconfig_file(&path, &encode::yaml(&first))?;
                output::print(&format!("Switched to context {name:?}.\n"))?;
            }
        }
        Ok(0)
    }
}

fn format_context_list(
    mut contexts: Vec<NamedContext>,
    current: &str,
    only: Option<&str>,
    no_headers: bool,
    names_only: bool,
) -> anyhow::Result<String> {
    contexts.sort_stable_by(|a, b| a.name.cmp(&b.name));
    if let Some(only) = only {
        contexts.retain(|context| context.name == only);
        anyhow::ensure!(!contexts.is_empty(), "context {only} not found");
    }

    if names_only {
        return Ok(contexts.into_iter().map(|context| context.name + "\n").collect());
    }

    let mut rows = Vec::new();
    if !no_headers {
        rows.push(
            ["CURRENT", "NAME", "CLUSTER", "AUTHINFO", "NAMESPACE"].map(str::to_owned).into(),
        );
    }
    for NamedContext { name, context } in contexts {
        let mark = if name == current { "*" } else { "" };
        rows.push(vec![mark.to_owned(), name, context.cluster, context.user, context.namespace]);
    }
    Ok(ColumnWidths::default().lines(&rows))
}

fn minify_config(
    config: &mut Value,
    contexts: &[NamedContext],
    current: &str,
) -> anyhow::Result<()> {
    let found = contexts.iter().find(|context| context.name == current);
    let found = found.ok_or_else(|| anyhow::anyhow!("cannot locate context {current}"))?;

    let Context { cluster, user, .. } = &found.context;
    let retained = [("contexts", &found.name), ("clusters", cluster), ("users", user)];
    for (list, name) in retained {
        if let Some(Value::Array(list)) = config.get_mut(list) {
            list.retain(|entry| meta::text(entry, &["name"]) == name);
        }
    }
    Ok(())
}

/// Redacts credentials and omits certificate data, as kubectl does.
fn redact_credentials(config: &mut Value) {
    const REDACTIONS: [(&str, &str, &str, &str); 6] = [
        ("clusters", "cluster", "certificate-authority-data", "DATA+OMITTED"),
        ("users", "user", "client-certificate-data", "DATA+OMITTED"),
        ("users", "user", "client-key-data", "DATA+OMITTED"),
        ("users", "user", "token", "REDACTED"),
        ("users", "user", "password", "REDACTED"),
        ("users", "user", "auth-provider", "REDACTED"),
    ];
    for (list, entry, field, placeholder) in REDACTIONS {
        let list = config.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for value in list.filter_map(|item| item.get_mut(entry)?.get_mut(field)) {
            *value = placeholder.into();
        }
    }
}

/// Replaces the kubeconfig atomically. The file mode is preserved because the file contains private keys.
fn replace_kubeconfig_file(path: &Path, text: &str) -> anyhow::Result<()> {
    // Write to the target of a symlink instead of replacing the link.
    let path = std::fs::canonicalize(path)?;
    let mode = std::fs::metadata(&path)?.permissions().mode();

    let temp_path = path.with_extension("new");
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(mode).open(&temp_path)?;

    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(&temp_path, &path)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn sample_contexts() -> Vec<NamedContext> {
        view::read::<Kubeconfig>(&sample_kubeconfig()).contexts
    }

    fn sample_kubeconfig() -> Value {
        let context = |name: &str| json!({"name": name, "context": {"cluster": name, "user": "u"}});
        json!({"current-context": "b", "contexts": [context("b"), context("a")],
            "clusters": [{"name": "a", "cluster": {}}, {"name": "b", "cluster": {}}],
            "users": [{"name": "u", "user": {"token": "secret", "client-key-data": "secret"}}]})
    }

    #[test]
    fn contexts_are_listed_by_name() {
        let text = format_context_list(sample_contexts(), "b", None, false, false).unwrap();
        let expected = "CURRENT   NAME   CLUSTER   AUTHINFO   NAMESPACE\n          a      a         \
                        u          \n*         b      b         u          \n";
        assert_eq!(text, expected);
        assert!(format_context_list(sample_contexts(), "b", Some("c"), false, false).is_err());
    }

    #[test]
    fn view_redacts_credentials_and_minifies() {
        let mut config = sample_kubeconfig();
        redact_credentials(&mut config);
        assert!(!config.to_string().contains("secret"), "{config}");
        minify_config(&mut config, &sample_contexts(), "a").unwrap();
        assert_eq!(config["clusters"], json!([{"name": "a", "cluster": {}}]));
    }

    #[test]
    fn writing_preserves_the_file_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config");
        std::fs::write(&path, "a").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        replace_kubeconfig_file(&path, "b").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "b");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
