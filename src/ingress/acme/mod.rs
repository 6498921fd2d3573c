//! Automatic certificates by ACME.
