//! `--embedded-registry`: nodes get the images of registries from each other.
//!
//! Another node's copy only warms Docker's store, under a staging name that no pod can use. The ordinary pull
//! follows, and downloads no layer that Docker has. So the registry alone decides what a name stands for and
//! who may use it, and a wrong copy is never used.
//!
//! | module | runs on | purpose |
//! |---|---|---|
//! | `fetch` | the node that pulls | receives, verifies and loads a copy |
//! | `relay` | a master | finds a node that has the image |
//! | `serve` | that node | packs the image from Docker |

pub(in crate::runtime::images) mod fetch;
pub(super) mod relay;
pub(super) mod serve;

#[cfg(test)]
mod tests;

use std::time::Duration;

const HAS: &str = "/has";
const READ: &str = "/read";

/// After this wait for other transfers, the registry is likely to be faster.
const TURN_WAIT: Duration = Duration::from_secs(30);
