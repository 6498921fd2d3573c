//! Short requests to this host's Docker.
//!
//! Starting the `docker` command takes much longer than Docker's answer. So a request goes straight to the
//! socket that the command would use. The command still serves contexts and remote hosts, and repeats a
//! request that has failed, so that the user gets Docker's usual message.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::UnixStream;
use tokio::process::Command;

use crate::client::http::{escape, with_query};
use crate::object::{Value, meta};

const DEFAULT_HOST: &str = "unix:///var/run/docker.sock";

/// Returns what `docker image inspect` says.
pub(super) async fn inspect(name: &str) -> Result<Value> {
    if let Ok(found) = ask(Method::GET, &format!("/images/{}/json", escape(name))).await {
        return Ok(found);
    }

    let found: Value = serde_json::from_str(&docker(&["image", "inspect", "--", name]).await?)?;
    Ok(found[0].clone())
}

pub(in crate::cli::ctl) async fn tag(image: &str, name: &str) -> Result<()> {
    let path = with_query(format!("/images/{}/tag", escape(image)), &[("repo", name)]);
    if ask(Method::POST, &path).await.is_err() {
        docker(&["tag", "--", image, name]).await?;
    }
    Ok(())
}

/// Removes a name. Docker removes an image together with its last name.
pub(in crate::cli::ctl) async fn untag(name: &str) -> Result<()> {
    if ask(Method::DELETE, &format!("/images/{}?noprune=1", escape(name))).await.is_err() {
        docker(&["rmi", "--no-prune", "--", name]).await?;
    }
    Ok(())
}

/// Returns the names of the images, with their tags. A `pattern` is a filter as in `docker images PATTERN`.
pub(in crate::cli::ctl) async fn names(pattern: Option<&str>) -> Result<Vec<String>> {
    let filters = pattern.map(|pattern| json!({"reference": {pattern: true}}).to_string());
    let path = with_query("/images/json".to_owned(), &[("filters", &filters.unwrap_or_default())]);

    if let Ok(Value::Array(images)) = ask(Method::GET, &path).await {
        let tags = images.iter().filter_map(|image| image["RepoTags"].as_array()).flatten();
        return Ok(tags.filter_map(Value::as_str).map(str::to_owned).collect());
    }

    let mut arguments = vec!["images", "--format={{.Repository}}:{{.Tag}}"];
    arguments.extend(pattern);
    Ok(docker(&arguments).await?.lines().map(str::to_owned).collect())
}

/// Returns the daemon's version and platform, such as `28.5.2 linux/amd64`, if its socket answers.
pub(in crate::cli::ctl) async fn version() -> Option<String> {
    let found = ask(Method::GET, "/version").await.ok()?;
    let text = |key: &str| meta::text(&found, &[key]).to_owned();
    Some(format!("{} {}/{}", text("Version"), text("Os"), text("Arch")))
}

/// Whether the `docker` command uses a socket of this host.
pub(super) async fn is_local() -> Result<bool> {
    let endpoint = ["context", "inspect", "--format={{.Endpoints.docker.Host}}"];
    Ok(socket().is_some() || docker(&endpoint).await?.starts_with("unix://"))
}

/// Returns `null` for an answer without a body.
async fn ask(method: Method, path: &str) -> Result<Value> {
    let stream = UnixStream::connect(socket().context("Docker has no known socket")?).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let request = Request::builder().method(method).uri(path).header(header::HOST, "localhost");
    let request = request.body(Empty::<Bytes>::new())?;

    // The connection ends when this future drops the sender.
    let exchange = async move {
        let response = sender.send_request(request).await?;
        ensure!(response.status().is_success(), "Docker answers with {}", response.status());
        anyhow::Ok(response.into_body().collect().await?.to_bytes())
    };
    let (body, _) = tokio::join!(exchange, connection);

    let body = body?;
    Ok(if body.is_empty() { Value::Null } else { serde_json::from_slice(&body)? })
}

/// Returns the socket of the `docker` command, unless a context may choose another Docker.
fn socket() -> Option<PathBuf> {
    socket_by(|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
}

fn socket_by(variable: impl Fn(&str) -> Option<String>) -> Option<PathBuf> {
    if variable("DOCKER_CONTEXT").is_some() {
        return None;
    }

    let host = variable("DOCKER_HOST");
    if host.is_none() {
        let home = variable("HOME").map(|home| format!("{home}/.docker"));
        let path = format!("{}/config.json", variable("DOCKER_CONFIG").or(home)?);
        let config: Value =
            serde_json::from_slice(&std::fs::read(path).unwrap_or_default()).unwrap_or_default();
        if !["", "default"].contains(&meta::text(&config, &["currentContext"])) {
            return None;
        }
    }
    host.as_deref().unwrap_or(DEFAULT_HOST).strip_prefix("unix://").map(PathBuf::from)
}

/// Runs `docker`, and returns what it prints.
pub(in crate::cli::ctl) async fn docker(arguments: &[&str]) -> Result<String> {
    let mut command = Command::new("docker");
    command.args(arguments);
    output_of(command).await
}

pub(super) async fn output_of(mut command: Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.context("cannot run docker, which must have the image")?;

    ensure!(output.status.success(), "docker: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_and_a_remote_host_are_left_to_the_command() {
        let dir = tempfile::tempdir().unwrap();
        let config = ("DOCKER_CONFIG", dir.path().to_str().unwrap());
        let socket = |variables: &[(&str, &str)]| {
            socket_by(|name| variables.iter().find(|own| own.0 == name).map(|own| own.1.to_owned()))
        };

        assert_eq!(socket(&[config]), Some("/var/run/docker.sock".into()));
        assert_eq!(socket(&[config, ("DOCKER_HOST", "ssh://host")]), None);
        assert_eq!(socket(&[config, ("DOCKER_CONTEXT", "other")]), None);

        std::fs::write(dir.path().join("config.json"), r#"{"currentContext": "other"}"#).unwrap();
        assert_eq!(socket(&[config]), None);
        assert_eq!(socket(&[config, ("DOCKER_HOST", "unix:///own")]), Some("/own".into()));
    }
}
