//! Finds and reads the files of a project, and follows `extends` and `include`.

use super::extension;
use super::merge::{merge, settle};
use super::model::Pairs;
use super::normalize::{self, Scope, clean};
use super::source::{self, Node};
use super::stored::{Disk, Source};
use super::variables::{Environment, Lookup, PROJECT_NAME, Shared};
use crate::stdx::encoding::text;
use anyhow::{Result, anyhow, bail};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};

/// What opening a file takes from the budget, which so bounds the number of files.
const OPEN_BYTES: usize = 16 << 10;
/// The longest chain of `include` or of `extends`.
const DEPTH_MAX: usize = 32;
const DEFAULT_NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

pub(super) fn parent(file: &Path) -> &Path {
    file.parent().unwrap_or(file)
}

/// Names a file as seen from a directory, as in `../shared.env`.
pub(super) fn relative_path(file: &Path, directory: &Path) -> String {
    let mut steps_up = directory.ancestors().enumerate();
    let found = steps_up.find_map(|(steps, base)| Some((steps, file.strip_prefix(base).ok()?)));

    let (steps, rest) = found.unwrap_or((0, file));
    format!("{}{}", "../".repeat(steps), rest.display())
}

/// An entry of a service's `env_file` or `label_file`.
pub(super) struct EnvFile {
    pub path: PathBuf,
    /// The place that names the file, with a separator.
    pub origin: String,
    pub is_raw: bool,
    pub is_required: bool,
}

pub(super) struct Reader<'a> {
    pub shared: Shared,
    /// What has been read so far.
    pub source: Source,
    /// The directory from which the stack's `env_file`s are named, so that they are the same on each machine.
    pub project_directory: PathBuf,
    /// The value that this machine has for `COMPOSE_PROJECT_NAME`, which the stack's name replaces.
    pub name_from_variable: Option<String>,
    disk: &'a dyn Disk,
    /// Messages name files relative to this directory.
    working_directory: PathBuf,
    /// The files whose `include` is being read.
    including: Vec<PathBuf>,
    /// The files that have given variables for interpolation, such as `.env`.
    variable_files: BTreeSet<PathBuf>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(disk: &'a dyn Disk, working_directory: PathBuf) -> Self {
        Self {
            shared: Shared::new(),
            source: Source::default(),
            project_directory: working_directory.clone(),
            name_from_variable: None,
            disk,
            working_directory,
            including: Vec::new(),
            variable_files: BTreeSet::new(),
        }
    }

    /// Returns the Compose file in `start` or the nearest directory above it, and its override file.
    pub(super) fn find_default(&self, start: &Path) -> Result<Vec<PathBuf>> {
        for directory in start.ancestors() {
            let find = |names: [&str; 4]| {
                names.iter().map(|name| directory.join(name)).find(|path| self.disk.is_file(path))
            };
            if let Some(file) = find(DEFAULT_NAMES) {
                return Ok([file].into_iter().chain(find(OVERRIDE_NAMES)).collect());
            }
        }
        bail!("there is no compose.yaml in {} or above it: name a file with -c", start.display())
    }

    pub(super) fn has_file(&self, path: &Path) -> bool {
        self.disk.is_file(path)
    }

    pub(super) fn has_files(&self, path: &Path) -> bool {
        self.disk.has_files(path)
    }

    /// Makes a path from the command line absolute. `-` stands for standard input.
    pub(super) fn absolute(&self, path: &Path) -> PathBuf {
        if path == Path::new("-") { path.into() } else { clean(&self.working_directory.join(path)) }
    }

    fn name(&self, path: &Path) -> String {
        if path == Path::new("-") {
            return "standard input".to_owned();
        }
        let relative = path.strip_prefix(&self.working_directory).ok();
        relative.filter(|name| *name != Path::new("")).unwrap_or(path).display().to_string()
    }

    /// `origin` is the place that names the file, with a separator, or empty.
    fn read(&mut self, path: &Path, origin: &str) -> Result<String> {
        let failed =
            |error: &dyn Display| anyhow!("{origin}cannot read {}: {error}", self.name(path));

        let text = self.disk.read(path).and_then(|bytes| text::read_utf8_or_utf16(&bytes[..]));
        let text = text.map_err(|error| failed(&error))?;
        self.shared.budget.spend(OPEN_BYTES + text.len()).map_err(|error| failed(&error))?;

        self.source.texts.insert(path.to_owned(), text.clone());
        Ok(text)
    }

    /// Adds the entries of an environment file to `into`, and returns those entries.
    pub(super) fn read_env(
        &mut self,
        path: &Path,
        origin: &str,
        raw: bool,
        outer: Lookup,
        into: &mut Pairs,
    ) -> Result<Pairs> {
        let text = self.read(path, origin)?;
        self.shared.read_env(&self.name(path), &text, raw, outer, into)
    }

    /// Like [`Self::read_env`], for a service's `env_file`. The stack keeps the variables that the file has
    /// had before, also if this machine lacks the whole file.
    pub(super) fn read_service_env(
        &mut self,
        file: &EnvFile,
        outer: Lookup,
        into: &mut Pairs,
    ) -> Result<()> {
        let EnvFile { path, origin, is_raw, is_required } = file;
        let name = relative_path(path, &self.project_directory);
        let stored = self.shared.stored.files.get(&name).cloned();
        // Pasted text and most repositories have no `.env`. The variables that the user sets take its place.
        let is_replaced = self.source.is_detached() && self.variable_files.contains(path);
        let is_needed = *is_required && stored.is_none() && !is_replaced;

        // The stored values come first, because the file's lines may refer to them.
        let mut kept = stored.unwrap_or_default();
        self.shared.edit(&mut kept);
        self.shared.env_file = Some(name.clone());
        self.shared.follow_formulas(&mut kept)?;
        into.extend(kept.clone());

        let mut entries = Pairs::new();
        if self.has_file(path) || is_needed {
            entries = self.read_env(path, origin, *is_raw, outer, into)?;
        }
        self.shared.env_file = None;
        if self.variable_files.contains(path) {
            entries.extend(self.shared.set_by_edits());
            into.extend(entries.clone());
        }

        kept.retain(|name, _| !entries.contains_key(name));
        entries.extend(kept.clone());
        self.source.used.extend(entries.keys().cloned());
        self.source.kept.files.insert(name.clone(), kept);
        self.source.variables.files.insert(name, entries);
        Ok(())
    }

    /// Returns `outer` over the variables of `files`, or without any over those of `.env`.
    pub(super) fn environment(
        &mut self,
        outer: &Environment,
        files: &[PathBuf],
        directory: &Path,
        origin: &str,
    ) -> Result<Environment> {
        let default = [directory.join(".env")];
        let is_optional = files.is_empty();

        let mut variables = Pairs::new();
        for file in if is_optional { &default } else { files } {
            self.variable_files.insert(file.clone());
            if self.has_file(file) || !is_optional {
                self.read_env(file, origin, false, &|key| outer.get(key).cloned(), &mut variables)?;
            }
        }
        self.name_from_variable =
            self.name_from_variable.take().or(variables.get(PROJECT_NAME).cloned());
        Ok(outer.over(variables))
    }

    /// Merges files into one tree, with everything that they extend and include.
    pub(super) fn project(
        &mut self,
        files: &[PathBuf],
        scope: Scope,
        origin: &str,
    ) -> Result<Node> {
        let mut root = Node::default();
        for file in files {
            if self.including.contains(file) {
                bail!("{origin}{} includes itself", self.name(file));
            }
            if self.including.len() >= DEPTH_MAX {
                bail!("{origin}includes are nested more than {DEPTH_MAX} deep");
            }

            let text = self.read(file, origin)?;
            self.add(&mut root, file, &text, scope)?;
        }
        Ok(complete(root, scope))
    }

    /// Merges the documents of one file into `root`.
    pub(super) fn add(
        &mut self,
        root: &mut Node,
        file: &Path,
        text: &str,
        scope: Scope,
    ) -> Result<()> {
        for document in self.parse(file, text)? {
            self.add_document(root, file, document, scope)?;
        }
        Ok(())
    }

    /// Checks one document, and merges it into `root`.
    pub(super) fn add_document(
        &mut self,
        root: &mut Node,
        file: &Path,
        mut document: Node,
        scope: Scope,
    ) -> Result<()> {
        normalize::document(&mut document, scope, &mut self.shared)?;

        self.including.push(file.to_owned());
        let mut layer = self.includes(&document, scope)?;
        self.including.pop();
        document.take("include");

        let mut bases = BTreeMap::new();
        // A service may extend one that its file includes.
        let mut own = layer.clone();
        merge(&mut own, document.clone());
        bases.insert(file.to_owned(), own);
        for (name, service) in document.entries_mut("services") {
            let mut chain = vec![(file.to_owned(), name.clone())];
            self.extend(service, &mut chain, &mut bases, scope)?;
        }

        merge(&mut layer, document);
        merge(root, layer);
        Ok(())
    }

    fn parse(&self, file: &Path, text: &str) -> Result<Vec<Node>> {
        // Line numbers count line feeds, and YAML reads every line ending as one.
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        source::parse(&self.name(file), &text, &self.shared.budget)
    }

    fn includes(&mut self, document: &Node, scope: Scope) -> Result<Node> {
        let mut all = Node::default();
        for (index, include) in document.items("include").iter().enumerate() {
            let origin = format!("{}: ", include.at.describe(&format!("include[{index}]")));
            let paths = |key| -> Vec<PathBuf> {
                include.items(key).iter().filter_map(Node::text).map(PathBuf::from).collect()
            };

            let files = paths("path");
            let Some(first) = files.first() else { bail!("{origin}`path` is missing") };
            let directory = include.text_of("project_directory").map(PathBuf::from);
            let directory = directory.as_deref().unwrap_or(parent(first));

            let environment =
                &self.environment(scope.environment, &paths("env_file"), directory, &origin)?;
            merge(&mut all, self.project(&files, Scope { directory, environment }, &origin)?);
        }
        Ok(all)
    }

    /// Lays `service`, the last of `chain`, over the one it extends. `bases` caches the files.
    fn extend(
        &mut self,
        service: &mut Node,
        chain: &mut Vec<(PathBuf, String)>,
        bases: &mut BTreeMap<PathBuf, Node>,
        scope: Scope,
    ) -> Result<()> {
        let Some(extends) = service.take("extends") else { return Ok(()) };
        let Some((own_file, own_name)) = chain.last() else { return Ok(()) };

        let origin = format!("{}: ", extends.at.describe(&format!("services.{own_name}.extends")));
        let Some(name) = extends.text_of("service") else { bail!("{origin}`service` is missing") };
        let file = extends.text_of("file").map_or_else(|| own_file.clone(), PathBuf::from);

        if chain.contains(&(file.clone(), name.clone())) {
            bail!("{origin}{name} extends itself");
        }
        if chain.len() > DEPTH_MAX {
            bail!("{origin}more than {DEPTH_MAX} services extend each other");
        }

        if !bases.contains_key(&file) {
            let text = self.read(&file, &origin)?;
            let mut root = Node::default();
            let scope = Scope { directory: parent(&file), ..scope };
            for mut document in self.parse(&file, &text)? {
                normalize::document(&mut document, scope, &mut self.shared)?;
                merge(&mut root, document);
            }
            bases.insert(file.clone(), root);
        }

        let Some(base) = bases[&file].get("services").and_then(|all| all.get(&name)) else {
            bail!("{origin}{} has no service {name}", self.name(&file));
        };
        self.shared.budget.spend(base.bytes()).map_err(|error| anyhow!("{origin}{error}"))?;

        let mut base = base.clone();
        chain.push((file, name));
        self.extend(&mut base, chain, bases, scope)?;
        extension::narrow_base(&mut base, service);

        base.at = service.at.clone();
        base.tag = service.tag;
        // The service's tag is about earlier files, not about its base.
        merge(&mut base, Node { tag: source::Tag::Merge, ..std::mem::take(service) });
        *service = base;
        Ok(())
    }
}

/// Applies the tags, and the one default that depends on the project's directory.
pub(super) fn complete(mut root: Node, scope: Scope) -> Node {
    settle(&mut root);
    for (_, service) in root.entries_mut("services") {
        if let Some(build) = service.get_mut("build") {
            build.set_default("context", scope.directory.to_string_lossy().into());
        }
    }
    root
}
