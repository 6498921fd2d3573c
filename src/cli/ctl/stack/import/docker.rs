//! Asks the local Docker about volumes and mounts, and copies their files.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use tokio::process::Command;

use crate::stdx::os::mounts;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Volume {
    pub name: String,
    /// Empty for a plain directory.
    pub driver: String,
    pub mountpoint: PathBuf,
    pub labels: Option<ComposeLabels>,
    pub options: Option<DriverOptions>,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct ComposeLabels {
    #[serde(rename = "com.docker.compose.project")]
    pub project: Option<String>,
    /// The volume's key in the Compose file.
    #[serde(rename = "com.docker.compose.volume")]
    pub key: Option<String>,
    /// The Swarm stack that created the volume. Swarm records no key, and no project.
    #[serde(rename = "com.docker.stack.namespace")]
    pub swarm_stack: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct DriverOptions {
    /// What Docker mounts while a container uses the volume, such as an NFS export.
    device: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Mount {
    source: PathBuf,
    destination: String,
}

/// Runs a program, and returns its output.
async fn run(command: &mut Command) -> Result<String> {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.with_context(|| format!("cannot run {program}"))?;

    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} failed: {}", errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub(super) async fn docker(arguments: &[&str]) -> Result<String> {
    run(Command::new("docker").args(arguments)).await
}

impl Volume {
    /// Treats a directory of this host as a volume that Docker does not know.
    pub(super) fn of_directory(path: &str) -> Result<Self> {
        let files = std::fs::read_dir(path).with_context(|| {
            format!("cannot read {path}; run this command as root on the directory's host")
        })?;
        // Its disk may not be mounted, and the owner may erase that next.
        ensure!(files.count() > 0, "{path} is empty, so there is nothing to import");

        let mountpoint = std::fs::canonicalize(path)?;
        Ok(Self { name: path.to_owned(), mountpoint, ..Self::default() })
    }

    /// Returns a volume whose files are a plain directory that this process can read.
    pub(super) async fn inspect(name: &str) -> Result<Self> {
        let text = docker(&["volume", "inspect", "--format={{json .}}", "--", name]).await;
        let text = text.context("cannot find the volume; see `docker volume ls`")?;
        let volume: Self = serde_json::from_str(&text).context("cannot read Docker's answer")?;

        let is_mounted = volume.options.as_ref().is_some_and(|options| options.device.is_some());
        ensure!(
            volume.driver == "local" && !is_mounted,
            "Docker does not keep the files of {name} itself; a stack mounts an NFS export or a \
             bind from the same driver_opts, without a copy"
        );

        std::fs::read_dir(&volume.mountpoint).with_context(|| {
            let path = volume.mountpoint.display();
            format!("cannot read {path}; run this command as root on the volume's host")
        })?;
        Ok(volume)
    }

    /// Returns the Compose project or the Swarm stack that created the volume.
    pub(super) fn project(&self) -> Option<&str> {
        let labels = self.labels.as_ref()?;
        labels.project.as_deref().or(labels.swarm_stack.as_deref())
    }

    /// Returns the volume's key in the Compose file, unless the file gives it a `name` of its own.
    pub(super) fn key_in_file(&self) -> Option<&str> {
        let key = self.name.strip_prefix(self.project()?)?.strip_prefix('_')?;
        let recorded = self.labels.as_ref()?.key.as_deref();
        recorded.is_none_or(|recorded| recorded == key).then_some(key)
    }

    /// A copy of files that change, such as those of a database, would be inconsistent.
    pub(super) async fn ensure_unused(&self) -> Result<()> {
        if self.driver.is_empty() {
            // Stopping k3s leaves its containers running, so this is easy to miss.
            let Some(process) = mounts::containers_using(&self.mountpoint)?.pop() else {
                return Ok(());
            };
            anyhow::bail!(
                "{} is in use by the container of process {process}; first stop its pod, or run \
                 k3s-killall.sh",
                self.mountpoint.display()
            );
        }

        let filter = format!("--filter=volume={}", self.name);
        let users = docker(&["ps", &filter, "--format={{.Names}}"]).await?;
        let users = users.split_whitespace().collect::<Vec<_>>().join(" ");

        // Swarm would replace a container that is only stopped.
        let remedy = match self.labels.as_ref().and_then(|labels| labels.swarm_stack.as_ref()) {
            Some(stack) => format!("`docker stack rm {stack}`, and wait until {users} has stopped"),
            None => format!("`docker stop {users}`"),
        };
        ensure!(users.is_empty(), "{} is in use; first run {remedy}", self.name);
        Ok(())
    }

    /// Copies the files with their owners, modes, times, links and extended attributes.
    pub(super) async fn copy_to(&self, directory: &Path) -> Result<()> {
        run(Command::new("cp").args(["-a", "--"]).arg(self.mountpoint.join(".")).arg(directory))
            .await?;

        // The user may remove the original next.
        let copy = std::fs::File::open(directory)?;
        rustix::fs::syncfs(copy).context("cannot write the copy to disk")
    }
}

/// Returns the directory of this host that a container has at `path`.
pub(in crate::cli::ctl::stack) async fn mount_source(
    container: &str,
    path: &str,
) -> Result<PathBuf> {
    let text =
        docker(&["container", "inspect", "--format={{json .Mounts}}", "--", container]).await;
    let text = text.context("the node does not use this machine's Docker")?;
    let mounts: Vec<Mount> = serde_json::from_str(&text).context("cannot read Docker's answer")?;

    let found = mounts.into_iter().find(|mount| mount.destination == path);
    Ok(found.context("the PVC is not mounted")?.source)
}
