//! The hooks of a service: `pre_start`, `post_start` and `pre_stop`.

use serde::Deserialize;

use super::schema::Shape::{self, *};

const HOOK_USER: Shape = Refuse("a hook runs with the user and environment of its container");

pub(super) const PRE_START: Shape = Refuse("run the command as a service, and depend on it");

pub(super) const HOOK: Shape = Fields(&[
    ("command", Command),
    ("environment", HOOK_USER),
    ("privileged", HOOK_USER),
    ("user", HOOK_USER),
    ("working_dir", HOOK_USER),
]);

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Hook {
    pub command: Vec<String>,
}
