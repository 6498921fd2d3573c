//! `ctl cp`: copies files and directories to and from a container, using the container's `tar`.
//!
//! The archive is streamed with backpressure, so memory use does not depend on its size.

use std::fs;
use std::io::{self, BufWriter, Read, Write};
use std::path::{Component, Path, PathBuf};

use clap::Args;
use indicatif::ProgressBar;

use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::pods;
use crate::cli::ctl::session::Session;
use crate::cli::ctl::streaming::local::{INPUT_BYTES_MAX, Input, Output};
use crate::cli::ctl::streaming::remote_command;
use crate::model::view;
use crate::model::view::pods::Pod;
use crate::stdx::progress::{self, StderrWriter};
use crate::stdx::sort::StableSort;
use crate::stdx::tasks::blocking::spawn_blocking;

/// Size of a tar header, and the unit to which file contents are padded.
const TAR_BLOCK_BYTES: u64 = 512;

/// Arguments of `ctl cp`.
#[derive(Args, Clone, Debug)]
pub struct Cp {
    /// Source: a local path or [NAMESPACE/]POD:PATH
    #[arg(value_name = "FROM")]
    from: String,
    /// Destination: a local path or [NAMESPACE/]POD:PATH
    #[arg(value_name = "TO")]
    to: String,
    /// Container name [default: the pod's default container]
    #[arg(long, short = 'c', value_name = "NAME", default_value = "", hide_default_value = true)]
    container: String,
    /// Do not preserve ownership and permissions in the container
    #[arg(long)]
    no_preserve: bool,
}

/// The source or destination of a copy.
#[derive(Debug, PartialEq)]
enum CopyLocation {
    Local(PathBuf),
    Remote { namespace: Option<String>, pod: String, path: String },
}

fn parse_file_spec(text: &str) -> anyhow::Result<CopyLocation> {
    let Some((pod, path)) = text.split_once(':') else {
        return Ok(CopyLocation::Local(text.into()));
    };
    let (namespace, pod) = match pod.split_once('/') {
        Some((namespace, pod)) => (Some(namespace.to_owned()), pod),
        None => (None, pod),
    };

    anyhow::ensure!(
        !pod.is_empty() && !pod.contains('/'),
        "filespec must match the canonical format: [[namespace/]pod:]file/path"
    );
    anyhow::ensure!(!path.is_empty(), "filepath can not be empty");
    Ok(CopyLocation::Remote { namespace, pod: pod.to_owned(), path: path.to_owned() })
}

/// The container that files are copied to or from.
struct Container<'a> {
    session: &'a Session,
    pod: Pod,
    name: String,
}

impl Container<'_> {
    /// Runs a command in the container and returns its exit code.
    async fn run(&self, command: &[&str], streams: remote_command::Streams) -> anyhow::Result<i32> {
        let command: Vec<String> = command.iter().map(|&arg| arg.to_owned()).collect();
        let options = remote_command::StreamOptions { stdin: streams.stdin.is_some(), tty: false };
        let socket =
            remote_command::connect(self.session, &self.pod, &self.name, options, Some(&command))
                .await?;
        remote_command::exit_code(&remote_command::relay_until_exit(socket, streams).await?)
    }
}

impl Cp {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let code = match (parse_file_spec(&self.from)?, parse_file_spec(&self.to)?) {
            (CopyLocation::Local(from), CopyLocation::Remote { namespace, pod, path }) => {
                anyhow::ensure!(
                    fs::symlink_metadata(&from).is_ok(),
                    "{} doesn't exist in local filesystem",
                    from.display()
                );
                let container = self.resolve_container(session, namespace, &pod).await?;
                self.upload(&container, from, &path).await?
            }
            (CopyLocation::Remote { namespace, pod, path }, CopyLocation::Local(to)) => {
                let container = self.resolve_container(session, namespace, &pod).await?;
                download(&container, &path, to).await?
            }
            (CopyLocation::Local(_), CopyLocation::Local(_)) => {
                anyhow::bail!("one of src or dest must be a remote file specification")
            }
            _ => anyhow::bail!("one of src or dest must be a local file specification"),
        };

        if code != 0 {
            notice!("command terminated with exit code {code}");
        }
        Ok(code)
    }

    async fn resolve_container<'a>(
        &self,
        session: &'a Session,
        namespace: Option<String>,
        pod: &str,
    ) -> anyhow::Result<Container<'a>> {
        let kind = session.kind("pods").await?;
        let namespace = namespace.as_ref().unwrap_or(&session.namespace);
        let pod = view::read(&session.get(&session.target(kind, namespace, pod)).await?);
        let name = pods::container(&pod, &self.container)?;
        Ok(Container { session, pod, name })
    }

    async fn upload(
        &self,
        container: &Container<'_>,
        from: PathBuf,
        to: &str,
    ) -> anyhow::Result<i32> {
        let discard = || Output::writer(tokio::io::sink());
        let test = remote_command::Streams {
            stdout: discard(),
            stderr: discard(),
            ..remote_command::Streams::stdio(false, false)
        };
        let is_directory = container.run(&["test", "-d", to], test).await? == 0;

        let source_name = fs::canonicalize(&from)?;
        let source_name =
            from.file_name().or(source_name.file_name()).unwrap_or_default().to_owned();
        let (directory, name) = match (is_directory, to.trim_end_matches('/').rsplit_once('/')) {
            (true, _) => (to, PathBuf::from(source_name)),
            (false, Some(("", name))) => ("/", name.into()),
            (false, Some((directory, name))) => (directory, name.into()),
            (false, None) => (".", to.into()),
        };

        let (input, archive) = Input::pipe();
        let bar = progress::byte_progress_bar("Uploading", archive_size(&from).ok());
        let archive = bar.wrap_write(archive);
        let packing = spawn_blocking(move || write_tar_archive(&from, &name, archive));

        let streams = remote_command::Streams {
            stdin: Some(input),
            stderr: Output::writer(StderrWriter::new(&bar)),
            ..remote_command::Streams::stdio(false, false)
        };
        let mut command = vec!["tar", "-xmf", "-", "-C", directory];
        if self.no_preserve {
            command.splice(1..1, ["--no-same-permissions", "--no-same-owner"]);
        }
        let code = container.run(&command, streams).await;
        // After a connection error, the task that writes the archive may still hold the progress bar.
        bar.finish_and_clear();
        let code = code?;

        match packing.await? {
            // The remote tar exited early and has printed its own error.
            Err(error) if code != 0 && error.kind() == io::ErrorKind::BrokenPipe => {}
            packed => packed?,
        }
        Ok(code)
    }
}

async fn download(container: &Container<'_>, from: &str, to: PathBuf) -> anyhow::Result<i32> {
    let (output, archive) = Output::pipe();
    let bar = progress::byte_progress_bar("Downloading", None);
    let stderr = Output::writer(StderrWriter::new(&bar));
    let archive = bar.wrap_read(archive);
    let prefix = normalize_tar_path(from);
    let unpacking = spawn_blocking(move || extract_tar_archive(archive, &prefix, &to, &bar));

    let streams = remote_command::Streams {
        stdout: output,
        stderr,
        ..remote_command::Streams::stdio(false, false)
    };
    let code = container.run(&["tar", "cf", "-", from], streams).await;

    let unpacked = unpacking.await?;
    let code = code?;
    unpacked?;
    Ok(code)
}

/// Estimates the size of the tar archive of `path`. Long names and the trailer are not counted.
fn archive_size(path: &Path) -> io::Result<u64> {
    let metadata = fs::symlink_metadata(path)?;
    let mut size = TAR_BLOCK_BYTES;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            size += archive_size(&entry?.path())?;
        }
    } else if metadata.is_file() {
        size += metadata.len().next_multiple_of(TAR_BLOCK_BYTES);
    }
    Ok(size)
}

/// Writes a tar archive that contains `from`, recursively, under the name `name`.
fn write_tar_archive(from: &Path, name: &Path, archive: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(BufWriter::with_capacity(INPUT_BYTES_MAX, archive));
    archive.follow_symlinks(false);
    append_path_to_archive(&mut archive, from, name)?;
    archive.into_inner()?.flush()
}

fn append_path_to_archive(
    archive: &mut tar::Builder<impl Write>,
    from: &Path,
    name: &Path,
) -> io::Result<()> {
    archive.append_path_with_name(from, name)?;
    if fs::symlink_metadata(from)?.is_dir() {
        let mut entries = fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_stable_by_key(fs::DirEntry::file_name);
        for entry in entries {
            append_path_to_archive(archive, &entry.path(), &name.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// Normalizes a path as tar does: removes the root and ".", and resolves "..".
fn normalize_tar_path(path: &str) -> PathBuf {
    let mut normalized = PathBuf::new();
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => normalized.push(name),
            Component::ParentDir => drop(normalized.pop()),
            _ => {}
        }
    }
    normalized
}

/// Extracts the entries under `prefix` to `to`. Nothing is written outside `to`, and links are skipped
/// because they could redirect later entries.
fn extract_tar_archive(
    archive: impl Read,
    prefix: &Path,
    to: &Path,
    bar: &ProgressBar,
) -> anyhow::Result<()> {
    let mut archive = tar::Archive::new(archive);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let kind = entry.header().entry_type();
        let name = normalize_tar_path(&name.to_string_lossy());
        let Ok(relative) = name.strip_prefix(prefix) else {
            anyhow::bail!("tar contents corrupted")
        };

        let mut target = to.join(relative);
        if relative.as_os_str().is_empty() {
            target = to.to_owned();
            if !kind.is_dir() && to.is_dir() {
                target.push(prefix.file_name().unwrap_or_default());
            }
        }

        if kind.is_dir() {
            fs::create_dir_all(&target)?;
        } else if kind.is_file() {
            if let Some(parent) = target.parent() {
                fs::create_dir_all(parent)?;
            }
            let mut file = fs::File::create(&target)
                .map_err(|error| anyhow::anyhow!("open {}: {error}", target.display()))?;
            io::copy(&mut entry, &mut file)?;
        } else {
            let target = target.display().to_string();
            let link = entry.link_name()?;
            bar.suspend(|| match link {
                Some(link) => {
                    notice!("warning: skipping symlink: {target:?} -> {:?}", link.display())
                }
                None => notice!("warning: skipping {target:?}: not a file, directory or link"),
            });
        }
    }

    // Drain the padding after the archive, or the remote tar fails with a broken pipe.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colon_marks_a_remote_file_spec() {
        assert_eq!(parse_file_spec("a/b").unwrap(), CopyLocation::Local("a/b".into()));
        let remote = |namespace: Option<&str>| CopyLocation::Remote {
            namespace: namespace.map(str::to_owned),
            pod: "web".into(),
            path: "/tmp/x:y".into(),
        };
        assert_eq!(parse_file_spec("web:/tmp/x:y").unwrap(), remote(None));
        assert_eq!(parse_file_spec("prod/web:/tmp/x:y").unwrap(), remote(Some("prod")));
        for invalid in [":/x", "a/b/c:/x", "web:"] {
            assert!(parse_file_spec(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn tree_round_trips_and_stays_inside_the_destination() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        fs::create_dir_all(from.join("empty")).unwrap();
        fs::write(from.join("a"), "one").unwrap();
        std::os::unix::fs::symlink("/etc", from.join("link")).unwrap();
        let mut bytes = Vec::new();
        write_tar_archive(&from, Path::new("tree"), &mut bytes).unwrap();
        let to = dir.path().join("to");
        let bar = ProgressBar::hidden();
        extract_tar_archive(bytes.as_slice(), Path::new("tree"), &to, &bar).unwrap();
        assert_eq!(fs::read_to_string(to.join("a")).unwrap(), "one");
        assert!(to.join("empty").is_dir() && !to.join("link").exists());
        let error =
            extract_tar_archive(bytes.as_slice(), Path::new("other"), &to, &bar).unwrap_err();
        assert_eq!(error.to_string(), "tar contents corrupted");
        // A single file is copied into an existing directory, or else to the given name.
        let mut bytes = Vec::new();
        write_tar_archive(&from.join("a"), Path::new("tmp/a"), &mut bytes).unwrap();
        extract_tar_archive(
            bytes.as_slice(),
            &normalize_tar_path("/tmp/./a"),
            &to.join("empty"),
            &bar,
        )
        .unwrap();
        extract_tar_archive(bytes.as_slice(), &normalize_tar_path("/tmp/a"), &to.join("b"), &bar)
            .unwrap();
        assert!(to.join("empty/a").is_file() && to.join("b").is_file());
    }
}
