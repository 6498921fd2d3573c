//! The hooks of a service: `pre_start`, `post_start` and `pre_stop`.

use serde::Deserialize;

use super::model::{Mount, Pairs};
use super::schema::Shape::{self, *};
use super::schema::{MOUNT, TEXTS};
use super::{forms, normalize};

pub(super) const HOOK: Shape = Fields(&[
    ("command", Command),
    ("environment", Variables),
    ("privileged", Flag),
    ("user", Text),
    ("working_dir", Text),
]);

pub(super) const PRE_START: Shape = List(&Fields(&[
    ("cap_add", TEXTS),
    ("cap_drop", TEXTS),
    ("command", Command),
    ("entrypoint", Command),
    ("environment", Variables),
    ("image", Text),
    ("per_replica", Flag),
    ("privileged", Flag),
    ("read_only", Flag),
    ("user", Text),
    ("volumes", List(&Short(forms::mount, &Then(&MOUNT, normalize::mount)))),
    ("working_dir", Text),
]));

/// A command that runs in the service's container.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Hook {
    pub command: Vec<String>,
    pub user: String,
    pub privileged: bool,
    pub working_dir: String,
    pub environment: Pairs,
}

/// An entry of `pre_start`: a container that runs before the service's. It inherits what it does not set.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Step {
    pub image: Option<String>,
    pub entrypoint: Option<Vec<String>>,
    pub command: Option<Vec<String>>,
    pub environment: Pairs,
    pub user: Option<String>,
    pub working_dir: Option<String>,
    pub privileged: Option<bool>,
    pub read_only: Option<bool>,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub volumes: Vec<Mount>,
    pub per_replica: bool,
}
