//! Loads the project of a checkout, as `ctl` loads that of a directory. All functions block.
//!
//! The project gets none of the node's environment, and no pod ever mounts the checkout.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::checkout::{Checkout, ROOT};
use super::recipe::{InputDigests, keys_without_effect};
use super::{passing, refused};
use crate::compose::assembly::{self, ProjectFiles, Settings, Submission};
use crate::compose::project::model::Project;
use crate::compose::project::normalize::clean;
use crate::compose::project::stored::{Disk, Edits, Variables, describes_machine};
use crate::compose::project::{self, Options, references};
use crate::compose::routes::Request;
use crate::compose::routes::proxy::Refusal;
use crate::model::confinement::is_confined;
use crate::model::stack::git_calls::{Failure, Load, Loaded, Reply};
use crate::model::stack_variables::is_harmless;

/// A shorter value is too likely to be a part of an ordinary word.
const HIDDEN_BYTES_MIN: usize = 6;

fn stored_variables(request: &Load) -> Reply<Variables> {
    let stored = serde_json::from_value::<Option<Variables>>(request.variables.clone());
    Ok(stored.map_err(|_| passing("the node cannot read the variables"))?.unwrap_or_default())
}

fn options(checkout: &Checkout, request: &Load) -> Reply<Options> {
    let directory = clean(&Path::new(ROOT).join(request.path.trim_start_matches('/')));
    if !checkout.entry(&directory, true).is_ok_and(|entry| entry.is_directory) {
        return Err(refused(format!("the commit has no directory {:?}", request.path)));
    }

    let options = Options {
        working_directory: directory,
        name: request.stack.clone(),
        files: request.files.iter().map(PathBuf::from).collect(),
        profiles: request.profiles.clone(),
        is_detached: true,
        ..Options::default()
    };

    // Compose also looks in the directories above, where it would find another project.
    let directory = &options.working_directory;
    let found = project::locate(&options, checkout).ok();
    if request.files.is_empty()
        && found.is_some_and(|project| !project.directory.starts_with(directory))
    {
        return Err(refused(format!("the directory {:?} has no Compose file", request.path)));
    }
    Ok(options)
}

fn load(checkout: &Checkout, request: &Load) -> Reply<assembly::Loaded> {
    let options = options(checkout, request)?;
    let stored = stored_variables(request)?;

    assembly::load(&options, checkout, &stored, &request.edits).map_err(|error| {
        let failure = refused(error);
        let mut missing = variables_without_value(checkout, request, &stored);
        if !missing.iter().any(|name| failure.message.contains(name.as_str())) {
            missing.clear();
        }
        Failure { missing_variables: missing, ..failure }
    })
}

/// Lists all variables that the files need. Loading itself stops at the first required one.
fn variables_without_value(
    checkout: &Checkout,
    request: &Load,
    stored: &Variables,
) -> BTreeSet<String> {
    let mut known = stored.project.clone();
    let mut texts = Vec::new();
    for path in checkout.paths_read() {
        if path.ends_with(".env") {
            known.extend(
                project::read_variables(Path::new(ROOT), &path, checkout).unwrap_or_default(),
            );
        } else if let Ok(bytes) = checkout.read(&path) {
            texts.push(String::from_utf8_lossy(&bytes).into_owned());
        }
    }

    let mut found = references::find(texts.iter().map(String::as_str));
    found.retain(|name, reference| {
        let value = request.edits.get(name).map_or(known.get(name), Option::as_ref);
        reference.is_needed && value.is_none_or(|value| value.is_empty() && reference.is_required)
    });
    found.into_keys().collect()
}

/// Takes the variables' values out of a text that viewers can read.
fn hide_values(request: &Load, mut text: String) -> String {
    let stored = stored_variables(request).unwrap_or_default();
    let edited =
        request.edits.iter().filter_map(|(name, value)| Some((name.as_str(), value.as_deref()?)));

    for (name, value) in edited.chain(stored.all()) {
        if value.len() >= HIDDEN_BYTES_MIN && !is_harmless(name, value) {
            text = text.replace(value, &format!("${{{name}}}"));
        }
    }
    text
}

/// Adds the commit's subject, and hides the variables' values.
fn finish_failure(checkout: &Checkout, request: &Load, failure: Failure) -> Failure {
    let message = hide_values(request, failure.message);
    Failure { subject: checkout.subject.clone(), message, ..failure }
}

/// Fails if the repository would replace values that a user has deployed from other files. A committed
/// `.env` often has only examples, such as a password `changeme`.
fn check_replaced(request: &Load, replaced: &Edits) -> Reply<()> {
    let mut names = Vec::from_iter(replaced.keys().map(String::as_str));
    names.retain(|name| !request.edits.contains_key(*name) && !describes_machine(name));
    if names.is_empty() || !request.has_local_variables {
        return Ok(());
    }
    Err(refused(format!(
        "the repository would replace the stack's value of {}; give the values that you want with \
         `stack deploy --git URL --env-file FILE`, or with `stack env`",
        names.join(", ")
    )))
}

/// Returns the digest of the inputs of each service's build. Fails if a node would refuse one of the builds.
fn check_builds(
    checkout: &Checkout,
    request: &Load,
    project: &Project,
) -> Reply<BTreeMap<String, String>> {
    let mut digests = InputDigests::new(checkout);
    let mut builds = BTreeMap::new();

    for (name, service) in &project.services {
        let Some(build) = &service.build else { continue };
        let place = project.locate(&["services", name, "build"]);

        // The steps of a build run in Docker's network, where the namespace's rules do not apply.
        if is_confined(&request.remote.namespace) {
            return Err(refused(format!(
                "{place}: a build cannot be confined, so a confined namespace cannot have one; \
                 build the image elsewhere, and name it with `image`"
            )));
        }

        let digest = digests.of(name, build, &build.inputs);
        builds.insert(name.clone(), digest.map_err(|error| refused(format!("{place}: {error}")))?);
    }
    Ok(builds)
}

fn build_warnings(project: &Project) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, service) in &project.services {
        for key in service.build.iter().flat_map(keys_without_effect) {
            let place = project.locate(&["services", name, "build", key]);
            warnings.push(format!("{place}: has no effect in a build from Git"));
        }
    }
    warnings
}

/// Returns a project whose builds may run.
pub(super) fn project(checkout: &Checkout, request: &Load) -> Reply<Project> {
    let checked = load(checkout, request).and_then(|loaded| {
        check_builds(checkout, request, &loaded.project).map(|_digests| loaded.project)
    });
    checked.map_err(|failure| finish_failure(checkout, request, failure))
}

pub(super) fn submission(checkout: &Checkout, request: &Load) -> Reply<Loaded> {
    assemble(checkout, request).map_err(|failure| finish_failure(checkout, request, failure))
}

fn assemble(checkout: &Checkout, request: &Load) -> Reply<Loaded> {
    let assembly::Loaded { mut project, source, replaced } = load(checkout, request)?;
    check_replaced(request, &replaced)?;

    let sites = request.spec.sites.iter().map(|site| site.parse().map_err(refused));
    let routes = Request {
        added: sites.collect::<Reply<_>>()?,
        removed: Vec::new(),
        uses_proxy_routes: request.proxy_routes.then_some(true),
        are_routes_public: request.public_routes,
    };
    let settings = Settings { spec: request.spec.clone(), routes: &routes, deployed: &[] };
    let Submission { spec, mut data, warnings } =
        assembly::assemble(&mut project, source, checkout, settings).map_err(refused)?;

    let refusals = data.proxy.iter().flat_map(|proxy| &proxy.refusals).map(Refusal::describe);
    let warnings = project.warnings().into_iter().chain(warnings).chain(refusals);
    let warnings = warnings.chain(build_warnings(&project));
    data.warnings = warnings.map(|warning| hide_values(request, warning)).collect();

    // The files of the builds are read only afterwards. They count through the images that they give.
    let digest = checkout.digest_of_files_read();
    let builds = check_builds(checkout, request, &project)?;

    Ok(Loaded {
        spec,
        data: serde_json::to_value(data).map_err(refused)?,
        subject: checkout.subject.clone(),
        missing_variables: project.missing_variables,
        digest,
        builds,
    })
}
