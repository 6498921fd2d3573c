//! Builds the images of services with the `docker` command, which knows `.dockerignore`, BuildKit and the
//! user's logins.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::Command;

use super::build_batches::Job;
use crate::cli::ctl::images::{self, LocalImage, daemon};
use crate::cli::ctl::output::notice;
use crate::cli::ctl::temp_dir::TempDir;
use crate::compose::build_options::{Builder, Invocation};
use crate::compose::project::builds::{Build, BuildInputs};
use crate::compose::project::model::{Pairs, Service};
use crate::model::stack::images::{familiar_name, name_with_id, repository, repository_of_build};
use crate::stdx::ids;

/// From this release on, Docker builds with BuildKit by default.
const BUILDKIT_RELEASE: u32 = 23;

/// An image that has been built.
pub(super) struct Built {
    /// Depends on the content. With this name a changed image is rolled out, and a rollback gets the previous
    /// one.
    pub name: String,
    pub image: LocalImage,
}

/// What the builds of a deployment must know of Docker. The fields are `None` if Docker does not answer.
pub(super) struct Toolchain {
    /// The major version of the daemon if it recommends BuildKit, and otherwise that of the `docker` command.
    release: Option<u32>,
    /// The platform for which Docker builds without `--platform`.
    default_platform: Option<String>,
}

impl Toolchain {
    pub(super) async fn find() -> Self {
        let release_of = |text: &str| text.split('.').next()?.parse::<u32>().ok();

        // Even an old command takes the daemon's recommendation, so its own version does not matter then.
        let mut text = daemon::version().await.unwrap_or_default();
        if release_of(&text) < Some(BUILDKIT_RELEASE) {
            let format = "--format={{.Client.Version}} {{.Server.Os}}/{{.Server.Arch}}";
            text = images::docker(&["version", format]).await.unwrap_or_default();
        }

        let chosen = std::env::var("DOCKER_DEFAULT_PLATFORM").ok().filter(|own| !own.is_empty());
        let native = text.split_once(' ').map(|(_, platform)| platform.to_owned());
        Self { release: release_of(&text), default_platform: chosen.or(native) }
    }

    /// Builds for `node_platform`, such as `linux/arm64`, unless the service has a `platform`. If the build
    /// is not alone, its lines start with the service's name.
    pub(super) async fn build(
        &self,
        job: &Job<'_>,
        node_platform: Option<&str>,
        is_alone: bool,
    ) -> Result<Built> {
        let Job { service, build, image, .. } = job;
        let mut builds = Builds {
            toolchain: self,
            inputs: &build.inputs,
            node_platform,
            label: (!is_alone).then_some(job.name),
            bases: BTreeMap::new(),
        };
        let built = builds.run(repository(image), Some(image), service, build).await;

        // The cache keeps the layers of the bases, so the next build that uses them is quick.
        for name in builds.bases.values() {
            if let Err(error) = images::docker(&["rmi", "--", name]).await {
                tracing::debug!("failed to remove the base of a build: {error:#}");
            }
        }
        let own_name = built?;

        let built = name_by_content(&own_name, image).await?;
        daemon::untag(&own_name).await?;
        Ok(built)
    }

    /// Before release 23, Docker uses BuildKit only on request. Later releases use it if they have the buildx
    /// plug-in, and fail on request if they do not.
    ///
    /// That failure is wanted for a Dockerfile with an ignore file of its own. The classic builder would skip
    /// that file, and put into the image what it keeps out.
    fn must_ask_for_buildkit(&self, build: &Build) -> bool {
        if std::env::var_os("DOCKER_BUILDKIT").is_some_and(|choice| !choice.is_empty()) {
            return false;
        }

        let dockerfile = build.dockerfile.as_deref().unwrap_or("Dockerfile");
        self.release < Some(BUILDKIT_RELEASE)
            || Path::new(&build.context).join(format!("{dockerfile}.dockerignore")).exists()
    }
}

/// Takes the result of another service's build, which has the name `source`, as the build of `image`.
pub(super) async fn adopt(source: String, image: &str) -> Result<Built> {
    daemon::tag(&source, image).await?;
    name_by_content(&source, image).await
}

/// Gives the image `source` the name that it has as a build of `image`.
async fn name_by_content(source: &str, image: &str) -> Result<Built> {
    let built = LocalImage::inspect(source).await?;
    let name = name_with_id(image, built.id.as_str());
    if !built.tags.iter().any(|tag| familiar_name(tag) == familiar_name(&name)) {
        daemon::tag(source, &name).await?;
    }
    Ok(Built { name, image: built })
}

/// The build of one service, and those of the services whose images it uses.
struct Builds<'a> {
    toolchain: &'a Toolchain,
    inputs: &'a BuildInputs,
    node_platform: Option<&'a str>,
    label: Option<&'a str>,
    /// The temporary name of each base that has been built, by its service.
    bases: BTreeMap<&'a str, String>,
}

impl<'a> Builds<'a> {
    /// Builds an image after its bases, and returns a temporary name for it in `repository`.
    async fn run(
        &mut self,
        repository: &str,
        image: Option<&str>,
        service: &Service,
        build: &'a Build,
    ) -> Result<String> {
        for name in build.bases() {
            let base =
                self.inputs.bases.get(name).and_then(|base| Some((base, base.build.as_ref()?)));
            let (base, definition) = base.with_context(|| format!("{name} has no `build`"))?;
            if !self.bases.contains_key(name) {
                let built = Box::pin(self.run(repository, None, base, definition)).await;
                self.bases.insert(name, built.with_context(|| format!("cannot build {name}"))?);
            }
        }

        // Finding the builder takes longer than an unchanged build, and matters only for a few keys.
        let asks_for_buildkit = self.toolchain.must_ask_for_buildkit(build);
        let secrets = &self.inputs.secrets;
        let mut invocation = match Invocation::new(build, secrets, &self.bases, Builder::Classic) {
            Ok(plain) if plain.warnings.is_empty() => plain,
            _ => {
                Invocation::new(build, secrets, &self.bases, find_builder(asks_for_buildkit).await)?
            }
        };
        if asks_for_buildkit {
            invocation.environment.insert("DOCKER_BUILDKIT".to_owned(), "1".to_owned());
        }

        let dir = TempDir::new("clusterd-build")?;
        if let Some(text) = &build.dockerfile_inline {
            invocation.add("file", &dir.write("Dockerfile", text)?.display().to_string());
        }

        // Another build may take `image` at any moment. The ID from `--iidfile` is of no use either, because
        // Docker's containerd store does not know it.
        let own_name = format!("{repository}:building-{}", ids::suffix(10));
        invocation.add("tag", &own_name);
        if let Some(image) = image {
            invocation.add("tag", image);
            build.tags.iter().for_each(|tag| invocation.add("tag", tag));
        }

        let default_platform = self.toolchain.default_platform.as_deref();
        let foreign = foreign_platform(service, self.node_platform, default_platform);
        if let Some(platform) = service.platform.as_deref().or(foreign) {
            invocation.add("platform", platform);
        }
        if let Some(platform) = service.platform.as_deref().or(self.node_platform)
            && build.platforms.iter().any(|wanted| !wanted.starts_with(platform))
        {
            invocation.warnings.push(format!("platforms: the image is built only for {platform}"));
        }
        invocation.warnings.iter().for_each(|warning| notice!("Warning: build.{warning}"));

        let context = vec!["--".to_owned(), build.context.clone()];
        let arguments = [vec!["build".to_owned()], invocation.options, context].concat();
        let built = docker(&arguments, &invocation.environment, self.label).await;
        match foreign {
            Some(platform) => built.with_context(|| advice_for_foreign_build(platform))?,
            None => built?,
        }
        Ok(own_name)
    }
}

/// Finds the builder that `docker build` uses. `is_asked_for` says whether it gets `DOCKER_BUILDKIT=1`.
async fn find_builder(is_asked_for: bool) -> Builder {
    let has_buildkit = match std::env::var("DOCKER_BUILDKIT").unwrap_or_default().as_str() {
        "" => is_asked_for || images::docker(&["buildx", "version"]).await.is_ok(),
        choice => !["0", "f", "false"].contains(&choice.to_lowercase().as_str()),
    };
    if !has_buildkit {
        return Builder::Classic;
    }

    let store = images::docker(&["info", "--format={{.DriverStatus}}"]).await;
    let exports = store.is_ok_and(|store| store.contains("io.containerd.snapshotter"));
    if exports { Builder::BuildKitWithExport } else { Builder::BuildKit }
}

/// Returns the names of all builds of stacks that the local Docker has.
pub(super) async fn local_builds() -> BTreeSet<String> {
    let names = daemon::names(None).await.unwrap_or_default();
    names.into_iter().filter(|name| repository_of_build(name).is_some()).collect()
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
    if differs && service.platform.is_none() { node_platform } else { None }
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
    docker(&["push", "--", image].map(str::to_owned), &Pairs::new(), None).await
}

/// Runs `docker`. With a `label`, each line of its output starts with that.
async fn docker(arguments: &[String], environment: &Pairs, label: Option<&str>) -> Result<()> {
    let mut command = Command::new("docker");
    // An attestation holds the time of the build, and would give an unchanged image a new ID.
    command.args(arguments).env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1").stdin(Stdio::null());
    command.envs(environment);
    // The classic builder prints its progress there, which would mix with the output of `stack run`.
    command.stdout(std::io::stderr());
    if label.is_some() {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
    }

    let mut child = command.spawn().context(
        "cannot run docker: install it, or build the images elsewhere and pass --no-build",
    )?;
    let label = label.unwrap_or_default();
    tokio::join!(relay(label, child.stdout.take()), relay(label, child.stderr.take()));

    let status = child.wait().await?;
    ensure!(status.success(), "docker {} failed ({status})", arguments[0]);
    Ok(())
}

async fn relay(label: &str, output: Option<impl AsyncRead + Unpin>) {
    let Some(output) = output else { return };

    let mut lines = BufReader::new(output).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        // The build goes on even if nobody reads its progress.
        std::io::stderr().write_all(&[label.as_bytes(), b" | ", &line, b"\n"].concat()).ok();
    }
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
}
