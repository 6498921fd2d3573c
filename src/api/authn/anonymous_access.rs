//! Which requests without credentials run as `system:anonymous`. The others get a 401.

use std::collections::BTreeSet;

/// This path stands for all below it, because the sign-in page needs files whose names change.
const DASHBOARD: &str = "/ui/";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum AnonymousAccess {
    #[default]
    Everywhere,
    Only(BTreeSet<String>),
}

impl AnonymousAccess {
    pub(crate) fn allows(&self, path: &str) -> bool {
        let Self::Only(paths) = self else { return true };
        paths.contains(path) || (path.starts_with(DASHBOARD) && paths.contains(DASHBOARD))
    }
}
