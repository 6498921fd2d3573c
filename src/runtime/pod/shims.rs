//! Which containers share a containerd shim, the process that is their parent and holds their output.
//!
//! Docker starts a shim of several MB for each container. From Docker 24, a container can name a group, and
//! joins that group's shim if it runs. A container without a group is a group of its own, named by its id.

use clap::ValueEnum;

use crate::runtime::engine::{Engine, EngineError, EngineFeatures};

/// The value of `--shim-grouping`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum ShimGrouping {
    /// One shim for each pod
    #[default]
    Pod,
    /// One shim for all pods: less memory, but its failure restarts them all
    Node,
}

/// The shim that all pods share with `--shim-grouping node`.
#[derive(Default)]
pub(in crate::runtime) struct NodeShim {
    /// containerd has no lock for a group, so two first containers could replace each other's socket.
    starting: tokio::sync::Mutex<()>,
}

impl NodeShim {
    /// Returns the group of a new sandbox, or `None` if the engine has no groups.
    pub fn group(node: &str, features: &EngineFeatures) -> Option<String> {
        // A shim that always has a pod never exits, so an upgraded containerd needs a new group.
        let revision = &features.containerd_revision;
        features.has_shim_groups.then(|| format!("clusterd/{node}/{revision}"))
    }

    /// Starts a sandbox, which then keeps the shim running for the pod's containers.
    pub async fn start_sandbox(&self, engine: &dyn Engine, id: &str) -> Result<(), EngineError> {
        let _turn = self.starting.lock().await;
        match engine.start(id).await {
            // The shim may have exited with its last container, just after this one had connected to it.
            Err(EngineError::Failed(error)) => {
                tracing::debug!(container = %id, %error, "failed to start a sandbox; trying again");
                engine.start(id).await
            }
            other => other,
        }
    }
}
