//! The API server accepts every complete manifest in the manual's reference.
//!
//! `src/cli/commands/manual_examples.rs` checks the commands.

use std::fs;
use std::path::Path;

use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::support::process::{CLUSTERD, output, test_command};

/// The API groups of configuration files, which the API server does not serve.
const FILE_GROUPS: &[&str] = &["config.k8s.io", "audit.k8s.io", "apiserver.k8s.io"];

/// The API groups whose definitions other projects maintain. Only the metadata of their examples is checked.
const FOREIGN_GROUPS: &[&str] = &["gateway.networking.k8s.io", "traefik.io"];

/// Creates the definitions and namespaces that the examples need, and tries each example without storing it.
const SCRIPT: &str = r#"
"$0" ctl apply -f prerequisites.json >/dev/null
(cd "$1" && "$0" ctl apply -f docs/monitoring-crds.yaml -f embedded/federation.yaml \
  -f src/controllers/helm/charts.json -f src/controllers/queues/definition.json \
  -f src/stacks/definition.json >/dev/null)
"$0" ctl wait --for condition=Established customresourcedefinitions --all >/dev/null
"$0" ctl apply --dry-run=server --validate=strict -f examples
"#;

fn manifests_of(page: &str) -> Vec<Value> {
    let blocks = page.split("```yaml\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let complete = blocks.filter(|block| block.lines().any(|line| line.starts_with("apiVersion:")));

    let documents = complete.flat_map(serde_yaml::Deserializer::from_str);
    let objects = documents.map(|document| Value::deserialize(document).unwrap());
    objects.filter(is_api_object).collect()
}

fn is_api_object(object: &Value) -> bool {
    let Some(version) = object["apiVersion"].as_str() else { return false };
    object["kind"] != "Config" && !FILE_GROUPS.iter().any(|group| version.contains(group))
}

/// Returns a definition without a schema for an object of one of the [`FOREIGN_GROUPS`].
fn foreign_definition(object: &Value) -> Option<Value> {
    let (group, version) = object["apiVersion"].as_str()?.split_once('/')?;
    let kind = object["kind"].as_str()?;
    let plural = format!("{}s", kind.to_lowercase());
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});

    FOREIGN_GROUPS.contains(&group).then(|| {
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{group}"),
                "annotations": {"api-approved.kubernetes.io": "unapproved, for tests"}},
            "spec": {"group": group, "scope": "Namespaced",
                "names": {"kind": kind, "plural": plural},
                "versions": [{"name": version, "served": true, "storage": true,
                    "schema": {"openAPIV3Schema": schema}}]}})
    })
}

#[test]
fn every_manifest_in_the_reference_is_accepted() {
    let work = tempfile::tempdir().unwrap();
    let examples = work.path().join("examples");
    fs::create_dir(&examples).unwrap();

    let mut prerequisites = Vec::new();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for entry in fs::read_dir(root.join("docs/reference")).unwrap().map(Result::unwrap) {
        let page = fs::read_to_string(entry.path()).unwrap_or_default();

        for (number, object) in manifests_of(&page).into_iter().enumerate() {
            let name = format!("{}-{number}.json", entry.file_name().display());
            fs::write(examples.join(name), object.to_string()).unwrap();

            let namespace = object["metadata"]["namespace"].as_str().unwrap_or("default");
            prerequisites.push(json!({
                "apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}));
            prerequisites.extend(foreign_definition(&object));
            if object["kind"] == "CustomResourceDefinition" {
                prerequisites.push(object);
            }
        }
    }

    let list = json!({"apiVersion": "v1", "kind": "List", "items": prerequisites});
    fs::write(work.path().join("prerequisites.json"), list.to_string()).unwrap();

    let mut command = test_command(CLUSTERD.as_str());
    command.current_dir(work.path()).args([
        "test-server",
        "--",
        "sh",
        "-ec",
        SCRIPT,
        CLUSTERD.as_str(),
    ]);
    let accepted = output(command.arg(root)).unwrap_or_else(|error| panic!("{error}"));

    let count = fs::read_dir(examples).unwrap().count();
    assert!(count > 30, "only {count} manifests were found");
    assert_eq!(accepted.lines().count(), count, "{accepted}");
}
