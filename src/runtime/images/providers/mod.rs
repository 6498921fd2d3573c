//! Kubelet credential providers: programs that give the node or a pod short-lived logins for registries.

mod config;
mod identity;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use self::config::{GoDuration, ProviderConfig};
pub(super) use self::identity::Requester;
use self::identity::{CacheType, Identity, TOKEN_USE_MAX};
use super::credentials::{Login, key_matches, matching_logins};
use super::manager::NamedLocks;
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
    /// A cache scope stays locked while the program runs, so that pulls that start together run it once.
    running: NamedLocks,
    cache: Mutex<BTreeMap<CacheKey, Cached>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CacheKey {
    /// Empty for the node's own logins.
    scope: String,
    images: CachedImages,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum CachedImages {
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
    fn key(self, image: &Reference, scope: &str) -> CacheKey {
        let images = match self {
            Self::Image => CachedImages::Image(image.repository()),
            Self::Registry => CachedImages::Registry(image.registry.clone()),
            Self::Global => CachedImages::Global,
        };
        CacheKey { scope: scope.to_owned(), images }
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
        let providers = configs.into_iter().map(|config| Provider {
            config,
            running: NamedLocks::default(),
            cache: Mutex::default(),
        });
        Ok(Self(providers.collect()))
    }

    /// Returns whether any provider's logins depend on the pod.
    pub(super) fn use_service_accounts(&self) -> bool {
        self.0.iter().any(|provider| provider.config.token_attributes.is_some())
    }

    /// Returns the logins of all providers that match. As upstream, a pull goes on without one that fails.
    pub(super) async fn logins(
        &self,
        image: &Reference,
        requester: Option<Requester<'_>>,
        clock: &SharedClock,
    ) -> Vec<Login> {
        let mut logins = Vec::new();
        for provider in &self.0 {
            let ProviderConfig { name, match_images, .. } = &provider.config;
            if !match_images.iter().any(|pattern| key_matches(pattern, image)) {
                continue;
            }

            match provider.logins(image, requester, clock).await {
                Ok(found) => logins.extend(matching_logins(&found, image)),
                Err(error) => tracing::warn!(name, "image credential provider failed: {error:#}"),
            }
        }
        logins
    }
}

impl Provider {
    async fn logins(
        &self,
        image: &Reference,
        requester: Option<Requester<'_>>,
        clock: &SharedClock,
    ) -> Result<Vec<Login>> {
        match (&self.config.token_attributes, requester) {
            (Some(attributes), Some(requester)) => match attributes.identify(requester).await? {
                Some(identity) => self.logins_as(Some(&identity), image, clock).await,
                None => Ok(Vec::new()),
            },
            (Some(attributes), None) if attributes.require_service_account => Ok(Vec::new()),
            _ => self.logins_as(None, image, clock).await,
        }
    }

    /// Returns the logins of a pod, or without `identity` those of the node.
    async fn logins_as(
        &self,
        identity: Option<&Identity>,
        image: &Reference,
        clock: &SharedClock,
    ) -> Result<Vec<Login>> {
        let scope = identity.map_or("", |identity| identity.cache_scope.as_str());
        let _running = self.running.lock(scope).await;
        if let Some(logins) = self.cached(image, scope, clock) {
            return Ok(logins);
        }

        let response = tokio::time::timeout(TIMEOUT, self.run(image, identity)).await;
        let response = response.context("it did not respond within a minute")??;

        let entries = response.auth.unwrap_or_default().into_iter();
        let logins = entries.map(|(server, Auth { username, password })| Login {
            credentials: Credentials { username, password, server },
            owner_uid: identity.map(|identity| identity.account_uid.clone()),
        });
        let logins: Vec<Login> = logins.collect();

        let mut lifetime = response.cache_duration.unwrap_or(self.config.default_cache_duration).0;
        match identity {
            Some(Identity { cache_type: CacheType::Token, .. }) => {
                lifetime = lifetime.min(TOKEN_USE_MAX);
            }
            // Other pods would get this pod's token from the cache.
            Some(Identity { token, .. }) => ensure!(
                logins.iter().all(|login| login.credentials.password != *token),
                "it returned the pod's token as the password, which needs cacheType: Token"
            ),
            None => {}
        }

        let mut cache = self.cache.lock();
        if !lifetime.is_zero() && cache.len() < CACHED_RESPONSES_MAX {
            let cached = Cached { logins: logins.clone(), expires: clock.monotonic() + lifetime };
            cache.insert(response.cache_key_type.key(image, scope), cached);
        }
        Ok(logins)
    }

    fn cached(&self, image: &Reference, scope: &str, clock: &SharedClock) -> Option<Vec<Login>> {
        let mut cache = self.cache.lock();
        cache.retain(|_, cached| cached.expires > clock.monotonic());

        let key_types = [CacheKeyType::Image, CacheKeyType::Registry, CacheKeyType::Global];
        let cached = key_types.iter().find_map(|kind| cache.get(&kind.key(image, scope)))?;
        Some(cached.logins.clone())
    }

    async fn run(&self, image: &Reference, identity: Option<&Identity>) -> Result<Response> {
        let config = &self.config;
        let mut command = Command::new(&config.program);
        command.args(&config.args).envs(config.env.iter().map(|it| (&it.name, &it.value)));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().context("cannot run it")?;

        let mut request = json!({
            "apiVersion": config.api_version,
            "kind": "CredentialProviderRequest",
            "image": image.repository(),
        });
        if let Some(identity) = identity {
            request["serviceAccountToken"] = json!(identity.token);
            request["serviceAccountAnnotations"] = json!(identity.annotations);
        }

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
