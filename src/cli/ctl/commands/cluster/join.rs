//! `ctl cluster join`. Every step can be repeated, so an interrupted join is finished by running it again.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::json;

use super::account::{self, apply, owned_by};
use super::{POLL_INTERVAL, cluster_id, secret_target};
use crate::cli::ctl::clusters::{cluster_target, list_clusters};
use crate::cli::ctl::output;
use crate::cli::ctl::resource::pending_crds::{kinds_defined_by_crd, wait_until_served};
use crate::cli::ctl::session::Session;
use crate::client::kubeconfig::{Access, KubeconfigFiles};
use crate::client::servers::Server;
use crate::client::{Client, PatchKind, Target, WriteOptions};
use crate::model::view::clusters::Cluster;
use crate::model::view::{self, Condition};
use crate::object::federation::{
    self, API_VERSION, SECRET_AUTHORITY, SECRET_OTHER_SERVERS, SECRET_SERVER,
    SECRET_TLS_SERVER_NAME, SECRET_TOKEN, SECRET_TYPE,
};
use crate::object::selector::{is_dns_label, is_label_value, is_qualified_name};
use crate::object::{Gvr, Map, Value, meta};
use crate::stdx::encoding::duration;

/// The name of the Cluster that the first join creates for the hub.
const HUB_NAME: &str = "hub";

/// Arguments of `ctl cluster join`.
#[derive(Args, Clone, Debug)]
pub(super) struct Join {
    /// Name of the member on the hub
    #[arg(value_parser = parse_name)]
    name: String,
    /// An administrator's kubeconfig for the member. It is used once and not stored
    #[arg(long, value_name = "FILE")]
    member_kubeconfig: PathBuf,
    /// Context of the member's kubeconfig [default: its current context]
    #[arg(long, value_name = "NAME")]
    member_context: Option<String>,
    /// URL at which the hub reaches the member [default: as in the member's kubeconfig]
    #[arg(long, value_name = "URL", value_parser = parse_server)]
    member_server: Option<String>,
    /// Label by which policies can select the member (repeatable)
    #[arg(long, short = 'l', value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// How long to wait until the hub has reached the member; 0s does not wait
    #[arg(long, default_value = "30s", value_parser = duration::parse_flag)]
    timeout: Duration,
}

fn parse_name(text: &str) -> Result<String, String> {
    let advice = "use at most 63 lower-case letters, digits and hyphens";
    is_dns_label(text).then(|| text.to_owned()).ok_or_else(|| advice.to_owned())
}

fn parse_server(text: &str) -> Result<String, String> {
    Server::parse(text, None).map(|server| server.url).map_err(|error| format!("{error:#}"))
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if is_qualified_name(key) && is_label_value(value) => {
            Ok((key.to_owned(), value.to_owned()))
        }
        _ => Err("expected a valid label, such as region=eu".to_owned()),
    }
}

impl Join {
    pub(super) async fn run(&self, hub: &Session) -> anyhow::Result<()> {
        let files = KubeconfigFiles::read(std::slice::from_ref(&self.member_kubeconfig))?;
        let (mut access, source) = files.resolve(self.member_context.as_deref())?;
        // A kubeconfig that was copied from a master may have only a loopback address.
        access.others.extend(self.member_server.clone());
        anyhow::ensure!(
            !access.authority.is_empty(),
            "the member's kubeconfig needs certificate-authority or certificate-authority-data, \
             with which the hub verifies the member"
        );

        let member = Session::new(&access, source, None)?;
        let member_id = cluster_id(&member).await.map_err(in_member)?;
        let hub_id = cluster_id(hub).await?;
        anyhow::ensure!(
            member_id != hub_id,
            "{} describes the hub itself, which is always part of its federation",
            self.member_kubeconfig.display()
        );

        let clusters = list_clusters(hub).await?;
        check_name(&self.name, &member_id, &clusters)?;

        install_definitions(hub).await?;
        if !clusters.iter().any(|cluster| cluster.spec.hub) {
            ensure_cluster(hub, HUB_NAME, true, &[]).await?;
        }

        let account = account::name(&hub_id);
        let token = account::create(&member.http, &account).await.map_err(in_member)?;

        let address = self.address(access, &member);
        let mut secret = credential_secret(&self.name, &address, &token);
        let target = secret_target(&federation::secret_name(&self.name));
        // The Secret comes first, so that the Cluster is never without one.
        apply(&hub.http, &target, secret.clone()).await?;
        let cluster = ensure_cluster(hub, &self.name, false, &self.label).await?;
        secret["metadata"]["ownerReferences"] = owned_by(&cluster);
        apply(&hub.http, &target, secret).await?;

        if !self.timeout.is_zero() {
            self.wait_until_ready(hub, &address.server).await?;
        }
        output::print(&format!("cluster/{} joined\n", self.name))
    }

    /// Returns where the hub finds the member.
    fn address(&self, mut access: Access, member: &Session) -> Access {
        if let Some(url) = &self.member_server {
            access.server.clone_from(url);
            access.others.clear();
        } else if access.tls_server_name.is_none() {
            // The server that has responded is first. A master's kubeconfig starts with a loopback address,
            // which is wrong on any other host.
            let servers = member.http.servers().all();
            let is_loopback = |server: &Server| {
                server.host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
            };
            if let Some((first, others)) = servers.split_first() {
                let others = others.iter().filter(|it| is_loopback(first) || !is_loopback(it));
                access.server.clone_from(&first.url);
                access.others = others.map(|server| server.url.clone()).collect();
            }
        }
        access
    }

    async fn wait_until_ready(&self, hub: &Session, server: &str) -> anyhow::Result<()> {
        let deadline = tokio::time::Instant::now() + self.timeout;
        loop {
            let cluster = view::read(&hub.get(&cluster_target(&self.name)).await?);
            let ready = ready_condition_at(&cluster, server);
            if ready.is_some_and(|ready| ready.status == "True") {
                return Ok(());
            }

            anyhow::ensure!(
                tokio::time::Instant::now() < deadline,
                "cluster {:?} has joined but is not ready: {}\nIf the hub reaches it at another \
                 address than this host does, join again with --member-server URL",
                self.name,
                ready.map_or("the hub has not reported on it", |ready| &ready.message)
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns a Cluster's Ready condition, unless it is about the address of an earlier join.
fn ready_condition_at<'a>(cluster: &'a Cluster, server: &str) -> Option<&'a Condition> {
    cluster.ready_condition().filter(|_| cluster.status.server == server)
}

/// Says which of the two clusters failed.
fn in_member(error: impl Into<anyhow::Error>) -> anyhow::Error {
    anyhow::anyhow!("in the member: {:#}", error.into())
}

/// Checks that `name` is free or already this member's, and that the member has no other name.
fn check_name(name: &str, member_id: &str, clusters: &[Cluster]) -> anyhow::Result<()> {
    let hub = clusters.iter().find(|cluster| cluster.spec.hub);
    let hub_name = hub.map_or(HUB_NAME, |hub| &hub.metadata.name);
    anyhow::ensure!(name != hub_name, "{name:?} is the name of the hub");

    for cluster in clusters {
        let other = &cluster.metadata.name;
        let id = &cluster.status.id;
        if other != name {
            anyhow::ensure!(id != member_id, "this cluster has already joined as {other:?}");
            continue;
        }
        anyhow::ensure!(
            !cluster.metadata.is_deleting(),
            "cluster {name:?} is being removed: finish with `clusterd ctl cluster remove {name}`"
        );
        anyhow::ensure!(
            id.is_empty() || id == member_id,
            "a different cluster has joined as {name:?}: remove it first, or choose another name"
        );
    }
    Ok(())
}

async fn install_definitions(hub: &Session) -> anyhow::Result<()> {
    let resource = Gvr::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let mut kinds = Vec::new();
    for definition in federation::definitions() {
        let target = Target::object(&resource, "", meta::name(&definition));
        kinds.extend(kinds_defined_by_crd(&definition));
        apply(&hub.http, &target, definition).await?;
    }

    for kind in &kinds {
        wait_until_served(hub, kind).await;
    }
    Ok(())
}

/// Creates a Cluster, or adds the labels to the one that exists.
async fn ensure_cluster(
    hub: &Session,
    name: &str,
    is_hub: bool,
    labels: &[(String, String)],
) -> anyhow::Result<Value> {
    let labels: Map = labels.iter().map(|(key, value)| (key.clone(), json!(value))).collect();
    let cluster = json!({"apiVersion": API_VERSION, "kind": "Cluster",
        "metadata": {"name": name, "labels": labels}, "spec": {"hub": is_hub}});

    let target = cluster_target(name);
    let options = WriteOptions::default();
    let stored = match hub.http.create(&target, cluster.clone(), &options).await {
        Err(status) if status.is_already_exists() => {
            hub.http.patch(&target, PatchKind::Merge, cluster, &options).await
        }
        other => other,
    };
    stored.with_context(|| format!("creating cluster {name:?}"))
}

/// Returns the hub's Secret for a member. Of `access`, it holds the addresses and the CA, and no credential.
fn credential_secret(cluster: &str, access: &Access, token: &str) -> Value {
    let others = access.others.join("\n");
    let entries = [
        (SECRET_SERVER, access.server.as_bytes()),
        (SECRET_OTHER_SERVERS, others.as_bytes()),
        (SECRET_AUTHORITY, access.authority.as_slice()),
        (SECRET_TLS_SERVER_NAME, access.tls_server_name.as_deref().unwrap_or("").as_bytes()),
        (SECRET_TOKEN, token.as_bytes()),
    ];

    let entries = entries.into_iter().filter(|(_, value)| !value.is_empty());
    let data: Map = entries.map(|(key, it)| (key.to_owned(), json!(STANDARD.encode(it)))).collect();
    json!({"apiVersion": "v1", "kind": "Secret", "type": SECRET_TYPE,
        "metadata": {"name": federation::secret_name(cluster)}, "data": data})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_has_one_name_and_a_name_one_cluster() {
        let clusters = [
            json!({"metadata": {"name": "main"}, "spec": {"hub": true}, "status": {"id": "0"}}),
            json!({"metadata": {"name": "east"}, "status": {"id": "1"}}),
            json!({"metadata": {"name": "never-reached"}}),
        ]
        .map(|cluster| view::read(&cluster));
        for (name, id) in [("east", "1"), ("west", "2"), ("never-reached", "2"), ("hub", "2")] {
            check_name(name, id, &clusters).unwrap();
        }
        for (name, id, words) in [
            ("main", "2", "name of the hub"),
            ("west", "1", "already joined as \"east\""),
            ("east", "2", "a different cluster"),
        ] {
            let error = check_name(name, id, &clusters).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
        assert!(check_name("hub", "1", &[]).is_err());
    }

    #[test]
    fn a_member_is_not_ready_at_a_new_address_until_the_hub_says_so() {
        let conditions = json!([{"type": "Ready", "status": "True"}]);
        let cluster = json!({"status": {"server": "https://old", "conditions": conditions}});
        let cluster = view::read(&cluster);
        assert_eq!(ready_condition_at(&cluster, "https://old").unwrap().status, "True");
        assert!(ready_condition_at(&cluster, "https://new").is_none());
    }

    #[test]
    fn only_the_new_token_is_stored() {
        let given = Access {
            server: "https://a".to_owned(),
            others: vec!["https://b".to_owned(), "https://c".to_owned()],
            authority: b"CA".to_vec(),
            identity: Some((b"certificate".to_vec(), b"key".to_vec())),
            token: Some("administrator".to_owned()),
            ..Access::default()
        };
        let secret = credential_secret("east", &given, "new");
        assert_eq!(secret["data"].as_object().unwrap().len(), 4);
        let stored = crate::client::member::access(&secret).unwrap();
        assert_eq!((stored.token.as_deref(), stored.identity), (Some("new"), None));
        assert_eq!((stored.server, stored.others), (given.server, given.others));
    }
}
