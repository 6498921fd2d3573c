//! Pulls an image from each mirror in turn and then from its own registry, trying all matching
//! credentials.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use tokio::time::timeout;

use super::credentials::{self, Login};
use super::providers::{Providers, Requester};
use super::records::CompletedPull;
use super::reference::Reference;
use super::registries::Registries;
use super::registry_tls::Links;
use super::shared::pulled::fetch;
use crate::model::shared_images::{ImageId, PulledImage};
use crate::runtime::Host;
use crate::runtime::engine::{Credentials, EngineError, Image, Limitation};
use crate::runtime::volumes::system::run_on_blocking_thread;

/// The time for one registry to name a digest. The pull that follows is more patient.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// An image name on a mirror or on the original registry, with the credentials to try.
pub(super) struct PullSource {
    pub name: String,
    /// The registry credentials to try, in order; `None` pulls anonymously.
    pub logins: Vec<Option<Login>>,
    /// Whether the registries file has `insecure_skip_verify` for it.
    skips_verification: bool,
}

impl PullSource {
    /// The login's own key may be a pattern, but Docker's containerd image store sends a login only to the
    /// host of exactly that name.
    fn credentials(&self, login: &Login) -> Credentials {
        Credentials { server: Reference::parse(&self.name).registry, ..login.credentials.clone() }
    }
}

/// An image, with the source and the credentials that gave it.
struct Pulled<'a> {
    image: Image,
    source: &'a PullSource,
    login: Option<&'a Login>,
}

/// Reads the registries file. It is read for each pull, so a change needs no restart.
pub(super) async fn read_registries(host: &Host) -> Result<Registries> {
    let path = host.images.options.private_registry.clone();
    run_on_blocking_thread(move || Ok(Registries::load(path.as_deref())?)).await
}

/// Returns the image if it is on the node.
pub(super) async fn find_local_image(host: &Host, name: &str) -> Result<Option<Image>> {
    let found = host.engine.image(name).await?;
    let reference = Reference::parse(name);
    if found.is_some() || !reference.has_digest() {
        return Ok(found);
    }

    // Docker cannot tag an image with a digest reference, so an image pulled by digest has only the
    // mirror's name.
    for mirrored in read_registries(host).await?.mirrored_names(&reference) {
        if let Some(image) = host.engine.image(&mirrored.to_string()).await? {
            return Ok(Some(image));
        }
    }
    Ok(None)
}

pub(super) async fn inspect_pulled_image(host: &Host, name: &str) -> Result<Image> {
    host.engine.image(name).await?.context("the image was removed right after the pull")
}

/// Pulls an image with the pod's or the node's registry credentials, and records which credentials grant
/// access.
pub(super) async fn pull_for_pod(
    host: &Host,
    name: &str,
    pod_logins: &[Login],
    requester: Option<Requester<'_>>,
) -> Result<Image> {
    let sources = pull_sources(host, name, pod_logins, requester).await?;

    let staged = Box::pin(stage_from_other_node(host, name, &sources)).await;
    let staged = staged.unwrap_or_else(|error| {
        tracing::info!(image = %name, "pulling without another node's copy: {error:#}");
        None
    });

    let pulled = pull_and_record(host, name, &sources).await;

    // The copy goes with its name, unless the pull has found it to be the right image.
    if let Some(staged) = staged
        && let Err(error) = host.engine.remove_image(&staged).await
    {
        tracing::warn!(image = %staged, "failed to remove an image's staging name: {error:#}");
    }
    pulled
}

/// Gets the layers from another node if `--embedded-registry` allows it. Returns their staging name.
async fn stage_from_other_node(
    host: &Host,
    name: &str,
    sources: &[PullSource],
) -> Result<Option<String>> {
    // The policy Always mostly finds nothing new, and registries count each request for a manifest.
    if !host.images.options.embedded_registry || find_local_image(host, name).await?.is_some() {
        return Ok(None);
    }

    // A staged copy would make the pulled image unusable there.
    if host.engine.features().await?.limitations.contains(&Limitation::OmitsImageConfiguration) {
        return Ok(None);
    }

    for source in sources {
        if let Ok(Some(wanted)) = timeout(RESOLVE_TIMEOUT, resolve(host, source)).await {
            return fetch::stage(host, &wanted).await;
        }
    }
    Ok(None)
}

/// Asks the registry what the name stands for now. The pull reports any error, since it has the same one.
async fn resolve(host: &Host, source: &PullSource) -> Option<PulledImage> {
    let repository = Reference::parse(&source.name).repository();

    for login in &source.logins {
        let credentials = login.as_ref().map(|login| source.credentials(login));
        match host.engine.registry_digest(&source.name, credentials.as_ref()).await {
            Ok(digest) => return Some(PulledImage::new(repository, ImageId::parse(&digest).ok()?)),
            Err(error) => tracing::debug!(image = %source.name, %error, "cannot resolve an image"),
        }
    }
    None
}

async fn pull_and_record(host: &Host, name: &str, sources: &[PullSource]) -> Result<Image> {
    let records = host.images.records.load(&host.config.data_dir).await?;
    let images_before = host.engine.images().await?;

    let mut logins = sources.iter().flat_map(|source| source.logins.iter().flatten());
    let mut intent = None;
    if logins.any(|login| login.owner_uid.is_some()) {
        let names = sources.iter().map(|source| source.name.as_str());
        intent = Some(records.lock().add_intent(names, &images_before));
        records.save().await?;
    }

    let pulled = pull_from_sources(host, name, sources).await;
    if let Ok(Pulled { image, source, login }) = &pulled {
        let names = [name, source.name.as_str()];
        let pull = CompletedPull { image, names, login: *login, images_before: &images_before };
        records.lock().record_pull(&pull, intent.as_ref(), host.clock.now());
        records.save().await?;
    }

    drop(intent);
    host.images.collect.notify_one();
    pulled.map(|pulled| pulled.image)
}

/// Pulls an image with the node's registry credentials, without creating a pull record.
pub(super) async fn pull_for_node(host: &Host, name: &str) -> Result<Image> {
    let sources = pull_sources(host, name, &[], None).await?;
    Ok(pull_from_sources(host, name, &sources).await?.image)
}

pub(super) async fn pull_sources(
    host: &Host,
    name: &str,
    pod_logins: &[Login],
    requester: Option<Requester<'_>>,
) -> Result<Vec<PullSource>> {
    // Docker would treat an image id as the repository "sha256" on Docker Hub.
    ensure!(!name.starts_with("sha256:"), "an image id cannot be pulled: use a tag or a digest");

    let registries = read_registries(host).await?;
    let node_dir = host.config.data_dir.clone();
    let tls = registries.tls.clone();
    let node_logins = run_on_blocking_thread(move || {
        Links::of_node(&node_dir)?.set(&tls)?;
        Ok(credentials::read_node_logins(&node_dir))
    });
    let node_logins = node_logins.await?;
    let providers = load_providers(host).await?;

    let image = Reference::parse(name);
    let mut references = registries.mirrored_names(&image);
    let may_fall_back = !host.images.options.disable_default_registry_endpoint;
    if references.is_empty() || (may_fall_back && !references.contains(&image)) {
        references.push(image.clone());
    }

    let mut sources = Vec::new();
    for reference in references {
        let mut logins = credentials::matching_logins(pod_logins, &reference);
        // Fall back to an anonymous pull, so that expired node credentials do not break pulls of public
        // images.
        let anonymous = logins.is_empty().then_some(None);
        logins.extend(registries.login(&reference.registry));
        logins.extend(credentials::matching_logins(&node_logins, &reference));
        logins.extend(Box::pin(providers.logins(&reference, requester, &host.clock)).await);

        let tls = registries.tls_of(&reference.registry);
        sources.push(PullSource {
            skips_verification: tls.is_some_and(|tls| tls.insecure_skip_verify),
            name: if reference == image { name.to_owned() } else { reference.to_string() },
            logins: logins.into_iter().map(Some).chain(anonymous).collect(),
        });
    }
    Ok(sources)
}

/// Returns the logins that credential providers give a pod's service account for an image.
pub(super) async fn account_logins(
    host: &Host,
    name: &str,
    requester: Option<Requester<'_>>,
) -> Result<Vec<Login>> {
    let providers = load_providers(host).await?;
    if requester.is_none() || !providers.use_service_accounts() {
        return Ok(Vec::new());
    }

    let image = Reference::parse(name);
    let mut references = read_registries(host).await?.mirrored_names(&image);
    references.push(image);

    let mut logins = Vec::new();
    for reference in references {
        logins.extend(providers.logins(&reference, requester, &host.clock).await);
    }
    logins.retain(|login| login.owner_uid.is_some());
    Ok(logins)
}

/// Whether a credential provider of this node gives logins for the token of a pod.
pub(super) async fn needs_pod_token(host: &Host) -> Result<bool> {
    Ok(load_providers(host).await?.use_service_accounts())
}

async fn load_providers(host: &Host) -> Result<&Providers> {
    let providers = host.images.providers.get_or_try_init(|| {
        let options = host.images.options.clone();
        run_on_blocking_thread(move || Providers::load(&options))
    });
    providers.await
}

/// Tries each mirror or registry in turn.
async fn pull_from_sources<'a>(
    host: &Host,
    name: &str,
    sources: &'a [PullSource],
) -> Result<Pulled<'a>> {
    let mut failures = Vec::new();
    for source in sources {
        let login = match pull_from_source(host, source).await {
            Ok(login) => login,
            Err(error) => {
                failures.push(describe_failure(name, source, &error));
                continue;
            }
        };

        let image = inspect_pulled_image(host, &source.name).await?;
        if source.name != name && !Reference::parse(name).has_digest() {
            host.engine.tag_image(&image.id, name).await?;
        }
        return Ok(Pulled { image, source, login });
    }
    Err(anyhow!(failures.join("; ")))
}

/// Pulls from one mirror or registry. Returns the credentials that worked, or the first attempt's error.
async fn pull_from_source<'a>(
    host: &Host,
    source: &'a PullSource,
) -> Result<Option<&'a Login>, EngineError> {
    let mut first_error = None;
    for login in source.logins.iter().map(Option::as_ref) {
        let credentials = login.map(|login| source.credentials(login));
        match host.engine.pull(&source.name, credentials.as_ref()).await {
            Ok(()) => return Ok(login),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| EngineError::Failed("no login to pull with".to_owned())))
}

fn describe_failure(name: &str, source: &PullSource, error: &EngineError) -> String {
    let text = error.to_string();
    let registry = Reference::parse(&source.name).registry;
    let advice = if text.contains("HTTP response to HTTPS client") {
        format!(" (add {registry:?} to \"insecure-registries\" in /etc/docker/daemon.json)")
    } else if text.contains("x509:") && source.skips_verification {
        format!(
            " (insecure_skip_verify also needs {registry:?} in \"insecure-registries\" of \
             /etc/docker/daemon.json)"
        )
    } else if text.contains("unknown authority") {
        format!(" (set configs.{registry:?}.tls.ca_file in registries.yaml)")
    } else {
        String::new()
    };

    match source.name == name {
        true => format!("{text}{advice}"),
        false => format!("mirror {registry}: {text}{advice}"),
    }
}
