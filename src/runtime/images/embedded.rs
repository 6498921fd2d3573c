//! The images embedded in the executable: the sandbox's pause image and the sample server.
//!
//! They let pods start without access to a registry. `build.rs` compiles the programs, and this module
//! packs them into archives in `docker save` format, which the engine loads once.
//!
//! Docker knows them under the reserved domain `clusterd.invalid`, so that no program, such as Watchtower,
//! can replace them from a public registry.

use bytes::Bytes;
use serde_json::json;

use crate::runtime::engine::{ContainerEngine, Result};
use crate::stdx::crypto::sha256_hex;

/// The image of pod sandboxes. Its tag changes only with `embedded/pause`, not with each release, so that
/// upgrades leave no old copies on a node.
pub const PAUSE_IMAGE: &str = "clusterd.invalid/pause:0.1.0";
/// The names and versions of the embedded sample server images. There are two versions, to demonstrate a
/// rollout.
pub const SAMPLE_IMAGES: [(&str, &str); 2] =
    [("clusterd/sample:v1", "v1"), ("clusterd/sample:v2", "v2")];
/// The names that Docker has for the [`SAMPLE_IMAGES`].
const SAMPLES_IN_DOCKER: [&str; 2] = ["clusterd.invalid/sample:v1", "clusterd.invalid/sample:v2"];

const PAUSE_PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));
const SAMPLE_PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/sample"));

/// An image that consists of one static executable.
struct EmbeddedImage<'a> {
    name: &'a str,
    program: &'static [u8],
    path: &'a str,
    env: Vec<String>,
    user: &'a str,
}

fn append_file(builder: &mut tar::Builder<Vec<u8>>, path: &str, bytes: &[u8], mode: u32) {
    let mut header = tar::Header::new_gnu();
    header.set_size(bytes.len() as u64);
    header.set_mode(mode);
    // A fixed mtime makes the image reproducible.
    header.set_mtime(0);
    // Writing to memory can't fail.
    builder.append_data(&mut header, path, bytes).ok();
}

impl EmbeddedImage<'_> {
    fn build_tar_archive(&self) -> Bytes {
        let mut layer = tar::Builder::new(Vec::new());
        append_file(&mut layer, self.path.trim_start_matches('/'), self.program, 0o755);
        let layer = layer.into_inner().unwrap_or_default();

        let config = json!({
            "architecture": match std::env::consts::ARCH { "aarch64" => "arm64", _ => "amd64" },
            "os": "linux",
            "created": "1970-01-01T00:00:00Z",
            "config": {
                "Entrypoint": [self.path],
                "Env": self.env,
                "User": self.user,
                "Labels": {"io.clusterd.carried": "true"},
            },
            "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", sha256_hex(&layer))]},
            "history": [{"created": "1970-01-01T00:00:00Z", "created_by": "clusterd"}],
        })
        .to_string();

        let config_name = format!("{}.json", sha256_hex(config.as_bytes()));
        let manifest =
            json!([{"Config": config_name, "RepoTags": [self.name], "Layers": ["layer.tar"]}]);

        let mut archive = tar::Builder::new(Vec::new());
        append_file(&mut archive, &config_name, config.as_bytes(), 0o644);
        append_file(&mut archive, "layer.tar", &layer, 0o644);
        append_file(&mut archive, "manifest.json", manifest.to_string().as_bytes(), 0o644);
        Bytes::from(archive.into_inner().unwrap_or_default())
    }
}

/// Loads an embedded image into the container engine, unless its tag is already present.
async fn ensure_loaded(engine: &dyn ContainerEngine, image: &EmbeddedImage<'_>) -> Result<()> {
    if engine.image(image.name).await?.is_none() {
        let archive = futures::stream::iter([Ok(image.build_tar_archive())]);
        engine.load(Box::pin(archive)).await?;
    }
    Ok(())
}

/// Loads the pause image if it is not present.
pub(crate) async fn load_pause_image(engine: &dyn ContainerEngine) -> Result<()> {
    let image = EmbeddedImage {
        name: PAUSE_IMAGE,
        program: PAUSE_PROGRAM,
        path: "/pause",
        env: Vec::new(),
        user: "65535:65535",
    };
    ensure_loaded(engine, &image).await
}

/// Returns the name under which Docker has a sample image, or `None` for any other image.
pub(super) fn sample_name_in_docker(name: &str) -> Option<&'static str> {
    Some(SAMPLES_IN_DOCKER[sample_index(name)?])
}

fn sample_index(name: &str) -> Option<usize> {
    let short = name.strip_prefix("docker.io/").unwrap_or(name);
    let for_pods = SAMPLE_IMAGES.iter().position(|(image, _)| *image == short);
    for_pods.or_else(|| SAMPLES_IN_DOCKER.iter().position(|image| *image == name))
}

/// Loads a sample image under `name` instead of pulling it. Returns `false` if `name` is not a sample image.
pub async fn load_sample_image(engine: &dyn ContainerEngine, name: &str) -> Result<bool> {
    let Some(index) = sample_index(name) else { return Ok(false) };
    let (_, version) = SAMPLE_IMAGES[index];
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    let env = vec![format!("SAMPLE_VERSION={version}")];
    let image =
        EmbeddedImage { name, program: SAMPLE_PROGRAM, path: "/sample", env, user: "65534:65534" };
    ensure_loaded(engine, &image).await.map(|()| true)
}

/// Returns the names of all embedded images.
pub fn names() -> Vec<&'static str> {
    std::iter::once(PAUSE_IMAGE)
        .chain(SAMPLE_IMAGES.map(|(name, _)| name))
        .chain(SAMPLES_IN_DOCKER)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::engine::fake::FakeEngine;
    use crate::stdx::clock::SystemClock;

    #[tokio::test]
    async fn embedded_images_are_loaded_under_their_names() {
        let engine = FakeEngine::new(SystemClock::shared(), &[]);
        load_pause_image(&engine).await.unwrap();
        for (name, _) in SAMPLE_IMAGES {
            assert!(load_sample_image(&engine, name).await.unwrap());
            let in_docker = sample_name_in_docker(name).unwrap();
            assert!(load_sample_image(&engine, in_docker).await.unwrap());
        }
        assert!(!load_sample_image(&engine, "nginx:latest").await.unwrap());
        for name in names() {
            assert!(engine.image(name).await.unwrap().is_some(), "{name}");
        }
    }
}
