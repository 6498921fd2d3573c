//! Gives Docker the `tls` files of `registries.yaml`.
//!
//! Docker takes no TLS settings with a pull, but reads `certs.d/HOST/` for each one. The node puts symbolic
//! links there, so renewed certificates take effect and keys are not copied. Their names tell them from the
//! files of the host's users and of other nodes.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::stdx::ids;

pub(super) const DOCKER_DIRECTORY: &str = "/etc/docker/certs.d";

/// Pulls run at the same time.
static CHANGING_LINKS: Mutex<()> = Mutex::new(());

/// A registry's `tls` section. An empty path is not set.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct RegistryTls {
    pub ca_file: PathBuf,
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    pub insecure_skip_verify: bool,
}

pub(super) struct TlsFile<'a> {
    pub key: &'static str,
    /// The extension by which Docker knows its purpose.
    extension: &'static str,
    pub path: &'a Path,
}

impl RegistryTls {
    pub(super) fn files(&self) -> impl Iterator<Item = TlsFile<'_>> {
        let files = [
            TlsFile { key: "ca_file", extension: "crt", path: &self.ca_file },
            TlsFile { key: "cert_file", extension: "cert", path: &self.cert_file },
            TlsFile { key: "key_file", extension: "key", path: &self.key_file },
        ];
        files.into_iter().filter(|file| !file.path.as_os_str().is_empty())
    }
}

/// One node's links. The methods block.
pub(super) struct Links {
    directory: PathBuf,
    stem: String,
}

impl Links {
    pub(super) fn of_node(node_dir: &Path) -> io::Result<Self> {
        let hash = Sha256::digest(std::path::absolute(node_dir)?.as_os_str().as_encoded_bytes());
        let stem = format!("clusterd-{}", ids::hex(&hash[..4]));
        Ok(Self { directory: DOCKER_DIRECTORY.into(), stem })
    }

    pub(super) fn list(&self) -> io::Result<Vec<PathBuf>> {
        let hosts = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            // This node cannot have made links there either.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(Vec::new()),
            hosts => hosts?,
        };

        let mut links = Vec::new();
        for host in hosts {
            let base = host?.path().join(&self.stem);
            let paths = ["crt", "cert", "key"].map(|extension| base.with_extension(extension));
            links.extend(paths.into_iter().filter(|path| path.is_symlink()));
        }
        Ok(links)
    }

    /// Makes the links match the settings of these hosts, and removes the others.
    pub(super) fn set(&self, hosts: &BTreeMap<String, RegistryTls>) -> Result<()> {
        let mut missing = BTreeMap::new();
        for (host, tls) in hosts {
            for file in tls.files() {
                let link = self.directory.join(host).join(&self.stem);
                missing.insert(link.with_extension(file.extension), file.path);
            }
        }

        let _lock = CHANGING_LINKS.lock();
        for link in self.list()? {
            if missing.get(&link).copied() == Some(fs::read_link(&link)?.as_path()) {
                missing.remove(&link);
            } else {
                remove_link(&link).with_context(|| format!("cannot remove {}", link.display()))?;
            }
        }

        for (link, target) in missing {
            add_link(&link, target).with_context(|| format!("cannot create {}", link.display()))?;
        }
        Ok(())
    }
}

fn add_link(link: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(link.parent().unwrap_or(link))?;
    std::os::unix::fs::symlink(target, link)
}

fn remove_link(link: &Path) -> io::Result<()> {
    fs::remove_file(link)?;
    match fs::remove_dir(link.parent().unwrap_or(link)) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_ca(host: &str, path: &str) -> (String, RegistryTls) {
        (host.to_owned(), RegistryTls { ca_file: path.into(), ..RegistryTls::default() })
    }

    #[test]
    fn links_follow_the_settings_and_spare_the_users_files() {
        let dir = tempfile::tempdir().unwrap();
        let links = Links { directory: dir.path().to_owned(), stem: "own".to_owned() };

        links.set(&[with_ca("a.org:1", "/one"), with_ca("b.org", "/one")].into()).unwrap();
        let users = dir.path().join("a.org:1/ca.crt");
        fs::write(&users, "").unwrap();

        links.set(&[with_ca("a.org:1", "/two")].into()).unwrap();
        assert_eq!(fs::read_link(dir.path().join("a.org:1/own.crt")).unwrap(), Path::new("/two"));
        assert!(!dir.path().join("b.org").exists());

        links.set(&BTreeMap::new()).unwrap();
        assert!(links.list().unwrap().is_empty() && users.exists());
    }
}
