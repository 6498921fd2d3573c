//! Describes a stored image in the OCI format too, which Docker's containerd store prefers when it loads one.
//!
//! Only in that format does the containerd store take an archive without the layers that it has. The digest
//! of the manifest becomes the image's ID there. If Docker has an image with that ID, it has all the layers
//! under the digests that the manifest of a relative uses. Storage drivers ignore these files.

use std::fs::File;
use std::io::{self, Write};

use serde_json::json;

use super::archive::{self, ArchiveError};
use super::store::Store;
use crate::model::shared_images::{ImageId, append_file};
use crate::object::Value;

const MANIFEST_TYPE: &str = "manifest.v1+json";

pub(super) struct OciManifest(Vec<u8>);

impl OciManifest {
    /// Returns the ID that the image has in the containerd store.
    pub(super) fn id(&self) -> ImageId {
        ImageId::of_config(&self.0)
    }

    /// Appends the files that make an archive an OCI layout. containerd finds the blobs by their content.
    pub(super) fn append_to(
        &self,
        archive: &mut tar::Builder<impl Write>,
        name: &str,
    ) -> io::Result<()> {
        let mut manifest = descriptor(MANIFEST_TYPE, &self.id(), self.0.len() as u64);
        manifest["annotations"] = json!({"io.containerd.image.name": name});
        let index = json!({"schemaVersion": 2, "manifests": [manifest]}).to_string();
        let layout = json!({"imageLayoutVersion": "1.0.0"}).to_string();

        for (entry, content) in [
            ("oci-manifest.json", self.0.as_slice()),
            ("index.json", index.as_bytes()),
            ("oci-layout", layout.as_bytes()),
        ] {
            append_file(archive, entry, content.len() as u64, content)?;
        }
        Ok(())
    }
}

fn media_type(kind: &str) -> String {
    format!("application/vnd.oci.image.{kind}")
}

fn descriptor(kind: &str, digest: &ImageId, size: u64) -> Value {
    json!({"mediaType": media_type(kind), "digest": digest, "size": size})
}

impl Store {
    /// Returns the manifest of a layered image, which is the same each time. It blocks.
    pub(super) fn oci_manifest(&self, id: &ImageId) -> Result<Option<OciManifest>, ArchiveError> {
        let Some(config) = self.complete_config(id)? else { return Ok(None) };

        let mut layers = Vec::new();
        for digest in &config.layers {
            let size = archive::layer_size(File::open(self.layer_path(digest))?, digest)?;
            layers.push(descriptor("layer.v1.tar", digest, size));
        }

        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": media_type(MANIFEST_TYPE),
            "config": descriptor("config.v1+json", id, config.bytes.len() as u64),
            "layers": layers,
        });
        Ok(Some(OciManifest(manifest.to_string().into_bytes())))
    }
}
