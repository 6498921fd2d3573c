//! Keeps what a stack's container keeps under Docker Compose, in the PVCs of [`crate::model::stack::claims`].
//!
//! | module | purpose |
//! |---|---|
//! | `implied` | finds, creates and mounts those PVCs |
//! | [`host_paths`] | a PVC for each bound directory or file, which guards it and has it backed up |
//! | [`anonymous`] | anonymous volumes and an image's `VOLUME`s, and which replica has which |
//! | `borrowed` | the anonymous volumes of other services, for `volumes_from` |
//! | [`rescue`] | takes the data of containers from earlier releases into their PVCs |
//! | [`tmpfs`] | empties the mounts in memory, whose files must not last |

pub(in crate::runtime) mod anonymous;
mod borrowed;
pub(in crate::runtime) mod host_paths;
mod implied;
pub(in crate::runtime) mod rescue;
pub(in crate::runtime) mod tmpfs;
