//! Installs the definitions of IngressRoute and Middleware in a cluster that lacks them.
//!
//! They have no schema, because the ingress checks these objects itself. Traefik's own definitions are never
//! replaced, and can replace these later.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde_json::json;

use crate::cli::ctl::output;
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::cli::ctl::stack::objects::{POLL_INTERVAL, TRAEFIK_ROUTES};
use crate::client::{Client, WriteOptions};
use crate::object::Value;

const KINDS: [&str; 2] = ["IngressRoute", "Middleware"];
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(30);

fn definition(kind: &str) -> Value {
    let singular = kind.to_lowercase();
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{singular}s.traefik.io")},
        "spec": {
            "group": "traefik.io",
            "scope": "Namespaced",
            "names": {"kind": kind, "singular": singular, "plural": format!("{singular}s")},
            "versions": [{"name": "v1alpha1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema}}],
        },
    })
}

async fn are_served(session: &Session) -> bool {
    let [routes, middlewares] = TRAEFIK_ROUTES;
    session.kind(routes).await.is_ok() && session.kind(middlewares).await.is_ok()
}

/// Returns a new session that knows both kinds, unless `session` knows them.
pub(super) async fn install(global: &GlobalFlags, session: &Session) -> Result<Option<Session>> {
    if are_served(session).await {
        return Ok(None);
    }

    for definition in KINDS.map(definition) {
        let target = session.target(session.kind_of(&definition).await?, "", "");
        match session.http.create(&target, definition, &WriteOptions::default()).await {
            Err(status) if status.code == 403 => bail!(
                "--proxy-routes needs the definitions of IngressRoute and Middleware, which only an \
                 administrator may install; see docs/reference/stack-sites.md#the-definitions"
            ),
            Err(status) if status.code != 409 => {
                return Err(status).context("cannot install the definitions for --proxy-routes");
            }
            _ => {}
        }
    }
    output::print("installed the definitions of IngressRoute and Middleware\n")?;

    let discover = async {
        loop {
            let session = Session::open(global)?;
            if are_served(&session).await {
                return anyhow::Ok(Some(session));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let result = tokio::time::timeout(DISCOVERY_TIMEOUT, discover).await;
    result.context("the server does not serve IngressRoutes yet; deploy again")?
}
