//! Runs a kubeconfig's exec plugin, which prints an `ExecCredential` (`client.authentication.k8s.io`).

use std::io::{ErrorKind, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, bail, ensure};
use serde_json::json;
use tokio::io::AsyncReadExt as _;

use super::Credential;
use crate::object::Value;
use crate::object::meta::text;
use crate::object::schema::decode::{self, Validation};

const V1: &str = "client.authentication.k8s.io/v1";
const V1BETA1: &str = "client.authentication.k8s.io/v1beta1";
/// Maximum size of a plugin's output.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// Whether a plugin reads from the user's terminal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InteractiveMode {
    Never,
    IfAvailable,
    Always,
}

/// The `exec` field of a kubeconfig's user.
#[derive(Clone)]
pub(crate) struct ExecPlugin {
    api_version: String,
    command: PathBuf,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    install_hint: String,
    interactive_mode: InteractiveMode,
    /// The cluster information passed to the exec plugin if `provideClusterInfo` is set.
    cluster: Option<Value>,
}

/// What is wrong with the `exec` field.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ParseError {
    #[error("apiVersion is {0:?}, but must be {V1} or {V1BETA1}")]
    ApiVersion(String),
    #[error("interactiveMode must be Never, IfAvailable or Always")]
    InteractiveMode,
    #[error("command must be specified")]
    NoCommand,
    #[error("{0} must be a list")]
    NotAList(&'static str),
    #[error("args must be strings: quote numbers")]
    Arguments,
    #[error("each item of env needs the strings name and value")]
    Environment,
}

fn list<'a>(exec: &'a Value, field: &'static str) -> Result<&'a [Value], ParseError> {
    match &exec[field] {
        Value::Null => Ok(&[]),
        Value::Array(items) => Ok(items),
        _ => Err(ParseError::NotAList(field)),
    }
}

fn string(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

impl ExecPlugin {
    /// Reads the field `exec`. A command with a directory is relative to `base`, the kubeconfig's directory.
    pub(crate) fn parse(exec: &Value, base: &Path, cluster: Value) -> Result<Self, ParseError> {
        let api_version = text(exec, &["apiVersion"]);
        if ![V1, V1BETA1].contains(&api_version) {
            return Err(ParseError::ApiVersion(api_version.to_owned()));
        }

        let interactive_mode = match text(exec, &["interactiveMode"]) {
            "Never" => InteractiveMode::Never,
            "IfAvailable" => InteractiveMode::IfAvailable,
            "Always" => InteractiveMode::Always,
            "" if api_version == V1BETA1 => InteractiveMode::IfAvailable,
            _ => return Err(ParseError::InteractiveMode),
        };

        let command = match text(exec, &["command"]) {
            "" => return Err(ParseError::NoCommand),
            path if path.contains('/') => base.join(path),
            name => name.into(),
        };

        let arguments: Option<Vec<String>> = list(exec, "args")?.iter().map(string).collect();
        let variables = list(exec, "env")?.iter();
        let environment: Option<Vec<_>> =
            variables.map(|item| string(&item["name"]).zip(string(&item["value"]))).collect();

        Ok(Self {
            api_version: api_version.to_owned(),
            command,
            arguments: arguments.ok_or(ParseError::Arguments)?,
            environment: environment.ok_or(ParseError::Environment)?,
            install_hint: text(exec, &["installHint"]).to_owned(),
            interactive_mode,
            cluster: (exec["provideClusterInfo"] == true).then_some(cluster),
        })
    }

    /// Runs the plugin. It has no timeout, because it may wait for the user to log in.
    pub(super) async fn run(&self) -> anyhow::Result<Credential> {
        let name = self.command.display();
        let is_interactive =
            self.interactive_mode != InteractiveMode::Never && std::io::stdin().is_terminal();
        ensure!(
            is_interactive || self.interactive_mode != InteractiveMode::Always,
            "exec plugin cannot support interactive mode: standard input is not a terminal"
        );

        let mut request = json!({"apiVersion": self.api_version, "kind": "ExecCredential",
            "spec": {"interactive": is_interactive}});
        if let Some(cluster) = &self.cluster {
            request["spec"]["cluster"] = cluster.clone();
        }

        let mut command = tokio::process::Command::new(&self.command);
        command.args(&self.arguments).envs(self.environment.iter().cloned());
        command.env("KUBERNETES_EXEC_INFO", request.to_string());
        command.stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() });
        let mut child = match command.stdout(Stdio::piped()).kill_on_drop(true).spawn() {
            Ok(child) => child,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let message = format!("exec: executable {name} not found\n\n{}", self.install_hint);
                bail!("{}", message.trim_end())
            }
            Err(error) => bail!("exec: cannot run {name}: {error}"),
        };

        let mut output = Vec::new();
        let stdout = child.stdout.take().context("exec: the plugin has no standard output")?;
        stdout.take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await?;
        ensure!((output.len() as u64) < OUTPUT_BYTES_MAX, "exec: {name} printed more than 1 MiB");

        let status = child.wait().await?;
        match status.code() {
            Some(0) => self.parse_output(&output).with_context(|| format!("exec plugin {name}")),
            Some(code) => bail!("exec: executable {name} failed with exit code {code}"),
            None => bail!("exec: executable {name} failed with {status}"),
        }
    }

    /// Parses the plugin's `ExecCredential`. Errors never quote the output, which may contain a secret.
    fn parse_output(&self, output: &[u8]) -> anyhow::Result<Credential> {
        let parsed = decode::yaml(output, None, Validation::Ignore).ok().map(|it| it.value);
        let parsed = parsed.filter(|parsed| parsed["kind"] == "ExecCredential");
        let parsed = parsed.context("its standard output is not an ExecCredential")?;

        let expected = &self.api_version;
        let version = text(&parsed, &["apiVersion"]);
        ensure!(version == expected, "is configured for {expected}, but returned {version:?}");

        let field = |name| Some(text(&parsed, &["status", name])).filter(|it| !it.is_empty());
        let identity = match (field("clientCertificateData"), field("clientKeyData")) {
            (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
            (None, None) => None,
            _ => bail!("returned only a certificate or a key, not both"),
        };
        let token = field("token").map(|token| token.trim().to_owned());
        ensure!(token.is_some() || identity.is_some(), "returned no token and no certificate");

        let expires_at = field("expirationTimestamp").map(str::parse).transpose();
        let expires_at = expires_at.context("expirationTimestamp is not an RFC 3339 time")?;
        Ok(Credential { token, identity, expires_at })
    }
}
