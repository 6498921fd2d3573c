//! `clusterd upgrade` on several masters, each with an executable of its own.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clusterd::object::Value;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::installed;
use crate::support::lan::{Lan, Master};
use crate::support::process::{CLUSTERD, Process, output, test_command};
use crate::support::wait::{eventually, text};

const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
/// The exit code of a command that `timeout` has ended.
const TIMED_OUT: i32 = 124;
/// Answers `clusterd upgrade describe` as that release does.
const RELEASE_0_3_0: &str = r#"#!/bin/sh
echo '{"version": "0.3.0 (f53a07a)", "supports": 2}'
"#;
const PAT_IS_CLUSTER_ADMIN: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pat}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: pat}]
";

/// Masters that trust one signing key.
struct UpgradableMasters {
    lan: Lan,
    /// Holds the keys and the releases.
    dir: tempfile::TempDir,
    first_processes: Vec<Process>,
}

fn shell(dir: &Path, script: &str) -> String {
    output(Command::new("sh").args(["-ec", script]).current_dir(dir)).unwrap()
}

fn serving_pid(master: &Master) -> Option<Pid> {
    Pid::from_raw(fs::read_to_string(master.path("data/clusterd.pid")).ok()?.trim().parse().ok()?)
}

fn size(path: impl AsRef<Path>) -> u64 {
    fs::metadata(path).unwrap().len()
}

impl UpgradableMasters {
    fn start(masters: usize) -> Option<Self> {
        let lan = Lan::new(masters).filter(|_| installed("minisign"))?;
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Self { lan, dir, first_processes: Vec::new() };

        let dir = cluster.dir.path();
        shell(dir, "for key in trusted other; do minisign -G -W -p $key.pub -s $key.key; done");
        shell(dir, &format!("strip -o old {}", *CLUSTERD));

        cluster.start_master(0, "");
        for index in 1..masters {
            let first = &cluster.lan.masters[0];
            let token = cluster.lan.masters[index].path("token");
            fs::write(&token, first.must("token create --master")).unwrap();

            let join = format!("--join {} --token-file {}", first.url(), token.display());
            cluster.start_master(index, &join);
        }
        Some(cluster)
    }

    fn start_master(&mut self, index: usize, flags: &str) {
        let master = &self.lan.masters[index];
        fs::hard_link(self.dir.path().join("old"), master.path("clusterd")).unwrap();

        let flags = format!("{flags} --upgrade-public-key {}", self.public_key("trusted"));
        let log = master.path("log");
        let mut command = test_command(master.path("clusterd"));
        command.args(master.arguments(&flags).split_whitespace());

        self.first_processes.push(master.space.run(move || Process::logged(&mut command, &log)));
        eventually("the master is ready", || {
            master.run("ctl get --raw /readyz").status.success().then_some(())
        });
    }

    fn public_key(&self, name: &str) -> String {
        shell(self.dir.path(), &format!("tail -n 1 {name}.pub")).trim().to_owned()
    }

    /// Makes a release that `key` has signed, and returns its directory.
    fn release(&self, name: &str, key: &str, executable: &[u8]) -> PathBuf {
        let dir = self.dir.path().join(name);
        let top = format!("clusterd-9.0.0-linux-{ARCHITECTURE}");
        fs::create_dir_all(dir.join(&top)).unwrap();

        let mut file = File::create(dir.join(&top).join("clusterd")).unwrap();
        file.write_all(executable).unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o755)).unwrap();

        shell(&dir, &format!("tar -c {top} | gzip -1 >{top}.tar.gz; rm -r {top}"));
        shell(
            &dir,
            &format!("sha256sum *.gz >SHA256SUMS; minisign -S -s ../{key}.key -m SHA256SUMS"),
        );
        dir
    }

    /// Runs a command that must fail, and returns its output.
    fn refusal(&self, line: &str) -> String {
        let output = self.lan.masters[0].run(line);
        assert_eq!(output.status.code(), Some(1), "{line}: {}", text(&output));
        text(&output)
    }

    fn wait_until_complete(&self) -> Value {
        eventually("the upgrade is complete", || {
            let output = self.lan.masters[0].run("upgrade status -o json");
            let status: Value = serde_json::from_slice(&output.stdout).ok()?;
            assert_ne!(status["state"], "failed", "{status}");
            (status["state"] == "complete").then_some(status)
        })
    }

    /// Asserts that every master runs an executable of this size, and would start it again.
    fn assert_executables(&self, expected: u64) {
        for master in &self.lan.masters {
            let pid = serving_pid(master).unwrap().as_raw_pid();
            assert_eq!(size(format!("/proc/{pid}/exe")), expected, "{}", master.name());
            assert_eq!(size(master.path("clusterd")), expected, "{}", master.name());
            assert!(!master.path("clusterd.staged").exists());
            assert!(!master.path("clusterd.fallback").exists());
        }
    }
}

impl Drop for UpgradableMasters {
    fn drop(&mut self) {
        for pid in self.lan.masters.iter().filter_map(serving_pid) {
            let _ = kill_process(pid, Signal::KILL);
        }
        self.first_processes.clear();
    }
}

#[test]
fn an_upgrade_reaches_every_master_without_the_command_and_rolls_back() {
    let Some(cluster) = UpgradableMasters::start(2) else { return };
    let first = &cluster.lan.masters[0];

    // A byte at its end makes another executable that works the same.
    let mut executable = fs::read(cluster.dir.path().join("old")).unwrap();
    let old_size = executable.len() as u64;
    executable.push(0);
    let release = cluster.release("new", "trusted", &executable);

    // On a busy machine the upload outlasts one command, and the next one resumes it.
    let started = eventually("the upgrade has started", || {
        let output = first.run(&format!("upgrade {} --min-ready 0s --no-wait", release.display()));
        (output.status.code() != Some(TIMED_OUT)).then_some(output)
    });
    assert!(started.status.success(), "{}", text(&started));

    let status = cluster.wait_until_complete();
    cluster.assert_executables(old_size + 1);
    assert!(Path::new(status["snapshot"]["path"].as_str().unwrap()).exists(), "{status}");
    assert_eq!(fs::read_dir(first.path("data/upgrade")).unwrap().count(), 0);

    first.must("upgrade rollback --min-ready 0s --no-wait");
    assert_eq!(cluster.wait_until_complete()["operation"], "rollback");
    cluster.assert_executables(old_size);
}

#[test]
fn a_bad_release_is_refused_or_stops_at_the_first_master() {
    let Some(cluster) = UpgradableMasters::start(3) else { return };
    let first = &cluster.lan.masters[0];
    let old_size = size(cluster.dir.path().join("old"));

    // It passes every check, and fails only when the old process has stopped its components.
    let failing_server = format!("#!/bin/sh\n[ $1 != server ] && exec {} \"$@\"\n", *CLUSTERD);

    let foreign = cluster.release("foreign", "other", failing_server.as_bytes());
    let key = cluster.public_key("other");
    let refusal = cluster.refusal(&format!("upgrade {} --public-key {key}", foreign.display()));
    assert!(refusal.contains("is not signed by the key"), "{refusal}");

    // The role allows everything that RBAC can.
    let binding = first.path("binding.yaml");
    fs::write(&binding, PAT_IS_CLUSTER_ADMIN).unwrap();
    first.must(&format!("ctl apply -f {}", binding.display()));
    let broken = cluster.release("broken", "trusted", failing_server.as_bytes());
    let refusal = cluster.refusal(&format!("upgrade {} --as pat", broken.display()));
    assert!(refusal.contains("only members of system:masters"), "{refusal}");

    let garbage = cluster.release("garbage", "trusted", b"\x7fELF and nothing else");
    let outdated = cluster.release("outdated", "trusted", RELEASE_0_3_0.as_bytes());
    for (release, reason) in [
        (&garbage, "does not run here"),
        (&outdated, "is older than 0.4.0"),
        (&broken, "not reloaded"),
    ] {
        let refusal = cluster.refusal(&format!("upgrade {}", release.display()));
        assert!(refusal.contains("stopped at m") && refusal.contains(reason), "{refusal}");

        let status = first.must("upgrade status");
        assert_eq!(status.matches(" pending").count(), 2, "{status}");
        cluster.assert_executables(old_size);
    }
    for master in &cluster.lan.masters {
        master.must(&format!("ctl create namespace {}", master.name()));
    }

    first.must("upgrade rollback");
    kill_process(serving_pid(&cluster.lan.masters[2]).unwrap(), Signal::KILL).unwrap();
    let refusal = cluster.refusal(&format!("upgrade {} --skip-unavailable", broken.display()));
    assert!(refusal.contains("Every master must take part"), "{refusal}");
}
