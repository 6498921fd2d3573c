//! Flags, configuration files and file encodings.
