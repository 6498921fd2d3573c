//! Finds and reads the files of a project, and follows `extends` and `include`.

use super::merge::{merge, settle};
use super::model::Pairs;
use super::normalize::{self, Scope, clean};
use super::source::{self, Node};
use super::variables::{Lookup, Shared};
use crate::stdx::encoding::text;
use anyhow::{Result, anyhow, bail};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const FILE_BYTES_MAX: u64 = 4 << 20;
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

/// Reads a file, and fails if it is larger than `limit` bytes.
pub(crate) fn read_file(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    read_bounded(&mut std::fs::File::open(path)?, limit)
}

fn read_bounded(input: &mut dyn Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        let message = format!("the file is larger than {} KiB", limit >> 10);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// The Compose file in `start` or the nearest directory above it, and its override file.
pub(super) fn find_default(start: &Path) -> Result<Vec<PathBuf>> {
    for directory in start.ancestors() {
        let find = |names: [&str; 4]| {
            names.iter().map(|name| directory.join(name)).find(|path| path.is_file())
        };
        if let Some(file) = find(DEFAULT_NAMES) {
            return Ok([file].into_iter().chain(find(OVERRIDE_NAMES)).collect());
        }
    }
    bail!("there is no compose.yaml in {} or above it: name a file with -c", start.display())
}

pub(super) fn parent(file: &Path) -> &Path {
    file.parent().unwrap_or(file)
}

pub(super) struct Reader {
    pub shared: Shared,
    /// Messages name files relative to this directory.
    working_directory: PathBuf,
    /// The files whose `include` is being read.
    including: Vec<PathBuf>,
}

impl Reader {
    pub(super) fn new(working_directory: PathBuf) -> Self {
        Self { shared: Shared::new(), working_directory, including: Vec::new() }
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
    fn read(&self, path: &Path, origin: &str) -> Result<String> {
        let failed =
            |error: &dyn Display| anyhow!("{origin}cannot read {}: {error}", self.name(path));
        let bytes = match path == Path::new("-") {
            true => read_bounded(&mut io::stdin(), FILE_BYTES_MAX),
            false => read_file(path, FILE_BYTES_MAX),
        };

        let text = bytes.and_then(|bytes| text::read_utf8_or_utf16(bytes.as_slice()));
        let text = text.map_err(|error| failed(&error))?;
        self.shared.budget.spend(OPEN_BYTES + text.len()).map_err(|error| failed(&error))?;
        Ok(text)
    }

    pub(super) fn read_env(
        &mut self,
        path: &Path,
        origin: &str,
        raw: bool,
        outer: Lookup,
        into: &mut Pairs,
    ) -> Result<()> {
        let text = self.read(path, origin)?;
        self.shared.read_env(&self.name(path), &text, raw, outer, into)
    }

    /// Returns `outer` over the variables of `files`, or without any over those of `.env`.
    pub(super) fn environment(
        &mut self,
        outer: &Pairs,
        files: &[PathBuf],
        directory: &Path,
        origin: &str,
    ) -> Result<Pairs> {
        let default = Some(directory.join(".env"));
        let default = default.filter(|path| files.is_empty() && path.exists() && !path.is_dir());
        let mut variables = Pairs::new();
        for file in files.iter().chain(&default) {
            self.read_env(file, origin, false, &|key| outer.get(key).cloned(), &mut variables)?;
        }
        variables.extend(outer.clone());
        Ok(variables)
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
        for mut document in self.documents(file, text, scope)? {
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
        }
        Ok(())
    }

    fn documents(&mut self, file: &Path, text: &str, scope: Scope) -> Result<Vec<Node>> {
        // Line numbers count line feeds, and YAML reads every line ending as one.
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let mut documents = source::parse(&self.name(file), &text, &self.shared.budget)?;
        for document in &mut documents {
            normalize::document(document, scope, &mut self.shared)?;
        }
        Ok(documents)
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
            for document in self.documents(&file, &text, scope)? {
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
