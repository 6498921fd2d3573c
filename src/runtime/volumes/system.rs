//! Runs mounts and the host's storage tools without blocking the async worker threads.

use std::io::ErrorKind;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::mount::UnmountFlags;
use tokio::process::Command;

use super::host;
use crate::stdx::tasks::blocking::spawn_blocking;

/// How long `mount` may take. Programs that write to a file system are never interrupted.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a closure on tokio's blocking thread pool, in the current tracing span.
pub(crate) async fn run_on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let span = tracing::Span::current();
    spawn_blocking(move || span.in_scope(work)).await?
}

/// Builds the command for a host program, which is found even if `PATH` lacks the `sbin` directories.
pub(super) fn host_command(name: &str) -> Command {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    let mut command = Command::new(name);
    command.env("PATH", path).env("LC_ALL", "C").stdin(Stdio::null());
    command
}

/// Runs a host program. An unexpected exit code is returned as an error with the program's output.
pub(super) async fn run(command: &mut Command, good: &[i32]) -> Result<Output> {
    let name = command.as_std().get_program().to_string_lossy().into_owned();
    let output = match command.output().await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            bail!("the program {name} was not found: install it on this node")
        }
        output => output.with_context(|| format!("cannot run {name}"))?,
    };

    if !output.status.code().is_some_and(|code| good.contains(&code)) {
        let text = if output.stderr.is_empty() { &output.stdout } else { &output.stderr };
        let text = String::from_utf8_lossy(text);
        let words: Vec<&str> = text.split_whitespace().take(100).collect();
        bail!("{name} failed ({}): {}", output.status, words.join(" "));
    }
    Ok(output)
}

/// Checks `mountinfo` without accessing `path`, which would hang on an unresponsive network mount.
fn is_in_mountinfo(path: &Path) -> Result<bool> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(false) };
    let Some(parent) = host::canonicalize_if_exists(parent)? else { return Ok(false) };
    Ok(host::mount_points()?.contains(&parent.join(name)))
}

pub(crate) async fn is_mounted(path: &Path) -> Result<bool> {
    let path = path.to_owned();
    run_on_blocking_thread(move || is_in_mountinfo(&path)).await
}

pub(super) fn is_btrfs(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|disk| disk.f_type == libc::BTRFS_SUPER_MAGIC)
}

/// Mounts `source` on the directory `target`, unless something is mounted there.
pub(super) async fn mount(
    kind: &str,
    source: &Path,
    target: &Path,
    options: &[String],
) -> Result<()> {
    if is_mounted(target).await? {
        return Ok(());
    }

    tokio::fs::create_dir_all(target).await?;
    let mut command = host_command("mount");
    command.kill_on_drop(true).args(["-t", kind]);
    if !options.is_empty() {
        command.args(["-o", &options.join(",")]);
    }
    command.arg("--").arg(source).arg(target);

    let done = tokio::time::timeout(MOUNT_TIMEOUT, run(&mut command, &[0])).await;
    done.with_context(|| format!("mounting {} timed out", source.display()))?.map(drop)
}

/// Unmounts `target` and removes the empty mount point.
pub(super) async fn unmount(target: &Path) -> Result<()> {
    let target = target.to_owned();
    run_on_blocking_thread(move || {
        while is_in_mountinfo(&target)? {
            rustix::mount::unmount(&target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
                .with_context(|| format!("cannot unmount {}", target.display()))?;
        }
        std::fs::remove_dir(&target).ok();
        Ok(())
    })
    .await
}

/// Removes a file if it exists.
pub(super) fn remove_file(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        done => done.with_context(|| format!("cannot remove {}", path.display())),
    }
}

/// Creates `to` with the files, owners, links and attributes of the directory `from`, and syncs it.
pub(super) async fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    run(host_command("cp").kill_on_drop(true).args(["-aT", "--"]).arg(from).arg(to), &[0]).await?;

    let to = to.to_owned();
    run_on_blocking_thread(|| Ok(rustix::fs::syncfs(std::fs::File::open(to)?)?)).await
}

/// Renames a directory, or copies it if `to` is on another disk. The caller then removes `from`.
pub(super) async fn move_directory(from: &Path, to: &Path) -> Result<()> {
    match tokio::fs::rename(from, to).await {
        Err(error) if error.kind() == std::io::ErrorKind::CrossesDevices => {
            copy_directory(from, to).await
        }
        renamed => renamed.with_context(|| format!("cannot move the files to {}", to.display())),
    }
}
