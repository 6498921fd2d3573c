//! The IPVS proxy mode.
