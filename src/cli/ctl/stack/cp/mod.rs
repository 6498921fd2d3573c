//! `stack cp`: copies files between this machine and a service's containers, by the rules of `docker cp`.
//!
//! The files travel as a tar archive. The node has its engine read or write that, so the image needs no
//! `tar`, and the container need not run.

mod pack;
mod unpack;

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use tokio::io::AsyncReadExt;

use super::containers::{SessionRequest, instance, instances};
use super::objects::Stack;
use crate::cli::ctl::streaming::local::{Input, Output};
use crate::cli::ctl::streaming::remote_command::{self, StreamOptions, Streams};
use crate::model::stack::one_off::is_one_off;
use crate::object::container_commands::{ARCHIVE, Archive, PathKind};
use crate::reconcile::Object;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The longest answer about a path that is read.
const STAT_BYTES_MAX: usize = 64 << 10;

#[derive(Args, Debug)]
#[command(
    override_usage = "clusterd ctl stack cp [OPTIONS] [NAME] SERVICE:PATH DESTINATION\n       \
                            clusterd ctl stack cp [OPTIONS] [NAME] SOURCE SERVICE:PATH"
)]
pub(crate) struct Cp {
    /// The stack's name, which may be left out in its folder; the source; and the destination. A local path
    /// of - is a tar archive on standard input or output
    #[arg(required = true, num_args = 2..=3, value_name = "WORD")]
    words: Vec<String>,
    /// Keep the owners and groups of the files
    #[arg(long, short)]
    archive: bool,
    /// If the source is a symbolic link, copy what it leads to
    #[arg(long, short = 'L')]
    follow_link: bool,
    /// The number of the service's container, counted from the oldest [default: from one, or to all]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    index: Option<u32>,
    /// Include the containers of `stack run`
    #[arg(long, conflicts_with = "index")]
    all: bool,
}

/// Whose the copied files are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owners {
    /// This user's on this machine, and root's in a container.
    OfDestination,
    OfSource,
}

/// Where a copy goes, as seen from the path that the user has given.
#[derive(Debug, PartialEq, Eq)]
struct Placement {
    /// The directory that exists already.
    directory: PathBuf,
    /// The name that the source gets there. It is empty if only the content of a directory is copied.
    name: OsString,
}

/// A path, and what is there.
struct Found {
    /// As the user has written it.
    given: String,
    /// Where it leads, if it is a symbolic link that is followed.
    path: PathBuf,
    kind: PathKind,
}

/// One container of a service.
#[derive(Clone, Copy)]
struct Container<'a> {
    stack: &'a Stack<'a>,
    pod: &'a Pod,
}

/// Splits `SERVICE:PATH`. A local path with a colon must start with `/` or `.`.
fn split_remote(word: &str) -> Option<(&str, &str)> {
    word.split_once(':').filter(|(service, _)| !service.starts_with('.') && !service.contains('/'))
}

/// Whether a path can only mean a directory, so that a link at its end is followed.
fn names_directory(path: &str) -> bool {
    path.ends_with('/') || means_content(path)
}

fn means_content(path: &str) -> bool {
    matches!(path.trim_end_matches('/').rsplit('/').next(), Some("" | "." | ".."))
}

fn place(source: &Found, destination: &Found) -> Result<Placement> {
    let is_directory = source.kind == PathKind::Directory;
    ensure!(source.kind != PathKind::Missing, "there is no file {}", source.given);
    ensure!(is_directory || !names_directory(&source.given), "{} is no directory", source.given);

    let Found { given, path, kind } = destination;
    if *kind == PathKind::Directory {
        let name = Path::new(&source.given).file_name().unwrap_or_default();
        let name = if means_content(&source.given) { OsString::new() } else { name.to_owned() };
        return Ok(Placement { directory: path.clone(), name });
    }

    let is_new_directory = is_directory && *kind == PathKind::Missing;
    ensure!(is_new_directory || !is_directory, "cannot copy a directory to the file {given}");
    ensure!(is_new_directory || !names_directory(given), "there is no directory {given}");

    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        bail!("there is no directory {given}")
    };
    Ok(Placement { directory: directory.to_owned(), name: name.to_owned() })
}

impl Found {
    fn on_this_machine(given: &str, follows_link: bool) -> Result<Self> {
        let mut path = std::path::absolute(given).context("give a local path")?;
        if follows_link && path.is_symlink() {
            path =
                path.canonicalize().with_context(|| format!("cannot follow the link {given}"))?;
        }

        let kind = match path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => PathKind::Directory,
            Ok(_) => PathKind::File,
            Err(error) if error.kind() == io::ErrorKind::NotFound => PathKind::Missing,
            Err(error) => return Err(error).with_context(|| format!("cannot read {given}")),
        };
        Ok(Self { given: given.to_owned(), path, kind })
    }
}

impl Container<'_> {
    /// Runs an operation on a path, with these as its standard input and output.
    async fn operate(
        self,
        operation: Archive,
        path: &Path,
        input: Option<Input>,
        output: Output,
    ) -> Result<()> {
        let request = SessionRequest {
            pod: self.pod,
            streams: StreamOptions { stdin: input.is_some(), tty: false },
            command: &[operation.command().to_owned(), path.display().to_string()],
            options: vec![(ARCHIVE, "true")],
            variables: &[],
        };
        let socket = self.stack.open(&request).await?;

        let streams = Streams { stdin: input, stdout: output, ..Streams::stdio(false, false) };
        let status = remote_command::relay_until_exit(socket, streams).await?;
        let cause = status.details.iter().flat_map(|details| &details.causes).next();
        match cause {
            Some(cause) => bail!("{} in {}: {}", path.display(), self.pod.name(), cause.message),
            None => remote_command::exit_code(&status).map(drop),
        }
    }

    async fn kind_of(self, path: &Path) -> Result<PathKind> {
        let (reader, writer) = tokio::io::duplex(STAT_BYTES_MAX);
        let read = async move {
            let mut answer = Vec::new();
            reader.take(STAT_BYTES_MAX as u64).read_to_end(&mut answer).await.map(|_| answer)
        };

        let (done, answer) =
            tokio::join!(self.operate(Archive::Stat, path, None, Output::writer(writer)), read);
        done?;
        Ok(serde_json::from_slice(&answer?)?)
    }

    async fn find(self, given: &str, follows_link: bool) -> Result<Found> {
        // A relative path starts at the root. Without a final slash, a link is reported as one.
        let mut path = PathBuf::from_iter(Path::new("/").join(given).components());
        let mut kind = self.kind_of(&path).await?;

        if let PathKind::Link(target) = &kind
            && follows_link
        {
            path = target.into();
            kind = self.kind_of(&path).await?;
        }
        Ok(Found { given: given.to_owned(), path, kind })
    }
}

impl Cp {
    /// Returns the stack's name, if it is given.
    pub(crate) fn name(&self) -> &[String] {
        &self.words[..self.words.len().saturating_sub(2)]
    }

    fn owners(&self) -> Owners {
        if self.archive { Owners::OfSource } else { Owners::OfDestination }
    }

    pub(crate) async fn run(&self, stack: &Stack<'_>) -> Result<()> {
        let [.., source, destination] = &self.words[..] else { bail!("give two paths") };
        match (split_remote(source), split_remote(destination)) {
            (Some((_, "")), _) | (_, Some((_, ""))) => bail!("give a path after the service"),
            (Some((service, path)), None) => {
                let all = stack.pods_of_service(service).await?;
                let latest_run = all.iter().max_by_key(|pod| &pod.metadata.creation_timestamp);
                let pod = match (instance(&all, service, self.index), latest_run) {
                    (Err(_), Some(run)) if self.all => run,
                    (found, _) => found?,
                };
                self.download(Container { stack, pod }, path, destination).await
            }
            (None, Some((service, path))) => {
                let all = stack.pods_of_service(service).await?;
                let pods = self.receivers(&all, service)?;
                ensure!(
                    source != "-" || pods.len() == 1,
                    "standard input can go to only one container; choose it with --index"
                );
                for pod in pods {
                    self.upload(source, Container { stack, pod }, path).await?;
                }
                Ok(())
            }
            (Some(_), Some(_)) => bail!("cannot copy between services; copy to this machine first"),
            (None, None) => bail!("write the source or the destination as SERVICE:PATH"),
        }
    }

    fn receivers<'a>(&self, all: &'a [Pod], service: &str) -> Result<Vec<&'a Pod>> {
        let mut pods = instances(all);
        if self.all {
            pods.extend(all.iter().filter(|pod| is_one_off(*pod) && !pod.is_deleting()));
        }
        if self.index.is_some() || pods.is_empty() {
            pods = vec![instance(all, service, self.index)?];
        }
        Ok(pods)
    }

    async fn download(&self, container: Container<'_>, path: &str, local: &str) -> Result<()> {
        let source = container.find(path, self.follow_link || names_directory(path)).await?;
        ensure!(source.kind != PathKind::Missing, "{} has no file {path}", container.pod.name());
        if local == "-" {
            let path = if means_content(path) { source.path.join(".") } else { source.path };
            return container.operate(Archive::Export, &path, None, Output::standard()).await;
        }

        let placement = place(&source, &Found::on_this_machine(local, true)?)?;
        let (top, path) = match source.kind {
            PathKind::Directory => (unpack::Top::Directory, source.path.join(".")),
            _ => (unpack::Top::File, source.path),
        };

        let (output, archive) = Output::pipe();
        let owners = self.owners();
        let unpacking = spawn_blocking(move || unpack::unpack(archive, top, &placement, owners));
        let received = container.operate(Archive::Export, &path, None, output).await;

        // If one side fails, the other only finds the pipe closed.
        match (received, unpacking.await?) {
            (Err(error), _) if !error.is::<io::Error>() => Err(error),
            (received, unpacked) => unpacked.and(received),
        }
    }

    async fn upload(&self, local: &str, container: Container<'_>, path: &str) -> Result<()> {
        let destination = container.find(path, true).await?;
        let no_output = Output::writer(tokio::io::sink());
        if local == "-" {
            ensure!(destination.kind == PathKind::Directory, "there is no directory {path}");
            let input = Input::standard();
            return container
                .operate(Archive::Import, &destination.path, Some(input), no_output)
                .await;
        }

        let source = Found::on_this_machine(local, self.follow_link || names_directory(local))?;
        let Placement { directory, name } = place(&source, &destination)?;

        let (input, archive) = Input::pipe();
        let owners = self.owners();
        let packing =
            spawn_blocking(move || pack::pack(archive, &source.path, Path::new(&name), owners));
        let sent = container.operate(Archive::Import, &directory, Some(input), no_output).await;

        let is_closed = |error: &anyhow::Error| {
            error
                .downcast_ref::<io::Error>()
                .is_some_and(|io| io.kind() == io::ErrorKind::BrokenPipe)
        };
        match packing.await? {
            Err(error) if !is_closed(&error) => Err(error),
            _ => sent,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::PathKind::{Directory, File, Missing};
    use super::*;

    #[test]
    fn a_copy_goes_where_docker_puts_it() {
        let found = |given: &str, kind| Found { given: given.to_owned(), path: given.into(), kind };
        for (source, source_kind, destination, kind, expected) in [
            ("/a/f", File, "/d/new", Missing, Some(["/d", "new"])),
            ("/a/f", File, "/d/new/", Missing, None),
            ("/a/f", File, "/d/old", File, Some(["/d", "old"])),
            ("/a/f", File, "/d", Directory, Some(["/d", "f"])),
            ("/a/f/", File, "/d", Directory, None),
            ("/a", Directory, "/d/new/", Missing, Some(["/d", "new"])),
            ("/a", Directory, "/d/old", File, None),
            ("/a/", Directory, "/d", Directory, Some(["/d", "a"])),
            ("/a/.", Directory, "/d", Directory, Some(["/d", ""])),
            ("/a/.", Directory, "/d/new", Missing, Some(["/d", "new"])),
            ("/", Directory, "/d", Directory, Some(["/d", ""])),
            ("/a", Missing, "/d", Directory, None),
        ] {
            let placed = place(&found(source, source_kind), &found(destination, kind)).ok();
            let expected = expected.map(|[directory, name]| Placement {
                directory: directory.into(),
                name: name.into(),
            });
            assert_eq!(placed, expected, "{source} {destination}");
        }
    }

    #[test]
    fn a_local_path_may_have_a_colon() {
        assert_eq!(split_remote("db:/a:b"), Some(("db", "/a:b")));
        assert_eq!(["./a:b", "/a:b", "dir/a:b", "-"].map(split_remote), [None; 4]);
    }
}
