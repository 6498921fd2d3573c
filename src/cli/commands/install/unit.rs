//! The systemd unit, and the record in it of what was installed.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::options::Role;
use super::service::{ENVIRONMENT_FILE, HEADER};
use crate::config;

pub(super) const NAME: &str = "clusterd.service";
pub(super) const PATH: &str = "/etc/systemd/system/clusterd.service";
/// The start of the comment line that holds the [`Installation`] as JSON.
const RECORD_PREFIX: &str = "# Installation: ";

/// What the service runs.
#[derive(Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Installation {
    pub role: Role,
    pub executable: PathBuf,
    pub config: PathBuf,
    pub data_dir: PathBuf,
}

impl Installation {
    /// Returns `None` if there is no unit, or one that `clusterd install` did not write.
    pub(super) fn read() -> anyhow::Result<Option<Self>> {
        match crate::stdx::encoding::text::read(Path::new(PATH)) {
            Ok(unit) => Ok(Self::from_unit(&unit)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {PATH}")),
        }
    }

    fn from_unit(unit: &str) -> Option<Self> {
        let record = unit.lines().find_map(|line| line.strip_prefix(RECORD_PREFIX))?;
        serde_json::from_str(record).ok()
    }

    pub(super) fn to_unit(&self) -> anyhow::Result<String> {
        let role = self.role.subcommand();
        let executable = self.executable.display();
        let data_dir = quote(&self.data_dir)?;
        let arguments = match self.config == Path::new(config::FILE) {
            true => String::new(),
            // Escape `$` here only: systemd expands variables only in command lines.
            false => format!(" --config {}", quote(&self.config)?.replace('$', "$$")),
        };
        let reloaded_dir = data_dir.replace('$', "$$");
        let record = serde_json::to_string(self)?;

        Ok(format!(
            "\
{HEADER}
# The next installation replaces this file. Make changes with `systemctl edit clusterd`.
{RECORD_PREFIX}{record}

[Unit]
Description=clusterd {role}
ConditionFileIsExecutable={executable}
RequiresMountsFor={data_dir}
# The API stays up while Docker is stopped, so Docker is wanted but not required.
Wants=network-online.target docker.service
After=network-online.target docker.service nftables.service firewalld.service ufw.service
# Graceful node shutdown holds a delay lock of logind.
After=dbus.service systemd-logind.service
StartLimitIntervalSec=0

# Docker must see the volumes that clusterd mounts. Do not add options that create a mount
# namespace, such as PrivateTmp, ProtectHome and ProtectSystem.
[Service]
Type=notify
EnvironmentFile=-{ENVIRONMENT_FILE}
ExecStart={executable} {role}{arguments}
ExecReload={executable} reload --data-dir {reloaded_dir}
# The main process names its successor in a reload.
NotifyAccess=main
# After a crash, connections wait for the next process.
# systemd sets FDSTORE itself since version 254.
FileDescriptorStoreMax=1024
Environment=FDSTORE=1024
Restart=always
RestartSec=2
# A master is ready only when a quorum is, and an agent when it has joined.
TimeoutStartSec=infinity
# Mount helpers that serve the volumes of running pods must survive a restart.
KillMode=process
OOMPolicy=continue
OOMScoreAdjust=-999
LimitNOFILE=1048576
TasksMax=infinity

[Install]
WantedBy=multi-user.target
"
        ))
    }
}

/// Quotes a path as one word of a unit file, without specifiers.
fn quote(path: &Path) -> Result<String, config::Error> {
    let is_unsupported = |letter: char| letter.is_control() || "\"\\".contains(letter);
    match path.to_str().filter(|text| !text.contains(is_unsupported)) {
        Some(text) => Ok(format!("\"{}\"", text.replace('%', "%%"))),
        None => Err(config::Error::Value(format!(
            "{path:?} cannot be used in a systemd unit: choose a UTF-8 path without control \
             characters, double quotes and backslashes"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn installation(config: &str, data_dir: &str) -> Installation {
        Installation {
            role: Role::Agent,
            executable: "/usr/bin/clusterd".into(),
            config: config.into(),
            data_dir: data_dir.into(),
        }
    }

    #[test]
    fn paths_stay_literal_and_the_record_round_trips() {
        let installed = installation("/srv/a b/$HOME%h.yaml", "/srv/100% $x");
        let unit = installed.to_unit().unwrap();
        let command = "\nExecStart=/usr/bin/clusterd agent --config \"/srv/a b/$$HOME%%h.yaml\"\n";
        assert!(unit.contains(command), "{unit}");
        assert!(unit.contains("\nRequiresMountsFor=\"/srv/100%% $x\"\n"), "{unit}");
        assert!(unit.contains(" reload --data-dir \"/srv/100%% $$x\"\n"), "{unit}");
        assert_eq!(Installation::from_unit(&unit), Some(installed));
        assert_eq!(Installation::from_unit("[Service]\nExecStart=/bin/clusterd server\n"), None);
    }

    #[test]
    fn a_path_cannot_add_lines_to_the_unit() {
        let error = installation(config::FILE, "/srv\nUser=nobody").to_unit().unwrap_err();
        assert!(error.to_string().contains("control characters"), "{error}");
    }
}
