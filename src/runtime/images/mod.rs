//! The image manager: applies the pull policy and pulls images, with upstream's events and messages.
//!
//! Failed pulls back off exponentially for each pod and image, independently of the container restart
//! backoff.

pub mod embedded;
pub(crate) mod options;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;

use super::Host;
use super::engine::{Credentials, EngineError, Image};
use super::pod::model::{PodContainer, PodModel};
use super::worker::status::Waiting;
use crate::reconcile::{EventType, Object};
use crate::stdx::clock::SharedClock;

/// Initial backoff after a failed pull (as upstream).
const PULL_DELAY: Duration = Duration::from_secs(10);
/// Maximum backoff after a failed pull.
const PULL_DELAY_MAX: Duration = Duration::from_secs(300);
/// How long the status shows ErrImagePull before it changes to ImagePullBackOff.
pub const PULL_ERROR_SHOWN: Duration = Duration::from_secs(2);
/// Maximum number of tracked pull failures; the oldest is evicted first.
const FAILURES_MAX: usize = 4096;

/// A container's image is not available.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageError {
    /// The waiting reason and message for the container's status.
    pub waiting: Waiting,
    /// When to retry; `None` if only a change to the pod can fix the error.
    pub retry: Option<Timestamp>,
}

struct PullFailure {
    delay: Duration,
    since: Timestamp,
    error: String,
}

/// Tracks pull backoff by pod and image, and the pulls in progress.
pub struct Images {
    clock: SharedClock,
    failures: Mutex<BTreeMap<(String, String), PullFailure>>,
    /// One lock for each image that is being pulled or waited for.
    pulls: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl Images {
    /// Creates an image pull tracker with no recorded failures.
    pub fn new(clock: SharedClock) -> Self {
        Self { clock, failures: Mutex::default(), pulls: Mutex::default() }
    }

    /// Locks an image for pulling, so that pods that start together pull it only once.
    async fn lock_pull(&self, image: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut pulls = self.pulls.lock();
            pulls.retain(|_, lock| Arc::strong_count(lock) > 1);
            pulls.entry(image.to_owned()).or_default().clone()
        };
        lock.lock_owned().await
    }

    fn current_backoff(&self, key: &(String, String)) -> Option<(Timestamp, String)> {
        let failures = self.failures.lock();
        let failure = failures.get(key)?;
        let until = failure.since + failure.delay;
        (self.clock.now() < until).then(|| (until, failure.error.clone()))
    }

    fn record_failure(&self, key: (String, String), error: String) {
        let mut failures = self.failures.lock();
        let delay = failures.get(&key).map_or(PULL_DELAY, |known| known.delay * 2);
        let since = self.clock.now();
        failures.insert(key, PullFailure { delay: delay.min(PULL_DELAY_MAX), since, error });
        if failures.len() > FAILURES_MAX {
            let oldest = failures.iter().min_by_key(|(_, failure)| failure.since);
            if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                failures.remove(&oldest);
            }
        }
    }

    /// Clears the pull backoff of a pod.
    pub fn forget(&self, uid: &str) {
        self.failures.lock().retain(|(owner, _), _| owner != uid);
    }
}

fn waiting_state(reason: &str, message: impl Into<String>) -> Waiting {
    Waiting { reason: reason.to_owned(), message: message.into() }
}

/// Validates an image reference and appends `:latest` if it has neither a tag nor a digest.
pub fn with_tag(image: &str) -> Result<String, String> {
    let invalid = || {
        Err(format!(
            "Failed to apply default image tag {image:?}: couldn't parse image name {image:?}: \
             invalid reference format"
        ))
    };
    let (rest, digest) = match image.split_once('@') {
        Some((rest, digest)) => (rest, Some(digest)),
        None => (image, None),
    };
    let after_slash = rest.rfind('/').map_or(0, |at| at + 1);
    let (name, tag) = match rest[after_slash..].rfind(':') {
        Some(at) => (&rest[..after_slash + at], Some(&rest[after_slash + at + 1..])),
        None => (rest, None),
    };
    let (domain, path) = match name.split_once('/') {
        Some((first, path)) if is_registry_host(first) => (Some(first), path),
        _ => (None, name),
    };
    let good_domain = domain.is_none_or(|domain| {
        domain.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".:-[]".contains(&byte))
    });
    let good_tag = tag.is_none_or(|tag| {
        let word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        !tag.is_empty()
            && tag.len() <= 128
            && tag.bytes().next().is_some_and(word)
            && tag.bytes().all(|byte| word(byte) || byte == b'.' || byte == b'-')
    });
    let good_digest = digest.is_none_or(|digest| {
        let hex = digest.split_once(':').map_or("", |(_, hex)| hex);
        hex.len() >= 32 && hex.bytes().all(|byte| byte.is_ascii_hexdigit())
    });
    if !good_domain || !good_tag || !good_digest || !path.split('/').all(is_path_component) {
        return invalid();
    }
    Ok(match (tag, digest) {
        (None, None) => format!("{image}:latest"),
        _ => image.to_owned(),
    })
}

fn is_registry_host(first: &str) -> bool {
    first.contains(['.', ':']) || first == "localhost"
}

fn is_path_component(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    !text.is_empty()
        && text.bytes().next().is_some_and(plain)
        && text.bytes().next_back().is_some_and(plain)
        && text.bytes().all(|byte| plain(byte) || b"._-".contains(&byte))
}

/// Returns the container's `imagePullPolicy`, or the default if it is unset.
fn effective_pull_policy<'a>(unit: &'a PodContainer, image: &str) -> &'a str {
    match unit.spec.image_pull_policy.as_deref().filter(|policy| !policy.is_empty()) {
        Some(policy) => policy,
        None if image.ends_with(":latest") => "Always",
        None => "IfNotPresent",
    }
}

/// Returns a container's image, pulling it as its pull policy requires, and records events.
pub async fn ensure(
    host: &Host,
    model: &PodModel,
    unit: &PodContainer,
    secrets: &BTreeMap<String, Arc<core::Secret>>,
) -> Result<Image, ImageError> {
    let image_ref = unit.spec.image.as_deref().unwrap_or("");
    let record_event = |kind, reason: &str, message: String| {
        host.record_container_event(model, unit, kind, reason, message);
    };
    let name = match with_tag(image_ref) {
        Ok(name) => name,
        Err(message) => {
            record_event(EventType::Warning, "InspectFailed", message.clone());
            record_event(EventType::Warning, "Failed", "Error: InvalidImageName".to_owned());
            return Err(ImageError {
                waiting: waiting_state("InvalidImageName", message),
                retry: None,
            });
        }
    };
    let policy = effective_pull_policy(unit, &name);
    let present = match host.engine.image(&name).await {
        Ok(present) => present,
        Err(error) => {
            let message = format!("Failed to inspect image {name:?}: {error}");
            record_event(EventType::Warning, "InspectFailed", message.clone());
            let retry = Some(host.clock.now() + PULL_DELAY);
            return Err(ImageError { waiting: waiting_state("ImageInspectError", message), retry });
        }
    };
    match (policy, present) {
        ("Never", None) => {
            let message =
                format!("Container image {image_ref:?} is not present with pull policy of Never");
            record_event(EventType::Warning, "ErrImageNeverPull", message.clone());
            record_event(EventType::Warning, "Failed", "Error: ErrImageNeverPull".to_owned());
            let retry = Some(host.clock.now() + PULL_DELAY);
            Err(ImageError { waiting: waiting_state("ErrImageNeverPull", message), retry })
        }
        ("Always", _) | (_, None) => {
            let always = policy == "Always";
            pull(host, model, unit, &name, always, secrets).await
        }
        (_, Some(image)) => {
            let message = format!(
                "Container image {image_ref:?} already present on machine and can be accessed by \
                 the pod"
            );
            record_event(EventType::Normal, "Pulled", message);
            Ok(image)
        }
    }
}

async fn pull(
    host: &Host,
    model: &PodModel,
    unit: &PodContainer,
    name: &str,
    always: bool,
    secrets: &BTreeMap<String, Arc<core::Secret>>,
) -> Result<Image, ImageError> {
    let record_event = |kind, reason: &str, message: String| {
        host.record_container_event(model, unit, kind, reason, message);
    };
    let image_ref = unit.spec.image.as_deref().unwrap_or("");
    let key = (model.pod.uid().to_owned(), name.to_owned());
    if let Some((until, error)) = host.images.current_backoff(&key) {
        let message = format!("Back-off pulling image {image_ref:?}");
        record_event(EventType::Normal, "BackOff", message.clone());
        record_event(EventType::Warning, "Failed", "Error: ImagePullBackOff".to_owned());
        let waiting = waiting_state("ImagePullBackOff", format!("{message}: {error}"));
        return Err(ImageError { waiting, retry: Some(until) });
    }
    record_event(EventType::Normal, "Pulling", format!("Pulling image {image_ref:?}"));
    let requested = host.clock.monotonic();
    let lock = host.images.lock_pull(name).await;
    let started = host.clock.monotonic();
    let result = pull_under_lock(host, model, name, always, secrets).await;
    drop(lock);
    match result {
        Ok(image) => {
            let since = |from: Duration| (host.clock.monotonic() - from).as_millis();
            let message = format!(
                "Successfully pulled image {image_ref:?} in {}ms ({}ms including waiting). Image size: \
                 {} bytes.",
                since(started),
                since(requested),
                image.size
            );
            record_event(EventType::Normal, "Pulled", message);
            Ok(image)
        }
        Err(error) => {
            let message = format!("Failed to pull image {image_ref:?}: {error}");
            record_event(EventType::Warning, "Failed", message);
            record_event(EventType::Warning, "Failed", "Error: ErrImagePull".to_owned());
            host.images.record_failure(key, format!("ErrImagePull: {error}"));
            // Sync the pod again shortly, to change the waiting reason from ErrImagePull to
            // ImagePullBackOff.
            let retry = Some(host.clock.now() + PULL_ERROR_SHOWN);
            Err(ImageError { waiting: waiting_state("ErrImagePull", error.to_string()), retry })
        }
    }
}

/// Pulls the image, unless another pod pulled it while this pod waited for the image's pull lock.
async fn pull_under_lock(
    host: &Host,
    model: &PodModel,
    name: &str,
    always: bool,
    secrets: &BTreeMap<String, Arc<core::Secret>>,
) -> Result<Image, EngineError> {
    if !always && let Some(image) = host.engine.image(name).await? {
        return Ok(image);
    }
    pull_with_credentials(host, model, name, secrets).await?;
    let image = host.engine.image(name).await?;
    image.ok_or_else(|| {
        EngineError::NotFound("the image was removed right after the pull".to_owned())
    })
}

/// Pulls with each matching pull secret in turn, or anonymously if none matches.
async fn pull_with_credentials(
    host: &Host,
    model: &PodModel,
    name: &str,
    secrets: &BTreeMap<String, Arc<core::Secret>>,
) -> Result<(), EngineError> {
    // The sample images are embedded and need no registry.
    if embedded::ensure_sample_image(&*host.engine, name).await? {
        return Ok(());
    }
    let (mut matching, mut missing) = (Vec::new(), Vec::new());
    for reference in model.spec().image_pull_secrets.iter().flatten() {
        match secrets.get(&reference.name) {
            Some(secret) => matching.extend(registry_credentials(secret, registry_host(name))),
            None => missing.push(reference.name.clone()),
        }
    }
    if !missing.is_empty() {
        let message = format!(
            "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not \
             succeed.",
            missing.join(", ")
        );
        host.pod_event(model, EventType::Warning, "FailedToRetrieveImagePullSecret", message);
    }
    let Some(last) = matching.pop() else { return host.engine.pull(name, None).await };
    for one in &matching {
        if host.engine.pull(name, Some(one)).await.is_ok() {
            return Ok(());
        }
    }
    host.engine.pull(name, Some(&last)).await
}

fn registry_host(image: &str) -> &str {
    match image.split_once('/') {
        Some((first, _)) if is_registry_host(first) => first,
        _ => "docker.io",
    }
}

/// Extracts the registry host from a Docker config key such as "https://index.docker.io/v1/".
fn registry_from_config_key(key: &str) -> &str {
    let bare = key.trim_start_matches("https://").trim_start_matches("http://");
    let host = bare.split('/').next().unwrap_or(bare);
    match host {
        "index.docker.io" | "registry-1.docker.io" => "docker.io",
        other => other,
    }
}

fn registry_credentials(secret: &core::Secret, registry: &str) -> Vec<Credentials> {
    let data = |key: &str| {
        let bytes = &secret.data.as_ref()?.get(key)?.0;
        serde_json::from_slice::<Value>(bytes).ok()
    };
    let all = data(".dockerconfigjson")
        .and_then(|config| config.get("auths").cloned())
        .or_else(|| data(".dockercfg"))
        .unwrap_or_default();
    let matches_registry = |key: &str| {
        let host = registry_from_config_key(key);
        match host.strip_prefix("*.") {
            Some(suffix) => registry.strip_suffix(suffix).is_some_and(|rest| {
                rest.strip_suffix('.').is_some_and(|label| !label.contains('.'))
            }),
            None => host == registry,
        }
    };
    let entries = all.as_object().into_iter().flatten();
    entries
        .filter(|(key, _)| matches_registry(key))
        .filter_map(|(key, entry)| parse_auth_entry(key, entry))
        .collect()
}

fn parse_auth_entry(key: &str, entry: &Value) -> Option<Credentials> {
    let text = |field: &str| entry.get(field).and_then(Value::as_str).map(str::to_owned);
    let (mut username, mut password) = (text("username"), text("password"));
    if let Some(auth) = text("auth") {
        let decoded = base64::engine::general_purpose::STANDARD.decode(auth.trim()).ok()?;
        let decoded = String::from_utf8(decoded).ok()?;
        let (user, pass) = decoded.split_once(':')?;
        (username, password) = (Some(user.to_owned()), Some(pass.to_owned()));
    }
    Some(Credentials { username: username?, password: password?, server: key.to_owned() })
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::ImageError as Refused;

/// Starts the image manager's tasks.
pub(super) fn start(_host: &super::SharedHost) {}
#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn image_references_are_validated_and_default_to_latest() {
        assert_eq!(with_tag("nginx").unwrap(), "nginx:latest");
        assert_eq!(with_tag("host:5000/a/b").unwrap(), "host:5000/a/b:latest");
        assert_eq!(with_tag("a/b:v1").unwrap(), "a/b:v1");
        let digest = format!("a@sha256:{}", "0".repeat(64));
        assert_eq!(with_tag(&digest).unwrap(), digest);
        for bad in ["", "UPPER", "a:", "a/", "a b", "a@sha256:x", "-a"] {
            assert!(with_tag(bad).unwrap_err().ends_with("invalid reference format"), "{bad}");
        }
    }

    #[test]
    fn pull_secrets_are_chosen_by_registry() {
        let config = json!({"auths": {
            "https://index.docker.io/v1/": {"auth": "dTpw"},
            "reg.example.org:5000": {"username": "a", "password": "b"},
            "*.example.com": {"username": "c", "password": "d"},
        }});
        let data = base64::engine::general_purpose::STANDARD.encode(config.to_string());
        let secret = json!({"data": {".dockerconfigjson": data}});
        let secret: core::Secret = serde_json::from_value(secret).unwrap();
        let users = |image: &str| -> Vec<String> {
            let all = registry_credentials(&secret, registry_host(image));
            all.into_iter().map(|one| one.username).collect()
        };
        assert_eq!(users("busybox:1"), ["u"]);
        assert_eq!(users("reg.example.org:5000/x:1"), ["a"]);
        assert_eq!(users("a.example.com/x:1"), ["c"]);
        assert!(users("a.b.example.com/x:1").is_empty());
    }
}
