//! The ingress flags, which servers and agents share.
