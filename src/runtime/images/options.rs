//! The flags for image pulls and image garbage collection.

use clap::Args;

/// The flags for image pulls and image garbage collection.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ImageOptions {}
