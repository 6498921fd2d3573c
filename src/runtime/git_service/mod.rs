//! Answers the stack controller's calls about Git repositories; see [`Call`].
//!
//! A repository is untrusted input. Each module keeps it from one thing that the node has:
//!
//! | module | purpose |
//! |---|---|
//! | [`git`], [`reach`] | runs git without the host's settings and logins, and only to allowed addresses |
//! | [`checkout`] | the files of one commit, for one call, and no file outside them |
//! | [`load`] | turns a checkout into a submission |
//! | [`recipe`], [`dockerfile`] | what a build may ask for, and which images it starts from |
//! | [`build`] | runs a build within limits, and stores its image |

mod build;
mod checkout;
mod dockerfile;
mod git;
mod load;
mod reach;
mod recipe;

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use serde::Serialize;
use tokio::sync::{OwnedMutexGuard, Semaphore};

use self::build::Docker;
use self::checkout::Checkout;
use self::git::Git;
use super::SharedKubelet;
use super::images::NamedLocks;
use crate::interfaces::fan_out::NodeService;
use crate::interfaces::node::{NodeBody, full_body};
use crate::model::confinement::is_confined;
use crate::model::stack::git_calls::{Build, Built, Call, Failure, Head, Load, Loaded};
use crate::model::stack::git_calls::{Remote, Reply};
use crate::object::Status;
use crate::stdx::tasks::blocking::spawn_blocking;

/// Has the checkouts, in the kubelet's directory.
const DIRECTORY: &str = "checkouts";
const POLLS_MAX: usize = 8;
/// With the one build, this bounds the number of checkouts.
const LOADS_MAX: usize = 2;

/// Returns a failure that only another commit or other settings can cure.
fn refused(message: impl Display) -> Failure {
    Failure { message: format!("{message:#}"), ..Failure::default() }
}

/// Returns a failure of the node or the network, after which the same call may succeed.
fn passing(message: impl Display) -> Failure {
    Failure { is_passing: true, ..refused(message) }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Reply<T> + Send + 'static) -> Reply<T> {
    spawn_blocking(work).await.map_err(passing)?
}

pub(super) struct GitService {
    kubelet: SharedKubelet,
    docker_host: String,
    directory: PathBuf,
    polls: Semaphore,
    loads: Semaphore,
    builds: Semaphore,
    tenants: NamedLocks,
}

impl GitService {
    /// Also removes the checkouts that a killed process has left.
    pub(super) fn new(kubelet: SharedKubelet, docker_host: &str) -> Self {
        let directory = kubelet.config.data_dir.join(DIRECTORY);
        checkout::remove(&directory);

        Self {
            kubelet,
            docker_host: docker_host.to_owned(),
            directory,
            polls: Semaphore::new(POLLS_MAX),
            loads: Semaphore::new(LOADS_MAX),
            builds: Semaphore::new(1),
            tenants: NamedLocks::default(),
        }
    }

    /// A confined namespace makes one call at a time, so that its slow servers cannot take all turns.
    async fn tenants_turn(&self, remote: &Remote) -> Option<OwnedMutexGuard<()>> {
        if !is_confined(&remote.namespace) {
            return None;
        }
        Some(self.tenants.lock(remote.namespace.name.as_deref()?).await)
    }

    async fn head(&self, remote: &Remote, branch: Option<&str>) -> Reply<Head> {
        let _tenant = self.tenants_turn(remote).await;
        let _turn = self.polls.acquire().await.map_err(passing)?;
        Git::new(&self.kubelet, remote).await?.head(branch).await
    }

    async fn check_out(&self, request: &Load) -> Reply<Arc<Checkout>> {
        let git = Git::new(&self.kubelet, &request.remote).await?;
        Checkout::fetch(git, &self.directory, &request.commit).await.map(Arc::new)
    }

    async fn load(&self, request: Load) -> Reply<Loaded> {
        let _tenant = self.tenants_turn(&request.remote).await;
        let _turn = self.loads.acquire().await.map_err(passing)?;

        let checkout = self.check_out(&request).await?;
        blocking(move || load::submission(&checkout, &request)).await
    }

    async fn build(&self, request: Build) -> Reply<Built> {
        let _turn = self.builds.acquire().await.map_err(passing)?;
        let checkout = self.check_out(&request.load).await?;

        let files = checkout.clone();
        let load = request.load.clone();
        let project = blocking(move || load::project(&files, &load)).await?;

        let docker = Docker::find(&self.docker_host, checkout.scratch()).await?;
        build::run(&self.kubelet, &docker, &checkout, &project, &request).await
    }
}

fn to_body<T: Serialize>(reply: &Reply<T>) -> Result<NodeBody, Status> {
    Ok(full_body(serde_json::to_vec(reply).map_err(Status::internal)?))
}

#[async_trait]
impl NodeService for GitService {
    async fn handle(&self, _path: &str, body: Bytes) -> Result<NodeBody, Status> {
        // The parser's error could quote a credential.
        let unknown = |_| Status::internal("the node does not understand the call: upgrade it");

        match serde_json::from_slice(&body).map_err(unknown)? {
            Call::Head { remote, branch } => {
                to_body(&Box::pin(self.head(&remote, branch.as_deref())).await)
            }
            Call::Load(request) => to_body(&Box::pin(self.load(*request)).await),
            Call::Build(request) => to_body(&Box::pin(self.build(*request)).await),
        }
    }
}
