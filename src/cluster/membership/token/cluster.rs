//! Maintains the cluster's default join token and mirrors it to `DATA/token` on each master.
//!
//! The Secret is the source of truth, so `clusterd token rotate` works remotely and reaches all masters,
//! and deleting the Secret also revokes copies of the file. Only the leader creates the token, to avoid
//! duplicates.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use super::{JoinToken, NAMESPACE, secrets};
use crate::certificates::write_secret;
use crate::client::{ListOptions, SharedClient, Target, WriteOptions};
use crate::object::{Value, meta};
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{Informer, Informers, Object};
use crate::stdx::sort::StableSort;
use crate::stdx::tasks::{RESTART, Tasks};

/// The name of the join token file in the data directory.
pub const FILE: &str = "token";
/// The label on the Secret of the default token.
const LABEL: &str = "clusterd.io/join-token";

/// Returns list options that select the default token.
pub fn default_token_list_options() -> ListOptions {
    ListOptions { label_selector: format!("{LABEL}=cluster"), ..ListOptions::default() }
}

/// Builds the Secret that stores `token`, labelled as the cluster's default join token.
pub fn secret(token: &JoinToken) -> Value {
    token.to_secret("the cluster's own join token", None, json!({LABEL: "cluster"}))
}

/// A reconcile step that runs whenever the default join token changes.
#[async_trait]
trait DefaultTokenReconciler: Send + Sync + 'static {
    async fn sync(&self, default_token: &DefaultToken) -> anyhow::Result<()>;
}

/// The cluster's default join token, read from a Secret informer.
struct DefaultToken {
    informer: Informer<Secret>,
    pin: String,
}

impl DefaultToken {
    async fn from_informer(informers: &Informers, pin: &str) -> Self {
        let informer =
            informers.selected::<Secret>(&default_token_list_options().label_selector, "");
        informer.synced().await;
        Self { informer, pin: pin.to_owned() }
    }

    /// Returns the newest token. Ties are broken by name, so all masters choose the same one.
    fn newest_token(&self) -> Option<JoinToken> {
        let mut tokens = self.informer.list(NAMESPACE);
        tokens.retain(|secret| !secret.is_deleting());
        tokens.sort_stable_by_key(|secret| {
            let created = secret.metadata.creation_timestamp.as_ref().map(|time| time.0);
            (created, secret.name().to_owned())
        });
        JoinToken::from_secret(&tokens.last()?.to_value(), &self.pin)
    }

    /// Runs a reconciler now and whenever the default join token changes, until `tasks` stop.
    fn spawn_reconciler(
        self,
        name: &'static str,
        sync: impl DefaultTokenReconciler,
        tasks: &Tasks,
    ) {
        let this = Arc::new(self);
        let sync = Arc::new(sync);
        tasks.spawn_loop(name, RESTART, move || {
            let this = this.clone();
            let sync = sync.clone();
            async move {
                let mut changes = this.informer.changes();
                loop {
                    changes.borrow_and_update();
                    sync.sync(&this).await?;
                    changes.changed().await?;
                }
            }
        });
    }
}

/// Creates the default join token whenever none exists. `client` must be the leader's API client.
pub async fn ensure_exists(
    client: SharedClient,
    informers: &Informers,
    pin: &str,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    struct DefaultTokenCreator(SharedClient);

    #[async_trait]
    impl DefaultTokenReconciler for DefaultTokenCreator {
        async fn sync(&self, default_token: &DefaultToken) -> anyhow::Result<()> {
            if default_token.newest_token().is_some() {
                return Ok(());
            }

            let secret = secret(&JoinToken::generate(&default_token.pin));
            let target = Target::all(&secrets(), NAMESPACE);
            let created = self.0.create(&target, secret, &WriteOptions::default()).await?;

            // Wait until the informer sees the new Secret, or the next sync would create a second token.
            default_token
                .informer
                .reached(meta::resource_version(&created).parse().unwrap_or(0))
                .await;
            Ok(())
        }
    }

    let default_token = DefaultToken::from_informer(informers, pin).await;
    let creator = DefaultTokenCreator(client);

    creator.sync(&default_token).await?;
    default_token.spawn_reconciler("join token", creator, tasks);
    Ok(())
}

/// Mirrors the token to a file. Returns once the file has been written.
pub async fn mirror_to_file(
    informers: &Informers,
    data_dir: &Path,
    pin: &str,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    struct TokenFileWriter(PathBuf);

    #[async_trait]
    impl DefaultTokenReconciler for TokenFileWriter {
        async fn sync(&self, default_token: &DefaultToken) -> anyhow::Result<()> {
            let Some(token) = default_token.newest_token() else { return Ok(()) };
            let text = format!("{}\n", token.text_with_secret());
            if std::fs::read_to_string(&self.0).ok().as_deref() != Some(&text) {
                write_secret(&self.0, &text)?;
            }
            Ok(())
        }
    }

    let default_token = DefaultToken::from_informer(informers, pin).await;
    let mirror = TokenFileWriter(data_dir.join(FILE));

    let mut changes = default_token.informer.changes();
    changes.wait_for(|_| default_token.newest_token().is_some()).await?;

    mirror.sync(&default_token).await?;
    default_token.spawn_reconciler("join token file", mirror, tasks);
    Ok(())
}
