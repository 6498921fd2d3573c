//! Finds the paths that overlap a path, which means that one of the two contains the other.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::path::{Path, PathBuf};

/// A set of paths, each with a value.
///
/// It keeps only the outermost paths, because whatever overlaps `/srv/shop` also overlaps `/srv`.
#[derive(Default)]
pub(super) struct Paths<T>(BTreeMap<PathBuf, T>);

impl<T: Copy> Paths<T> {
    /// Adds a path, and returns the values of the outermost paths that overlapped it.
    pub(super) fn insert(&mut self, path: &Path, value: T) -> Vec<T> {
        if let Some(outer) = self.containing(path) {
            return vec![outer];
        }

        let inner = Vec::from_iter(self.below(path).cloned());
        self.0.insert(path.to_owned(), value);
        inner.iter().filter_map(|path| self.0.remove(path)).collect()
    }

    pub(super) fn overlaps(&self, path: &Path) -> bool {
        self.containing(path).is_some() || self.below(path).next().is_some()
    }

    /// Paths are ordered by their components, so a directory comes directly before its content.
    fn containing(&self, path: &Path) -> Option<T> {
        let (previous, value) = self.0.range::<Path, _>((Unbounded, Included(path))).next_back()?;
        path.starts_with(previous).then_some(*value)
    }

    fn below(&self, path: &Path) -> impl Iterator<Item = &PathBuf> {
        let later = self.0.range::<Path, _>((Excluded(path), Unbounded));
        later.map(|(other, _)| other).take_while(move |other| other.starts_with(path))
    }
}
