//! The node's ingress controller.
