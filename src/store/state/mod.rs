//! The replicated state machine, and the policy that decides when its history is compacted.

pub(super) mod condition;
pub(super) mod history;
pub(super) mod lease;
pub(super) mod machine;
pub(super) mod retention;
pub(super) mod spare_map;
pub(super) mod version;
