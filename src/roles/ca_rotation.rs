//! Wires a CA rotation to the local node, on masters and agents.

use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use crate::client::SharedClient;
use crate::client::http::Http;
use crate::cluster::ca_rotation::agent::AgentFollower;
use crate::cluster::ca_rotation::pods::LocalPods;
use crate::cluster::membership::agent::identity::Identity;
use crate::model::pod_credentials::CredentialFile;
use crate::reconcile::Informers;
use crate::runtime::volumes::credentials::credential_files;

pub(super) fn local_pods(node_name: &str, data_dir: &Path, client: SharedClient) -> LocalPods {
    LocalPods { node_name: node_name.to_owned(), data_dir: data_dir.to_owned(), client, files_of }
}

pub(super) fn for_agent(
    node_name: &str,
    data_dir: &Path,
    identity: &Arc<Identity>,
    http: &Http,
    informers: &Informers,
) -> AgentFollower {
    AgentFollower {
        identity: identity.clone(),
        http: http.clone(),
        informers: informers.clone(),
        pods: local_pods(node_name, data_dir, Arc::new(http.clone())),
    }
}

fn files_of(data_dir: &Path, pod: &Pod) -> Vec<CredentialFile> {
    credential_files(&data_dir.join("node"), pod)
}
