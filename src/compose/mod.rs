//! A Compose project's model, and its conversion to Kubernetes objects.
//!
//! `ctl stack` and the stack controller both use this folder, so it prints nothing. Only [`restore`] makes
//! requests, and those only read.
//!
//! | module | purpose |
//! |---|---|
//! | [`project`] | loads Compose files, and holds the merged project |
//! | [`mounted`] | the local files that become Secrets and ConfigMaps |
//! | [`build_options`] | turns a service's `build` into the options of `docker build` |
//! | [`routes`] | decides which host names lead to which services |
//! | [`convert`] | turns a project into manifests |
//! | [`access`] | what a project reaches outside its own containers |
//! | [`isolation`] | the NetworkPolicy of a service |
//! | [`names`] | the names of a project's objects and images |
//! | [`assembly`] | turns files and stored variables into a submission |
//! | [`submission`] | what a client submits, and its conversion to a record |
//! | [`restore`] | chooses the revision and the backups of a restore |
//! | [`staging`] | separates the project of a copy from its original |
//! | [`record`] | what a stack keeps of one revision |

pub(crate) mod access;
pub(crate) mod assembly;
pub(crate) mod build_options;
pub(crate) mod convert;
pub(crate) mod isolation;
pub(crate) mod mounted;
pub(crate) mod names;
pub(crate) mod project;
pub(crate) mod record;
pub(crate) mod restore;
pub(crate) mod routes;
pub(crate) mod staging;
pub(crate) mod submission;
