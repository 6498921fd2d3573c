//! Kubelet credential providers: programs that give the node short-lived logins for registries.

mod config;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::sync::Mutex;

use self::config::{GoDuration, ProviderConfig};
use super::credentials::{Login, key_matches, matching_logins};
use super::options::ImageOptions;
use super::reference::Reference;
use crate::runtime::engine::Credentials;
use crate::stdx::clock::SharedClock;

/// As upstream.
const TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
/// Pods choose the images, and so the keys.
const CACHED_RESPONSES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Providers(Vec<Provider>);

struct Provider {
    config: ProviderConfig,
    /// It stays locked while the program runs, so that pulls that start together run it once.
    cache: Mutex<BTreeMap<CacheKey, Cached>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum CacheKey {
    Image(String),
    Registry(String),
    Global,
}

struct Cached {
    logins: Vec<Login>,
    /// On the monotonic clock.
    expires: Duration,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    api_version: String,
    kind: String,
    cache_key_type: CacheKeyType,
    cache_duration: Option<GoDuration>,
    auth: Option<BTreeMap<String, Auth>>,
}

#[derive(Clone, Copy, Deserialize)]
enum CacheKeyType {
    Image,
    Registry,
    Global,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Auth {
    username: String,
    password: String,
}

impl CacheKeyType {
    fn key(self, image: &Reference) -> CacheKey {
        match self {
            Self::Image => CacheKey::Image(image.repository()),
            Self::Registry => CacheKey::Registry(image.registry.clone()),
            Self::Global => CacheKey::Global,
        }
    }
}

impl Providers {
    /// Reads the configuration that the flags name. It blocks.
    pub(super) fn load(options: &ImageOptions) -> Result<Self> {
        let Some(path) = &options.image_credential_provider_config else {
            ensure!(
                options.image_credential_provider_bin_dir.is_none(),
                "--image-credential-provider-bin-dir needs --image-credential-provider-config"
            );
            return Ok(Self::default());
        };
        let bin_dir = options.image_credential_provider_bin_dir.as_ref().context(
            "--image-credential-provider-config needs --image-credential-provider-bin-dir",
        )?;

        let configs = config::load(path, bin_dir).context("--image-credential-provider-config")?;
        let providers =
            configs.into_iter().map(|config| Provider { config, cache: Mutex::default() });
        Ok(Self(providers.collect()))
    }

    /// Returns the logins of all providers that match. As upstream, a pull goes on without one that fails.
    pub(super) async fn logins(&self, image: &Reference, clock: &SharedClock) -> Vec<Login> {
        let mut logins = Vec::new();
        for provider in &self.0 {
            let ProviderConfig { name, match_images, .. } = &provider.config;
            if !match_images.iter().any(|pattern| key_matches(pattern, image)) {
                continue;
            }

            match provider.logins(image, clock).await {
                Ok(found) => logins.extend(matching_logins(&found, image)),
                Err(error) => tracing::warn!(name, "image credential provider failed: {error:#}"),
            }
        }
        logins
    }
}

impl Provider {
    async fn logins(&self, image: &Reference, clock: &SharedClock) -> Result<Vec<Login>> {
        let mut cache = self.cache.lock().await;
        cache.retain(|_, cached| cached.expires > clock.monotonic());

        let key_types = [CacheKeyType::Image, CacheKeyType::Registry, CacheKeyType::Global];
        if let Some(cached) = key_types.iter().find_map(|kind| cache.get(&kind.key(image))) {
            return Ok(cached.logins.clone());
        }

        let response = tokio::time::timeout(TIMEOUT, self.run(image)).await;
        let response = response.context("it did not respond within a minute")??;

        let entries = response.auth.unwrap_or_default().into_iter();
        let logins = entries.map(|(server, Auth { username, password })| Login {
            credentials: Credentials { username, password, server },
            secret_uid: None,
        });
        let logins: Vec<Login> = logins.collect();

        let lifetime = response.cache_duration.unwrap_or(self.config.default_cache_duration).0;
        if !lifetime.is_zero() && cache.len() < CACHED_RESPONSES_MAX {
            let cached = Cached { logins: logins.clone(), expires: clock.monotonic() + lifetime };
            cache.insert(response.cache_key_type.key(image), cached);
        }
        Ok(logins)
    }

    async fn run(&self, image: &Reference) -> Result<Response> {
        let config = &self.config;
        let mut command = Command::new(&config.program);
        command.args(&config.args).envs(config.env.iter().map(|it| (&it.name, &it.value)));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().context("cannot run it")?;

        let request = json!({
            "apiVersion": config.api_version,
            "kind": "CredentialProviderRequest",
            "image": image.repository(),
        });
        let mut stdin = child.stdin.take().context("it has no input")?;
        match stdin.write_all(format!("{request}\n").as_bytes()).await {
            // A provider with one answer need not read the request.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
            written => written?,
        }
        drop(stdin);

        let mut output = Vec::new();
        let stdout = child.stdout.take().context("it has no output")?;
        stdout.take(RESPONSE_BYTES_MAX).read_to_end(&mut output).await?;
        let status = child.wait().await?;
        ensure!(status.success(), "it ended with {status}");

        // The parser's message could quote a password.
        let response: Response = serde_json::from_slice(&output).map_err(|error| {
            anyhow!("its response is invalid at line {}, column {}", error.line(), error.column())
        })?;
        ensure!(
            response.kind == "CredentialProviderResponse"
                && response.api_version == config.api_version,
            "its response is not a CredentialProviderResponse of {}",
            config.api_version
        );
        Ok(response)
    }
}
