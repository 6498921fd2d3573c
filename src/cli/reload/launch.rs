//! How this process was started, which is also how the next one will be, and what it has inherited.

use std::ffi::{CString, OsStr, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::channel::{self, Message, Received};
use crate::cli::commands::configuration::{self, LoadError, ParsedCommand};
use crate::config::merge::SavedSettings;
use crate::stdx::net::sockets::{self, Inherited};
use crate::stdx::os::files::{RUNNING_EXECUTABLE, is_same_file};
use crate::stdx::os::{descriptors, systemd};

/// What a new process is started from.
pub(super) struct CommandLine {
    /// Where the service's executable was at the first start.
    pub executable: PathBuf,
    /// With the program's name.
    pub arguments: Vec<OsString>,
    /// What the arguments, the environment and the configuration files amounted to.
    pub settings: SavedSettings,
}

/// The start of this process.
pub(crate) struct Launch {
    pub(super) command_line: CommandLine,
    /// The channel to the process that this one replaces.
    pub(super) predecessor: Option<OwnedFd>,
}

/// What the predecessor sends first.
struct Inheritance {
    executable: PathBuf,
    settings: Option<SavedSettings>,
    sockets: Vec<Inherited>,
}

impl Launch {
    /// Returns the file that a reload starts.
    pub(crate) fn executable(&self) -> &Path {
        &self.command_line.executable
    }

    /// Parses the command. For a server or an agent, also takes the sockets that the process has inherited.
    pub(crate) fn parse(arguments: Vec<OsString>) -> Result<(ParsedCommand, Self), LoadError> {
        let role = arguments.get(1).and_then(|name| name.to_str());
        let role = role.filter(|name| ["server", "agent"].contains(name));
        let predecessor = role.and_then(|_| channel::inherited());
        let program = arguments.first().cloned().unwrap_or_default();

        let (executable, saved) = match &predecessor {
            Some(channel) => {
                let inheritance = receive_inheritance(channel).map_err(LoadError::Handover)?;
                systemd::set_main_process(false);
                sockets::inherit_from_predecessor(inheritance.sockets);
                restore_process_name(&program);
                (inheritance.executable, inheritance.settings)
            }
            None if role.is_some() => {
                sockets::inherit_from_systemd();
                (started_executable(&program), None)
            }
            None => (PathBuf::new(), None),
        };

        let parsed = match role.zip(saved) {
            Some((role, saved)) => configuration::load_saved(role, saved),
            None => configuration::load(&arguments),
        };
        // Clients must not wait in the backlog of a service that cannot start.
        let parsed = parsed.inspect_err(|_| sockets::release_all())?;

        let settings = parsed.merged.as_ref().map(configuration::save).unwrap_or_default();
        let command_line = CommandLine { executable, arguments, settings };
        Ok((parsed, Self { command_line, predecessor }))
    }
}

fn receive_inheritance(channel: &OwnedFd) -> io::Result<Inheritance> {
    let mut sockets = Vec::new();
    loop {
        let Received { message, descriptor } = Received::parse(descriptors::receive(channel)?)?;
        match message {
            Message::Socket { purpose } => {
                sockets.extend(descriptor.map(|socket| Inherited { purpose, socket }));
            }
            Message::Start { executable, settings } => {
                return Ok(Inheritance { executable, settings, sockets });
            }
            _ => {}
        }
    }
}

/// Returns the path by which this process was started. Symbolic links stay, because an upgrade may change
/// their target.
pub(crate) fn started_executable(program: &OsStr) -> PathBuf {
    let candidates: Vec<PathBuf> = if program.as_bytes().contains(&b'/') {
        vec![program.into()]
    } else {
        let directories = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&directories).map(|directory| directory.join(program)).collect()
    };

    let found = candidates.iter().find(|path| is_same_file(path, Path::new(RUNNING_EXECUTABLE)));
    let found = found.map_or_else(std::env::current_exe, std::path::absolute);
    found.unwrap_or_else(|_| program.into())
}

/// Without this, `ps` would show a process that was started from [`RUNNING_EXECUTABLE`] as `exe`.
pub(super) fn restore_process_name(program: &OsStr) {
    let name = Path::new(program).file_name().unwrap_or(program);
    if let Ok(name) = CString::new(name.as_bytes()) {
        let _ = rustix::thread::set_name(&name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_started_path_keeps_its_symbolic_link_unless_it_is_another_file() {
        let directory = tempfile::tempdir().unwrap();
        let running = std::env::current_exe().unwrap();
        let link = directory.path().join("current");
        std::os::unix::fs::symlink(&running, &link).unwrap();

        assert_eq!(started_executable(link.as_os_str()), link);
        assert_eq!(started_executable("/bin/sh".as_ref()), running);
    }
}
