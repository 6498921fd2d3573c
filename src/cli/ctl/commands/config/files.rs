//! The kubeconfig files as `ctl config` changes them.
//!
//! As in kubectl, an entry is changed in the file that defines it, and a new one goes to the first file.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::json;

use crate::cli::ctl::output::notice;
use crate::client::kubeconfig::{ADMIN_PATH, KubeconfigFiles};
use crate::object::schema::encode;
use crate::object::{Value, meta};
use crate::stdx::os::files;

pub(super) const CURRENT_CONTEXT: &str = "current-context";

/// One of the lists of named entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Section {
    Clusters,
    Contexts,
    Users,
}

impl Section {
    pub(super) const ALL: [Self; 3] = [Self::Clusters, Self::Contexts, Self::Users];

    pub(super) const fn list(self) -> &'static str {
        match self {
            Self::Clusters => "clusters",
            Self::Contexts => "contexts",
            Self::Users => "users",
        }
    }

    /// The key of an entry's fields.
    pub(super) const fn singular(self) -> &'static str {
        match self {
            Self::Clusters => "cluster",
            Self::Contexts => "context",
            Self::Users => "user",
        }
    }

    pub(super) fn entries(self, config: &Value) -> &[Value] {
        config.get(self.list()).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }
}

pub(super) fn entry_name(entry: &Value) -> &str {
    meta::text(entry, &["name"])
}

struct File {
    path: PathBuf,
    config: Value,
    /// What the file held when it was read.
    stored: Value,
}

/// The fields of a cluster, context or user.
pub(super) struct Entry<'a> {
    pub fields: &'a mut Value,
    /// The kubeconfig that has it.
    pub file: &'a Path,
}

/// One or more files, in the order of precedence.
pub(super) struct Kubeconfigs(Vec<File>);

impl Kubeconfigs {
    /// Reads the files that exist. If none does, the last one is created when it is saved.
    pub(super) fn open(paths: &[PathBuf]) -> anyhow::Result<Self> {
        let mut files = Vec::new();
        for path in paths.iter().filter(|path| path.exists()) {
            let config = KubeconfigFiles::read(std::slice::from_ref(path))?.merged();
            files.push(File { path: path.clone(), stored: config.clone(), config });
        }

        if files.is_empty() {
            let path = paths.last().context("no kubeconfig is selected")?.clone();
            files.push(File { path, config: json!({}), stored: json!({}) });
        }
        Ok(Self(files))
    }

    fn file_index(&self, section: Section, name: &str) -> Option<usize> {
        self.0.iter().position(|file| {
            section.entries(&file.config).iter().any(|entry| entry_name(entry) == name)
        })
    }

    /// Returns the file that defines an entry.
    pub(super) fn path_of(&self, section: Section, name: &str) -> Option<&Path> {
        self.file_index(section, name).map(|index| self.0[index].path.as_path())
    }

    pub(super) fn has(&self, section: Section, name: &str) -> bool {
        self.file_index(section, name).is_some()
    }

    pub(super) fn current_context(&self) -> &str {
        let mut names = self.0.iter().map(|file| meta::text(&file.config, &[CURRENT_CONTEXT]));
        names.find(|name| !name.is_empty()).unwrap_or_default()
    }

    pub(super) fn set_current_context(&mut self, name: &str) {
        meta::set(&mut self.0[0].config, &[CURRENT_CONTEXT], name);
    }

    /// Clears it in all files, because that of the next file would take its place.
    pub(super) fn unset_current_context(&mut self) {
        for file in &mut self.0 {
            meta::remove(&mut file.config, &[CURRENT_CONTEXT]);
        }
    }

    /// Returns an entry, which is added if no file has it.
    pub(super) fn entry(&mut self, section: Section, name: &str) -> anyhow::Result<Entry<'_>> {
        anyhow::ensure!(!name.is_empty(), "the name of a {} cannot be empty", section.singular());

        let index = self.file_index(section, name).unwrap_or(0);
        let File { path, config, .. } = &mut self.0[index];
        let list = list_mut(config, section).with_context(|| path.display().to_string())?;

        let position = list.iter().position(|entry| entry_name(entry) == name);
        let position = position.unwrap_or_else(|| {
            list.push(json!({"name": name, section.singular(): {}}));
            list.len() - 1
        });

        let fields = meta::at_mut(&mut list[position], &[section.singular()]);
        let fields = fields.filter(|fields| fields.is_object() || fields.is_null());
        let fields = fields.with_context(|| format!("{}: {name} is not a map", path.display()))?;
        Ok(Entry { fields, file: path })
    }

    /// Removes an entry, and returns the file that had it.
    pub(super) fn remove(&mut self, section: Section, name: &str) -> anyhow::Result<PathBuf> {
        let file = self.file_with(section, name)?;
        list_mut(&mut file.config, section)?.retain(|entry| entry_name(entry) != name);
        Ok(file.path.clone())
    }

    pub(super) fn rename_context(&mut self, old: &str, new: &str) -> anyhow::Result<()> {
        anyhow::ensure!(!new.is_empty(), "the name of a context cannot be empty");
        anyhow::ensure!(!self.has(Section::Contexts, new), "the context {new:?} already exists");

        let file = self.file_with(Section::Contexts, old)?;
        for entry in list_mut(&mut file.config, Section::Contexts)? {
            if entry_name(entry) == old {
                meta::set(entry, &["name"], new);
            }
        }

        for file in &mut self.0 {
            if meta::text(&file.config, &[CURRENT_CONTEXT]) == old {
                meta::set(&mut file.config, &[CURRENT_CONTEXT], new);
            }
        }
        Ok(())
    }

    fn file_with(&mut self, section: Section, name: &str) -> anyhow::Result<&mut File> {
        let singular = section.singular();
        let index = self.file_index(section, name);
        let index =
            index.with_context(|| format!("no {singular} exists with the name: {name:?}"))?;
        Ok(&mut self.0[index])
    }

    /// Writes the files that have changed.
    pub(super) fn save(self) -> anyhow::Result<()> {
        for mut file in self.0.into_iter().filter(|file| file.config != file.stored) {
            meta::set(&mut file.config, &["apiVersion"], "v1");
            meta::set(&mut file.config, &["kind"], "Config");

            write_kubeconfig(&file.path, &encode::yaml(&file.config))
                .with_context(|| format!("cannot write {}", file.path.display()))?;

            if files::is_same_file(&file.path, Path::new(ADMIN_PATH)) {
                notice!(
                    "Warning: the server rewrites {ADMIN_PATH} when it starts. To keep your changes, \
                     make them in a copy that KUBECONFIG names."
                );
            }
        }
        Ok(())
    }
}

fn list_mut(config: &mut Value, section: Section) -> anyhow::Result<&mut Vec<Value>> {
    let list = meta::at_mut(config, &[section.list()]).context("the file is not a map")?;
    if list.is_null() {
        *list = json!([]);
    }
    list.as_array_mut().with_context(|| format!("{} is not a list", section.list()))
}

/// Writes a kubeconfig atomically. It holds private keys, so a new file is private, and an existing one
/// keeps its owner and mode.
fn write_kubeconfig(path: &Path, text: &str) -> std::io::Result<()> {
    if !path.exists() {
        std::fs::create_dir_all(path.parent().unwrap_or(Path::new("")))?;
        return files::replace(path, text.as_bytes());
    }

    // Write to the target of a symlink instead of replacing the link.
    let path = std::fs::canonicalize(path)?;
    let before = std::fs::metadata(&path)?;
    files::replace(&path, text.as_bytes())?;

    // Under sudo, the file must stay its user's. Others may not give a file away, and then keep it private.
    match std::os::unix::fs::chown(&path, Some(before.uid()), Some(before.gid())) {
        Ok(()) => std::fs::set_permissions(&path, before.permissions()),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            notice!("Warning: {} is now yours, and private: {error}", path.display());
            Ok(())
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn mode(path: &Path) -> u32 {
        std::fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn a_new_file_is_private_and_an_old_one_keeps_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".kube/config");
        write_kubeconfig(&path, "a").unwrap();
        assert_eq!(mode(&path), 0o600);

        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        write_kubeconfig(&path, "b").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "b");
        assert_eq!(mode(&path), 0o640);
    }

    #[test]
    fn an_entry_is_changed_in_the_file_that_defines_it() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["first", "second"].map(|name| dir.path().join(name));
        std::fs::write(&paths[0], "# kept\n{}").unwrap();
        std::fs::write(&paths[1], "users: [{name: a, user: {token: old}}]").unwrap();

        let mut files = Kubeconfigs::open(&paths).unwrap();
        meta::set(files.entry(Section::Users, "a").unwrap().fields, &["token"], "new");
        files.save().unwrap();

        assert_eq!(std::fs::read_to_string(&paths[0]).unwrap(), "# kept\n{}");
        assert!(std::fs::read_to_string(&paths[1]).unwrap().contains("token: new"));
    }
}
