//! Copies the files of local-path volumes: to and from a restic repository, and between nodes.
//!
//! The work runs in a child process with a memory limit and low priority, so that a large volume cannot harm
//! the node. This module knows no Kubernetes kind. `volume_copies` decides what to copy, and
//! `runtime::volumes::copies` owns the directories on a node.
//!
//! | module | purpose |
//! |---|---|
//! | [`job`], [`launch`], [`worker`] | what can be asked, starting the process, and its entry point |
//! | [`channel`], [`frames`] | the messages between the leader, a node and the process |
//! | [`capture`], [`freezer`] | one point in time of a pod's volumes, with a short pause |
//! | `checkpoint` | a copy on the same node, most of which is made ahead |
//! | [`restic`] | backups, restores and the repository's upkeep |
//! | [`transfer`] | standbys and moves |
//! | [`tree`], [`lineage`] | a volume's files, and where its data has come from |

pub(crate) mod capture;
pub(crate) mod channel;
mod checkpoint;
pub(crate) mod creation;
mod deadline;
pub(crate) mod frames;
pub(crate) mod freezer;
pub(crate) mod job;
pub(crate) mod launch;
mod limits;
pub(crate) mod lineage;
pub(crate) mod restic;
pub(crate) mod transfer;
pub(crate) mod tree;
pub(crate) mod worker;
