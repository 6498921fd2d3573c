//! Creates and removes the files of the installed service, and controls it with `systemctl`.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;

use super::unit::{self, Installation};
use crate::cluster::membership::token::JoinToken;
use crate::cluster::upgrades::executable::Executable;
use crate::cluster::upgrades::host::PACKAGED_EXECUTABLE;
use crate::stdx::encoding::text;
use crate::stdx::os::files;
use crate::stdx::os::files::RUNNING_EXECUTABLE;

/// The first line of the text files that `install` creates. `uninstall` keeps files without it.
pub(super) const HEADER: &str = "# Created by `clusterd install`; `clusterd uninstall` removes it.";
/// Separates the name of the configuration file from the number of a backup.
pub(super) const BACKUP_INFIX: &str = ".backup-";
pub(super) const TOKEN_FILE: &str = "/etc/clusterd/join-token";
pub(in crate::cli::commands) const ENVIRONMENT_FILE: &str = "/etc/clusterd/clusterd.env";
const LOCAL_EXECUTABLE: &str = "/usr/local/bin/clusterd";
const PROXY_VARIABLES: [&str; 4] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"];

/// Returns the path from which the service runs this executable.
pub(super) fn stable_executable_path() -> anyhow::Result<PathBuf> {
    let is_packaged = std::env::current_exe()? == Path::new(PACKAGED_EXECUTABLE);
    Ok(if is_packaged { PACKAGED_EXECUTABLE } else { LOCAL_EXECUTABLE }.into())
}

/// Copies this executable to `path`. A rename replaces the old one, which may be running.
pub(super) fn install_executable(path: &Path) -> anyhow::Result<()> {
    if path == Path::new(PACKAGED_EXECUTABLE) && Path::new(LOCAL_EXECUTABLE).exists() {
        eprintln!("warning: the service does not use {LOCAL_EXECUTABLE}; remove that file");
    }

    if path.canonicalize().ok() == Some(std::env::current_exe()?) {
        return Ok(());
    }

    let temporary = path.with_extension("new");
    if let Err(error) = copy_executable(&temporary, path) {
        let _ = fs::remove_file(&temporary);
        return Err(error).with_context(|| format!("cannot install {}", path.display()));
    }

    println!("Installed {}", path.display());
    Ok(())
}

fn copy_executable(temporary: &Path, path: &Path) -> std::io::Result<()> {
    create_parent(path)?;
    fs::copy(RUNNING_EXECUTABLE, temporary)?;
    fs::set_permissions(temporary, Permissions::from_mode(0o755))?;
    File::open(temporary)?.sync_all()?;
    fs::rename(temporary, path)
}

fn create_parent(path: &Path) -> std::io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)
}

/// Replaces a file atomically, with mode 0600.
pub(super) fn write_private_file(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let written = create_parent(path).and_then(|()| files::replace(path, bytes));
    written.with_context(|| format!("cannot write {}", path.display()))?;
    println!("Wrote {}", path.display());
    Ok(())
}

pub(super) fn write_token(token: &JoinToken) -> anyhow::Result<()> {
    write_private_file(Path::new(TOKEN_FILE), format!("{}\n", token.text_with_secret()).as_bytes())
}

/// Saves the proxy settings of this process for the service, and its AWS variables if `uses_s3`. Returns
/// whether that changed the file.
pub(super) fn save_environment(uses_s3: bool) -> anyhow::Result<bool> {
    let is_needed = |name: &str| {
        PROXY_VARIABLES.contains(&name.to_uppercase().as_str())
            || (uses_s3 && name.starts_with("AWS_"))
    };
    let variables: Vec<(String, String)> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, value)| is_needed(name) && !value.is_empty() && !value.contains('\n'))
        .collect();
    if variables.is_empty() {
        return Ok(false);
    }

    let path = Path::new(ENVIRONMENT_FILE);
    let old = match path.exists() {
        true => text::read(path).with_context(|| format!("cannot read {ENVIRONMENT_FILE}"))?,
        false => HEADER.to_owned(),
    };
    let new = set_variables(&old, &variables);
    write_private_file(path, new.as_bytes())?;
    Ok(new != old)
}

/// Sets variables in the text of a systemd environment file, and keeps its other lines.
fn set_variables(text: &str, variables: &[(String, String)]) -> String {
    let is_replaced = |line: &str| {
        let name = line.split_once('=').map(|(name, _)| name.trim());
        variables.iter().any(|(new, _)| Some(new.as_str()) == name)
    };

    let kept = text.lines().filter(|line| !is_replaced(line)).map(|line| format!("{line}\n"));
    let added = variables.iter().map(|(name, value)| {
        format!("{name}=\"{}\"\n", value.replace('\\', r"\\").replace('"', "\\\""))
    });
    kept.chain(added).collect()
}

/// Writes the unit and enables it for the next boot.
pub(super) fn install_unit(text: &str) -> anyhow::Result<()> {
    write_private_file(Path::new(unit::PATH), text.as_bytes())?;
    fs::set_permissions(unit::PATH, Permissions::from_mode(0o644))?;

    // In the other order, systemd would report the unit as changed on disk.
    systemctl(&["enable", "--no-reload", unit::NAME])?;
    systemctl(&["daemon-reload"]).map(drop)
}

/// Returns whether the service has a main process.
pub(super) fn is_running() -> anyhow::Result<bool> {
    let pid = systemctl(&["show", "--property=MainPID", "--value", unit::NAME])?;
    Ok(pid.trim().parse::<u32>().is_ok_and(|pid| pid != 0))
}

fn systemctl(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("systemctl").args(arguments).stdin(Stdio::null()).output();
    let output = output.context("cannot run systemctl")?;

    anyhow::ensure!(
        output.status.success(),
        "systemctl {} failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn installation_for(data_dir: &Path) -> Option<Installation> {
    let resolve = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
    let installation = Installation::read().unwrap_or_else(|error| {
        eprintln!("warning: {error:#}");
        None
    })?;
    (resolve(&installation.data_dir) == resolve(data_dir)).then_some(installation)
}

/// Lists the backups of the configuration file `path`.
fn backups(path: &Path) -> Vec<PathBuf> {
    let prefix = format!("{}{BACKUP_INFIX}", path.display());
    let entries = path.parent().and_then(|parent| parent.read_dir().ok()).into_iter().flatten();
    let paths = entries.flatten().map(|entry| entry.path());
    paths.filter(|path| path.to_string_lossy().starts_with(&prefix)).collect()
}

/// Lists the files that `install` created for the service that uses `data_dir`, with the unit last.
pub(in crate::cli::commands) fn installed_files(data_dir: &Path) -> Vec<PathBuf> {
    let Some(installation) = installation_for(data_dir) else { return Vec::new() };

    let mut paths = backups(&installation.config);
    paths.extend([installation.config, ENVIRONMENT_FILE.into()]);
    paths.retain(|path| text::read(path).is_ok_and(|text| text.starts_with(HEADER)));

    paths.push(TOKEN_FILE.into());
    paths.extend(Executable { path: installation.executable.clone() }.siblings());
    if installation.executable == Path::new(LOCAL_EXECUTABLE) {
        paths.push(installation.executable);
    }
    paths.push(unit::PATH.into());
    paths.retain(|path| path.exists());
    paths
}

/// Stops and disables the service that uses `data_dir`, if there is one.
pub(in crate::cli::commands) fn stop_service(data_dir: &Path) -> anyhow::Result<()> {
    if installation_for(data_dir).is_some() {
        systemctl(&["disable", "--now", unit::NAME])?;
    }
    Ok(())
}

/// Removes the [`installed_files`].
pub(in crate::cli::commands) fn remove_service(data_dir: &Path) -> anyhow::Result<()> {
    let paths = installed_files(data_dir);
    if paths.is_empty() {
        return Ok(());
    }

    for path in paths {
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }

    // This fails unless the unit is in the failed state, in which systemd would keep listing it.
    let _ = systemctl(&["reset-failed", unit::NAME]);
    systemctl(&["daemon-reload"]).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_replaced_and_quoted_and_other_lines_are_kept() {
        let variables = [("NO_PROXY".to_owned(), r#"a "b" \c"#.to_owned())];
        let text = set_variables("# mine\r\nNO_PROXY=old\r\nOTHER=1", &variables);
        assert_eq!(text, "# mine\nOTHER=1\nNO_PROXY=\"a \\\"b\\\" \\\\c\"\n");
        assert_eq!(set_variables(&text, &variables), text);
    }
}
