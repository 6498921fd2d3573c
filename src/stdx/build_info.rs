//! The release number, the commit and the kind of build of this executable.

use std::sync::OnceLock;

/// The release number, such as "0.2.0".
pub(crate) const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Whether the profile is `dev` or `quick`. Guard assertions for tests with this: no profile has Rust's debug
/// assertions, because they add checks of pointers to every function.
pub(crate) const IS_DEVELOPMENT: bool = matches!(env!("CLUSTERD_PROFILE").as_bytes(), b"debug");

/// The length at which git and GitHub usually abbreviate a commit.
const SHORT_COMMIT_LENGTH: usize = 7;
/// Follows the commit if the checkout had changes, as in the output of `git describe --dirty`.
const DIRTY_SUFFIX: &str = "-dirty";

/// The commit that `src/main.rs` was compiled with. It is not compiled into the library, so that a new
/// commit only relinks the executable.
static EXECUTABLE_COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the commit for the rest of the process. Later calls have no effect.
pub(crate) fn set_commit(commit: &'static str) {
    EXECUTABLE_COMMIT.get_or_init(|| commit);
}

/// The source that an executable was built from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Commit {
    /// The full commit ID, or "unknown" if the source was not a git checkout.
    pub(crate) id: &'static str,
    /// Whether the checkout had uncommitted changes.
    pub(crate) is_dirty: bool,
}

impl Commit {
    /// Returns the commit of this executable.
    pub(crate) fn current() -> Self {
        let commit = EXECUTABLE_COMMIT.get().copied().or(option_env!("CLUSTERD_CHECKOUT_COMMIT"));
        Self::parse(commit.unwrap_or_default())
    }

    /// The text comes from the build's environment and ends up in a semantic version, so anything but
    /// letters and digits counts as unknown.
    fn parse(text: &'static str) -> Self {
        let id = text.strip_suffix(DIRTY_SUFFIX).unwrap_or(text);
        if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Self { id: "unknown", is_dirty: false };
        }

        Self { id, is_dirty: id != text }
    }

    /// Returns the abbreviated ID, such as "1a2b3c4" or "1a2b3c4-dirty".
    pub(crate) fn short(self) -> String {
        let id = self.id.get(..SHORT_COMMIT_LENGTH).unwrap_or(self.id);
        let suffix = if self.is_dirty { DIRTY_SUFFIX } else { "" };
        format!("{id}{suffix}")
    }
}

/// Returns the release and the commit as `--version` prints them: "0.2.0 (1a2b3c4)".
pub(crate) fn description() -> &'static str {
    static DESCRIPTION: OnceLock<String> = OnceLock::new();
    DESCRIPTION.get_or_init(|| format!("{RELEASE} ({})", Commit::current().short()))
}

/// Returns a notice for users if this executable is not optimized. The scripts look for its first words in
/// the output of `--help`.
pub(crate) fn development_notice() -> Option<&'static str> {
    const NOTICE: &str = "This is a development build, which needs several times the CPU and memory of a \
        release. For production, use a package or `./scripts/up --release`.";

    IS_DEVELOPMENT.then_some(NOTICE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_are_abbreviated_and_keep_the_dirty_mark() {
        let clean = Commit::parse("0123456789abcdef0123456789abcdef01234567");
        assert_eq!(clean.short(), "0123456");
        assert!(!clean.is_dirty);

        let dirty = Commit::parse("0123456789abcdef-dirty");
        assert_eq!(dirty.short(), "0123456-dirty");
        assert_eq!(dirty.id, "0123456789abcdef");
    }

    #[test]
    fn text_that_would_break_a_version_is_unknown() {
        for text in ["", "-dirty", "feature/x", "a b", "é"] {
            assert_eq!(Commit::parse(text).short(), "unknown", "{text:?}");
        }
    }
}
