//! The backup settings that `clusterd backup enable` gives to all masters, and the recovery kit.
//!
//! The settings are a record in the store. Each master writes them to ordinary configuration files and
//! reloads, so there is one way to configure backups, and an earlier release reads them too.
//!
//! # Guarantees
//!
//! - A password that the cluster has is never replaced, and no file with a password in use is overwritten.
//! - Settings are shared only after a master has used them to reach the storage.
//! - Only members of `system:masters` can read or change them. They open every cluster snapshot, with the
//!   CAs' keys, so they are not in a Secret.
//!
//! | module | purpose |
//! |---|---|
//! | [`settings`] | the settings, in a form that names no file of a host |
//! | [`kit`] | the recovery kit, and how a master makes one from the flags that it runs with |
//! | [`files`] | the configuration files on one host |
//! | `records` | what the store holds |
//! | [`endpoint`] | the API of `clusterd backup` |
//! | [`follower`] | applies the record on this master |

pub(crate) mod endpoint;
pub(crate) mod files;
pub(crate) mod follower;
pub(crate) mod kit;
mod records;
pub(crate) mod settings;
#[cfg(test)]
mod tests;
