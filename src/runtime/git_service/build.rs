//! Runs `docker build` for a repository, within limits and without the node's logins.
//!
//! The node's image manager gets each image that a build starts from, by the rules for the namespace's pods.
//! The result gets no name in Docker that a repository can choose.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::process::Command;

use super::checkout::Checkout;
use super::dockerfile::{Dockerfile, Setting, is_harmless_trigger};
use super::recipe::{IMAGE_CONTEXT, Recipe};
use super::{passing, refused};
use crate::compose::build_options::{Builder, Invocation};
use crate::compose::names::image_name;
use crate::compose::project::builds::BuildInputs;
use crate::compose::project::model::{Pairs, Project, Service};
use crate::model::stack::git_calls::{Build, Built, Failure, Reply};
use crate::model::stack::images::name_with_id;
use crate::model::stack::node_calls::{Answer, ImageAction, ImageQuestion};
use crate::object::Value;
use crate::runtime::Host;
use crate::runtime::cgroups::BuildCgroup;
use crate::runtime::images::ahead;
use crate::runtime::images::shared::built;
use crate::runtime::node::architecture;
use crate::stdx::encoding::duration;
use crate::stdx::encoding::excerpt::one_line;
use crate::stdx::ids;
use crate::stdx::os::program::{self, Keep, RunError, SEARCH_PATH};
use crate::stdx::tasks::blocking::run_in_place;

const BUILD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const OUTPUT_BYTES_MAX: usize = 1 << 20;
const LOG_LINES_MAX: usize = 60;
const LOG_LINE_CHARS_MAX: usize = 400;
const CACHE_BYTES_MAX: i64 = 10 << 30;

/// The starts of the lines with which the classic builder advises a setting that no user can change here.
const DEPRECATION_NOTICE: [&str; 3] =
    ["DEPRECATED: The legacy builder", "BuildKit is currently disabled", "environment-variable."];

/// The BuildKit of an earlier Docker ignores `--cgroup-parent`, so nothing would limit a build.
const FIRST_RELEASE_FOR_BUILDKIT: u32 = 23;
/// On a built image: its namespace. With it, not even a lone `FROM` gives the ID of another image.
const NAMESPACE_LABEL: &str = "stack.clusterd.io/built-for";

/// The `docker` command, with an empty configuration.
pub(super) struct Docker {
    host: String,
    /// Takes the command's own files, and the Dockerfile.
    scratch: PathBuf,
    builder: Builder,
}

impl Docker {
    pub(super) async fn find(host: &str, scratch: PathBuf) -> Reply<Self> {
        let mut docker = Self { host: host.to_owned(), scratch, builder: Builder::Classic };

        let version = docker.ask(&["version", "--format={{.Server.Version}}"]).await?;
        let release = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
        if release >= Some(FIRST_RELEASE_FOR_BUILDKIT)
            && docker.ask(&["buildx", "version"]).await.is_ok()
        {
            docker.builder = Builder::BuildKit;
        }
        Ok(docker)
    }

    fn command(&self, variables: &Pairs) -> Command {
        // This ends a build even if clusterd is killed meanwhile, and so cannot end it itself.
        let limit = (BUILD_TIMEOUT + COMMAND_TIMEOUT).as_secs().to_string();
        let mut command = Command::new("timeout");
        command.args(["-s", "KILL", &limit, "docker"]);
        command.current_dir(&self.scratch).env_clear().envs(variables);

        command.env("PATH", std::env::var_os("PATH").unwrap_or_else(|| SEARCH_PATH.into()));
        command.env("HOME", &self.scratch).env("DOCKER_CONFIG", self.scratch.join("config"));
        command.envs([
            ("DOCKER_HOST", self.host.as_str()),
            ("DOCKER_BUILDKIT", if self.builder == Builder::Classic { "0" } else { "1" }),
            // An attestation holds the time of the build, and would give an unchanged image a new ID.
            ("BUILDX_NO_DEFAULT_ATTESTATIONS", "1"),
            // Otherwise buildx runs git in the context, which may look like a repository with settings.
            ("BUILDX_GIT_INFO", "false"),
            ("BUILDX_GIT_LABELS", "false"),
        ]);
        command
    }

    /// Runs a short command, and returns what it prints.
    async fn ask(&self, arguments: &[&str]) -> Reply<String> {
        let mut command = self.command(&Pairs::new());
        command.args(arguments);

        let output = program::run(command, String::new(), COMMAND_TIMEOUT).await;
        let output =
            output.map_err(|error| passing(format!("the node's docker command: {error}")))?;
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            return Err(passing(format!("docker {}: {}", arguments[0], error.trim())));
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Returns the short IDs of the images without a name.
    async fn unnamed_images(&self) -> Reply<BTreeSet<String>> {
        let listing = self.ask(&["images", "--quiet", "--filter=dangling=true"]).await?;
        Ok(listing.lines().map(str::to_owned).collect())
    }
}

/// Builds the image of the request's service, and leaves it as an upload.
pub(super) async fn run(
    host: &Host,
    docker: &Docker,
    checkout: &Checkout,
    project: &Project,
    request: &Build,
) -> Reply<Built> {
    let name = &request.service;
    let found = project.services.get(name).and_then(|own| Some((own, &own.build.as_ref()?.inputs)));
    let (service, inputs) = found.ok_or_else(|| refused(format!("{name} has no `build`")))?;
    let cannot_start = |error| passing(format!("cannot start the build of {name}: {error:#}"));

    built::check_room_for_build(host).await.map_err(cannot_start)?;
    let cgroup = BuildCgroup::create(host).await.map_err(cannot_start)?;
    let mut job = Job {
        host,
        docker,
        checkout,
        request,
        inputs,
        cgroup: &cgroup,
        platform: format!("linux/{}", architecture()),
        bases: BTreeMap::new(),
    };

    let image = job.build(service).await;
    job.tidy_up().await;
    cgroup.remove().await;

    let place = project.locate(&["services", name, "build"]);
    let image =
        image.map_err(|failure| Failure { message: format!("{place}: {failure}"), ..failure })?;
    let upload = built::upload(host, &request.load.remote.namespace, &image).await;
    let built::Upload { id, key } =
        upload.map_err(|error| passing(format!("cannot store the image of {name}: {error:#}")))?;

    Ok(Built {
        name: name_with_id(&image_name(&request.load.stack, name, service), id.as_str()),
        id,
        node: host.config.name.clone(),
        key,
    })
}

/// The build of one service, and those of the services whose images it uses.
struct Job<'a> {
    host: &'a Host,
    docker: &'a Docker,
    checkout: &'a Checkout,
    request: &'a Build,
    inputs: &'a BuildInputs,
    cgroup: &'a BuildCgroup,
    platform: String,
    /// The temporary name of each base that has been built, by its service.
    bases: BTreeMap<&'a str, String>,
}

impl<'a> Job<'a> {
    fn namespace(&self) -> &str {
        self.request.load.remote.namespace.name.as_deref().unwrap_or_default()
    }

    /// Builds an image after its bases, and returns a temporary name for it.
    async fn build(&mut self, service: &'a Service) -> Reply<String> {
        let wanted = service.build.as_ref().ok_or_else(|| refused("a base has no `build`"))?;
        if service.platform.as_ref().is_some_and(|own| !own.starts_with(&self.platform)) {
            let text = format!("the node builds only for {}: remove `platform`", self.platform);
            return Err(refused(text));
        }

        let inputs = self.inputs;
        let recipe = run_in_place(|| Recipe::new(self.checkout, wanted, &inputs.secrets))
            .map_err(refused)?;
        self.refuse_what_needs_buildkit(&recipe)?;

        for name in wanted.bases() {
            if let Some(base) = inputs.bases.get(name)
                && !self.bases.contains_key(name)
            {
                let image = Box::pin(self.build(base)).await?;
                self.bases.insert(name, image);
            }
        }

        let dockerfile = run_in_place(|| self.read_dockerfile(&recipe))?;
        let contexts = recipe.build.additional_contexts.values();
        let contexts = contexts.filter_map(|context| context.strip_prefix(IMAGE_CONTEXT));
        for image in dockerfile.images.iter().map(String::as_str).chain(contexts) {
            Box::pin(self.get_image(image, wanted.pull)).await?;
        }

        let name = built::temporary_name();
        let command = self.command(&recipe, &dockerfile, &name)?;
        self.execute(command).await?;
        Ok(name)
    }

    fn refuse_what_needs_buildkit(&self, recipe: &Recipe) -> Reply<()> {
        let build = &recipe.build;
        let is_plain = build.secrets.is_empty()
            && build.additional_contexts.is_empty()
            && build.no_cache_filter.is_empty()
            && recipe.ignore_file.is_none();
        if is_plain || self.docker.builder != Builder::Classic {
            return Ok(());
        }
        Err(refused(format!(
            "secrets, additional contexts, `no_cache_filter` and a Dockerfile's own ignore file \
             need BuildKit; {}",
            buildkit_advice()
        )))
    }

    fn read_dockerfile(&self, recipe: &Recipe) -> Reply<Dockerfile> {
        let mut predefined = Pairs::new();
        for side in ["BUILD", "TARGET"] {
            let values = [("PLATFORM", &*self.platform), ("OS", "linux"), ("ARCH", architecture())];
            predefined.extend(values.map(|(name, value)| (format!("{side}{name}"), value.into())));
        }

        if self.docker.builder == Builder::Classic {
            predefined.clear();
        }

        let setting = Setting {
            arguments: &recipe.build.args,
            predefined,
            contexts: recipe.build.additional_contexts.keys().cloned().collect(),
            platform: &self.platform,
        };
        let read = Dockerfile::read(&recipe.dockerfile, &setting);
        read.map_err(|error| refused(format!("the Dockerfile: {error}")))
    }

    async fn ask_for_image(&self, name: &str, action: ImageAction) -> Reply<Answer> {
        let question = ImageQuestion {
            namespace: self.namespace().to_owned(),
            name: name.to_owned(),
            action,
            pull_secrets: self.request.pull_secrets.clone(),
            pod: None,
        };
        ahead::answer(self.host, &question).await.map_err(passing)
    }

    /// Has Docker get an image under this name, and fails unless the namespace's pods may use it.
    async fn get_image(&self, name: &str, must_pull: bool) -> Reply<()> {
        let mut answer = self.ask_for_image(name, ImageAction::Look).await?;
        if must_pull || !matches!(answer, Answer::Image(_)) {
            answer = self.ask_for_image(name, ImageAction::Pull).await?;
        }

        let failed = |reason: &str| format!("cannot start from the image {name}: {reason}");
        let id = match answer {
            Answer::Image(pin) => pin.ids.into_iter().next(),
            Answer::No(reason) => return Err(passing(failed(&reason))),
            _ => return Err(refused(failed("its registry needs a pull secret"))),
        };
        let id = id.ok_or_else(|| refused(failed("it was pushed, so put it in a registry")))?;

        let config =
            self.docker.ask(&["image", "inspect", "--format={{json .Config}}", &id]).await?;
        let config: Value = serde_json::from_str(&config).map_err(passing)?;
        let triggers = config["OnBuild"].as_array().into_iter().flatten();
        if !triggers.filter_map(Value::as_str).all(is_harmless_trigger) {
            return Err(refused(failed("its ONBUILD instructions use another image or a URL")));
        }
        Ok(())
    }

    /// Writes the Dockerfile that has been checked, and returns the command that builds it.
    fn command(&self, recipe: &Recipe, dockerfile: &Dockerfile, name: &str) -> Reply<Command> {
        let builder = self.docker.builder;
        let mut invocation = Invocation::new(&recipe.build, &recipe.secrets, &self.bases, builder)
            .map_err(refused)?;

        // BuildKit's cache ignores the values of secrets, so it could hand their results to another stack.
        let stack_key = ids::hex(&Sha256::digest(&self.request.load.stack_uid));
        let text = dockerfile.text((!recipe.secrets.is_empty()).then_some(&stack_key));
        let directory = self.docker.scratch.join(ids::suffix(10));
        let file = run_in_place(|| write_dockerfile(&directory, &text, recipe)).map_err(passing)?;

        invocation.add("file", &file.display().to_string());
        invocation.add("tag", name);
        invocation.add("label", &format!("{NAMESPACE_LABEL}={}", self.namespace()));
        if builder == Builder::Classic {
            invocation.add("cgroup-parent", &self.cgroup.engine_parent());
            invocation.add("force-rm", "true");
        } else {
            invocation.add("cgroup-parent", &self.cgroup.path());
            invocation.add("build-arg", &format!("BUILDKIT_CACHE_MOUNT_NS={stack_key}"));
            invocation.add("progress", "plain");
        }

        let mut command = self.docker.command(&invocation.environment);
        command.arg("build").args(&invocation.options).args(["--", &recipe.build.context]);
        Ok(command)
    }

    async fn execute(&self, command: Command) -> Reply<()> {
        let is_classic = self.docker.builder == Builder::Classic;
        let unnamed_before = self.docker.unnamed_images().await?;

        // Docker ends the running step when the command is killed.
        let keep = Keep::End(OUTPUT_BYTES_MAX);
        let output = tokio::select! {
            output = program::run_and_keep(command, String::new(), BUILD_TIMEOUT, keep) => output,
            error = until_disk_is_full(self.host) => {
                return Err(refused(format!("the build was stopped: {error:#}")));
            }
        };
        let output = output.map_err(|error| match error {
            RunError::Timeout(limit) => {
                refused(format!("the build took longer than {}", duration::format(limit)))
            }
            RunError::Io(error) => passing(format!("cannot run docker on the node: {error}")),
        })?;
        let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();

        // The classic builder leaves an image for each earlier stage, and for a failed build. They are its
        // cache, and with a temporary name they are collected once the disk fills.
        for id in self.docker.unnamed_images().await?.difference(&unnamed_before) {
            if is_classic && log.contains(&format!(" ---> {id}\n")) {
                let named = self.host.engine.tag_image(id, &built::temporary_name()).await;
                named.map_err(passing)?;
            }
        }

        if output.status.success() { Ok(()) } else { Err(self.explain(&log)) }
    }

    /// The message quotes nothing of the log, which may have secrets.
    fn explain(&self, log: &str) -> Failure {
        let is_noise = |line: &str| {
            line.is_empty() || DEPRECATION_NOTICE.iter().any(|start| line.starts_with(start))
        };
        let lines = Vec::from_iter(log.lines().filter(|line| !is_noise(line.trim())));
        let last = &lines[lines.len().saturating_sub(LOG_LINES_MAX)..];
        let log =
            Vec::from_iter(last.iter().map(|line| one_line(line, LOG_LINE_CHARS_MAX))).join("\n");

        let mut failure = if log.contains("code: 137") || log.contains("Killed") {
            let limit = self.cgroup.memory_bytes >> 20;
            refused(format!("a step was killed, probably for using over {limit} MiB of memory"))
        } else if log.contains("requires BuildKit") {
            refused(format!("the Dockerfile needs BuildKit; {}", buildkit_advice()))
        } else if log.contains("Cannot connect to the Docker daemon") {
            passing("the node's Docker has stopped")
        } else {
            refused("the build has failed")
        };
        failure.log = log;
        failure
    }

    /// Removes the bases, whose layers stay in the cache, and keeps BuildKit's cache to a tenth of the disk.
    async fn tidy_up(&self) {
        for name in self.bases.values() {
            if let Err(error) = self.host.engine.remove_image(name).await {
                tracing::debug!(%error, "failed to remove the base of a build");
            }
        }

        let limit = format!("--keep-storage={}", CACHE_BYTES_MAX.min(self.host.machine.disk / 10));
        if self.docker.builder != Builder::Classic
            && let Err(error) = self.docker.ask(&["builder", "prune", "--force", &limit]).await
        {
            tracing::warn!(%error, "failed to prune the build cache");
        }
    }
}

fn buildkit_advice() -> String {
    format!(
        "install Docker {FIRST_RELEASE_FOR_BUILDKIT} or later and its buildx plug-in on the node"
    )
}

fn write_dockerfile(directory: &Path, text: &str, recipe: &Recipe) -> std::io::Result<PathBuf> {
    std::fs::create_dir(directory)?;
    if let Some(ignore_file) = &recipe.ignore_file {
        std::fs::write(directory.join("Dockerfile.dockerignore"), ignore_file)?;
    }

    let path = directory.join("Dockerfile");
    std::fs::write(&path, text)?;
    Ok(path)
}

async fn until_disk_is_full(host: &Host) -> anyhow::Error {
    loop {
        tokio::time::sleep(DISK_CHECK_INTERVAL).await;
        if let Err(error) = built::check_room_for_build(host).await {
            return error;
        }
    }
}
