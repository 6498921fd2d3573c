//! The leader's side of the ingress.
