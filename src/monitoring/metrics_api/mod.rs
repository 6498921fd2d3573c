//! The custom and external metrics APIs.
