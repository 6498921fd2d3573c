//! Keeps the cluster's own token, and a copy of it in the file `DATA/token` of each master.
//!
//! Why the Secret decides and the file follows: `clusterd token rotate` works from anywhere and
//! reaches all masters; and who deletes the Secret has shut the door, also for whoever read the
//! file. Only the leader makes a token: two would be one too many.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use super::{JoinToken, NAMESPACE, secrets};
use crate::api::pki::write_secret;
use crate::client::{ListOptions, SharedClient, Target, WriteOptions};
use crate::object::{Value, meta};
use crate::reconcile::informer::Followed;
use crate::reconcile::{Informer, Informers, Object};
use crate::stdx::tasks::{RESTART, Tasks};

/// The file's name in the data directory.
pub const FILE: &str = "token";
/// The label of the cluster's own token.
const LABEL: &str = "clusterd.io/join-token";

/// What selects the cluster's own token.
pub fn selection() -> ListOptions {
    ListOptions { label_selector: format!("{LABEL}=cluster"), ..ListOptions::default() }
}

/// The Secret of the cluster's own token.
pub fn secret(token: &JoinToken) -> Value {
    token.to_secret("the cluster's own join token", None, json!({LABEL: "cluster"}))
}

/// What is done whenever the token has changed.
#[async_trait]
trait Pass: Send + Sync + 'static {
    async fn pass(&self, own: &Own) -> anyhow::Result<()>;
}

/// The cluster's own token, as the API has it.
struct Own {
    copy: Informer<Secret>,
    pin: String,
}

impl Own {
    async fn of(reads: &Informers, pin: &str) -> Self {
        let copy = reads.selected::<Secret>(&selection().label_selector, "");
        copy.synced().await;
        Self { copy, pin: pin.to_owned() }
    }

    /// The newest; of two that were made at once, all masters choose the same.
    fn token(&self) -> Option<JoinToken> {
        let mut tokens = self.copy.list(NAMESPACE);
        tokens.retain(|secret| !secret.is_deleting());
        tokens.sort_by_key(|secret| {
            let created = secret.metadata.creation_timestamp.as_ref().map(|time| time.0);
            (created, secret.name().to_owned())
        });
        JoinToken::of_secret(&tokens.last()?.to_value(), &self.pin)
    }

    /// Makes a pass after each change, until `tasks` stop.
    fn follow(self, name: &'static str, pass: impl Pass, tasks: &Tasks) {
        let (this, pass) = (Arc::new(self), Arc::new(pass));
        tasks.spawn_loop(name, RESTART, move || {
            let (this, pass) = (this.clone(), pass.clone());
            async move {
                let mut changes = this.copy.changes();
                loop {
                    changes.borrow_and_update();
                    pass.pass(&this).await?;
                    changes.changed().await?;
                }
            }
        });
    }
}

/// Makes the token if there is none, now and later. `client` writes as the leader.
pub async fn provide(
    client: SharedClient,
    reads: &Informers,
    pin: &str,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    struct Provider(SharedClient);

    #[async_trait]
    impl Pass for Provider {
        async fn pass(&self, own: &Own) -> anyhow::Result<()> {
            if own.token().is_some() {
                return Ok(());
            }
            let secret = secret(&JoinToken::generate(&own.pin));
            let target = Target::all(&secrets(), NAMESPACE);
            let made = self.0.create(&target, secret, &WriteOptions::default()).await?;
            // The next pass must see it, or it would make another.
            own.copy.reached(meta::resource_version(&made).parse().unwrap_or(0)).await;
            Ok(())
        }
    }

    let (own, provider) = (Own::of(reads, pin).await, Provider(client));
    provider.pass(&own).await?;
    own.follow("join token", provider, tasks);
    Ok(())
}

/// Keeps a copy of the token in a file; returns when it is there.
pub async fn keep(
    reads: &Informers,
    data_dir: &Path,
    pin: &str,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    struct Copy(PathBuf);

    #[async_trait]
    impl Pass for Copy {
        async fn pass(&self, own: &Own) -> anyhow::Result<()> {
            let Some(token) = own.token() else { return Ok(()) };
            let text = format!("{}\n", token.reveal());
            if std::fs::read_to_string(&self.0).ok().as_deref() != Some(&text) {
                write_secret(&self.0, &text)?;
            }
            Ok(())
        }
    }

    let (own, copy) = (Own::of(reads, pin).await, Copy(data_dir.join(FILE)));
    let mut changes = own.copy.changes();
    changes.wait_for(|_| own.token().is_some()).await?;
    copy.pass(&own).await?;
    own.follow("copy of the join token", copy, tasks);
    Ok(())
}
