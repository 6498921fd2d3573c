//! Runs git for one repository, with nothing of the host's configuration, agents or logins.
//!
//! A token travels in git's environment, and a key in a file that exists only in memory.

use std::ffi::OsString;
use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::process::Command;
use tokio::sync::OnceCell;

use super::{passing, reach, refused};
use crate::model::confinement::is_confined;
use crate::model::stack::git_address::Address;
use crate::model::stack::git_calls::{Failure, Head, Remote, Reply};
use crate::runtime::Kubelet;
use crate::stdx::encoding::excerpt::one_line;
use crate::stdx::os::program::{self, Keep, SEARCH_PATH};

const POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit for each file that git writes, and so for a download.
pub(super) const FILE_BYTES_MAX: u64 = 512 << 20;
pub(super) const OUTPUT_BYTES_MAX: usize = 32 << 20;
const MEMORY_BYTES_MAX: u64 = 1 << 30;
/// The exit code of a shell that does not find a program.
const NOT_FOUND: i32 = 127;

/// The minor releases of git 2 that take settings from the environment, and that can be held to an address.
const RELEASE_MIN: u32 = 31;
const RELEASE_MIN_IF_CONFINED: u32 = 37;

const PROXY_VARIABLES: [&str; 5] =
    ["http_proxy", "https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"];

const SETTINGS: [(&str, &str); 6] = [
    ("core.hooksPath", "/dev/null"),
    // The download stays one file, so that the limit for a file bounds it.
    ("fetch.unpackLimit", "1"),
    ("pack.threads", "1"),
    ("core.bigFileThreshold", "16m"),
    ("maintenance.auto", "false"),
    ("gc.auto", "0"),
];

/// The starts of the lines in which curl and ssh say why they have no connection.
const OWN_ERRORS: [&str; 2] = ["fatal: unable to access ", "ssh: "];
const NO_REPOSITORY: &str = "the server has no such repository or commit, or does not speak Git";

/// The name of every server in its file of known hosts.
const HOST_ALIAS: &str = "repository";
const SSH_OPTIONS: [&str; 9] = [
    "BatchMode=yes",
    "IdentitiesOnly=yes",
    "IdentityAgent=none",
    "PreferredAuthentications=publickey",
    "GlobalKnownHostsFile=/dev/null",
    // This accepts any key only while the file of known hosts is empty.
    "StrictHostKeyChecking=accept-new",
    "UpdateHostKeys=no",
    "CheckHostIP=no",
    "LogLevel=ERROR",
];

/// A file that is never on a disk, and that is gone once it is dropped.
struct MemoryFile {
    _open: File,
    /// The path for other processes. ssh closes the descriptors that it inherits.
    path: String,
}

impl MemoryFile {
    fn new(text: &str) -> io::Result<Self> {
        let mut file = File::from(memfd_create("ssh", MemfdFlags::CLOEXEC)?);
        file.set_permissions(Permissions::from_mode(0o600))?;
        file.write_all(text.as_bytes())?;

        let process = std::fs::read_link("/proc/self")?;
        let path = format!("/proc/{}/fd/{}", process.display(), file.as_raw_fd());
        Ok(Self { _open: file, path })
    }
}

struct SshFiles {
    key: MemoryFile,
    known_hosts: MemoryFile,
}

/// Access to one repository.
pub(super) struct Git {
    pub url: String,
    settings: Vec<(&'static str, String)>,
    environment: Vec<(&'static str, OsString)>,
    ssh: Option<SshFiles>,
    has_token: bool,
}

impl Git {
    pub(super) async fn new(kubelet: &Kubelet, remote: &Remote) -> Reply<Self> {
        let address = Address::parse(&remote.url).map_err(refused)?;
        let mut git = Self {
            url: address.url.clone(),
            settings: SETTINGS.map(|(key, value)| (key, value.to_owned())).into(),
            environment: Vec::new(),
            ssh: None,
            has_token: remote.token.is_some(),
        };

        let mut only_at = Vec::new();
        if is_confined(&remote.namespace) {
            only_at = reach::open_addresses(kubelet, &remote.namespace, &address).await?;
        }
        let is_held = !only_at.is_empty() && !address.is_ssh;
        git.require_release(if is_held { RELEASE_MIN_IF_CONFINED } else { RELEASE_MIN }).await?;

        match address.is_ssh {
            true => git.use_ssh(remote, only_at.first())?,
            false => git.use_http(remote, address.port, &only_at),
        }
        Ok(git)
    }

    async fn require_release(&self, least: u32) -> Reply<()> {
        // Only a release that suits every call is remembered, so an upgrade of git needs no restart.
        static IS_RECENT: OnceCell<()> = OnceCell::const_new();
        if IS_RECENT.initialized() {
            return Ok(());
        }

        let version = self.run(None, &["version"], POLL_TIMEOUT).await?;
        let minor = match version.trim().strip_prefix("git version 2.") {
            Some(rest) => rest.split('.').next().and_then(|minor| minor.parse().ok()).unwrap_or(0),
            None if version.starts_with("git version 1.") => 0,
            None => u32::MAX,
        };
        if minor >= RELEASE_MIN_IF_CONFINED {
            IS_RECENT.set(()).ok();
        }
        if minor < least {
            let found = version.trim();
            return Err(passing(format!("the node has {found}: install git 2.{least} or later")));
        }
        Ok(())
    }

    fn use_http(&mut self, remote: &Remote, port: u16, only_at: &[IpAddr]) {
        // A redirect could take the token to another server, or a confined namespace to a closed one.
        let follows = remote.token.is_none() && only_at.is_empty();
        let redirects = if follows { "initial" } else { "false" };
        self.settings.push(("http.followRedirects", redirects.to_owned()));

        if let Some(login) = remote.token.as_deref().map(str::trim) {
            let (user, token) = login.split_once(':').unwrap_or(("x-access-token", login));
            let encoded = STANDARD.encode(format!("{user}:{token}"));
            self.settings.push(("http.extraHeader", format!("Authorization: Basic {encoded}")));
        }

        if only_at.is_empty() {
            let inherit = |name: &'static str| Some((name, std::env::var_os(name)?));
            self.environment.extend(PROXY_VARIABLES.into_iter().filter_map(inherit));
        } else {
            let addresses = Vec::from_iter(only_at.iter().map(|address| match address {
                IpAddr::V4(address) => address.to_string(),
                IpAddr::V6(address) => format!("[{address}]"),
            }));
            self.settings
                .push(("http.curloptResolve", format!("*:{port}:{}", addresses.join(","))));
        }
        self.environment
            .extend(std::env::var_os("SSL_CERT_FILE").map(|path| ("GIT_SSL_CAINFO", path)));
    }

    fn use_ssh(&mut self, remote: &Remote, only_at: Option<&IpAddr>) -> Reply<()> {
        let key = remote.ssh_key.as_deref();
        let key = key.ok_or_else(|| refused("an SSH address needs a deploy key: give one"))?;
        let known = remote.host_key.as_ref().map(|key| format!("{HOST_ALIAS} {key}\n"));

        // ssh takes neither carriage returns nor a key without a final line feed.
        let key = format!("{}\n", key.trim().replace('\r', ""));
        let files = SshFiles {
            key: MemoryFile::new(&key).map_err(passing)?,
            known_hosts: MemoryFile::new(&known.unwrap_or_default()).map_err(passing)?,
        };

        // A shell reads this command, so it has no text from a user.
        let mut options = Vec::from(SSH_OPTIONS.map(str::to_owned));
        options.push(format!("HostKeyAlias={HOST_ALIAS}"));
        options.push(format!("IdentityFile={}", files.key.path));
        options.push(format!("UserKnownHostsFile={}", files.known_hosts.path));
        options.extend(only_at.map(|address| format!("HostName={address}")));
        let command = format!("ssh -F /dev/null -o {}", options.join(" -o "));

        self.environment.push(("GIT_SSH_COMMAND", command.into()));
        self.environment.push(("GIT_SSH_VARIANT", "ssh".into()));
        self.ssh = Some(files);
        Ok(())
    }

    fn command(&self, repository: Option<&Path>) -> Command {
        let script = format!(
            "umask 022; ulimit -c 0; ulimit -f {}; ulimit -d {}; exec nice git \"$@\"",
            FILE_BYTES_MAX / 512,
            MEMORY_BYTES_MAX / 1024
        );
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &script, "git"]).current_dir("/").env_clear();

        command.env("GIT_DIR", repository.unwrap_or(Path::new("/dev/null"))).envs([
            ("PATH", SEARCH_PATH),
            // Without one, curl would find the `.netrc` of root through the list of users.
            ("HOME", "/dev/null"),
            ("GIT_CONFIG_NOSYSTEM", "1"),
            ("GIT_ATTR_NOSYSTEM", "1"),
            ("GIT_TERMINAL_PROMPT", "0"),
            ("GIT_ALLOW_PROTOCOL", "https:http:ssh"),
        ]);
        command.envs(self.environment.iter().cloned());

        command.env("GIT_CONFIG_COUNT", self.settings.len().to_string());
        for (index, (key, value)) in self.settings.iter().enumerate() {
            command.env(format!("GIT_CONFIG_KEY_{index}"), key);
            command.env(format!("GIT_CONFIG_VALUE_{index}"), value);
        }
        command
    }

    /// Runs git on a local repository or on none, and returns the start of its output.
    pub(super) async fn run(
        &self,
        repository: Option<&Path>,
        arguments: &[&str],
        timeout: Duration,
    ) -> Reply<String> {
        let mut command = self.command(repository);
        command.args(arguments);

        let keep = Keep::Start(OUTPUT_BYTES_MAX);
        let output = program::run_and_keep(command, String::new(), timeout, keep).await;
        let output = output.map_err(|error| passing(format!("git on the node: {error}")))?;
        let errors = String::from_utf8_lossy(&output.stderr);

        match output.status.code() {
            Some(0) => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            Some(NOT_FOUND) => Err(passing("the node has no git: install the package git on it")),
            _ if arguments.contains(&self.url.as_str()) => Err(self.explain(&errors)),
            _ => Err(passing(format!("git on the node: {}", one_line(errors.trim(), 400)))),
        }
    }

    /// Repeats nothing that the server has sent. It may be a private service of the host, or echo the token.
    fn explain(&self, output: &str) -> Failure {
        let has = |text: &str| output.contains(text);
        let cause = if has("Host key verification failed") {
            "the server's SSH key is not the one that it had at first; if its administrator has \
             changed the key, accept the new one with `clusterd ctl stack git --forget-host-key`"
        } else if has("Load key") {
            "the SSH key is invalid or has a passphrase: give one without a passphrase"
        } else if has("Permission denied (") {
            "the server does not accept the SSH key: add it to the repository as a deploy key"
        } else if has("ssh: not found") || has("ssh: command not found") {
            "the node has no ssh: install OpenSSH's client on it"
        } else if has("could not read Username") && !self.has_token {
            "the repository is private or does not exist: check the address, or give a token"
        } else if has("could not read Username") {
            "the server does not accept the token: give one that may read the repository"
        } else if has("returned error: 30") {
            "the server redirects to another address: give that one, which may end with .git"
        } else {
            let own = |line| OWN_ERRORS.iter().find_map(|start| str::strip_prefix(line, start));
            let error = output.lines().find_map(own);
            error.map_or(NO_REPOSITORY, |text| text.split_once("': ").map_or(text, |parts| parts.1))
        };
        passing(one_line(cause, 400))
    }

    pub(super) async fn head(&self, branch: Option<&str>) -> Reply<Head> {
        let wanted = branch.map_or("HEAD".to_owned(), |branch| format!("refs/heads/{branch}"));
        let option = if branch.is_some() { "--heads" } else { "--symref" };
        let arguments = ["ls-remote", option, "--", &self.url, &wanted];
        let listing = self.run(None, &arguments, POLL_TIMEOUT).await?;

        // The pattern also matches the end of a longer name.
        let lines = listing.lines().filter_map(|line| line.split_once('\t'));
        let mut values = lines.filter(|(_, name)| *name == wanted).map(|(value, _)| value);
        let default = values.clone().find_map(|value| value.strip_prefix("ref: refs/heads/"));

        match branch.or(default).zip(values.find(|value| is_commit_id(value))) {
            Some((branch, commit)) => Ok(Head {
                branch: one_line(branch, 255),
                commit: commit.to_owned(),
                host_key: self.host_key().map_err(passing)?,
            }),
            None => Err(passing(match branch {
                Some(branch) => format!("it has no branch {branch:?}: check the name"),
                None => "it has no default branch: name one with --branch".to_owned(),
            })),
        }
    }

    /// Returns the key that the SSH server has shown.
    fn host_key(&self) -> io::Result<Option<String>> {
        let Some(ssh) = &self.ssh else { return Ok(None) };
        let known = std::fs::read_to_string(&ssh.known_hosts.path)?;

        let key = known.lines().find_map(|line| line.strip_prefix(HOST_ALIAS));
        let key = key.ok_or_else(|| io::Error::other("ssh has not recorded the server's key"))?;
        Ok(Some(key.trim().to_owned()))
    }
}

/// Whether a text is a whole SHA-1 or SHA-256.
pub(super) fn is_commit_id(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}
