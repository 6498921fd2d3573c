//! The backup settings that `clusterd backup enable` gives to all masters, and the recovery kit.
//!
//! [`super::sharing`] takes the settings to each master.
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
//! | `files` | how the settings and a kit become configuration files |
//! | [`endpoint`] | the API of `clusterd backup` |

pub(crate) mod endpoint;
mod files;
pub(crate) mod kit;
pub(crate) mod settings;
#[cfg(test)]
mod tests;
