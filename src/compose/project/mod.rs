//! Loads a project as the Compose specification describes. It knows nothing of Kubernetes objects.
//!
//! | module | purpose |
//! |---|---|
//! | `source` | YAML with positions, anchors and tags; the bound on expansion |
//! | `variables` | interpolation and environment files |
//! | `schema` | every key, and whether it has an effect |
//! | `normalize`, `forms` | types, short forms and paths of one document |
//! | `merge`, `files` | several files, `extends` and `include` |
//! | `resolve` | profiles, defaults and references |
//! | `support` | warnings and refusals |
//! | `error` | what can be wrong with a value |
//! | `model` | the result |

mod error;
mod files;
mod forms;
mod merge;
pub(crate) mod model;
mod normalize;
mod resolve;
mod schema;
mod source;
mod support;
#[cfg(test)]
mod tests;
mod variables;

use anyhow::{Context as _, Result};
pub(crate) use files::read_file;
use files::{Reader, parent};
use model::{Pairs, Project};
use normalize::Scope;
use source::{Locations, Node};
use std::path::{Path, PathBuf};

/// Which project to load.
#[derive(Debug, Default)]
pub(crate) struct Options {
    /// The value of `COMPOSE_PROJECT_NAME`.
    pub name: String,
    /// `-` is standard input. Without any: `COMPOSE_FILE`, or the nearest `compose.yaml`.
    pub files: Vec<PathBuf>,
    /// The base of relative paths. By default, the directory of the first file.
    pub project_directory: Option<PathBuf>,
    /// Without any: `COMPOSE_ENV_FILES`, or `.env` in the project's directory.
    pub env_files: Vec<PathBuf>,
    /// Without any: `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
    /// Takes precedence over the environment files.
    pub environment: Pairs,
}

/// The variables of this process that are valid UTF-8.
pub(crate) fn process_environment() -> Pairs {
    let text = |(key, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((key.into_string().ok()?, value.into_string().ok()?))
    };
    std::env::vars_os().filter_map(text).collect()
}

/// Reads the project's files. It blocks.
pub(crate) fn load(options: &Options) -> Result<Project> {
    load_in(&std::env::current_dir().context("cannot find the working directory")?, options)
}

fn listed(environment: &Pairs, variable: &str, separator: char) -> Vec<String> {
    let items = environment.get(variable).into_iter().flat_map(|list| list.split(separator));
    items.map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

fn load_in(working_directory: &Path, options: &Options) -> Result<Project> {
    let mut reader = Reader::new(working_directory.to_owned());
    let paths = |reader: &Reader, given: &[PathBuf], fallback: Vec<String>| -> Vec<PathBuf> {
        let fallback = fallback.iter().filter(|_| given.is_empty()).map(Path::new);
        given.iter().map(PathBuf::as_path).chain(fallback).map(|p| reader.absolute(p)).collect()
    };

    let mut environment = options.environment.clone();
    environment.insert(variables::PROJECT_NAME.to_owned(), options.name.clone());
    let env_files =
        paths(&reader, &options.env_files, listed(&environment, "COMPOSE_ENV_FILES", ','));
    let chosen = options.project_directory.as_ref().map(|path| reader.absolute(path));
    let directory_of = |files: &[PathBuf]| {
        let first = files.iter().find(|file| file.is_absolute()).map(|file| parent(file));
        chosen.as_deref().or(first).unwrap_or(working_directory).to_owned()
    };

    // The variables may name the files, whose directory may then have variables of its own.
    let start = directory_of(&paths(&reader, &options.files, Vec::new()));
    environment = reader.environment(&environment, &env_files, &start, "")?;
    let mut files = paths(&reader, &options.files, listed(&environment, "COMPOSE_FILE", ':'));
    if files.is_empty() {
        files = files::find_default(&start)?;
    }
    let directory = directory_of(&files);
    if directory != start && env_files.is_empty() {
        environment = reader.environment(&environment, &[], &directory, "")?;
    }

    let scope = Scope { directory: &directory, environment: &environment };
    let root = reader.project(&files, scope, "")?;
    match options.profiles.as_slice() {
        [] => finish(root, &listed(&environment, "COMPOSE_PROFILES", ','), &environment, reader),
        profiles => finish(root, profiles, &environment, reader),
    }
}

fn finish(mut root: Node, profiles: &[String], env: &Pairs, mut reader: Reader) -> Result<Project> {
    resolve::project(&mut root, profiles, env, &mut reader)?;

    // The stack's name replaces `name`, and `version` is only informative.
    root.take("name");
    root.take("version");

    let mut project: Project = serde_json::from_value(root.to_json())?;
    project.warnings = reader.shared.unset_warnings();
    project.warnings.append(&mut reader.shared.warnings);
    support::report(&root, &mut project);
    project.document = root.to_document();
    project.locations = Locations(root);
    Ok(project)
}

/// Loads `text` as the file `/project/compose.yaml` of the stack `app`.
#[cfg(test)]
pub(crate) fn from_text(text: &str) -> Result<Project> {
    let environment = &Pairs::from([
        ("COMPOSE_PROJECT_NAME".to_owned(), "app".to_owned()),
        ("HOME".to_owned(), "/home/user".to_owned()),
        ("FROM_DOT_ENV".to_owned(), "walnut-41".to_owned()),
    ]);
    let scope = Scope { directory: Path::new("/project"), environment };
    let mut reader = Reader::new(scope.directory.to_owned());
    let mut root = Node::default();
    reader.add(&mut root, Path::new("/project/compose.yaml"), text, scope)?;
    finish(files::complete(root, scope), &[], environment, reader)
}
