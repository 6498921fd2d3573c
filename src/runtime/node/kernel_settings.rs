//! Keeps the kernel settings that workloads expect of a Kubernetes node.
//!
//! No limit is lowered, an administrator's choice is kept, and nothing changes in a guest such as a
//! container. Unlike upstream, a node leaves the kernel's panic settings alone, because they reboot a host.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::stdx::os::optional_io::or_log;
use crate::stdx::os::sysctl::{SysctlError, Sysctls};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

const INTERVAL: Duration = Duration::from_secs(60);

/// The OCI runtime creates a keyring for each container, which counts against root's limits.
const KEY_LIMITS: [(&str, u64); 2] =
    [("kernel.keys.root_maxkeys", 1_000_000), ("kernel.keys.root_maxbytes", 25_000_000)];

const OVERCOMMIT: &str = "vm.overcommit_memory";
/// The kernel's default. It can refuse the fork with which Redis saves its data.
const OVERCOMMIT_HEURISTIC: u64 = 0;
const OVERCOMMIT_ALWAYS: u64 = 1;

/// Applies the settings now and every minute. A failure is logged once, and does not stop the node.
pub(in crate::runtime) fn start(tasks: &Tasks) {
    tasks.spawn_loop("kernel settings", RESTART, reconcile_forever);
}

async fn reconcile_forever() -> anyhow::Result<()> {
    let mut has_failed = false;
    loop {
        let errors = spawn_blocking(|| reconcile(Sysctls::of_host(), Path::new("/etc"))).await?;

        let was_failing = std::mem::replace(&mut has_failed, !errors.is_empty());
        if !was_failing {
            for error in errors {
                tracing::warn!("{:#}; set it in /etc/sysctl.d", anyhow::Error::new(error));
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Tries every setting, and returns the failures. `etc` is the directory of `sysctl.conf`.
fn reconcile(sysctls: Sysctls<'_>, etc: &Path) -> Vec<SysctlError> {
    let limits = KEY_LIMITS.map(|(name, minimum)| sysctls.raise_machine_wide(name, minimum).err());
    limits.into_iter().chain([allow_overcommit(sysctls, etc).err()]).flatten().collect()
}

/// Allows memory overcommit, if the setting still has the kernel's default. The strict mode is always
/// somebody's choice, usually to protect a database on the host from the OOM killer.
fn allow_overcommit(sysctls: Sysctls<'_>, etc: &Path) -> Result<(), SysctlError> {
    if sysctls.owns_machine()
        && sysctls.get(OVERCOMMIT)? == Some(OVERCOMMIT_HEURISTIC)
        && !is_configured(etc, OVERCOMMIT)
    {
        sysctls.set(OVERCOMMIT, OVERCOMMIT_ALWAYS)?;
        tracing::info!("set {OVERCOMMIT} to 1; a value in /etc/sysctl.d prevents this");
    }
    Ok(())
}

/// Returns whether `sysctl.conf` or a file of `sysctl.d` assigns a value to a sysctl.
fn is_configured(etc: &Path, name: &str) -> bool {
    let directory = etc.join("sysctl.d");
    let entries = or_log(std::fs::read_dir(&directory), &directory).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "conf"));
    files.push(etc.join("sysctl.conf"));

    let mut texts = files.iter().filter_map(|path| or_log(std::fs::read_to_string(path), path));
    texts.any(|text| text.lines().any(|line| assigns(line, name)))
}

fn assigns(line: &str, name: &str) -> bool {
    // A leading dash tells sysctl to ignore errors, and slashes may stand for the dots.
    line.split_once('=')
        .is_some_and(|(key, _)| key.trim().trim_start_matches('-').replace('/', ".") == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::os::sysctl::FakeSysctls;

    const KEYS: &str = "kernel.keys.root_maxkeys";
    const BYTES: &str = "kernel.keys.root_maxbytes";

    #[test]
    fn key_limits_are_raised_and_never_lowered() {
        let etc = tempfile::tempdir().unwrap();
        for (before, expected) in [(200, [1_000_000, 25_000_000]), (1 << 30, [1 << 30; 2])] {
            let machine = FakeSysctls::of_machine(&[(KEYS, before), (BYTES, before)]);

            assert!(reconcile(machine.sysctls(), etc.path()).is_empty());
            assert_eq!([machine.value(KEYS), machine.value(BYTES)], expected);
        }
    }

    #[test]
    fn memory_is_overcommitted_unless_the_administrator_has_chosen() {
        for (before, file, text, expected) in [
            (0, "sysctl.conf", "# vm.overcommit_memory = 0\nvm.overcommit_ratio = 80", 1),
            (0, "sysctl.d/db.conf.bak", "vm.overcommit_memory = 0", 1),
            (0, "sysctl.conf", "vm.overcommit_memory = 0", 0),
            (0, "sysctl.d/db.conf", " -vm/overcommit_memory=0", 0),
            (2, "sysctl.conf", "", 2),
        ] {
            let etc = tempfile::tempdir().unwrap();
            std::fs::create_dir(etc.path().join("sysctl.d")).unwrap();
            std::fs::write(etc.path().join(file), text).unwrap();
            let machine = FakeSysctls::of_machine(&[(OVERCOMMIT, before)]);

            assert!(reconcile(machine.sysctls(), etc.path()).is_empty());
            assert_eq!(machine.value(OVERCOMMIT), expected, "{file}: {text}");
        }
    }

    #[test]
    fn a_guest_changes_nothing() {
        let etc = tempfile::tempdir().unwrap();
        let guest = FakeSysctls::of_guest(&[(OVERCOMMIT, 0), (KEYS, 200)]);

        assert!(reconcile(guest.sysctls(), etc.path()).is_empty());
        assert_eq!([guest.value(OVERCOMMIT), guest.value(KEYS)], [0, 200]);
    }

    #[test]
    fn one_failure_does_not_prevent_the_other_settings() {
        let etc = tempfile::tempdir().unwrap();
        let machine = FakeSysctls::of_machine(&[(OVERCOMMIT, 0), (KEYS, 200), (BYTES, 200)]);
        machine.make_read_only(KEYS);

        assert_eq!(reconcile(machine.sysctls(), etc.path()).len(), 1);
        assert_eq!([machine.value(OVERCOMMIT), machine.value(BYTES)], [1, 25_000_000]);
    }
}
