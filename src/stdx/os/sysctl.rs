//! Reads and changes the kernel's numeric settings, by their dotted names such as `kernel.keys.root_maxkeys`.
//!
//! Most sysctls belong to the whole machine. clusterd changes those only in the machine's initial network
//! namespace. Anywhere else it is a guest, such as a container or a host of a development cluster.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Exists only in the initial network namespace.
const INITIAL_NAMESPACE_MARKER: &str = "net.core.netdev_max_backlog";

/// A sysctl could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("failed to {action} the sysctl {name}")]
pub(crate) struct SysctlError {
    action: &'static str,
    name: String,
    source: io::Error,
}

/// The sysctls as the calling thread sees them. All methods block.
#[derive(Clone, Copy)]
pub(crate) struct Sysctls<'a> {
    /// `/proc/sys`, or a test's directory.
    pub(crate) root: &'a Path,
}

impl Sysctls<'_> {
    pub(crate) fn of_host() -> Self {
        Self { root: Path::new("/proc/sys") }
    }

    /// Returns whether clusterd may change the settings that belong to the whole machine.
    pub(crate) fn owns_machine(self) -> bool {
        self.path(INITIAL_NAMESPACE_MARKER).exists()
    }

    /// Returns `None` if the kernel lacks the sysctl, for example because its module is not loaded.
    pub(crate) fn get(self, name: &str) -> Result<Option<u64>, SysctlError> {
        let failed = |source| SysctlError { action: "read", name: name.to_owned(), source };

        match fs::read_to_string(self.path(name)) {
            Ok(text) => {
                text.trim().parse().map(Some).map_err(|error| failed(io::Error::other(error)))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(error)),
        }
    }

    /// Writes a sysctl. For one of the whole machine, check [`Self::owns_machine`] first.
    pub(crate) fn set(self, name: &str, value: u64) -> Result<(), SysctlError> {
        fs::write(self.path(name), value.to_string()).map_err(|source| SysctlError {
            action: "write",
            name: name.to_owned(),
            source,
        })
    }

    /// Raises a sysctl of the whole machine to `minimum`, and never lowers it. Returns whether it was
    /// changed. It does nothing in a guest, or if the kernel lacks the sysctl.
    pub(crate) fn raise_machine_wide(self, name: &str, minimum: u64) -> Result<bool, SysctlError> {
        let is_low = self.owns_machine() && self.get(name)?.is_some_and(|value| value < minimum);
        if is_low {
            self.set(name, minimum)?;
        }
        Ok(is_low)
    }

    fn path(self, name: &str) -> PathBuf {
        self.root.join(name.replace('.', "/"))
    }
}

/// A directory that stands for `/proc/sys`, so that tests leave the machine's settings alone.
#[cfg(test)]
pub(crate) struct FakeSysctls(tempfile::TempDir);

#[cfg(test)]
impl FakeSysctls {
    /// Returns the view from the machine's initial network namespace.
    pub(crate) fn of_machine(values: &[(&str, u64)]) -> Self {
        Self::of_guest(&[values, &[(INITIAL_NAMESPACE_MARKER, 1000)]].concat())
    }

    /// Returns the view from any other network namespace.
    pub(crate) fn of_guest(values: &[(&str, u64)]) -> Self {
        let fake = Self(tempfile::tempdir().unwrap());
        for (name, value) in values {
            let path = fake.sysctls().path(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{value}\n")).unwrap();
        }
        fake
    }

    pub(crate) fn sysctls(&self) -> Sysctls<'_> {
        Sysctls { root: self.0.path() }
    }

    pub(crate) fn value(&self, name: &str) -> u64 {
        self.sysctls().get(name).unwrap().unwrap()
    }

    /// Replaces a sysctl with a link to one that even root cannot write. Returns that one's value.
    pub(crate) fn make_read_only(&self, name: &str) -> u64 {
        let path = self.sysctls().path(name);
        fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink("/proc/sys/kernel/cap_last_cap", path).unwrap();
        self.value(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "kernel.keys.root_maxkeys";

    #[test]
    fn a_machine_wide_sysctl_is_raised_and_never_lowered() {
        let machine = FakeSysctls::of_machine(&[(NAME, 200)]);

        assert!(machine.sysctls().raise_machine_wide(NAME, 500).unwrap());
        assert!(!machine.sysctls().raise_machine_wide(NAME, 300).unwrap());
        assert_eq!(machine.value(NAME), 500);
        assert!(!machine.sysctls().raise_machine_wide("kernel.missing", 1).unwrap());
    }

    #[test]
    fn a_guest_leaves_the_machine_alone() {
        let guest = FakeSysctls::of_guest(&[(NAME, 200)]);

        assert!(!guest.sysctls().raise_machine_wide(NAME, 500).unwrap());
        assert_eq!(guest.value(NAME), 200);
    }

    #[test]
    fn an_error_names_the_sysctl() {
        let machine = FakeSysctls::of_machine(&[(NAME, 0)]);
        let value = machine.make_read_only(NAME);

        let error = machine.sysctls().raise_machine_wide(NAME, value + 1).unwrap_err();
        assert_eq!(error.to_string(), "failed to write the sysctl kernel.keys.root_maxkeys");
    }
}
