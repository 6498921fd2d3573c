//! The local server's data and snapshot locations, for administrative commands.
//!
//! These commands do not parse the full server configuration: they also run on machines without a server,
//! and the file may be an agent's, with keys that a server rejects.

use std::path::PathBuf;

use serde_json::{Map, Value};

use super::{DATA_DIR, Error, default_config_file, read_file};

/// The data and snapshot directories, as set by the environment and the configuration file.
#[derive(Debug, PartialEq, Eq)]
pub struct LocalPaths {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The configuration file's `snapshot-dir`, if it is set.
    pub snapshot_dir: Option<String>,
}

impl LocalPaths {
    /// Finds the data and snapshot directories from the environment and the default configuration file.
    pub fn find() -> Result<Self, Error> {
        let file = default_config_file().map(|path| read_file(&path)).transpose()?;
        let from_env = std::env::var_os("CLUSTERD_DATA_DIR").map(PathBuf::from);
        Ok(Self::from_config(&file.unwrap_or_default(), from_env))
    }

    fn from_config(file: &Map<String, Value>, from_env: Option<PathBuf>) -> Self {
        let text = |key: &str| file.get(key).and_then(Value::as_str);
        let data_dir = from_env.or_else(|| text("data-dir").map(PathBuf::from));
        Self {
            data_dir: data_dir.unwrap_or_else(|| DATA_DIR.into()),
            snapshot_dir: text("snapshot-dir").map(str::to_owned),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environment_overrides_the_file() {
        let file = serde_json::json!({"data-dir": "/srv", "snapshot-dir": "s3://b", "join": []});
        let file = file.as_object().unwrap();
        let paths = |data_dir: &str, snapshot_dir: Option<&str>| LocalPaths {
            data_dir: data_dir.into(),
            snapshot_dir: snapshot_dir.map(str::to_owned),
        };
        assert_eq!(LocalPaths::from_config(file, None), paths("/srv", Some("s3://b")));
        assert_eq!(
            LocalPaths::from_config(file, Some("/mnt".into())),
            paths("/mnt", Some("s3://b"))
        );
        assert_eq!(LocalPaths::from_config(&Map::new(), None), paths(DATA_DIR, None));
    }
}
