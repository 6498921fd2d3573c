//! Eviction, static pods and device plugins.
