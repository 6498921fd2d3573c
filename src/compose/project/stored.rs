//! What a stack keeps of the files and variables from which its project was loaded.
//!
//! The stored [`Source`] has two uses. A deployment from a machine that lacks a variable takes the value from
//! it, and `stack env` loads the project from it again with other values.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Options;
use super::files::relative_path;
use super::model::Pairs;
use super::normalize::clean;

/// The name of a pasted Compose file.
pub(crate) const PASTED_FILE: &str = "compose.yaml";
/// The directory in which a pasted project seems to be. Nothing reads that path of a host.
const PASTED_DIRECTORY: &str = "/project";

/// The files from which a project is loaded.
pub(crate) trait Disk {
    /// Returns a file's content. The path `-` stands for standard input.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Whether something other than a directory is at the path.
    fn is_file(&self, path: &Path) -> bool;

    /// Whether a file is at the path or below it. Only a detached project asks this.
    fn has_files(&self, path: &Path) -> bool {
        self.is_file(path)
    }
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
    pub texts: BTreeMap<PathBuf, String>,
    /// The relative bind mounts of a detached project that had files.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) paths_with_files: BTreeSet<PathBuf>,
    /// Whether the text comes from the browser, so that no machine may have it in a file.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_edited: bool,
    /// The values that a user has set in the stack itself. They win over those in its files.
    pub edits: Edits,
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

/// The files as they were when the project was loaded.
impl Disk for Source {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let text = "the stack has no such file, and only a deployment from Git or with `ctl` can \
                    add one";
        self.texts.read(path).map_err(|error| io::Error::new(error.kind(), text))
    }

    fn is_file(&self, path: &Path) -> bool {
        self.texts.contains_key(path)
    }

    fn has_files(&self, path: &Path) -> bool {
        self.paths_with_files.contains(path)
    }
}

/// Whether a variable is one that Compose or the deploying machine sets, rather than the stack's user.
pub(crate) fn describes_machine(name: &str) -> bool {
    name.starts_with("COMPOSE_") || name == "HOME"
}

fn is_yaml(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml")
}

impl Source {
    /// Returns the variables that the project's files have not set.
    pub(crate) fn not_from_files(&self) -> Variables {
        let mut stored = self.kept.clone();
        stored.formulas.clone_from(&self.variables.formulas);

        // The stack also keeps the variables that its project does not use now.
        let all = self.variables.project.clone().into_iter();
        stored.project.extend(all.filter(|(name, _)| !self.used.contains(name)));
        for (path, variables) in &self.variables.files {
            stored.files.entry(path.clone()).or_insert_with(|| variables.clone());
        }
        stored
    }

    /// Returns the source of a project whose text is still to be pasted.
    pub(crate) fn pasted(stack: &str, variables: Variables) -> Self {
        let directory = Path::new(PASTED_DIRECTORY);
        let options = Options {
            working_directory: directory.to_owned(),
            name: stack.to_owned(),
            is_detached: true,
            ..Options::default()
        };
        let texts = [(directory.join(PASTED_FILE), String::new())].into();
        Self { options, texts, variables, ..Self::default() }
    }

    pub(crate) fn is_detached(&self) -> bool {
        self.options.is_detached
    }

    /// Returns the name that messages give to a file.
    pub(crate) fn name_of(&self, path: &Path) -> String {
        if path == Path::new("-") {
            return "standard input".to_owned();
        }
        path.strip_prefix(&self.options.working_directory).unwrap_or(path).display().to_string()
    }

    fn is_compose_file(&self, path: &Path) -> bool {
        let Options { files, working_directory, .. } = &self.options;
        is_yaml(path)
            || files.iter().any(|file| file == path || clean(&working_directory.join(file)) == path)
    }

    /// Returns the text of each Compose file, by its name.
    pub(crate) fn compose_texts(&self) -> BTreeMap<String, &str> {
        let texts = self.texts.iter().filter(|(path, _)| self.is_compose_file(path));
        texts.map(|(path, text)| (self.name_of(path), text.as_str())).collect()
    }

    /// Replaces the text of one of [`Self::compose_texts`]. Returns false if none has that name.
    pub(crate) fn replace_text(&mut self, name: &str, text: &str) -> bool {
        let mut paths = self.texts.keys();
        let path = paths.find(|path| self.name_of(path) == name && self.is_compose_file(path));
        let Some(path) = path.cloned() else { return false };

        self.texts.insert(path, text.to_owned());
        true
    }

    /// Returns the variables that a stack has or uses, without those that describe the deploying machine.
    pub(crate) fn variable_names(&self) -> BTreeSet<&str> {
        let used = self.used.iter().map(String::as_str);
        let mut names = self.variables.names();
        names.extend(used.filter(|name| !describes_machine(name)));
        names
    }

    fn compose_files(&self) -> impl Iterator<Item = PathBuf> {
        let files = self.texts.keys().filter(|path| is_yaml(path)).chain(&self.options.files);
        files.map(|path| self.options.working_directory.join(path))
    }

    /// Returns the project's directory. It is empty for a Stack that was written by hand.
    pub(crate) fn directory(&self) -> PathBuf {
        super::locate(&self.options, &self.texts).map(|found| found.directory).unwrap_or_default()
    }

    /// Returns the profiles that the user has enabled with flags.
    pub(crate) fn profiles(&self) -> &[String] {
        &self.options.profiles
    }

    /// Returns the Compose files from the project's directory, if the user has named several.
    pub(crate) fn merged_files(&self) -> Vec<String> {
        let Options { files, working_directory, .. } = &self.options;
        if files.len() < 2 {
            return Vec::new();
        }

        let directory = self.directory();
        let name = |file| relative_path(&clean(&working_directory.join(file)), &directory);
        files.iter().map(name).collect()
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
