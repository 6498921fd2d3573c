//! `clusterd certificate`.
