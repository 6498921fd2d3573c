//! Reads manifests from files, directories and standard input.
//!
//! All input is parsed before any request is sent, so that a syntax error cannot cause a partial apply.

use std::path::{Path, PathBuf};

use clap::Args;

use super::download::download;
use super::kustomize;
use crate::object::schema::decode;
use crate::object::{Value, meta};
use crate::stdx::encoding::text;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The `--filename`, `--recursive` and `--kustomize` flags.
#[derive(Args, Clone, Debug, Default)]
pub struct Files {
    /// Manifest file, directory, URL, or - for standard input (repeatable)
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

    for name in files.filename.iter().flat_map(|value| split_names(value)) {
        if name.starts_with("http://") || name.starts_with("https://") {
            let file = download(name).await?;
            append_parsed_objects(&file.name, file.text.as_bytes(), &mut objects)?;
            continue;
        }

        if name == "-" {
            let body = spawn_blocking(|| text::read_utf8_or_utf16(std::io::stdin()));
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

/// Splits `-f a.yaml,b.yaml`, unless a file has that name.
fn split_names(value: &str) -> Vec<&str> {
    if Path::new(value).exists() { vec![value] } else { value.split(',').collect() }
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
    for mut document in parse_documents(body)? {
        let item_kind = meta::text(&document, &["kind"]).strip_suffix("List").map(str::to_owned);
        let items = match document.get_mut("items") {
            Some(Value::Array(items)) if item_kind.is_some() => std::mem::take(items),
            Some(Value::Null) if item_kind.is_some() => continue,
            _ => {
                objects.push(document);
                continue;
            }
        };

        for mut item in items {
            // The API leaves the type out of the items of a list such as PodList.
            if item.get("kind").is_none() && item.get("apiVersion").is_none() {
                meta::set(&mut item, &["kind"], item_kind.clone());
                meta::set(&mut item, &["apiVersion"], document["apiVersion"].clone());
            }
            objects.push(item);
        }
    }
    Ok(objects)
}

fn parse_documents(body: &[u8]) -> anyhow::Result<Vec<Value>> {
    let json = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let mut stream = serde_json::Deserializer::from_slice(json).into_iter::<Value>();

    // JSON objects without a separator, as `jq` prints them, are not YAML. All other JSON is.
    if let Some(Ok(first @ Value::Object(_))) = stream.next()
        && json[stream.byte_offset()..].trim_ascii_start().starts_with(b"{")
    {
        let documents: Result<_, _> = std::iter::once(Ok(first)).chain(stream).collect();
        return Ok(documents?);
    }

    decode::yaml_manifests(body).map_err(|error| anyhow::anyhow!("{error}"))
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

    #[test]
    fn what_was_pasted_from_a_page_is_named() {
        for (text, hint) in [
            ("```yaml\nkind: A\n```", "Markdown fence"),
            ("kind: A\nmetadata:\n\u{a0}\u{a0}name: a", "U+00A0"),
            ("kind:\u{a0}A\nspec: {}", "U+00A0"),
        ] {
            assert!(parse(text.as_bytes()).unwrap_err().to_string().contains(hint), "{text}");
        }
    }

    #[test]
    fn json_documents_need_no_separator() {
        let expected = parse(b"{kind: A}\n---\n{kind: B}").unwrap();
        let documents = [r#"{"kind": "A"}"#, r#"{"kind": "List", "items": [{"kind": "B"}]}"#];

        for separator in ["", "\r\n", "\n---\n"] {
            assert_eq!(parse(documents.join(separator).as_bytes()).unwrap(), expected);
        }
        assert_eq!(parse(format!("\u{feff}{}", documents.concat()).as_bytes()).unwrap(), expected);

        let error = parse(b"{}\n{}\n{\"kind\":").unwrap_err();
        assert!(error.to_string().contains("line 3"), "{error}");
    }
}
