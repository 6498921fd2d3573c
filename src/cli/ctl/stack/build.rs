//! Builds the images of services with the `docker` command, which knows `.dockerignore`, BuildKit and the
//! user's logins.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;

use crate::cli::ctl::images;
use crate::cli::ctl::temp_dir::TempDir;
use crate::compose::project::model::{Build, Service};
use crate::model::stack::images::{BUILD_TAG, familiar_name, repository_of_build};
use crate::stdx::ids;

/// Builds `image`, and returns a second name that depends on its content. With that name a changed image is
/// rolled out, and a rollback gets the previous one.
///
/// The build is for `node_platform`, such as `linux/arm64`, unless the service has a `platform`.
pub(super) async fn build(
    image: &str,
    service: &Service,
    build: &Build,
    node_platform: Option<&str>,
) -> Result<String> {
    let dir = TempDir::new("clusterd-build")?;
    let inline = build.dockerfile_inline.as_ref().map(|text| dir.write("Dockerfile", text));
    let mut arguments = arguments(image, service, build, inline.transpose()?.as_deref());

    // Another build may take `image` at any moment. The ID from `--iidfile` is of no use either, because
    // Docker's containerd store does not know it.
    let own_name = format!("{}:building-{}", repository(image), ids::suffix(10));
    arguments.insert(1, format!("--tag={own_name}"));

    let environment: &[_] =
        if must_ask_for_buildkit(build).await { &[("DOCKER_BUILDKIT", "1")] } else { &[] };
    match foreign_platform(service, node_platform, default_platform().await.as_deref()) {
        Some(platform) => {
            arguments.insert(1, format!("--platform={platform}"));
            docker(&arguments, environment)
                .await
                .with_context(|| advice_for_foreign_build(platform))?;
        }
        None => docker(&arguments, environment).await?,
    }

    let id = images::docker(&["image", "inspect", "--format={{.Id}}", "--", &own_name]).await?;
    let unique = name_with_id(image, &id);
    images::docker(&["tag", "--", &own_name, &unique]).await?;
    images::docker(&["rmi", "--", &own_name]).await?;
    Ok(unique)
}

/// Before release 23, Docker uses BuildKit only on request. Later releases use it if they have the buildx
/// plug-in, and fail on request if they do not.
///
/// That failure is wanted for a Dockerfile with an ignore file of its own. The classic builder would skip
/// that file, and put into the image what it keeps out.
async fn must_ask_for_buildkit(build: &Build) -> bool {
    if std::env::var_os("DOCKER_BUILDKIT").is_some_and(|choice| !choice.is_empty()) {
        return false;
    }

    let dockerfile = build.dockerfile.as_deref().unwrap_or("Dockerfile");
    let version =
        images::docker(&["version", "--format={{.Client.Version}}"]).await.unwrap_or_default();
    let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
    major < Some(23)
        || Path::new(&build.context).join(format!("{dockerfile}.dockerignore")).exists()
}

/// Returns the names of all builds of stacks that the local Docker has.
pub(super) async fn local_builds() -> BTreeSet<String> {
    let names =
        images::docker(&["images", "--format={{.Repository}}:{{.Tag}}"]).await.unwrap_or_default();
    names.lines().filter(|name| repository_of_build(name).is_some()).map(str::to_owned).collect()
}

/// Removes those of the `earlier` builds that are older versions of the `current` ones, and are not needed.
pub(super) async fn remove_builds(
    earlier: &BTreeSet<String>,
    current: impl Iterator<Item = &String>,
    is_needed: impl Fn(&str) -> bool,
) {
    let current = BTreeSet::from_iter(current.map(|name| familiar_name(name)));
    let repositories = BTreeSet::from_iter(current.iter().map(|name| repository_of_build(name)));
    let old = earlier.iter().map(|name| familiar_name(name));
    let old = old.filter(|name| {
        repositories.contains(&repository_of_build(name))
            && !current.contains(name)
            && !is_needed(name)
    });

    // Docker refuses to remove an image that a container still uses. The next deployment tries again.
    let arguments = Vec::from_iter(["rmi", "--"].into_iter().chain(old));
    if arguments.len() > 2
        && let Err(error) = images::docker(&arguments).await
    {
        tracing::debug!("failed to remove earlier builds: {error:#}");
    }
}

/// Returns the nodes' platform if the build must ask for it.
///
/// A native build gets no `--platform`, so that it stays the build that `docker build` and Compose make.
fn foreign_platform<'a>(
    service: &Service,
    node_platform: Option<&'a str>,
    default_platform: Option<&str>,
) -> Option<&'a str> {
    let differs = default_platform.is_some() && default_platform != node_platform;
    node_platform.filter(|_| differs && service.platform.is_none())
}

/// Returns the platform for which Docker builds without `--platform`, or `None` if Docker does not answer.
async fn default_platform() -> Option<String> {
    match std::env::var("DOCKER_DEFAULT_PLATFORM") {
        Ok(platform) if !platform.is_empty() => Some(platform),
        _ => images::docker(&["version", "--format={{.Server.Os}}/{{.Server.Arch}}"]).await.ok(),
    }
}

fn advice_for_foreign_build(platform: &str) -> String {
    format!(
        "the build for {platform}, which is the platform of the nodes, failed. If Docker reports \
         \"exec format error\", install an emulator (on Debian and Ubuntu, the package \
         qemu-user-static), or deploy from a {platform} machine. If it finds no base image for \
         that platform, choose another one"
    )
}

pub(super) async fn push(image: &str) -> Result<()> {
    docker(&["push", "--", image].map(str::to_owned), &[]).await
}

fn arguments(image: &str, service: &Service, build: &Build, inline: Option<&Path>) -> Vec<String> {
    let mut arguments = vec!["build".to_owned(), format!("--tag={image}")];

    let context = Path::new(&build.context);
    // Docker finds the file of a remote context in it, and that of a local one in the working directory.
    let dockerfile = build.dockerfile.as_ref().map(|file| match context.is_absolute() {
        true => context.join(file).display().to_string(),
        false => file.clone(),
    });
    let dockerfile = inline.map(|file| file.display().to_string()).or(dockerfile);

    let options = [
        ("file", &dockerfile),
        ("target", &build.target),
        ("network", &build.network),
        ("platform", &service.platform),
    ];
    for (flag, value) in options {
        arguments.extend(value.iter().map(|value| format!("--{flag}={value}")));
    }

    for (flag, pairs) in [("build-arg", &build.args), ("label", &build.labels)] {
        arguments.extend(pairs.iter().map(|(key, value)| format!("--{flag}={key}={value}")));
    }

    arguments.extend(build.no_cache.then(|| "--no-cache".to_owned()));
    arguments.extend(build.pull.then(|| "--pull".to_owned()));
    arguments.extend(["--".to_owned(), build.context.clone()]);
    arguments
}

fn repository(image: &str) -> &str {
    let tagged = image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    tagged.map_or(image, |(repository, _)| repository)
}

fn name_with_id(image: &str, id: &str) -> String {
    let short: String = id.trim_start_matches("sha256:").chars().take(12).collect();
    format!("{}{BUILD_TAG}{short}", repository(image))
}

async fn docker(arguments: &[String], environment: &[(&str, &str)]) -> Result<()> {
    let mut command = Command::new("docker");
    // An attestation holds the time of the build, and would give an unchanged image a new ID.
    command.args(arguments).env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1").stdin(Stdio::null());
    command.envs(environment.iter().copied());

    let status = command.status().await.context(
        "cannot run docker: install it, or build the images elsewhere and pass --no-build",
    )?;
    ensure!(status.success(), "docker {} failed ({status})", arguments[0]);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unique_name_replaces_a_tag_but_not_a_port() {
        for (image, repository) in
            [("web", "web"), ("web:1", "web"), ("r:5000/web", "r:5000/web"), ("r:1/w:2", "r:1/w")]
        {
            let unique = name_with_id(image, "sha256:0123456789abcdef");
            assert_eq!(unique, format!("{repository}:build-0123456789ab"));
        }
    }

    #[test]
    fn a_build_is_for_the_nodes_unless_the_service_has_a_platform() {
        let text = "services: {web: {build: .}, own: {build: ., platform: linux/amd64}}";
        let services = crate::compose::project::from_text(text).unwrap().services;
        let arm = Some("linux/arm64");
        let amd = Some("linux/amd64");

        assert_eq!(foreign_platform(&services["web"], arm, amd), arm);
        assert_eq!(foreign_platform(&services["web"], arm, arm), None);
        assert_eq!(foreign_platform(&services["web"], None, amd), None);
        assert_eq!(foreign_platform(&services["own"], arm, amd), None);
    }

    #[test]
    fn the_dockerfile_is_relative_to_the_context() {
        let text =
            "services: {web: {build: {context: app, dockerfile: D, target: t, args: [A=1]}}}";
        let project = crate::compose::project::from_text(text).unwrap();
        let service = &project.services["web"];
        assert_eq!(
            arguments("app-web", service, service.build.as_ref().unwrap(), None).join(" "),
            "build --tag=app-web --file=/project/app/D --target=t --build-arg=A=1 -- /project/app"
        );
    }
}
