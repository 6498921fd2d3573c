//! The change history: who changed which object, when, and how.
//!
//! - A write never waits for the history, and never fails because of it.
//! - Each author has a share of the rate and of the disk, and loses only their own changes beyond it.
//! - What is dropped leaves a [`Gap`](queue::Gap), which queries report. A crash may lose the last changes
//!   without one: this is no audit log.
//!
//! A master puts the writes that it served in its [`queue`], and from there in its [`files`]. The
//! [`service`] of any master merges what each finds in a [`search`].

mod files;
mod history;
mod images;
mod queue;
mod search;
mod service;
#[cfg(test)]
mod tests;

pub(crate) use self::history::{History, IMPERSONATOR, Write};
pub(crate) use self::images::ImageWrite;
pub(crate) use self::service::{ChangeService, NODE_SERVICE};
