//! The built-in ingress.
