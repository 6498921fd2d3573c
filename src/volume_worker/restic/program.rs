//! Finds restic, and builds its commands for a repository.

use std::io::{self, ErrorKind};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::{self as system, Signal};

use super::cache::{self, CACHE_DIRECTORY, Cache};
use super::error::{Cause, Error, Result};
use super::holder::Holder;
use super::process::{self, Observer, QUERY_PATIENCE};
use crate::stdx::os::files::memory_file;
use crate::stdx::os::memory;
use crate::volume_worker::job::{Location, Repository};
use crate::volume_worker::limits;

const PROGRAM: &str = "restic";
const ATTEMPTS: u32 = 5;
const MINOR_VERSION_MIN: u32 = 14;
/// restic's buffers grow with its threads, and the cores are for the pods.
const THREADS_MAX: usize = 2;
/// Deriving the repository's key alone takes 32 MiB, so a lower goal would only cost CPU time.
const HEAP_GOAL_BYTES_MIN: u64 = 48 << 20;

/// For how long a command other than a query may do nothing.
const WORK_PATIENCE: Duration = Duration::from_secs(300);

/// Other variables may hold clusterd's secrets, or select another repository.
const INHERITED_VARIABLES: &[&str] =
    &["PATH", "TMPDIR", "SSL_CERT_FILE", "SSL_CERT_DIR", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];

pub(super) struct Restic<'a> {
    repository: &'a Repository,
    /// The 14 of 0.14.
    pub minor_version: u32,
    pub holder: Holder,
    memory_bytes: u64,
    cache: Option<Cache>,
    ca_file: Option<String>,
}

impl<'a> Restic<'a> {
    /// For jobs that take no lock.
    pub(super) fn new(repository: &'a Repository) -> Result<Self> {
        Self::for_cluster(repository, "")
    }

    pub(super) fn for_cluster(repository: &'a Repository, cluster: &str) -> Result<Self> {
        let mut restic = Self {
            repository,
            minor_version: installed_minor_version()?,
            holder: Holder::new(cluster, &rustix::system::uname().nodename().to_string_lossy()),
            memory_bytes: limits::memory_bytes()?,
            cache: None,
            ca_file: None,
        };
        let Location::S3(bucket) = &repository.location else { return Ok(restic) };

        // Without keys, restic would ask the cloud's metadata service for the host's.
        if bucket.key_id.is_empty() || bucket.secret_key.is_empty() {
            return Err(Error::NoCredentials);
        }

        if let Some(pem) = &bucket.ca_pem {
            let own_path = memory_file("ca", pem.as_bytes())?;
            restic.ca_file = Some(own_path.replace("self", &std::process::id().to_string()));
        }

        match Cache::open(Path::new(CACHE_DIRECTORY), cache::BYTES_MAX) {
            Ok(cache) => restic.cache = Some(cache),
            Err(error) => eprintln!("restic runs without its cache in {CACHE_DIRECTORY}: {error}"),
        }
        Ok(restic)
    }

    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        self.command_on(&self.holder.name, PROGRAM, arguments)
    }

    /// Makes later commands see only what the repository holds. The cache may have files that it has lost.
    pub(super) fn bypass_cache(&mut self) {
        self.cache = None;
    }

    /// Reads all data of a snapshot from the repository. restic compares each piece with its hash.
    pub(super) fn read_back(&self, id: &str) -> Result<()> {
        // `dump` passes over a directory that it cannot load, and `stats` does not.
        self.run(&mut self.command(&["stats", "--no-lock", "--mode=raw-data", id]), &mut |_| {
            Ok(())
        })?;

        self.run(&mut self.redirected(">/dev/null", &["dump", "--no-lock", id, "/"]), &mut |_| {
            Ok(())
        })
    }

    /// Like [`Self::command`], with a redirection of the shell.
    pub(super) fn redirected(&self, redirection: &'static str, arguments: &[&str]) -> Command {
        let script = format!(r#"exec "$0" "$@" {redirection}"#);
        let arguments = [&["-c", script.as_str(), PROGRAM], arguments].concat();
        self.command_on(&self.holder.name, "/bin/sh", &arguments)
    }

    /// Removes the locks with this host name, and those that restic itself takes for abandoned.
    ///
    /// restic cannot remove a named lock. But it removes those of its own host whose processes it does not
    /// find, and in a new PID namespace it finds none.
    pub(super) fn unlock_host(&self, host: &str) -> Result<()> {
        let mut command =
            self.command_on(host, "unshare", &["--pid", "--kill-child", PROGRAM, "unlock"]);
        self.run(&mut command, &mut |_| Ok(()))
    }

    fn command_on(&self, host: &str, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.args(arguments).env_clear();
        command.envs(std::env::vars_os().filter(|(name, _)| {
            INHERITED_VARIABLES.iter().any(|inherited| name.eq_ignore_ascii_case(inherited))
        }));
        command.env("TZ", "UTC").env("RESTIC_PROGRESS_FPS", "2");

        let goal = heap_goal(self.memory_bytes, memory::available_bytes());
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        command.env("GOMEMLIMIT", goal.to_string());
        command.env("GOMAXPROCS", threads.min(THREADS_MAX).to_string());

        self.select_repository(&mut command);
        tie_to_worker(&mut command, host.to_owned());
        command
    }

    fn select_repository(&self, command: &mut Command) {
        command.env("RESTIC_PASSWORD", &self.repository.password);

        match &self.repository.location {
            Location::Directory(path) => command.env("RESTIC_REPOSITORY", path),
            Location::S3(bucket) => command
                .env("RESTIC_REPOSITORY", format!("s3:{}", bucket.url))
                .env("AWS_DEFAULT_REGION", &bucket.region)
                .env("AWS_ACCESS_KEY_ID", &bucket.key_id)
                .env("AWS_SECRET_ACCESS_KEY", &bucket.secret_key)
                .envs(bucket.session_token.iter().map(|token| ("AWS_SESSION_TOKEN", token))),
        };

        if let Some(path) = &self.ca_file {
            command.args(["--cacert", path]);
        }

        match self.cache {
            Some(_) => command.args(["--cache-dir", CACHE_DIRECTORY]),
            None => command.arg("--no-cache"),
        };
    }

    /// Runs a short command without a lock, and returns what it prints.
    pub(super) fn query(&self, arguments: &[&str]) -> Result<String> {
        let mut command = self.command(arguments);
        command.arg("--no-lock");

        repeat_if_overtaken(|| process::output(&mut command, &self.secrets(), QUERY_PATIENCE))
    }

    pub(super) fn run(&self, command: &mut Command, observer: Observer<'_>) -> Result<()> {
        repeat_if_overtaken(|| process::run(command, &self.secrets(), WORK_PATIENCE, observer))
    }

    fn secrets(&self) -> Vec<&str> {
        let mut secrets = vec![self.repository.password.as_str()];
        if let Location::S3(bucket) = &self.repository.location {
            secrets.extend([bucket.secret_key.as_str(), bucket.key_id.as_str()]);
            secrets.extend(bucket.session_token.as_deref());
        }

        secrets.retain(|secret| !secret.is_empty());
        secrets
    }
}

/// Go collects garbage more often as it nears this size, and exceeds it only for live data. On a small host,
/// garbage would otherwise take the memory that keeps the node above its eviction threshold.
fn heap_goal(limit_bytes: u64, available_bytes: Option<u64>) -> u64 {
    let room = limit_bytes.min(available_bytes.unwrap_or(u64::MAX));
    (room / 5).max(HEAP_GOAL_BYTES_MIN)
}

/// restic reads locks and snapshots before it changes anything, so such a command can start again.
fn repeat_if_overtaken<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    for _ in 1..ATTEMPTS {
        match attempt() {
            Err(error) if error.is(Cause::Overtaken) => {}
            result => return result,
        }
    }
    attempt()
}

/// Makes the process die with the thread that starts it, and see `host` as its host's name.
fn tie_to_worker(command: &mut Command, host: String) {
    let worker = system::getpid();

    // SAFETY: the closure only makes system calls, and a new UTS namespace affects no descriptor.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(move || {
            system::set_parent_process_death_signal(Some(Signal::KILL))?;
            if system::getppid() != Some(worker) {
                return Err(io::Error::from_raw_os_error(libc::ESRCH));
            }

            // Without the privilege, the locks only take longer to expire.
            if libc::unshare(libc::CLONE_NEWUTS) == 0 {
                let _ = rustix::system::sethostname(host.as_bytes());
            }
            Ok(())
        });
    }
}

fn installed_minor_version() -> Result<u32> {
    let text = match process::output(Command::new(PROGRAM).arg("version"), &[], QUERY_PATIENCE) {
        Err(Error::Io(error)) if error.kind() == ErrorKind::NotFound => Err(Error::NotInstalled),
        text => text,
    }?;

    supported_minor_version(&text).ok_or_else(|| Error::TooOld(format!("{:?}", text.trim())))
}

fn supported_minor_version(text: &str) -> Option<u32> {
    let mut numbers = text.strip_prefix("restic ")?.split('.');
    let major: u32 = numbers.next()?.parse().ok()?;
    let minor = if major == 0 { numbers.next()?.parse().ok()? } else { u32::MAX };
    (minor >= MINOR_VERSION_MIN).then_some(minor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_starts_again_if_a_listed_snapshot_is_gone() {
        let directory = tempfile::tempdir().unwrap();
        let script = "[ -e tried ] && exit; touch tried
            echo 'Load(<snapshot/1f>, 0, 0) returned error, retrying after 1s: no such file' >&2; exit 1";
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(directory.path());

        let result = repeat_if_overtaken(|| {
            process::run(&mut command, &[], QUERY_PATIENCE, &mut |_| Ok(()))
        });
        assert!(result.is_ok(), "{result:?}");
    }

    #[test]
    fn the_heap_shrinks_with_the_available_memory() {
        assert_eq!(heap_goal(1000 << 20, None), 200 << 20);
        assert_eq!(heap_goal(1000 << 20, Some(8000 << 20)), 200 << 20);
        assert_eq!(heap_goal(1000 << 20, Some(300 << 20)), 60 << 20);
        assert_eq!(heap_goal(1000 << 20, Some(0)), HEAP_GOAL_BYTES_MIN);
    }

    #[test]
    fn old_versions_are_refused() {
        assert_eq!(supported_minor_version("restic 0.14.0 compiled with go1.19.8"), Some(14));
        assert_eq!(supported_minor_version("restic 1.0.0"), Some(u32::MAX));
        assert_eq!(supported_minor_version("restic 0.9.6 compiled with go1.12"), None);
        assert_eq!(supported_minor_version(""), None);
    }
}
