//! Forwards the slog records of raft-rs to `tracing`, because only they show why an election failed.

use slog::{Drain, Level, Logger, Never, OwnedKVList, Record, o};

struct SlogToTracingDrain;

impl Drain for SlogToTracingDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record, _: &OwnedKVList) -> Result<(), Never> {
        let text = record.msg();
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "raft", "{text}"),
            Level::Warning => tracing::warn!(target: "raft", "{text}"),
            Level::Info | Level::Debug => tracing::debug!(target: "raft", "{text}"),
            Level::Trace => tracing::trace!(target: "raft", "{text}"),
        }
        Ok(())
    }
}

/// Returns the logger to pass to raft-rs.
pub(super) fn logger() -> Logger {
    Logger::root(SlogToTracingDrain, o!())
}
