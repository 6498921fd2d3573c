//! Renders a kustomization with an installed `kustomize` or `kubectl`.

use std::io::ErrorKind;
use std::process::Stdio;

use anyhow::Context as _;
use tokio::process::Command;

/// The programs in order of preference, each with the subcommand that renders.
const RENDERERS: [(&str, &str); 2] = [("kustomize", "build"), ("kubectl", "kustomize")];

/// Set for the renderer. A `kubectl` that is a wrapper of `clusterd ctl` would otherwise recurse forever.
const NESTING_VARIABLE: &str = "CLUSTERD_KUSTOMIZE_RUNNING";

const NOT_INSTALLED: &str = "kustomizations need kustomize or kubectl on PATH: install one of them \
                             (https://kubectl.docs.kubernetes.io/installation/)";

/// Returns the renderer's standard output. Its warnings and errors go to standard error.
pub(crate) async fn render(arguments: &[String]) -> anyhow::Result<Vec<u8>> {
    anyhow::ensure!(std::env::var_os(NESTING_VARIABLE).is_none(), NOT_INSTALLED);

    for (program, subcommand) in RENDERERS {
        let mut command = Command::new(program);
        command.arg(subcommand).args(arguments).env(NESTING_VARIABLE, "1");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);

        let child = match command.spawn() {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            spawned => spawned.with_context(|| format!("cannot run {program}"))?,
        };

        let output = child.wait_with_output().await?;
        anyhow::ensure!(output.status.success(), "`{program} {subcommand}` failed");
        return Ok(output.stdout);
    }

    anyhow::bail!(NOT_INSTALLED)
}
