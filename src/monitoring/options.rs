//! The monitoring flags, which servers and agents share.
