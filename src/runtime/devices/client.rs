//! Calls the methods of a device plugin.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use prost::Message;

use super::messages::PluginOptions;
use crate::runtime::grpc;

pub(super) const VERSION: &str = "v1beta1";

/// Timeout of a call to a plugin. Preparing a device may include resetting it.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A connected device plugin.
pub(super) struct Plugin {
    pub(super) socket: PathBuf,
    pub options: PluginOptions,
}

impl Plugin {
    pub async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<R> {
        let path = format!("{VERSION}.DevicePlugin/{method}");
        let response = grpc::call(&self.socket, &path, request, CALL_TIMEOUT).await;
        response.with_context(|| format!("{method} failed"))
    }
}
