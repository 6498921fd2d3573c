//! The logging flags, which servers and agents share.
