//! Computes the files of a configMap, secret, projected or downwardAPI volume, without any I/O.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1 as core;

use super::Tokens;
use super::atomic::File;
use crate::reconcile::Object;
use crate::runtime::pod::env::{self, EnvError, Snapshot};
use crate::runtime::pod::model::{ContainerKind, PodModel};
use crate::stdx::budget::{Charge, Exceeded, MIB, Resource};

/// The file mode if the volume sets no `defaultMode`.
const DEFAULT_MODE: i32 = 0o644;
/// The mode of a token file that is owned by the pod's user or `fsGroup`.
const TOKEN_MODE: u32 = 0o600;
/// The limit of one volume, which is built in memory. A ConfigMap or a Secret has at most 1 MiB.
pub(crate) const VOLUME_BYTES_MAX: usize = 16 * MIB;
/// What a file or a key costs besides its name and its content.
const ENTRY_BYTES: usize = 64;

/// Files by their path relative to the volume.
pub type Files = BTreeMap<String, File>;

/// Why a volume's files cannot be computed, in upstream's wording.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ContentError {
    #[error("volume {0:?} has no source that this node supports")]
    UnsupportedSource(String),
    #[error(transparent)]
    TooLarge(#[from] Exceeded),
    #[error("{kind} {name:?} not found")]
    ObjectNotFound { kind: &'static str, name: String },
    #[error("references non-existent {kind} key: {key} ({object})")]
    KeyNotFound { kind: &'static str, key: String, object: String },
    #[error("container {0} not found")]
    ContainerNotFound(String),
    /// The downward API has no value for a field.
    #[error(transparent)]
    Field(#[from] EnvError),
    #[error("failed to fetch token")]
    NoToken,
}

/// Returns the files of a volume, which may take up to `bytes_max` in memory.
pub(crate) fn files_within(
    bytes_max: usize,
    model: &PodModel,
    volume: &core::Volume,
    snapshot: &Snapshot,
    tokens: &Tokens,
) -> Result<Files, ContentError> {
    let charge = Charge::standalone(Resource::Bytes("files"), bytes_max);
    let mut files = ChargedFiles { files: Files::new(), charge };

    if let Some(source) = &volume.config_map {
        let projection = KeyProjection {
            name: &source.name,
            items: source.items.as_deref(),
            optional: source.optional,
            mode: source.default_mode,
        };
        projection.add_config_map_files(model, snapshot, &mut files)?;
    } else if let Some(source) = &volume.secret {
        let projection = KeyProjection {
            name: source.secret_name.as_deref().unwrap_or(""),
            items: source.items.as_deref(),
            optional: source.optional,
            mode: source.default_mode,
        };
        projection.add_secret_files(model, snapshot, &mut files)?;
    } else if let Some(source) = &volume.downward_api {
        let items = source.items.as_deref().unwrap_or_default();
        add_downward_api_files(model, items, source.default_mode, snapshot, &mut files)?;
    } else if let Some(source) = &volume.projected {
        for part in source.sources.iter().flatten() {
            let part =
                ProjectedSource { volume: &volume.name, source: part, mode: source.default_mode };
            part.add_source_files(model, snapshot, tokens, &mut files)?;
        }
    } else {
        return Err(ContentError::UnsupportedSource(volume.name.clone()));
    }

    Ok(files.files)
}

/// The files of a volume so far. Its sources and items can name one large value thousands of times.
struct ChargedFiles {
    files: Files,
    charge: Charge,
}

impl ChargedFiles {
    fn insert(&mut self, path: &str, bytes: &[u8], mode: u32, user: bool) -> Result<(), Exceeded> {
        self.charge.add(ENTRY_BYTES + path.len() + bytes.len())?;
        self.files.insert(path.to_owned(), File { bytes: bytes.to_vec(), mode, user });
        Ok(())
    }
}

/// A projection of ConfigMap or Secret keys to files.
struct KeyProjection<'a> {
    name: &'a str,
    items: Option<&'a [core::KeyToPath]>,
    optional: Option<bool>,
    mode: Option<i32>,
}

fn file_mode_or_default(own: Option<i32>, default: Option<i32>) -> u32 {
    own.or(default).unwrap_or(DEFAULT_MODE) as u32 & 0o7777
}

impl KeyProjection<'_> {
    fn add_config_map_files(
        &self,
        model: &PodModel,
        snapshot: &Snapshot,
        files: &mut ChargedFiles,
    ) -> Result<(), ContentError> {
        let data = snapshot.config_maps.get(self.name).map(|map| {
            let text = map.data.iter().flatten();
            let text = text.map(|(key, value)| (key.as_str(), value.as_bytes()));
            let binary = map.binary_data.iter().flatten();
            let binary = binary.map(|(key, value)| (key.as_str(), value.0.as_slice()));
            text.chain(binary).collect()
        });
        self.add_files("configmap", model, data, files)
    }

    fn add_secret_files(
        &self,
        model: &PodModel,
        snapshot: &Snapshot,
        files: &mut ChargedFiles,
    ) -> Result<(), ContentError> {
        let data = snapshot.secrets.get(self.name).map(|secret| {
            let data = secret.data.iter().flatten();
            data.map(|(key, value)| (key.as_str(), value.0.as_slice())).collect()
        });
        self.add_files("secret", model, data, files)
    }

    fn add_files(
        &self,
        kind: &'static str,
        model: &PodModel,
        data: Option<BTreeMap<&str, &[u8]>>,
        files: &mut ChargedFiles,
    ) -> Result<(), ContentError> {
        let optional = self.optional == Some(true);
        let Some(data) = data else {
            if optional {
                return Ok(());
            }
            return Err(ContentError::ObjectNotFound { kind, name: self.name.to_owned() });
        };
        files.charge.add(data.len() * ENTRY_BYTES)?;

        let Some(items) = self.items.filter(|items| !items.is_empty()) else {
            for (key, bytes) in data {
                files.insert(key, bytes, file_mode_or_default(None, self.mode), false)?;
            }
            return Ok(());
        };

        for item in items {
            let Some(bytes) = data.get(item.key.as_str()) else {
                if optional {
                    continue;
                }
                let object = format!("{}/{}", model.pod.namespace(), self.name);
                return Err(ContentError::KeyNotFound { kind, key: item.key.clone(), object });
            };
            let mode = file_mode_or_default(item.mode, self.mode);
            files.insert(&item.path, bytes, mode, false)?;
        }
        Ok(())
    }
}

fn add_downward_api_files(
    model: &PodModel,
    items: &[core::DownwardAPIVolumeFile],
    default: Option<i32>,
    snapshot: &Snapshot,
    files: &mut ChargedFiles,
) -> Result<(), ContentError> {
    for item in items {
        let text = match (&item.field_ref, &item.resource_field_ref) {
            (Some(field), _) => env::resolve_pod_field(model, &field.field_path, snapshot)?,
            (None, Some(field)) => {
                let name = field.container_name.as_deref().unwrap_or("");
                let unit = model
                    .unit(name)
                    .ok_or_else(|| ContentError::ContainerNotFound(name.to_owned()))?;
                env::resolve_resource_field(model, unit, field, &snapshot.node)?
            }
            (None, None) => continue,
        };

        let mode = file_mode_or_default(item.mode, default);
        files.insert(&item.path, text.as_bytes(), mode, false)?;
    }
    Ok(())
}

/// One source of a projected volume.
struct ProjectedSource<'a> {
    volume: &'a str,
    source: &'a core::VolumeProjection,
    mode: Option<i32>,
}

impl ProjectedSource<'_> {
    fn add_source_files(
        &self,
        model: &PodModel,
        snapshot: &Snapshot,
        tokens: &Tokens,
        files: &mut ChargedFiles,
    ) -> Result<(), ContentError> {
        if let Some(source) = &self.source.config_map {
            let projection = KeyProjection {
                name: &source.name,
                items: source.items.as_deref(),
                optional: source.optional,
                mode: self.mode,
            };
            projection.add_config_map_files(model, snapshot, files)?;
        }
        if let Some(source) = &self.source.secret {
            let projection = KeyProjection {
                name: &source.name,
                items: source.items.as_deref(),
                optional: source.optional,
                mode: self.mode,
            };
            projection.add_secret_files(model, snapshot, files)?;
        }
        if let Some(source) = &self.source.downward_api {
            let items = source.items.as_deref().unwrap_or_default();
            add_downward_api_files(model, items, self.mode, snapshot, files)?;
        }

        for path in self.credential_paths() {
            let key = (self.volume.to_owned(), path.clone());
            let Some(token) = tokens.get(&key) else {
                return Err(ContentError::NoToken);
            };

            let grouped = model.spec().security_context.as_ref().and_then(|own| own.fs_group);
            let private = token_user(model).is_some() || grouped.is_some();
            let mode = if private { TOKEN_MODE } else { file_mode_or_default(None, self.mode) };
            files.insert(path, token.as_bytes(), mode, true)?;
        }
        Ok(())
    }

    /// Returns the files whose content is in [`Tokens`].
    fn credential_paths(&self) -> Vec<&String> {
        let mut paths = Vec::new();
        paths.extend(self.source.service_account_token.iter().map(|token| &token.path));
        paths.extend(self.source.cluster_trust_bundle.iter().map(|bundle| &bundle.path));

        if let Some(certificate) = &self.source.pod_certificate {
            let all = [
                &certificate.credential_bundle_path,
                &certificate.key_path,
                &certificate.certificate_chain_path,
            ];
            paths.extend(all.into_iter().flatten().filter(|path| !path.is_empty()));
        }
        paths
    }
}

/// Returns the uid that all of a pod's containers run as, if they share one. It owns token files.
pub fn token_user(model: &PodModel) -> Option<i64> {
    let of_pod = model.spec().security_context.as_ref().and_then(|context| context.run_as_user);
    let of = |unit: &crate::runtime::pod::model::PodContainer| {
        unit.spec.security_context.as_ref().and_then(|context| context.run_as_user).or(of_pod)
    };
    let mut users = model.units.iter().filter(|unit| unit.kind != ContainerKind::Ephemeral).map(of);
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::pod::model::tests::pod_model_from_spec;
    use serde_json::{Value, json};
    use std::sync::Arc;

    fn project_volume_files(volume: Value, pod: Value) -> Result<Files, String> {
        let mut spec = json!({"containers": [{"name": "a", "securityContext": pod}]});
        spec["volumes"] = json!([volume]);
        let model = pod_model_from_spec(spec);
        let map =
            json!({"metadata": {"name": "m"}, "data": {"a": "1"}, "binaryData": {"b": "AAE="}});
        let map = Arc::new(serde_json::from_value(map).unwrap());
        let snapshot = Snapshot { config_maps: [("m".into(), map)].into(), ..Snapshot::default() };
        let tokens = [(("v".to_owned(), "token".to_owned()), "t".to_owned())].into();
        let volume = &model.spec().volumes.as_ref().unwrap()[0];
        files_within(VOLUME_BYTES_MAX, &model, volume, &snapshot, &tokens)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn items_choose_keys_modes_and_paths() {
        let all = project_volume_files(json!({"name": "v", "configMap": {"name": "m"}}), json!({}))
            .unwrap();
        assert_eq!((all["a"].bytes.as_slice(), all["a"].mode), (b"1".as_slice(), 0o644));
        assert_eq!(all["b"].bytes, [0, 1]);
        let items = json!([{"key": "a", "path": "x/y", "mode": 256}]);
        let volume = json!({"name": "v", "configMap": {"name": "m", "items": items}});
        let some = project_volume_files(volume, json!({})).unwrap();
        assert_eq!(some.keys().collect::<Vec<_>>(), ["x/y"]);
        assert_eq!(some["x/y"].mode, 0o400);
        let volume = json!({"name": "v", "configMap": {"name": "no"}});
        assert_eq!(
            project_volume_files(volume, json!({})).unwrap_err(),
            "configmap \"no\" not found"
        );
        let volume = json!({"name": "v", "secret": {"secretName": "no", "optional": true}});
        assert!(project_volume_files(volume, json!({})).unwrap().is_empty());
    }

    #[test]
    fn a_token_is_owned_by_the_user_of_the_pod() {
        let sources = json!([{"serviceAccountToken": {"path": "token"}},
            {"downwardAPI": {"items": [
                {"path": "n", "fieldRef": {"fieldPath": "metadata.name"}}]}}]);
        let volume = json!({"name": "v", "projected": {"sources": sources}});
        let open = project_volume_files(volume.clone(), json!({})).unwrap();
        assert_eq!((open["token"].mode, open["n"].bytes.as_slice()), (0o644, b"web".as_slice()));
        let own = project_volume_files(volume, json!({"runAsUser": 7})).unwrap();
        assert_eq!((own["token"].mode, own["token"].user), (0o600, true));
    }

    #[test]
    fn a_volume_that_repeats_a_large_value_is_refused() {
        let map = serde_json::json!({"data": {"k": "x".repeat(MIB)}});
        let mut snapshot = Snapshot::default();
        snapshot
            .config_maps
            .insert("m".into(), serde_json::from_value::<core::ConfigMap>(map).unwrap().into());
        let spec = serde_json::json!({"containers": [{"name": "a"}]});
        let model = crate::runtime::pod::model::tests::pod_model_from_spec(spec);

        for (copies, fits) in [(10, true), (10_000, false)] {
            let items = (0..copies).map(|n| serde_json::json!({"key": "k", "path": n.to_string()}));
            let source = serde_json::json!({"name": "m", "items": Vec::from_iter(items)});
            let volume = serde_json::json!({"name": "v", "configMap": source});
            let volume = serde_json::from_value(volume).unwrap();

            let files = files_within(VOLUME_BYTES_MAX, &model, &volume, &snapshot, &Tokens::new());
            assert_eq!(files.is_ok(), fits);
        }
    }
}
