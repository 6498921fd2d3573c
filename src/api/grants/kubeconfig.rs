//! A grantee's kubeconfig. It refers to no file, and has none of the granter's credentials.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::objects::Grantee;
use crate::client::kubeconfig::MASTERS;
use crate::client::servers::Server;
use crate::client::{Client, Target};
use crate::object::grants::{API_NAME, GrantRequest, Trust};
use crate::object::schema::encode;
use crate::object::status::{Result, Status};
use crate::object::{Gvr, Value, meta};

/// The kubeconfig's entry for the cluster.
pub(super) struct ClusterEntry(Value);

impl ClusterEntry {
    pub(super) async fn new(client: &dyn Client, request: &GrantRequest) -> Result<Self> {
        let servers = &request.servers;
        let first = servers.first().map_or("", String::as_str);
        let server = Server::parse(first, None).map_err(|error| {
            Status::bad_request(format!("the address of the API is wrong: {error}"))
        })?;
        let trust = match &request.trust {
            Some(trust) => trust.clone(),
            None => default_trust(client, &request.namespace).await?,
        };

        let mut cluster = json!({"server": server.url});
        if let Some(data) = trust.certificate_authority_data {
            cluster["certificate-authority-data"] = data.into();
        }
        if let Some(name) = trust.tls_server_name {
            cluster["tls-server-name"] = name.into();
        }
        if servers.len() > 1 {
            cluster["extensions"] = json!([{"name": MASTERS, "extension": {"servers": servers}}]);
        }
        Ok(Self(cluster))
    }

    pub(super) fn kubeconfig(&self, grantee: &Grantee, token: &str) -> String {
        // Each entry's name has the address, so that the kubeconfigs of two clusters can be merged.
        let name = meta::text(&self.0, &["server"]).trim_start_matches("https://");
        let user = format!("{}@{name}", grantee.account_name());
        let context = json!({"cluster": name, "user": user, "namespace": grantee.namespace});

        encode::yaml(&json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": name, "cluster": self.0}],
            "users": [{"name": user, "user": {"token": token}}],
            "contexts": [{"name": user, "context": context}],
            "current-context": user,
        }))
    }
}

/// Returns the settings with which the pods of a namespace verify the API. They hold at every address.
async fn default_trust(client: &dyn Client, namespace: &str) -> Result<Trust> {
    let target = Target::object(&Gvr::new("", "v1", "configmaps"), namespace, "kube-root-ca.crt");
    let config_map = client.get(&target).await?;
    let authority = meta::text(&config_map, &["data", "ca.crt"]);

    Ok(Trust {
        certificate_authority_data: Some(STANDARD.encode(authority)),
        tls_server_name: Some(API_NAME.to_owned()),
    })
}
