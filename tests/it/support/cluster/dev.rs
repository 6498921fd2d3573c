//! Hosts that `scripts/dev-cluster` makes, so that using them also tests the script.

use std::fs;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::Command;

use super::Admin;
use crate::net::namespace::enter_new_namespace;
use crate::support::process::{CLUSTERD, output};
use crate::support::wait::print_log_on_failure;
use crate::support::{installed, is_root, unique_name};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/dev-cluster");

pub struct DevCluster {
    pub name: String,
    admin: Admin,
}

impl DevCluster {
    /// Moves the test to a new network namespace, without making hosts. The masters will read
    /// `config.yaml`.
    pub fn stopped(name: &str) -> Option<Self> {
        if !is_root() || !["dockerd", "docker", "socat", "curl"].into_iter().all(installed) {
            return None;
        }
        enter_new_namespace()?;

        let cluster = Self { name: unique_name(name), admin: Admin::new() };
        let kubeconfig = cluster.state_path("kubeconfig.yaml");
        std::os::unix::fs::symlink(kubeconfig, cluster.path("kubeconfig")).unwrap();
        Some(cluster)
    }

    /// `hosts` has the script's arguments, such as "3 --masters 2". `config` is for the masters.
    pub fn start(name: &str, hosts: &str, config: &str) -> Option<Self> {
        let cluster = Self::stopped(name)?;
        cluster.write("config.yaml", config);
        cluster.script(&Vec::from_iter(hosts.split(' ')));
        Some(cluster)
    }

    /// Returns the path of one of the script's files, such as "hosts/host1/data".
    pub fn state_path(&self, name: &str) -> PathBuf {
        self.path("state").join(&self.name).join(name)
    }

    pub fn command(&self) -> Command {
        let mut command = self.program(SCRIPT);
        command.args(["--name", &self.name]).env("CLUSTERD_BIN", &*CLUSTERD);
        command.env("DEV_CLUSTER_DIR", self.path("state"));
        command.env("DEV_CLUSTER_CONFIG", self.path("config.yaml"));
        command
    }

    pub fn script(&self, arguments: &[&str]) -> String {
        output(self.command().args(arguments))
            .unwrap_or_else(|error| panic!("dev-cluster {arguments:?}: {error}"))
    }
}

impl Deref for DevCluster {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.admin
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        for host in fs::read_dir(self.state_path("hosts")).into_iter().flatten().flatten() {
            let log = host.path().join("clusterd.log");
            print_log_on_failure(&host.file_name().to_string_lossy(), &log);
        }

        if let Err(error) = output(self.command().arg("down")) {
            println!("cannot remove cluster {}: {error}", self.name);
        }
    }
}
