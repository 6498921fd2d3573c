//! Route filters and ingress-nginx annotations.
