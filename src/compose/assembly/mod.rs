//! Turns files, stored variables and a request for routes into a spec and its private data.
//!
//! `ctl` does this with the files of its machine, a node with a Git checkout, and a master with pasted text.
//! All functions block, and read files only through the traits that they are given.
//!
//! | module | purpose |
//! |---|---|
//! | `files` | reads the files that services mount |
//! | `edit` | loads a stack's stored files again, with other variables, text or sites |

mod edit;
mod files;

use std::cell::RefCell;
use std::path::Path;

use anyhow::{Result, bail};

pub(crate) use self::edit::{Basis, Edit, Edited};
#[cfg(test)]
pub(crate) use self::files::read_tree;
pub(crate) use self::files::{Entry, ProjectFiles, has_files};
use super::project::model::Project;
use super::project::stored::{Disk, Edits, Source, Variables};
use super::project::{self, Options};
use super::routes::proxy::ReadFiles;
use super::routes::{Request, Routes};
use super::submission::{self, PrivateData, ProxyFiles};
use crate::model::stack::kind::StackSpec;
use crate::object::Value;

/// A project, and everything that loading it has read.
pub(crate) struct Loaded {
    pub project: Project,
    pub source: Source,
    /// The variables to which the files or the environment give other values than the stack has stored.
    pub replaced: Edits,
}

/// Loads a project. A value in `edits` wins over the files, and a value in `stored` only fills a gap.
pub(crate) fn load(
    options: &Options,
    disk: &dyn Disk,
    stored: &Variables,
    edits: &Edits,
) -> Result<Loaded> {
    let (mut project, mut source) = project::load_with_edits(options, disk, stored, edits.clone())?;

    // A stored value that was made from a replaced one, such as a URL with a password, follows it.
    let replaced = replaced_values(stored, &source);
    let followed = project::follow_formulas(stored, replaced.clone())?;
    if followed != *stored {
        (project, source) = project::load_with_edits(options, disk, &followed, edits.clone())?;
    }
    Ok(Loaded { project, source, replaced })
}

fn replaced_values(stored: &Variables, source: &Source) -> Edits {
    let gone = &stored.all() - &source.variables.all();
    let names = gone.into_iter().map(|(name, _)| name).filter(|name| source.used.contains(*name));

    let new_value = |name: &str| source.values(name).first().map(|value| (*value).to_owned());
    let mut replaced = Edits::from_iter(names.map(|name| (name.to_owned(), new_value(name))));

    // A stored `env_file` may still have the former value of a variable that the project uses too.
    for (name, value) in &source.variables.project {
        if stored.project.get(name).is_some_and(|former| former != value) {
            replaced.insert(name.clone(), Some(value.clone()));
        }
    }
    replaced
}

/// What a submission has besides its project.
pub(crate) struct Settings<'a> {
    /// It gets its `project` and `sites` from the assembly.
    pub spec: StackSpec,
    pub routes: &'a Request,
    /// The Ingresses and Services that the stack has now, which remember its sites.
    pub deployed: &'a [Value],
}

/// What a client submits.
pub(crate) struct Submission {
    pub spec: StackSpec,
    pub data: PrivateData,
    /// The warnings about the routes. The project has its own.
    pub warnings: Vec<String>,
}

/// Decides the routes, which may take services out of the project, and reads the files that it mounts.
pub(crate) fn assemble(
    project: &mut Project,
    source: Source,
    files: &dyn ProjectFiles,
    settings: Settings<'_>,
) -> Result<Submission> {
    let proxy_files = RefCell::new(ProxyFiles::new());
    let read = |path: &Path| {
        files::read_for_proxy(files, path)
            .inspect(|found| drop(proxy_files.borrow_mut().insert(path.to_owned(), found.clone())))
    };

    let mut submission = with_routes(project, source, &read, settings)?;
    submission.data.files = files::read_mounted(files, project);
    submission.data.proxy_files = proxy_files.into_inner();

    let PrivateData { files, source, .. } = &submission.data;
    for (path, copy) in files.iter().filter(|_copy| source.is_detached()) {
        if let Err(reason) = copy {
            let name = source.name_of(path);
            bail!("{name} cannot be copied into the cluster: {reason}; put it in the image");
        }
    }
    Ok(submission)
}

/// Returns a submission that still lacks the mounted files.
fn with_routes(
    project: &mut Project,
    source: Source,
    read: ReadFiles,
    settings: Settings<'_>,
) -> Result<Submission> {
    let Settings { mut spec, routes, deployed } = settings;
    let mut routes = Routes::collect(project, routes, deployed, read)?;
    let warnings = std::mem::take(&mut routes.warnings);

    let mut data = submission::submit(project, routes, &mut spec);
    data.source = source;
    Ok(Submission { spec, data, warnings })
}
