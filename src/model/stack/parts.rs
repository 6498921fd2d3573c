//! Stores a stack's private data in as many immutable Secrets as it needs.
//!
//! The reference to the Secrets has a digest of their content. Whoever may edit Secrets can therefore destroy
//! the data, but cannot have the controller apply other data in another user's name.

use std::io::Read;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::client::{Client, Target};
use crate::object::Status;
use crate::reconcile::Object;
use crate::stdx::ids;

/// The label with the name of the Stack whose data a Secret has.
pub(crate) const DATA_OF: &str = "stack.clusterd.io/data-of";
/// The annotation with the generation of the Stack for which a Secret was written. A client writes its
/// Secrets before the spec that refers to them, so those for the next generation are not unused.
pub(crate) const FOR_GENERATION: &str = "stack.clusterd.io/for-generation";

/// Takes the place of [`DATA_OF`] on the Secrets that keep the variables of a removed stack.
pub(crate) const LEFT_BY: &str = "stack.clusterd.io/left-by";
/// The annotation of each such Secret with the [`Parts`] to which it belongs, as JSON.
pub(crate) const REFERENCE: &str = "stack.clusterd.io/parts";

pub(crate) const SECRET_TYPE: &str = "stack.clusterd.io/data";
/// The Secrets' only key. Another format needs another key.
const KEY: &str = "part.v1";
const PART_BYTES: usize = 1_000_000;
/// The most JSON that the Secrets of one reference may hold.
pub(crate) const DATA_BYTES_MAX: usize = 32 << 20;
/// The length of the random text before the data. With it, the digest tells nothing about a weak password.
const SALT_BYTES: usize = 32;

/// Refers to the Secrets `NAME.0`, `NAME.1` and so on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Parts {
    pub name: String,
    pub count: usize,
    pub digest: String,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum PartsError {
    #[error(
        "the project and the files that it copies take more than {} MiB; put large files in an image",
        DATA_BYTES_MAX >> 20
    )]
    TooLarge,
    #[error("the Secret {0} has been deleted or changed")]
    Damaged(String),
    #[error("cannot encode the stack's data")]
    Encoding(#[from] std::io::Error),
    #[error(transparent)]
    Api(#[from] Status),
}

/// Returns the Secrets that hold `data` for one generation of a Stack, and the reference to them.
pub(crate) fn pack(
    stack: &str,
    generation: i64,
    data: &impl Serialize,
) -> Result<(Parts, Vec<Secret>), PartsError> {
    let json = serde_json::to_vec(data).map_err(std::io::Error::from)?;
    if json.len() > DATA_BYTES_MAX {
        return Err(PartsError::TooLarge);
    }

    let mut bytes = ids::suffix(SALT_BYTES).into_bytes();
    zstd::stream::copy_encode(json.as_slice(), &mut bytes, 1)?;
    let parts = Parts {
        name: format!("stack.{stack}.{}", ids::suffix(10)),
        count: bytes.len().div_ceil(PART_BYTES),
        digest: ids::hex(&Sha256::digest(&bytes)),
    };

    let secrets = parts.secret_names().zip(bytes.chunks(PART_BYTES)).map(|(name, chunk)| Secret {
        metadata: ObjectMeta {
            name: Some(name),
            labels: Some([(DATA_OF.to_owned(), stack.to_owned())].into()),
            annotations: Some([(FOR_GENERATION.to_owned(), generation.to_string())].into()),
            ..ObjectMeta::default()
        },
        data: Some([(KEY.to_owned(), ByteString(chunk.to_vec()))].into()),
        immutable: Some(true),
        type_: Some(SECRET_TYPE.to_owned()),
        ..Secret::default()
    });
    let secrets = secrets.collect();
    Ok((parts, secrets))
}

impl Parts {
    pub(crate) fn secret_names(&self) -> impl Iterator<Item = String> + use<'_> {
        let count = self.count.min(DATA_BYTES_MAX / PART_BYTES + 2);
        (0..count).map(|index| format!("{}.{index}", self.name))
    }

    /// Reads the Secrets, and returns their content for [`Self::unpack`].
    pub(crate) async fn fetch(
        &self,
        client: &dyn Client,
        namespace: &str,
    ) -> Result<Vec<u8>, PartsError> {
        let mut bytes = Vec::new();
        for name in self.secret_names() {
            let secret = match client.get(&Target::object(&Secret::gvr(), namespace, &name)).await {
                Err(status) if status.is_not_found() => return Err(PartsError::Damaged(name)),
                found => found?,
            };
            let part = ByteString::deserialize(&secret["data"][KEY]);
            bytes.extend(part.map_err(|_| PartsError::Damaged(name))?.0);
        }
        Ok(bytes)
    }

    /// Like [`Self::read`], for Secrets that are among the objects of a snapshot.
    pub(crate) fn read_saved<T: DeserializeOwned>(
        &self,
        objects: &[serde_json::Value],
    ) -> Result<T, PartsError> {
        let mut bytes = Vec::new();
        for name in self.secret_names() {
            let secret = objects
                .iter()
                .find(|secret| secret["type"] == SECRET_TYPE && secret["metadata"]["name"] == name);
            let part = secret.and_then(|secret| ByteString::deserialize(&secret["data"][KEY]).ok());
            bytes.extend(part.ok_or(PartsError::Damaged(name))?.0);
        }
        self.unpack(&bytes)
    }

    /// Checks and decodes the content of the Secrets. An error never quotes that content.
    pub(crate) fn unpack<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, PartsError> {
        let damaged = || PartsError::Damaged(format!("{}.0", self.name));
        if ids::hex(&Sha256::digest(bytes)) != self.digest {
            return Err(damaged());
        }

        let mut json = Vec::new();
        let mut decoder = zstd::Decoder::new(bytes.get(SALT_BYTES..).ok_or_else(damaged)?)?;
        decoder.window_log_max(23)?;
        let limit = DATA_BYTES_MAX as u64 + 1;
        decoder.take(limit).read_to_end(&mut json).map_err(|_| damaged())?;

        if json.len() > DATA_BYTES_MAX {
            return Err(PartsError::TooLarge);
        }
        serde_json::from_slice(&json).map_err(|_| damaged())
    }

    pub(crate) async fn read<T: DeserializeOwned>(
        &self,
        client: &dyn Client,
        namespace: &str,
    ) -> Result<T, PartsError> {
        self.unpack(&self.fetch(client, namespace).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(secrets: &[Secret]) -> Vec<u8> {
        secrets.iter().flat_map(|secret| secret.data.as_ref().unwrap()[KEY].0.clone()).collect()
    }

    #[test]
    fn large_data_is_split_and_a_changed_part_is_noticed() {
        let data = ids::suffix(3 * PART_BYTES);
        let (parts, secrets) = pack("shop", 1, &data).unwrap();
        assert!(secrets.len() > 1 && secrets.len() == parts.count);

        let mut bytes = content(&secrets);
        assert_eq!(parts.unpack::<String>(&bytes).unwrap(), data);
        bytes[0] ^= 1;
        assert!(matches!(parts.unpack::<String>(&bytes), Err(PartsError::Damaged(_))));
    }

    #[test]
    fn the_digest_does_not_depend_on_the_data_alone() {
        let digest = || pack("shop", 1, &"walnut").unwrap().0.digest;
        assert_ne!(digest(), digest());
    }
}
