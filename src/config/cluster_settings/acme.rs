//! The certificate settings that `clusterd acme` gives to all masters, and the API of that command.
//!
//! # Guarantees
//!
//! - A server is shared only after a master has read its directory with the same settings.
//! - Only members of `system:masters` can change the settings, because they accept the server's terms for
//!   the whole cluster.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use async_trait::async_trait;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Map, json};

use super::sharing::Shareable;
use super::sharing::files::{ConfigFiles, new_id};
use super::sharing::follower::are_masters_reloading;
use super::sharing::records::{self, Shared};
use crate::api::authn::MASTERS;
use crate::api::server::{Endpoint, EndpointRequest};
use crate::config::ServerOptions;
use crate::ingress::acme::AcmeSettings;
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::stdx::tasks::background_job::JobKind;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::store::Store;

pub(crate) const PATH: &str = "/clusterd/v1/acme";

impl Shareable for AcmeSettings {
    const NAME: &'static str = "acme";
    const JOB: JobKind = JobKind::ACME_SETTINGS;

    fn running(options: &ServerOptions, _store: &Store) -> anyhow::Result<Self> {
        options.acme.settings()
    }

    fn install(&self, id: &str, files: &ConfigFiles) -> anyhow::Result<Option<String>> {
        let save = |pem: &String| files.save_secret::<Self>(id, "ca.crt", pem.as_bytes());
        let ca_file = self.ca_certificates.as_ref().map(save).transpose()?;

        let mut keys = Map::new();
        for (key, value) in
            [("acme-server", &self.server), ("acme-email", &self.email), ("acme-ca-file", &ca_file)]
        {
            keys.extend(value.as_ref().map(|value| (key.to_owned(), json!(value))));
        }
        files.replace_drop_in::<Self>(id, &keys)
    }

    /// Whether a master with the `running` settings uses these settings. That is always true of settings
    /// without a server, which leave each master to its own configuration.
    fn is_in_effect(&self, running: &Self) -> bool {
        let has_server =
            self.server == running.server && self.ca_certificates == running.ca_certificates;
        let has_email = self.email.is_none() || self.email == running.email;
        self.server.is_none() || (has_server && has_email)
    }
}

/// The body of a POST to [`PATH`].
#[derive(Deserialize, Serialize)]
#[serde(tag = "action", rename_all = "camelCase")]
pub(crate) enum Command {
    /// Asks for the [`AcmeSettings`] with which this master runs.
    Running,
    /// Tests and shares new settings. The response is the URL of the server's terms of service, or null.
    Share { settings: AcmeSettings },
    /// Asks for the [`MasterState`](super::sharing::MasterState) of each master.
    Progress,
}

pub(crate) struct AcmeEndpoint {
    pub options: Arc<ServerOptions>,
    pub store: Store,
}

#[async_trait]
impl Endpoint for AcmeEndpoint {
    async fn answer(&self, request: EndpointRequest) -> Result<Value> {
        if request.method != Method::POST {
            return Err(request.unknown_method());
        }
        if !request.user.groups.iter().any(|group| group == MASTERS) {
            let reason = format!("only members of {MASTERS} may configure certificates");
            return Err(Status::failure(403, "Forbidden", reason));
        }

        let command = serde_json::from_value(request.body)
            .map_err(|_| Status::bad_request("this master does not know the command"))?;
        let response = match command {
            Command::Running => self.running().await.map(|settings| json!(settings)),
            Command::Share { settings } => self.share(settings).await.map(|terms| json!(terms)),
            Command::Progress => Ok(json!(records::progress::<AcmeSettings>(&self.store))),
        };
        response.map_err(|error| Status::failure(409, "Conflict", format!("{error:#}")))
    }
}

impl AcmeEndpoint {
    async fn running(&self) -> anyhow::Result<AcmeSettings> {
        let options = self.options.clone();
        spawn_blocking(move || options.acme.settings()).await?
    }

    async fn share(&self, settings: AcmeSettings) -> anyhow::Result<Option<String>> {
        ensure!(
            !self.options.is_rehearsal,
            "this cluster is a rehearsal, which gets no certificates"
        );
        ensure!(
            !are_masters_reloading(&self.store),
            "an upgrade or a CA rotation is running: wait for its end"
        );

        let revision = records::revision::<AcmeSettings>(&self.store).await?;
        let terms = settings.try_out().await.context("nothing was changed")?;

        // A new ID makes a master that has failed try again at once.
        let masters = records::progress::<AcmeSettings>(&self.store);
        let has_failed = masters.iter().any(|master| master.error.is_some());
        let shared = records::shared::<AcmeSettings>(&self.store);
        if has_failed || shared.is_none_or(|shared| shared.settings != settings) {
            let server = settings.server.clone().unwrap_or_default();
            records::share(&self.store, &Shared { id: new_id(), settings }, revision).await?;
            tracing::info!(server, "changed the cluster's certificate settings");
        }
        Ok(terms)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::config::read_values;

    #[test]
    fn shared_settings_replace_those_of_the_host_until_they_are_withdrawn() {
        let directory = tempfile::tempdir().unwrap();
        let files = ConfigFiles::new(Some(directory.path().join("config.yaml")));
        fs::write(&files.main, "acme-server: letsencrypt-staging\n").unwrap();

        let settings = AcmeSettings {
            server: Some("https://ca.test/dir".to_owned()),
            email: Some("a#b@ca.test".to_owned()),
            ca_certificates: Some("PEM".to_owned()),
        };
        settings.install("one", &files).unwrap();
        let values = read_values(&files.main).unwrap();
        assert_eq!(values["acme-server"], ["https://ca.test/dir"]);
        assert_eq!(values["acme-email"], ["a#b@ca.test"]);
        assert_eq!(fs::read_to_string(&values["acme-ca-file"][0]).unwrap(), "PEM");

        AcmeSettings::default().install("two", &files).unwrap();
        let values = read_values(&files.main).unwrap();
        assert_eq!(values["acme-server"], ["letsencrypt-staging"]);
        assert!(!values.contains_key("acme-email"));
    }
}
