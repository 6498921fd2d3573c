//! Asks a registry whether a tag has a new image, with the mirrors and logins that a pull would use.
//!
//! Docker's own `/distribution` endpoint downloads the manifest at every call, which Docker Hub counts as a
//! pull, and it tells neither the images of an index nor their configuration. So the node asks by itself.
//!
//! | module | purpose |
//! |---|---|
//! | [`endpoint`] | the addresses of a registry, and which certificates to trust |
//! | [`repository`] | the requests to one repository, with its authentication |
//! | [`database`] | whether an image has another major version of a database |

mod database;
mod endpoint;
mod repository;

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, timeout_at};

use self::endpoint::Endpoint;
use self::repository::{RegistryError, Repository};
use super::ImageRequest;
use super::pull::{self, PullSource};
use super::reference::Reference;
use crate::model::stack::images::Pin;
use crate::model::stack::new_images::NewImage;
use crate::model::stack::node_calls::{Answer, TagQuestion};
use crate::object::Value;

/// The controller waits 30 seconds for an answer.
const TIMEOUT: Duration = Duration::from_secs(25);

pub(super) async fn answer(
    request: &ImageRequest<'_>,
    name: &str,
    question: &TagQuestion,
) -> Result<Answer> {
    let deadline = Instant::now() + TIMEOUT;
    let host = request.host;
    let sources = match pull::pull_sources(host, name, &request.logins, request.requester()).await {
        Ok(sources) => sources,
        Err(error) => return Ok(Answer::No(format!("{error:#}"))),
    };
    let features = host.engine.features().await?;

    let mut failures = Vec::new();
    for source in &sources {
        for mut endpoint in Endpoint::all_of(&Reference::parse(&source.name), &features).await {
            let mut asked = timeout_at(deadline, ask(request, source, &endpoint, question)).await;
            if matches!(asked, Ok(Err(RegistryError::Connection(_)))) && endpoint.drop_tls() {
                asked = timeout_at(deadline, ask(request, source, &endpoint, question)).await;
            }

            match asked.unwrap_or(Err(RegistryError::Timeout)) {
                Ok(answer) => return Ok(answer),
                Err(RegistryError::RateLimited { seconds }) => {
                    return Ok(Answer::RateLimited { seconds });
                }
                Err(error @ RegistryError::Connection(_)) if features.has_proxy => failures
                    .push(format!("{endpoint} {error}; give clusterd Docker's HTTPS_PROXY too")),
                Err(error) => failures.push(format!("{endpoint} {error}")),
            }
        }
    }
    Ok(Answer::No(failures.join("; ")))
}

/// Asks one mirror or registry, with each login until it accepts one.
async fn ask(
    request: &ImageRequest<'_>,
    source: &PullSource,
    endpoint: &Endpoint,
    question: &TagQuestion,
) -> Result<Answer, RegistryError> {
    let reference = Reference::parse(&source.name);
    let mut repository = Repository::open(endpoint, &reference.path).await?;

    let mut result = Err(RegistryError::Denied);
    for login in source.logins.iter().map(Option::as_ref) {
        // Docker's mirrors of Docker Hub are other hosts than the one that the login is for.
        let login = login.filter(|_login| !endpoint.is_mirror_of_docker);
        repository.use_login(login.map(|login| login.credentials.clone()));

        result = match question {
            TagQuestion::Digest => {
                repository.digest_of(&reference.version[1..]).await.map(Answer::Digest)
            }
            TagQuestion::Compare { running, digest } => {
                compare(request, &mut repository, running, digest).await
            }
        };
        // Some registries hide a repository from those who may not read it.
        if !matches!(result, Err(RegistryError::Denied | RegistryError::NotFound)) {
            break;
        }
    }
    result
}

async fn compare(
    request: &ImageRequest<'_>,
    repository: &mut Repository,
    running: &Pin,
    digest: &str,
) -> Result<Answer, RegistryError> {
    let id = id_of(repository, digest).await?;
    if running.ids.contains(&id) {
        return Ok(Answer::Yes);
    }

    // With Docker's containerd store, an image's ID is the digest of its index. A pin may also have the ID of
    // another platform. A registry may have dropped the earlier manifest, which then counts as different.
    match id_of(repository, &running.digest).await {
        Ok(earlier) if earlier == id => return Ok(Answer::Yes),
        Ok(_) | Err(RegistryError::NotFound | RegistryError::NoPlatform) => {}
        Err(error) => return Err(error),
    }

    let name = Reference::parse(request.reference);
    let config = repository.blob(&id).await?;
    let earlier = environment_of(request, &name, running).await;
    let caution = database::caution(&name.path, earlier.as_deref(), &config["config"]);
    Ok(Answer::NewImage(NewImage { id, caution: caution.unwrap_or_default() }))
}

/// Returns the environment of the image that runs, if this node has that.
async fn environment_of(
    request: &ImageRequest<'_>,
    name: &Reference,
    running: &Pin,
) -> Option<Vec<String>> {
    let exact = format!("{}@{}", name.repository(), running.digest);
    for name in running.ids.first().into_iter().chain([&exact]) {
        if let Ok(Some(image)) = pull::find_local_image(request.host, name).await {
            return Some(image.env);
        }
    }
    None
}

/// Returns the digest of the configuration of the image that this node would pull for a digest.
async fn id_of(repository: &mut Repository, digest: &str) -> Result<String, RegistryError> {
    let mut manifest = repository.manifest(digest).await?;
    if let Some(entries) = manifest["manifests"].as_array() {
        let own = own_entry(entries, std::env::consts::ARCH).ok_or(RegistryError::NoPlatform)?;
        manifest = repository.manifest(own).await?;
    }

    let id = manifest["config"]["digest"].as_str();
    id.map(str::to_owned).ok_or(RegistryError::Invalid("a manifest without a configuration"))
}

/// Returns the digest of the entry of an index that Docker chooses on a machine of this architecture.
fn own_entry<'a>(entries: &'a [Value], machine: &str) -> Option<&'a str> {
    let (architecture, variant) = match machine {
        "x86_64" => ("amd64", "v1"),
        "aarch64" => ("arm64", "v8"),
        other => (other, ""),
    };

    let own = entries.iter().filter(|entry| {
        entry["platform"]["os"] == "linux" && entry["platform"]["architecture"] == architecture
    });
    let best = own.min_by_key(|entry| {
        entry["platform"]["variant"].as_str().is_some_and(|own| own != variant)
    });
    best?["digest"].as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_index_stands_for_the_image_of_this_platform() {
        let entries = [
            json!({"digest": "a", "platform": {"os": "unknown", "architecture": "unknown"}}),
            json!({"digest": "b", "platform": {"os": "windows", "architecture": "amd64"}}),
            json!({"digest": "c",
                "platform": {"os": "linux", "architecture": "amd64", "variant": "v3"}}),
            json!({"digest": "d", "platform": {"os": "linux", "architecture": "amd64"}}),
        ];
        assert_eq!(own_entry(&entries, "x86_64"), Some("d"));
        assert_eq!(own_entry(&entries, "aarch64"), None);
    }
}
