//! The exit codes of a failed command.

/// Exit code of a runtime failure.
pub const EXIT_FAILURE: i32 = crate::cli::ctl::EXIT_FAILURE;
/// Exit code of an invalid configuration; nothing was started.
pub const EXIT_BAD_CONFIG: i32 = 64;
