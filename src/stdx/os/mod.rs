//! Files, mounts, descriptors and other programs: what clusterd needs of Linux and systemd.
//!
//! | module | contents |
//! |---|---|
//! | `files` | atomic replacement of our own files |
//! | `optional_io` | access to files that may be missing |
//! | `confined` | paths below a directory that someone else controls |
//! | `mounts`, `selinux` | mount tables and bind mounts; labels for containers |
//! | `program`, `memory` | running a program with limits; measuring child processes |
//! | `confidential` | the output of a program that had access to Secrets |
//! | `descriptors`, `systemd` | passing descriptors; notifications and the descriptor store |
//! | `sudo` | the advice for a command that needs root |
//! | `sysctl` | the kernel's settings, and when those of the whole machine may be changed |

pub(crate) mod confidential;
pub(crate) mod confined;
pub(crate) mod descriptors;
pub(crate) mod files;
pub(crate) mod memory;
pub(crate) mod mounts;
pub(crate) mod optional_io;
pub(crate) mod program;
pub(crate) mod selinux;
pub(crate) mod sudo;
pub(crate) mod sysctl;
pub(crate) mod systemd;
