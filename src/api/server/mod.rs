//! Starts an API server and serves it on the network.
//!
//! The `roles` module supplies the server's dependencies as [`Parts`], so this module does not depend on
//! their implementations. Tests supply only the ones they need.

mod drain;
mod handshake;
mod listen;

use std::sync::Arc;

#[cfg(test)]
pub(crate) use self::listen::connection;
pub use self::listen::{Listener, Protocol, serve};
pub(crate) use super::state::endpoint::{Endpoint, EndpointRequest};
pub use super::state::{Api, Parts};
pub(crate) use super::state::{Check, Metrics};
use super::{admission, crd_controller};

impl Api {
    /// Builds the server's state and starts the controllers that are part of the API server.
    pub fn new(parts: Parts) -> Arc<Self> {
        let api = Arc::new(Self::from_parts(parts));
        api.flow_control.start(&api.data, &api.tasks);
        crd_controller::start(&api);
        admission::policy::status::start(&api);
        api
    }
}
