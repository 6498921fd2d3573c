//! Where the server of this machine keeps its things, for the commands that look after them.
//!
//! Why not the server's whole configuration: these commands also run where no server does, and the
//! file may be an agent's, whose keys a server does not know.

use std::path::PathBuf;

use serde_json::{Map, Value};

use super::{DATA_DIR, Error, read_file, usual_file};

/// What environment and configuration file say.
#[derive(Debug, PartialEq, Eq)]
pub struct Places {
    /// The directory of all data.
    pub data_dir: PathBuf,
    /// `snapshot-dir`, where the file has it.
    pub snapshot_dir: Option<String>,
}

impl Places {
    /// Looks.
    pub fn find() -> Result<Self, Error> {
        let file = usual_file().map(|path| read_file(&path)).transpose()?;
        let told = std::env::var_os("CLUSTERD_DATA_DIR").map(PathBuf::from);
        Ok(Self::of(&file.unwrap_or_default(), told))
    }

    fn of(file: &Map<String, Value>, told: Option<PathBuf>) -> Self {
        let text = |key: &str| file.get(key).and_then(Value::as_str);
        let data_dir = told.or_else(|| text("data-dir").map(PathBuf::from));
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
    fn the_file_says_it_and_the_environment_beats_it() {
        let file = serde_json::json!({"data-dir": "/srv", "snapshot-dir": "s3://b", "join": []});
        let file = file.as_object().unwrap();
        let places = |data_dir: &str, snapshot_dir: Option<&str>| Places {
            data_dir: data_dir.into(),
            snapshot_dir: snapshot_dir.map(str::to_owned),
        };
        assert_eq!(Places::of(file, None), places("/srv", Some("s3://b")));
        assert_eq!(Places::of(file, Some("/mnt".into())), places("/mnt", Some("s3://b")));
        assert_eq!(Places::of(&Map::new(), None), places(DATA_DIR, None));
    }
}
