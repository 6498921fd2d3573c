//! Storage of samples.
