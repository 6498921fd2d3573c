//! Reads the manifests of a repository, which also holds templates, patches and unrelated YAML.
//!
//! Nothing is rendered, because kustomize and Helm would download what the files name.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;

use super::entry::{Entry, Source, Unread};
use crate::cli::ctl::resource::manifests;
use crate::model::migration::Verdict::NotChecked;
use crate::model::view;
use crate::object::{Value, meta};
use crate::stdx::budget::MIB;
use crate::stdx::encoding::text;

const FILE_BYTES_MAX: u64 = 64 * MIB as u64;
const KUSTOMIZATION_FILES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];
/// The fields of a kustomization whose effect the check knows without rendering it.
const PLAIN_FIELDS: [&str; 5] = ["apiVersion", "kind", "metadata", "namespace", "resources"];

pub(super) const RENDER: &str = "Check the running cluster with --kubeconfig, or pipe the rendered \
                                 objects to `clusterd migration check -`.";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Kustomization {
    namespace: Option<String>,
    resources: Vec<String>,
    patches: Vec<Patch>,
    patches_strategic_merge: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Patch {
    path: String,
}

#[derive(Default)]
struct Reader {
    source: Source,
    /// Canonical paths that have been read or are patches. It also ends a cycle of links.
    done: BTreeSet<PathBuf>,
}

pub(super) fn read(paths: &[PathBuf]) -> anyhow::Result<Source> {
    let mut reader = Reader::default();
    for path in paths {
        if path == Path::new("-") {
            let body = text::read_utf8_or_utf16(io::stdin()).context("cannot read STDIN")?;
            reader.add_objects(Path::new("STDIN"), manifests::parse(body.as_bytes())?, None);
        } else {
            reader.visit(path, None).with_context(|| format!("cannot read {}", path.display()))?;
        }
    }

    let source = reader.source;
    ensure!(
        !source.entries.is_empty() || !source.unread.is_empty(),
        "found no Kubernetes objects; to check a cluster, pass its kubeconfig with --kubeconfig"
    );
    Ok(source)
}

impl Reader {
    fn visit(&mut self, path: &Path, namespace: Option<&str>) -> anyhow::Result<()> {
        // A pipe, as in `<(helm template …)`, has no canonical path.
        if path.canonicalize().is_ok_and(|canonical| !self.done.insert(canonical)) {
            return Ok(());
        }

        if !path.is_dir() {
            self.add_objects(path, parse_file(path)?, namespace);
        } else if path.join("Chart.yaml").exists() {
            self.skip(path, "a Helm chart is not rendered", RENDER);
        } else {
            self.visit_directory(path, namespace)?;
        }
        Ok(())
    }

    fn visit_directory(&mut self, directory: &Path, namespace: Option<&str>) -> anyhow::Result<()> {
        // As in kustomize, the outermost namespace wins.
        let kustomization = self.read_kustomization(directory);
        let namespace = namespace.or(kustomization.namespace.as_deref());

        let children = std::fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
        let children = children.collect::<io::Result<BTreeSet<PathBuf>>>()?;
        for child in children.iter().filter(|child| may_hold_manifests(child)) {
            if let Err(error) = self.visit(child, namespace) {
                let step =
                    "If it has objects of the cluster, correct or render it, and check again.";
                self.skip(child, &error.to_string(), step);
            }
        }
        Ok(())
    }

    /// A kustomization that does not parse is reported when the walk reaches it.
    fn read_kustomization(&mut self, directory: &Path) -> Kustomization {
        let mut files = KUSTOMIZATION_FILES.iter().map(|name| directory.join(name));
        let Some(document) = files.find_map(|path| parse_file(&path).ok()?.pop()) else {
            return Kustomization::default();
        };
        let kustomization: Kustomization = view::read(&document);

        let patches = kustomization.patches.iter().map(|patch| &patch.path);
        let patches = patches.chain(&kustomization.patches_strategic_merge);
        self.done.extend(patches.filter_map(|name| directory.join(name).canonicalize().ok()));

        let fields = document.as_object().into_iter().flat_map(|fields| fields.keys());
        let mut omitted: Vec<&str> = fields.map(String::as_str).collect();
        omitted.retain(|field| !PLAIN_FIELDS.contains(field));
        let mut resources = kustomization.resources.iter();
        if resources.any(|name| name.starts_with("..") || !directory.join(name).exists()) {
            omitted.push("resources from elsewhere");
        }

        if !omitted.is_empty() {
            let reason = format!("checked without the kustomization's {}", omitted.join(", "));
            self.skip(directory, &reason, RENDER);
        }
        kustomization
    }

    fn add_objects(&mut self, path: &Path, documents: Vec<Value>, namespace: Option<&str>) {
        for mut object in documents.into_iter().filter(is_api_object) {
            if let Some(namespace) = namespace {
                set_namespace(&mut object, namespace);
            }
            self.source.entries.push(Entry::new(object, Some(path.display().to_string())));
        }
    }

    fn skip(&mut self, path: &Path, reason: &str, step: &str) {
        let name = path.display().to_string();
        self.source.unread.push(Unread { name, finding: NotChecked.because(reason, step) });
    }
}

/// Does what the `namespace` of a kustomization does.
fn set_namespace(object: &mut Value, namespace: &str) {
    let field = if meta::text(object, &["kind"]) == "Namespace" { "name" } else { "namespace" };
    meta::set(object, &["metadata", field], namespace);

    let subjects = object.get_mut("subjects").and_then(Value::as_array_mut);
    for subject in subjects.into_iter().flatten() {
        let is_account = meta::text(subject, &["kind"]) == "ServiceAccount";
        if is_account && meta::at(subject, &["namespace"]).is_none() {
            meta::set(subject, &["namespace"], namespace);
        }
    }
}

fn may_hold_manifests(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    if name.starts_with('.') || name == "node_modules" {
        return false;
    }

    path.is_dir() || [".json", ".yaml", ".yml"].iter().any(|ending| name.ends_with(ending))
}

fn parse_file(path: &Path) -> anyhow::Result<Vec<Value>> {
    if std::fs::metadata(path)?.len() > FILE_BYTES_MAX {
        bail!("it is larger than 64 MiB; split it");
    }

    manifests::parse(text::read(path)?.as_bytes())
}

/// Kubeconfigs, kustomizations and the settings of other tools also have a kind.
fn is_api_object(document: &Value) -> bool {
    meta::gvk(document).is_some_and(|gvk| gvk.group != "kustomize.config.k8s.io")
        && meta::at(document, &["metadata"]).is_some()
}
