//! Serves `/logs/`: the files and directories below the host's `/var/log`.
//!
//! A pod that mounts `/var/log` can put links there, so no path that leaves it is followed.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use futures::StreamExt;
use http::{HeaderValue, Response, StatusCode, header};
use rustix::fs::{Dir, FileType, OFlags};
use rustix::io::Errno;
use tokio_util::io::ReaderStream;

use super::{logs, text_response};
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::Parameters;
use crate::object::status::{Result, Status};
use crate::runtime::host_paths::LOG_DIRECTORY;
use crate::stdx::encoding::percent;
use crate::stdx::os::confined::{self, Links, Mounts};
use crate::stdx::tasks::blocking::spawn_blocking;

/// Maximum number of entries in a listing.
const ENTRIES_MAX: usize = 10_000;

enum Content {
    File(File),
    /// The names in a directory. Those of directories end with a slash.
    Listing(Vec<String>),
}

/// `segments` are the decoded parts of the path after `/logs`.
pub(super) async fn serve(segments: &[&str], query: &Parameters) -> Result<Response<NodeBody>> {
    if query.first("query").is_some() {
        let message =
            "log queries are not supported: request a file, or use journalctl on the node";
        return Err(Status::bad_request(message));
    }
    serve_below(LOG_DIRECTORY.into(), segments).await
}

async fn serve_below(root: PathBuf, segments: &[&str]) -> Result<Response<NodeBody>> {
    let path = format!("./{}", segments.join("/"));
    let read = spawn_blocking(move || open(&root, &path).map_err(|error| to_status(&error, &path)));

    match (read.await.map_err(Status::internal)??, segments.last()) {
        (Content::File(file), _) => {
            Ok(logs::response(ReaderStream::new(tokio::fs::File::from_std(file)).boxed()))
        }
        (Content::Listing(names), Some(&"")) => {
            Ok(text_response("text/html; charset=utf-8", render_listing(&names)))
        }
        // The links of a listing are relative, so its URL must end with a slash.
        (Content::Listing(_), last) => redirect_to_directory(last.unwrap_or(&"logs")),
    }
}

fn open(root: &Path, path: &str) -> io::Result<Content> {
    // Without NONBLOCK, opening a named pipe would wait for a writer.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let root = File::open(root)?;
    let file = confined::open(root.as_fd(), Path::new(path), flags, Links::Beneath, Mounts::Enter)?;
    let file = File::from(file);

    match file.metadata()?.file_type() {
        kind if kind.is_file() => Ok(Content::File(file)),
        kind if kind.is_dir() => list(&file).map(Content::Listing),
        _ => Err(io::ErrorKind::NotFound.into()),
    }
}

fn list(directory: &File) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory.as_fd())?.take(ENTRIES_MAX) {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy();
        let slash = if entry.file_type() == FileType::Directory { "/" } else { "" };
        if name != "." && name != ".." {
            names.push(format!("{name}{slash}"));
        }
    }

    names.sort_unstable();
    Ok(names)
}

fn to_status(error: &io::Error, path: &str) -> Status {
    let path = path.trim_start_matches("./");
    if Errno::from_io_error(error) == Some(Errno::XDEV) {
        let message = format!(
            "{path:?} leads out of {LOG_DIRECTORY}; for a container's log, use kubectl logs"
        );
        return Status::failure(403, "Forbidden", message);
    }

    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory | io::ErrorKind::InvalidInput => {
            Status::failure(404, "NotFound", format!("{LOG_DIRECTORY} has no file {path:?}"))
        }
        _ => Status::internal(format!("cannot read {path:?} in {LOG_DIRECTORY}: {error}")),
    }
}

fn render_listing(names: &[String]) -> String {
    let mut page = String::from("<!doctype html>\n<pre>\n");
    for name in names {
        let parts: Vec<String> = name.split('/').map(percent::encode).collect();
        let text = name.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        page.push_str(&format!("<a href=\"{}\">{text}</a>\n", parts.join("/")));
    }
    page + "</pre>\n"
}

fn redirect_to_directory(name: &str) -> Result<Response<NodeBody>> {
    let location = HeaderValue::try_from(format!("{}/", percent::encode(name)));

    let mut response = text_response("text/plain", "");
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    response.headers_mut().insert(header::LOCATION, location.map_err(Status::internal)?);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use http_body_util::BodyExt;

    use super::*;

    /// Returns the body, or the status code if it is not 200.
    async fn get(root: &Path, segments: &[&str]) -> String {
        match serve_below(root.to_owned(), segments).await {
            Err(status) => status.code.to_string(),
            Ok(response) if response.status() != 200 => response.status().as_str().to_owned(),
            Ok(response) => {
                let body = response.into_body().collect().await.unwrap().to_bytes();
                String::from_utf8(body.to_vec()).unwrap()
            }
        }
    }

    #[tokio::test]
    async fn only_what_is_below_the_log_directory_is_served() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("log");
        fs::create_dir_all(root.join("app")).unwrap();
        fs::write(root.join("app/<a>.log"), "hello").unwrap();
        fs::write(dir.path().join("outside"), "private").unwrap();
        symlink("app/<a>.log", root.join("inner")).unwrap();
        symlink(dir.path().join("outside"), root.join("outer")).unwrap();

        for (segments, expected) in [
            (&["app", "<a>.log"][..], "hello"),
            (&["inner"], "hello"),
            (&["app"], "301"),
            (&["absent"], "404"),
            (&["outer"], "403"),
            (&["..", "outside"], "403"),
            (&["app/../../outside"], "403"),
        ] {
            assert_eq!(get(&root, segments).await, expected, "{segments:?}");
        }

        assert!(get(&root, &[""]).await.contains("<a href=\"app/\">app/</a>"));
        let listing = get(&root, &["app", ""]).await;
        assert!(listing.contains("<a href=\"%3Ca%3E.log\">&lt;a&gt;.log</a>"), "{listing}");
    }
}
