//! Decides what a repository's `build` may ask of a node, and finds its files in the checkout.
//!
//! Only the keys that this file copies reach the builder, so a new key has no effect until it is judged here.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use super::checkout::Checkout;
use crate::compose::assembly::ProjectFiles;
use crate::compose::build_options::steers_docker;
use crate::compose::project::builds::{Build, BuildInputs, BuildSecret, SERVICE_CONTEXT};
use crate::compose::project::model::{Data, Pairs};
use crate::compose::project::normalize::clean;
use crate::model::stack_variables::is_credential;
use crate::stdx::ids;

pub(super) const IMAGE_CONTEXT: &str = "docker-image://";
const TEXT_BYTES_MAX: u64 = 128 << 10;

/// The starts of the names of variables that could make the `docker` command run a file of the repository.
const LOADER_VARIABLES: [&str; 9] =
    ["LD_", "GLIBC_", "GCONV_", "PATH", "HOME", "TMPDIR", "XDG_", "GIT_CONFIG", "OTEL_"];

#[derive(Debug, thiserror::Error)]
pub(super) enum RecipeError {
    #[error(
        "{0} would let a commit reach the node, so a build from Git cannot have it; remove it, or \
         build the image elsewhere"
    )]
    HostAccess(String),
    #[error("{0} must be a directory of the repository")]
    RemoteContext(String),
    #[error("the context {0:?} needs a name of small letters, digits, '-', '_' and '.'")]
    ContextName(String),
    #[error("cannot read {}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
}

type Result<T> = std::result::Result<T, RecipeError>;

fn about<T>(path: &Path, result: io::Result<T>) -> Result<T> {
    result.map_err(|error| RecipeError::File { path: path.to_owned(), error })
}

/// A build that a node may run.
pub(super) struct Recipe {
    /// It has the node's paths, and names no Dockerfile.
    pub build: Build,
    pub secrets: BTreeMap<String, Data>,
    pub dockerfile: String,
    /// The ignore file that belongs to the Dockerfile, and replaces that of the context.
    pub ignore_file: Option<Vec<u8>>,
}

fn refuse_host_access(build: &Build) -> Result<()> {
    let has_own_network =
        build.network.as_deref().is_none_or(|network| ["none", "default"].contains(&network));
    for (key, is_harmless) in [
        ("`network`", has_own_network),
        ("`ssh`", build.ssh.is_empty()),
        ("`entitlements`", build.entitlements.is_empty()),
        ("`privileged`", !build.privileged),
    ] {
        if !is_harmless {
            return Err(RecipeError::HostAccess(key.to_owned()));
        }
    }

    // A credential travels in the environment of the `docker` command, under the argument's own name.
    for (name, value) in &build.args {
        let steers =
            steers_docker(name) || LOADER_VARIABLES.iter().any(|start| name.starts_with(start));
        if name == "BUILDKIT_SYNTAX" || name.contains('=') || (steers && is_credential(name, value))
        {
            return Err(RecipeError::HostAccess(format!("the argument {name}")));
        }
    }
    Ok(())
}

/// Returns the keys of a build that [`Recipe::new`] leaves out although they are harmless.
pub(super) fn keys_without_effect(build: &Build) -> impl Iterator<Item = &'static str> + use<> {
    let keys = [
        ("cache_from", build.cache_from.is_empty()),
        ("cache_to", build.cache_to.is_empty()),
        ("platforms", build.platforms.is_empty()),
        ("tags", build.tags.is_empty()),
    ];
    keys.into_iter().filter(|(_, is_absent)| !is_absent).map(|(key, _)| key)
}

fn read_if_present(checkout: &Checkout, path: &Path) -> Result<Option<Vec<u8>>> {
    match checkout.read_up_to(path, TEXT_BYTES_MAX) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => about(path, read).map(Some),
    }
}

/// Returns the node's path of a context.
fn locate_context(checkout: &Checkout, key: &str, context: &str) -> Result<String> {
    let path = Path::new(context);
    if !path.is_absolute() {
        return Err(RecipeError::RemoteContext(key.to_owned()));
    }

    // Docker sends the links of a context as they are, but follows this one.
    read_if_present(checkout, &path.join(".dockerignore"))?;
    Ok(about(path, checkout.locate(path))?.display().to_string())
}

fn locate_additional_contexts(checkout: &Checkout, build: &Build) -> Result<Pairs> {
    let mut contexts = Pairs::new();
    for (name, context) in &build.additional_contexts {
        if !name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.'))
        {
            return Err(RecipeError::ContextName(name.clone()));
        }

        let located =
            match context.starts_with(SERVICE_CONTEXT) || context.starts_with(IMAGE_CONTEXT) {
                true => context.clone(),
                false => locate_context(checkout, &format!("the context {name}"), context)?,
            };
        contexts.insert(name.clone(), located);
    }
    Ok(contexts)
}

impl Recipe {
    /// `defined` has the secrets of the project's builds. Blocks.
    pub(super) fn new(
        checkout: &Checkout,
        wanted: &Build,
        defined: &BTreeMap<String, Data>,
    ) -> Result<Self> {
        refuse_host_access(wanted)?;
        let mut build = Build {
            context: locate_context(checkout, "`context`", &wanted.context)?,
            additional_contexts: locate_additional_contexts(checkout, wanted)?,
            target: wanted.target.clone(),
            args: wanted.args.clone(),
            labels: wanted.labels.clone(),
            network: wanted.network.clone(),
            no_cache: wanted.no_cache,
            no_cache_filter: wanted.no_cache_filter.clone(),
            extra_hosts: wanted.extra_hosts.clone(),
            shm_size: wanted.shm_size,
            ulimits: wanted.ulimits.clone(),
            ..Build::default()
        };

        let mut secrets = BTreeMap::new();
        for BuildSecret { source, target } in &wanted.secrets {
            build.secrets.push(BuildSecret { source: source.clone(), target: target.clone() });
            let Some(Data { file, content, .. }) = defined.get(source) else { continue };

            let file =
                file.as_deref().map(|path| about(path, checkout.locate(path))).transpose()?;
            secrets
                .insert(source.clone(), Data { file, content: content.clone(), ..Data::default() });
        }

        let (dockerfile, ignore_file) = match &wanted.dockerfile_inline {
            Some(text) if text.len() as u64 <= TEXT_BYTES_MAX => (text.clone(), None),
            Some(_) => about(Path::new("dockerfile_inline"), Err(ErrorKind::FileTooLarge.into()))?,
            None => {
                let name = wanted.dockerfile.as_deref().unwrap_or("Dockerfile");
                let path = clean(&Path::new(&wanted.context).join(name));
                let text = about(&path, checkout.read_up_to(&path, TEXT_BYTES_MAX))?;

                let ignore_file = PathBuf::from(format!("{}.dockerignore", path.display()));
                (String::from_utf8_lossy(&text).into(), read_if_present(checkout, &ignore_file)?)
            }
        };
        Ok(Self { build, secrets, dockerfile, ignore_file })
    }
}

/// Computes a digest of all that goes into a build. Each directory and each base is read only once.
pub(super) struct InputDigests<'a> {
    checkout: &'a Checkout,
    trees: BTreeMap<PathBuf, Vec<u8>>,
    builds: BTreeMap<String, String>,
}

impl<'a> InputDigests<'a> {
    pub(super) fn new(checkout: &'a Checkout) -> Self {
        Self { checkout, trees: BTreeMap::new(), builds: BTreeMap::new() }
    }

    /// Also fails if a node would refuse the build. Blocks.
    pub(super) fn of(
        &mut self,
        service: &str,
        wanted: &Build,
        inputs: &BuildInputs,
    ) -> Result<String> {
        if let Some(known) = self.builds.get(service) {
            return Ok(known.clone());
        }

        let Recipe { build, secrets, dockerfile, ignore_file } =
            Recipe::new(self.checkout, wanted, &inputs.secrets)?;

        // The node's paths differ from call to call.
        let additional_contexts = wanted.additional_contexts.clone();
        let build = Build { context: wanted.context.clone(), additional_contexts, ..build };
        let contents = Vec::from_iter(secrets.values().map(|secret| &secret.content));
        let mut hash =
            Sha256::new_with_prefix(format!("{:?}", (&build, contents, dockerfile, ignore_file)));

        let contexts = build.additional_contexts.values().chain([&build.context]).map(Path::new);
        let files = secrets.keys().filter_map(|name| inputs.secrets.get(name)?.file.as_deref());
        for path in contexts.filter(|path| path.is_absolute()).chain(files) {
            if !self.trees.contains_key(path) {
                let mut tree = Sha256::new();
                about(path, self.checkout.hash_tree(path, &mut tree))?;
                self.trees.insert(path.to_owned(), tree.finalize().to_vec());
            }
            hash.update(&self.trees[path]);
        }

        for name in wanted.bases() {
            if let Some(base) = inputs.bases.get(name).and_then(|base| base.build.as_ref()) {
                hash.update(self.of(name, base, inputs)?);
            }
        }

        let digest = ids::hex(&hash.finalize());
        self.builds.insert(service.to_owned(), digest.clone());
        Ok(digest)
    }
}
