//! The ingress-nginx annotations.
