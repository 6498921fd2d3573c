//! The network flags, which servers and agents share.
