//! Inspects images, and never returns one whose configuration Docker has left out.
//!
//! The containerd image store does not download a layer that it has already unpacked from a file with
//! another compression. Such an image runs, but Docker cannot save it, and before 29.1.2 describes it with an
//! empty configuration. That looks like an image without a USER, which `runAsGroup` would run as root.

use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{ImageInspect, ImageManifestSummaryKindEnum as ManifestKind};

use super::{EngineError, Result, convert};

const NO_CONFIGURATION: &str = "Docker does not report the image's configuration, so its user is \
    unknown: upgrade Docker to 29.1.2 or later; if the image was pulled for another platform, \
    remove it with `docker rmi`";

pub(super) async fn inspect(client: &Docker, name: &str) -> Result<ImageInspect> {
    require_configuration(client.inspect_image(name).await)
}

/// Returns the inspected image, or fails if Docker has left out its configuration. Every configuration has
/// the type of its root filesystem, while all other fields may be empty.
fn require_configuration(answer: std::result::Result<ImageInspect, Error>) -> Result<ImageInspect> {
    let refusal = || EngineError::Failed(NO_CONFIGURATION.to_owned());

    match answer {
        Ok(image) if image.root_fs.as_ref().is_some_and(|root| !root.typ.is_empty()) => Ok(image),
        Ok(_) => Err(refusal()),
        Err(Error::JsonDataError { message, .. }) if message.contains("missing field `Type`") => {
            Err(refusal())
        }
        Err(error) => Err(convert::to_engine_error(error)),
    }
}

/// Whether Docker has the files of all layers, which `docker save` needs.
pub(super) async fn is_complete(client: Docker, id: &str) -> Result<bool> {
    // bollard lacks this parameter.
    let path = format!("/v{}/images/{id}/json?manifests=1", client.client_version());
    let client = client.with_request_modifier(move |request| convert::with_path(request, &path));

    Ok(has_all_layers(&inspect(&client, id).await?))
}

fn has_all_layers(image: &ImageInspect) -> bool {
    // Storage drivers have no manifests, and no incomplete images.
    let Some(manifests) = &image.manifests else { return true };
    manifests.iter().any(|it| it.kind == Some(ManifestKind::IMAGE) && it.available)
}

#[cfg(test)]
mod tests {
    use bollard::models::ImageManifestSummary;

    use super::*;

    #[test]
    fn an_omitted_configuration_is_not_an_empty_one() {
        let refusal = Some(EngineError::Failed(NO_CONFIGURATION.to_owned()));

        for (body, expected) in [
            (r#"{"Config": {}, "RootFS": {"Type": "layers"}}"#, &None),
            (r#"{"Config": {}, "RootFS": {"Type": ""}}"#, &refusal),
            (r#"{"Config": {}, "RootFS": {}}"#, &refusal),
            (r#"{"Config": null}"#, &refusal),
        ] {
            let answer = serde_json::from_str(body)
                .map_err(|error| Error::JsonDataError { message: error.to_string(), column: 0 });
            assert_eq!(&require_configuration(answer).err(), expected, "{body}");
        }
    }

    #[test]
    fn an_image_is_complete_if_the_layers_of_one_platform_are() {
        assert!(has_all_layers(&ImageInspect::default()));

        let manifest = |kind, available| ImageManifestSummary {
            kind: Some(kind),
            available,
            ..Default::default()
        };
        for (kind, expected) in [(ManifestKind::IMAGE, true), (ManifestKind::ATTESTATION, false)] {
            let manifests = Some(vec![manifest(ManifestKind::IMAGE, false), manifest(kind, true)]);
            assert_eq!(has_all_layers(&ImageInspect { manifests, ..Default::default() }), expected);
        }
    }
}
