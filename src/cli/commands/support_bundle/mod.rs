//! `clusterd support-bundle`: collects logs and state for a bug report into one archive.
//!
//! Each part is the output of a command with a time and a size limit, so a broken server or Docker daemon
//! costs only its own parts. No Secret is requested and no file of the data directory is copied.

mod messages;
mod redact;

use std::ffi::OsString;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Map, Value};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use crate::config;
use crate::stdx::encoding::text;
use crate::stdx::sort::StableSort;
use redact::Redactor;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const PART_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The support bundle's files about this host, each with the command that produces it.
const HOST_COMMANDS: [(&str, &str); 13] = [
    ("host/uname.txt", "uname -a"),
    ("host/os-release.txt", "cat /etc/os-release"),
    ("host/memory.txt", "cat /proc/meminfo"),
    ("host/disks.txt", "df --local --print-type"),
    ("host/inodes.txt", "df --local --inodes"),
    ("host/service.txt", "systemctl status --no-pager --lines=0 clusterd"),
    ("network/addresses.txt", "ip address"),
    ("network/routes.txt", "ip route show table all"),
    ("network/rules.txt", "ip rule"),
    ("network/nftables.txt", "nft list ruleset"),
    ("docker/version.txt", "docker version"),
    ("docker/info.txt", "docker info"),
    (
        "docker/containers.txt",
        r"docker ps --all --filter=label=io.clusterd.node --format={{.ID}}\t{{.Names}}\t{{.Status}}",
    ),
];

/// The systemd units whose journal is collected.
const UNITS: [&str; 2] = ["clusterd", "docker"];

/// The support bundle's files about the cluster, each with the clusterd arguments that produce it.
const CLUSTER_COMMANDS: [(&str, &str); 7] = [
    ("cluster/readyz.txt", "ctl get --raw /readyz?verbose"),
    ("cluster/members.txt", "member list"),
    ("cluster/metrics.txt", "ctl get --raw /metrics"),
    ("cluster/overview.txt", "ctl get nodes,pods --all-namespaces -o wide"),
    ("cluster/nodes.json", "ctl get nodes -o json"),
    ("cluster/pods.json", "ctl get pods --all-namespaces -o json"),
    ("cluster/events.json", "ctl get events --all-namespaces -o json"),
];

/// The flags of `clusterd support-bundle`.
#[derive(Args, Debug)]
pub struct SupportBundleOptions {
    /// Archive to create [default: clusterd-support-HOST-TIME.tar.gz]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Configuration file of the server or agent [default: /etc/clusterd/config.yaml]
    #[arg(long, value_name = "FILE", env = "CLUSTERD_CONFIG")]
    config: Option<PathBuf>,
    /// Kubeconfig for reading the cluster's state [default: as for `clusterd ctl`]
    #[arg(long, value_name = "PATH")]
    kubeconfig: Option<PathBuf>,
    /// Log file to include, if clusterd does not log to the journal
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
}

/// The collected parts, before the final redaction.
#[derive(Default)]
struct Bundle {
    /// Each part's path in the archive, and its content.
    parts: Vec<(String, String)>,
    /// What could not be collected, and why.
    problems: Vec<String>,
    redactor: Redactor,
}

/// Runs `clusterd support-bundle` and returns the exit code.
pub async fn run(options: SupportBundleOptions) -> anyhow::Result<i32> {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ");
    let name = format!("clusterd-support-{host}-{time}");
    let path = options.output.clone().unwrap_or_else(|| format!("{name}.tar.gz").into());

    let log = options.log_file.as_deref().map(read_log_end).transpose()?;
    if let Some(config) = &options.config {
        File::open(config).with_context(|| format!("cannot read --config {}", config.display()))?;
    }
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let file = file.with_context(|| format!("cannot create {}", path.display()))?;

    let mut bundle = Bundle::default();
    bundle.parts.extend(log.map(|log| ("logs/file.log".to_owned(), log)));
    let problems = async {
        bundle.collect(&options).await?;
        bundle.write(file, &name)
    };
    let problems = problems.await.map_err(|error| {
        let _ = std::fs::remove_file(&path);
        error.context(format!("cannot write {}", path.display()))
    })?;

    if !problems.is_empty() {
        let advice = crate::stdx::os::sudo::advice(&problems);
        eprintln!("Incomplete parts:\n{}{advice}", problems.trim_end());
    }
    eprintln!(
        "The archive names hosts, addresses, pods and images. Review it before you share it."
    );
    println!("{}", path.display());
    Ok(0)
}

impl Bundle {
    async fn collect(&mut self, options: &SupportBundleOptions) -> anyhow::Result<()> {
        let executable = std::env::current_exe()?;
        let clusterd = |arguments: &str| {
            let mut command = Command::new(&executable);
            command.args(arguments.split(' '));
            command
        };
        let config = options.config.clone().unwrap_or_else(|| config::FILE.into());
        let settings = self.add_configuration(&config);
        let setting = |key: &str| settings.get(key).and_then(Value::as_str);

        eprintln!("Collecting the state of this host");
        self.add_output("version.txt", clusterd("--version")).await;
        let mut check = clusterd("check");
        check.envs(options.config.iter().map(|path| ("CLUSTERD_CONFIG", path)));
        self.add_output("check.txt", check).await;
        let docker_host = setting("docker-host").filter(|_| std::env::var("DOCKER_HOST").is_err());
        for (name, line) in HOST_COMMANDS {
            let mut command = system_command(line);
            command.envs(docker_host.map(|url| ("DOCKER_HOST", url)));
            self.add_output(name, command).await;
        }
        for unit in UNITS {
            let line =
                format!("journalctl --no-pager --output=short-iso --lines=20000 --unit={unit}");
            self.add_output(&format!("logs/{unit}.log"), system_command(&line)).await;
        }

        eprintln!("Collecting the state of the cluster");
        // Without root, `ctl` would turn to `~/.kube/config`, which may name another cluster.
        let default = Some(PathBuf::from(config::KUBECONFIG)).filter(|path| path.exists());
        let written = setting("write-kubeconfig").map(PathBuf::from).or(default);
        let written = written.filter(|_| std::env::var("KUBECONFIG").is_err());
        let kubeconfig = options.kubeconfig.clone().or(written);
        let client = |arguments: &str| {
            let mut command = clusterd(arguments);
            command.envs(kubeconfig.iter().map(|path| ("KUBECONFIG", path)));
            command
        };
        if !self.add_output("cluster/version.txt", client("ctl get --raw /version")).await {
            self.problems.push("cluster/: skipped, because no API server answered".to_owned());
            return Ok(());
        }
        for (name, arguments) in CLUSTER_COMMANDS {
            self.add_output(name, client(arguments)).await;
        }
        Ok(())
    }

    /// Adds the redacted configuration file and its drop-ins, and returns their settings.
    fn add_configuration(&mut self, path: &Path) -> Map<String, Value> {
        let mut settings = Map::new();

        let files = config::files(path).unwrap_or_else(|_| vec![path.to_owned()]);
        for (index, file) in files.iter().enumerate().filter(|(_, file)| file.exists()) {
            match read_settings(file) {
                Ok(mut parsed) => {
                    settings.extend(parsed.clone());
                    self.redactor.redact_settings(&mut parsed);
                    let yaml = serde_yaml::to_string(&parsed).unwrap_or_default();
                    let content = format!("# {}\n{yaml}", file.display());
                    self.parts.push((format!("config/{index}.yaml"), content));
                }
                Err(problem) => self.problems.push(format!("{}: {problem}", file.display())),
            }
        }

        self.learn_environment();
        settings
    }

    /// Remembers the secrets in the environment of the service and of this process.
    fn learn_environment(&mut self) {
        let path = super::install::ENVIRONMENT_FILE;
        let variables = text::read(Path::new(path)).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                self.problems.push(format!("{path}: {error}"));
            }
            String::new()
        });
        for (name, value) in variables.lines().filter_map(|line| line.split_once('=')) {
            self.redactor.learn_variable(name, value.trim_matches(['"', '\'']));
        }

        for (name, value) in std::env::vars_os() {
            self.redactor.learn_variable(&name.to_string_lossy(), &value.to_string_lossy());
        }
    }

    /// Adds the standard output of `command`, and returns whether the command succeeded.
    async fn add_output(&mut self, name: &str, command: Command) -> bool {
        let finished = tokio::time::timeout(COMMAND_TIMEOUT, capture(command)).await;
        let timed_out = |_| Err(anyhow::anyhow!("no answer in {} s", COMMAND_TIMEOUT.as_secs()));
        let (output, problem) = match finished.unwrap_or_else(timed_out) {
            Ok(captured) => captured,
            Err(error) => (String::new(), Some(format!("{error:#}"))),
        };

        if !output.is_empty() {
            self.parts.push((name.to_owned(), output));
        }
        let succeeded = problem.is_none();
        self.problems.extend(problem.map(|problem| format!("{name}: {problem}")));
        succeeded
    }

    /// Redacts the parts and writes them below the directory `name`. Returns the list of problems.
    fn write(mut self, file: File, name: &str) -> anyhow::Result<String> {
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        let mut append = |path: &str, content: &str| {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
            archive.append_data(&mut header, format!("{name}/{path}"), content.as_bytes())
        };

        // Redact API objects first, so that secrets found in them are removed from the logs too.
        self.parts.sort_stable_by_key(|(path, _)| !path.ends_with(".json"));
        for (path, content) in self.parts {
            let content = if path.ends_with(".json") {
                let Ok(mut objects) = serde_json::from_str(&content) else {
                    self.problems
                        .push(format!("{path}: left out, because it is not complete JSON"));
                    continue;
                };
                self.redactor.redact_objects(&mut objects);
                format!("{objects:#}\n")
            } else if path.starts_with("logs/") {
                self.redactor.redact_log(&content)
            } else {
                content
            };
            append(&path, &self.redactor.redact_text(&content))?;
        }

        let problems: String = self.problems.iter().map(|line| format!("  {line}\n")).collect();
        let problems = self.redactor.redact_text(&problems);
        append("problems.txt", &problems)?;
        archive.into_inner()?.finish()?.sync_all()?;
        Ok(problems)
    }
}

/// Parses a configuration file. That drops its comments, which may hold old secrets.
fn read_settings(file: &Path) -> anyhow::Result<Map<String, Value>> {
    let text = text::read(file)?;

    // The parser's error is not kept, because it may quote a secret.
    let parsed: Option<Map<String, Value>> =
        serde_yaml::from_str(&text).ok().context("left out, because it is not a YAML map")?;
    Ok(parsed.unwrap_or_default())
}

/// Builds a command that also finds programs in the `sbin` directories, which a user's `PATH` may lack.
fn system_command(line: &str) -> Command {
    let (program, arguments) = line.split_once(' ').unwrap_or((line, ""));
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| OsString::from("/usr/bin:/bin"));
    path.push(":/usr/sbin:/sbin");
    let mut command = Command::new(program);
    command.args(arguments.split_whitespace()).env("PATH", path);
    command
}

/// Returns the standard output of a command, and the reason if it failed.
async fn capture(mut command: Command) -> anyhow::Result<(String, Option<String>)> {
    async fn read(stream: Option<impl AsyncRead + Unpin>) -> anyhow::Result<String> {
        let mut bytes = Vec::new();
        stream.context("no pipe")?.take(PART_BYTES_MAX).read_to_end(&mut bytes).await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let mut child = command.spawn().with_context(|| format!("cannot run {program}"))?;

    let (output, errors) = tokio::try_join!(read(child.stdout.take()), read(child.stderr.take()))?;
    let status = child.wait().await?;
    let reason = errors.lines().next().map_or_else(|| status.to_string(), str::to_owned);
    Ok((output, (!status.success()).then_some(reason)))
}

fn read_log_end(path: &Path) -> anyhow::Result<String> {
    let read = || {
        let mut file = File::open(path)?;
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(PART_BYTES_MAX)))?;
        file.take(PART_BYTES_MAX).read_to_end(&mut bytes)?;
        std::io::Result::Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    read().with_context(|| format!("cannot read --log-file {}", path.display()))
}
