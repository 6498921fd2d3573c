//! The server's flags that concern only its own machine: the node's labels and taints, and who may read
//! the administrator's kubeconfig.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::Context as _;
use clap::Args;
use k8s_openapi::api::core::v1::Taint;

use super::Error;
use super::agent::{parse_labels, parse_taints};

/// The server's flags that concern only its own machine.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct MachineOptions {
    /// Label for this node (comma-separated or repeated)
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    node_label: Vec<String>,
    /// Taint to register this node with (comma-separated or repeated)
    #[arg(long, value_name = "KEY=VALUE:EFFECT", value_delimiter = ',')]
    node_taint: Vec<String>,
    /// File mode of the administrator's kubeconfig, in octal [default: 0600]
    #[arg(long, value_name = "MODE", value_parser = parse_mode)]
    write_kubeconfig_mode: Option<u32>,
    /// Group of the administrator's kubeconfig: a name in /etc/group, or a number
    #[arg(long, value_name = "GROUP", value_parser = parse_group)]
    write_kubeconfig_group: Option<u32>,
}

fn parse_mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text.trim_start_matches("0o"), 8).ok();
    mode.filter(|mode| *mode <= 0o777 && mode & 0o400 != 0)
        .ok_or("must be an octal mode that lets the owner read, such as 0600 or 0644")
}

fn parse_group(name: &str) -> Result<u32, &'static str> {
    name.parse()
        .ok()
        .or_else(|| group_id(name))
        .ok_or("/etc/group has no such group: use the group's number")
}

fn group_id(name: &str) -> Option<u32> {
    let groups = std::fs::read_to_string("/etc/group").ok()?;
    let line = groups.lines().find(|line| line.split(':').next() == Some(name))?;
    line.split(':').nth(2)?.parse().ok()
}

impl MachineOptions {
    /// Checks the labels and taints. `has_node` is false with `--disable-agent`.
    pub(crate) fn validate(&self, has_node: bool) -> Result<(), Error> {
        let is_unused = self.labels()?.is_empty() & self.taints()?.is_empty();
        match has_node || is_unused {
            true => Ok(()),
            false => Err(Error::Value(
                "--node-label and --node-taint need a node, and --disable-agent turns it off"
                    .into(),
            )),
        }
    }

    /// Parses and validates `--node-label`.
    pub(crate) fn labels(&self) -> Result<BTreeMap<String, String>, Error> {
        parse_labels(&self.node_label)
    }

    /// Parses and validates `--node-taint`.
    pub(crate) fn taints(&self) -> Result<Vec<Taint>, Error> {
        parse_taints(&self.node_taint)
    }

    /// Gives the administrator's kubeconfig the configured group and mode.
    pub(crate) fn set_kubeconfig_permissions(&self, path: &Path) -> anyhow::Result<()> {
        if let Some(group) = self.write_kubeconfig_group {
            std::os::unix::fs::chown(path, None, Some(group))
                .with_context(|| format!("cannot change the group of {}", path.display()))?;
        }

        let Some(mode) = self.write_kubeconfig_mode else { return Ok(()) };
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
            .with_context(|| format!("cannot change the mode of {}", path.display()))?;

        let is_private = |dir: &&Path| dir.metadata().is_ok_and(|dir| dir.mode() & 0o011 == 0);
        if let Some(dir) = path.ancestors().skip(1).find(is_private).filter(|_| mode & 0o044 != 0) {
            let dir = dir.display();
            tracing::warn!("other users cannot reach the kubeconfig: run `chmod go+x {dir}`");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_octal_in_every_spelling() {
        for text in ["644", "0644", "0o644"] {
            assert_eq!(parse_mode(text), Ok(0o644));
        }
        for text in ["", "0844", "rw-r--r--", "4755", "044"] {
            assert!(parse_mode(text).is_err(), "{text}");
        }
        assert_eq!((parse_group("root"), parse_group("27")), (Ok(0), Ok(27)));
    }
}
