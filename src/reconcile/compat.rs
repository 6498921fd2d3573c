//! Released items that have moved or have a successor.

#[doc(hidden)]
pub use crate::model::{local_path, predicates};
