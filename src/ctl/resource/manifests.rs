//! Reads manifests from files, directories and standard input.
//!
//! All input is parsed before any request is sent, so that a syntax error cannot cause a partial apply.

use std::path::{Path, PathBuf};

use clap::Args;

use super::kustomize;
use crate::object::schema::decode;
use crate::object::{Value, meta};
use crate::stdx::text;

/// The `--filename`, `--recursive` and `--kustomize` flags.
#[derive(Args, Clone, Debug, Default)]
pub struct Files {
    /// Manifest file, directory, or - for standard input (repeatable)
    #[arg(long, short = 'f', value_name = "FILE|DIR|-")]
    pub filename: Vec<String>,
    /// Read the directories given with -f recursively
    #[arg(long, short = 'R')]
    pub recursive: bool,
    /// Directory of a kustomization (requires kustomize or kubectl)
    #[arg(long, short = 'k', value_name = "DIR", conflicts_with_all = ["filename", "recursive"])]
    pub kustomize: Option<String>,
}

impl Files {
    /// Returns whether the flags name any manifests.
    pub fn is_given(&self) -> bool {
        !self.filename.is_empty() || self.kustomize.is_some()
    }

    pub fn require(&self) -> anyhow::Result<()> {
        anyhow::ensure!(self.is_given(), "must specify -f or -k");
        Ok(())
    }
}

/// Returns each object with the name of its source file. `List` objects are flattened.
pub async fn read(files: &Files) -> anyhow::Result<Vec<(String, Value)>> {
    let mut objects = Vec::new();
    if let Some(directory) = &files.kustomize {
        // kustomize takes an empty name, as in `delete -k "$DIR"` with DIR unset, as the current directory.
        anyhow::ensure!(!directory.is_empty(), "-k needs a directory");

        let body = kustomize::render(&["--".to_owned(), directory.clone()]).await?;
        append_parsed_objects(directory, &body, &mut objects)?;
    }

    for name in &files.filename {
        anyhow::ensure!(
            !name.starts_with("http://") && !name.starts_with("https://"),
            "{name}: URLs are not supported; fetch it and pass it with -f -"
        );

        if name == "-" {
            let body = tokio::task::spawn_blocking(|| text::read_utf8_or_utf16(std::io::stdin()));
            let body =
                body.await?.map_err(|error| anyhow::anyhow!("cannot read STDIN: {error}"))?;
            append_parsed_objects("STDIN", body.as_bytes(), &mut objects)?;
            continue;
        }

        for path in manifest_paths(Path::new(name), files.recursive)? {
            let body = text::read(&path)
                .map_err(|error| anyhow::anyhow!("cannot read {}: {error}", path.display()))?;
            append_parsed_objects(&path.display().to_string(), body.as_bytes(), &mut objects)?;
        }
    }

    anyhow::ensure!(!objects.is_empty(), "no objects passed");
    Ok(objects)
}

fn manifest_paths(path: &Path, recursive: bool) -> anyhow::Result<Vec<PathBuf>> {
    let metadata = std::fs::metadata(path)
        .map_err(|_| anyhow::anyhow!("the path {:?} does not exist", path.display().to_string()))?;
    if !metadata.is_dir() {
        return Ok(vec![path.to_owned()]);
    }

    let entries = std::fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.path()));
    let mut entries = entries.collect::<Result<Vec<_>, _>>()?;
    entries.sort();

    let mut found = Vec::new();
    for entry in entries {
        let extension = entry.extension().and_then(|extension| extension.to_str());
        if entry.is_dir() {
            if recursive {
                found.extend(manifest_paths(&entry, true)?);
            }
        } else if matches!(extension, Some("json" | "yaml" | "yml")) {
            found.push(entry);
        }
    }
    Ok(found)
}

fn append_parsed_objects(
    name: &str,
    body: &[u8],
    objects: &mut Vec<(String, Value)>,
) -> anyhow::Result<()> {
    let parsed = parse(body).map_err(|error| anyhow::anyhow!("error parsing {name}: {error}"))?;
    objects.extend(parsed.into_iter().map(|object| (name.to_owned(), object)));
    Ok(())
}

/// Returns the documents of a manifest. `List` objects are flattened.
pub fn parse(body: &[u8]) -> anyhow::Result<Vec<Value>> {
    let mut objects = Vec::new();
    for mut document in decode::yaml_documents(body).map_err(anyhow::Error::msg)? {
        let is_list = meta::text(&document, &["kind"]).ends_with("List");
        match document.get_mut("items") {
            Some(Value::Array(items)) if is_list => objects.append(items),
            _ => objects.push(document),
        }
    }
    Ok(objects)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_and_lists_become_single_objects() {
        let text = b"kind: A\n---\n---\nkind: List\nitems: [{kind: B}, {kind: C}]\n";
        let mut objects = Vec::new();
        append_parsed_objects("x", text, &mut objects).unwrap();
        let kinds: Vec<_> = objects.iter().map(|(_, object)| object["kind"].clone()).collect();
        assert_eq!(kinds, ["A", "B", "C"]);
    }
}
