//! What a stack keeps of the files and variables from which its project was loaded.
//!
//! The stored [`Source`] has two uses. A deployment from a machine that lacks a variable takes the value from
//! it, and `stack env` loads the project from it again with other values.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Options;
use super::model::Pairs;

/// The files from which a project is loaded.
pub(crate) trait Disk {
    /// Returns a file's content. The path `-` stands for standard input.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Whether something other than a directory is at the path.
    fn is_file(&self, path: &Path) -> bool;
}

/// Files in memory, by their paths.
impl<T: AsRef<[u8]>> Disk for BTreeMap<PathBuf, T> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let absent = || io::Error::new(io::ErrorKind::NotFound, "the stack has no such file");
        self.get(path).map(|content| content.as_ref().to_vec()).ok_or_else(absent)
    }

    fn is_file(&self, path: &Path) -> bool {
        self.contains_key(path)
    }
}

/// The values of a stack's variables.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Variables {
    /// The variables that the Compose files refer to, as in `${NAME}`.
    pub project: Pairs,
    /// The variables of each `env_file`, by the file's path from the project's directory.
    pub files: BTreeMap<String, Pairs>,
    /// How some of these values were made from others, in the order of their lines.
    pub formulas: Vec<Formula>,
}

/// A line of an environment file that refers to other variables, as in `URL=pg://${PASSWORD}@db`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Formula {
    /// The key of its `env_file`, or nothing for a variable of the project.
    pub file: Option<String>,
    pub name: String,
    pub template: String,
    /// The variables that the template has asked for, and their values if they were set.
    pub inputs: BTreeMap<String, Option<String>>,
    pub value: String,
}

impl Variables {
    /// Returns the name and value of each variable. Two files may give one name different values.
    pub(crate) fn all(&self) -> BTreeSet<(&str, &str)> {
        let pairs = self.files.values().chain([&self.project]).flatten();
        pairs.map(|(name, value)| (name.as_str(), value.as_str())).collect()
    }

    /// Keeps those of the formulas that give one of the values, each once.
    pub(super) fn set_formulas(&mut self, formulas: &[Formula]) {
        let mut seen = BTreeSet::new();
        let kept = formulas.iter().filter(|Formula { file, name, value, .. }| {
            let values = file.as_ref().map_or(Some(&self.project), |file| self.files.get(file));
            values.and_then(|values| values.get(name)) == Some(value) && seen.insert((file, name))
        });
        self.formulas = kept.cloned().collect();
    }

    pub(crate) fn names(&self) -> BTreeSet<&str> {
        self.all().into_iter().map(|(name, _)| name).collect()
    }
}

/// The changes of `stack env`, by the variable's name. `None` removes the variable.
pub(crate) type Edits = BTreeMap<String, Option<String>>;

/// Everything that loading a project has read.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Source {
    /// Its `environment` has only the variables that the project refers to.
    pub(super) options: Options,
    pub(super) texts: BTreeMap<PathBuf, String>,
    pub(super) edits: Edits,
    /// The variables that the deploying machine lacked, and whose values came from the stack.
    pub kept: Variables,
    /// The values that are in force, wherever they came from.
    pub variables: Variables,
    /// The names of the variables that the project refers to, even if they have no value.
    pub used: BTreeSet<String>,
    /// The names of all volumes in the files, even of those that no enabled service mounts.
    pub declared_volumes: BTreeSet<String>,
    /// The names of all services in the files, even of those that no profile enables.
    pub declared_services: BTreeSet<String>,
}

impl Source {
    fn compose_files(&self) -> impl Iterator<Item = PathBuf> {
        let is_compose_file = |path: &&PathBuf| {
            path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml")
        };
        let files = self.texts.keys().filter(is_compose_file).chain(&self.options.files);
        files.map(|path| self.options.working_directory.join(path))
    }

    /// Whether a directory is the project's own, or has that below it.
    pub(crate) fn is_in(&self, directory: &Path) -> bool {
        let named = self.options.project_directory.iter();
        let named = named.map(|path| self.options.working_directory.join(path));
        self.compose_files().chain(named).any(|path| path.starts_with(directory))
    }

    /// Whether a path is below the folder of one of the project's files.
    pub(crate) fn is_above(&self, path: &Path) -> bool {
        self.compose_files()
            .any(|file| file.parent().is_some_and(|folder| path.starts_with(folder)))
    }

    /// Returns a variable's values. Those in files that the project no longer reads count only if it has no
    /// other.
    pub(crate) fn values(&self, name: &str) -> BTreeSet<&str> {
        let Variables { project, files, .. } = &self.variables;
        let of_files = |are_read: bool| {
            let chosen = files
                .iter()
                .filter(move |(path, _)| self.kept.files.contains_key(*path) == are_read);
            chosen.filter_map(|(_, variables)| variables.get(name)).map(String::as_str)
        };

        let current =
            BTreeSet::from_iter(of_files(true).chain(project.get(name).map(String::as_str)));
        if current.is_empty() { of_files(false).collect() } else { current }
    }
}
