//! Automatic certificates.
