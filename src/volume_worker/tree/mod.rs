//! Reads and writes a directory tree that a pod may be changing, and whose contents are not trusted.
//!
//! Every access starts at the descriptor of a [`Root`]. It follows no symbolic link, crosses no mount and
//! opens nothing but directories and regular files.

pub(crate) mod blocks;
mod error;
mod listing;
mod metadata;
mod root;
pub(crate) mod space;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod walk;

pub(crate) use error::At;
pub(crate) use listing::{Entry, Listing, Stamp};
pub(crate) use metadata::{Attribute, Extras, Metadata};
pub(crate) use root::Root;
pub(crate) use walk::{Size, Walk, wait_until_after, walk, walk_since};
