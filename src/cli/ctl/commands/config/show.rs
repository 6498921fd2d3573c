//! The subcommands of `ctl config` that print the merged kubeconfig.

use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde::Deserialize;

use super::files::{CURRENT_CONTEXT, Kubeconfigs, Section, entry_name};
use crate::cli::ctl::output::custom::Output;
use crate::cli::ctl::output::{self, ColumnWidths, OutputFormat};
use crate::cli::ctl::session::GlobalFlags;
use crate::model::view;
use crate::object::schema::encode;
use crate::object::{Value, meta};
use crate::stdx::sort::StableSort;

/// The fields that name a file, and that have a twin which ends with `-data`.
const FILE_FIELDS: [(Section, &str); 3] = [
    (Section::Clusters, "certificate-authority"),
    (Section::Users, "client-certificate"),
    (Section::Users, "client-key"),
];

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

/// Returns the contexts. `--context` takes the place of the current one.
fn read_contexts(global: &GlobalFlags, config: &Value) -> Kubeconfig {
    let mut kubeconfig: Kubeconfig = view::read(config);
    if let Some(name) = &global.context {
        kubeconfig.current_context.clone_from(name);
    }
    kubeconfig
}

/// Arguments of `ctl config view`.
#[derive(Args, Clone, Debug)]
pub(super) struct View {
    /// Include credentials and certificate data
    #[arg(long)]
    raw: bool,
    /// Print only the entries used by the current context
    #[arg(long)]
    minify: bool,
    /// Like --raw, with the content of certificate files instead of their paths
    #[arg(long)]
    flatten: bool,
    /// Output format: json, yaml, jsonpath=… or go-template=…
    #[arg(long, short = 'o', value_name = "FORMAT", default_value = "yaml")]
    output: Output,
}

impl View {
    pub(super) fn print(&self, global: &GlobalFlags) -> anyhow::Result<()> {
        let mut config = global.read_kubeconfig()?.merged();

        if self.minify {
            let Kubeconfig { current_context, contexts } = read_contexts(global, &config);
            minify_config(&mut config, &contexts, &current_context)?;
            meta::set(&mut config, &[CURRENT_CONTEXT], current_context);
        }
        if self.flatten {
            embed_files(&mut config, &Kubeconfigs::open(&global.kubeconfig_paths()?)?)?;
        } else if !self.raw {
            redact_credentials(&mut config);
        }

        output::print_data(&match &self.output {
            Output::Standard(OutputFormat::Json) => output::object(&config, OutputFormat::Json)?,
            Output::Standard(_) => encode::yaml(&config),
            Output::Path(template) => template
                .print(&config)
                .map_err(|error| anyhow::anyhow!("error executing jsonpath: {error}"))?,
            Output::Kyaml => output::kyaml::document(&config),
            Output::Go(template) => template.print(&config)?,
            Output::Columns(_) => anyhow::bail!("a kubeconfig cannot be printed as columns"),
        })
    }
}

fn embed_files(config: &mut Value, files: &Kubeconfigs) -> anyhow::Result<()> {
    for (section, field) in FILE_FIELDS {
        let entries = config.get_mut(section.list()).and_then(Value::as_array_mut);

        for entry in entries.into_iter().flatten() {
            let path = meta::remove(entry, &[section.singular(), field]).unwrap_or_default();
            let Some(path) = path.as_str().filter(|path| !path.is_empty()) else { continue };

            let directory = files.path_of(section, entry_name(entry)).and_then(Path::parent);
            let path = directory.unwrap_or(Path::new("")).join(path);
            let content =
                std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;

            let data_field = format!("{field}-data");
            meta::set(entry, &[section.singular(), &data_field], STANDARD.encode(content));
        }
    }
    Ok(())
}

/// Arguments of `ctl config get-contexts`.
#[derive(Args, Clone, Debug)]
pub(super) struct GetContexts {
    /// Show only the context with this name
    name: Option<String>,
    /// Do not print the header row
    #[arg(long)]
    no_headers: bool,
    /// Print only the context names
    #[arg(long, short = 'o', value_name = "name", value_parser = ["name"])]
    output: Option<String>,
}

impl GetContexts {
    pub(super) fn print(&self, global: &GlobalFlags) -> anyhow::Result<()> {
        let config = read_contexts(global, &global.read_kubeconfig()?.merged());

        output::print(&format_context_list(
            config.contexts,
            &config.current_context,
            self.name.as_deref(),
            self.no_headers,
            self.output.is_some(),
        )?)
    }
}

pub(super) fn print_current_context(global: &GlobalFlags) -> anyhow::Result<()> {
    let name = read_contexts(global, &global.read_kubeconfig()?.merged()).current_context;
    anyhow::ensure!(!name.is_empty(), "current-context is not set");

    output::print(&format!("{name}\n"))
}

pub(super) fn print_names(global: &GlobalFlags, section: Section) -> anyhow::Result<()> {
    let config = global.read_kubeconfig()?.merged();
    let mut names: Vec<&str> = section.entries(&config).iter().map(entry_name).collect();
    names.sort_unstable();

    names.insert(0, "NAME");
    output::print(&(names.join("\n") + "\n"))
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
}
