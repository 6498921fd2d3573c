//! `ctl set`: updates the images, environment variables or resource requirements of containers.
//!
//! It sends strategic merge patches that name individual containers, so concurrent changes to different
//! containers do not overwrite each other.

use clap::{Args, Subcommand};
use serde_json::json;

use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::resource::key_values::{self, KeyValueChanges};
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::{MutationFlags, report_error};
use crate::cli::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::cli::ctl::session::Session;
use crate::model::view;
use crate::model::view::pods::{ContainerSpec, PodSpec, ValueSource};
use crate::object::quantity::Quantity;
use crate::object::{Value, meta};

const MANAGER: &str = "kubectl-set";

/// Arguments of `ctl set`.
#[derive(Args, Clone, Debug)]
pub struct Set {
    #[command(subcommand)]
    action: SetSubcommand,
}

#[derive(Clone, Debug, Subcommand)]
enum SetSubcommand {
    /// Update images: CONTAINER=IMAGE, or *=IMAGE for all containers
    Image {
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Update environment variables: NAME=VALUE to set, NAME- to remove
    Env {
        #[command(flatten)]
        common: CommonArgs,
        /// Names of the containers to update; * is a wildcard
        #[arg(long, short = 'c', value_name = "PATTERN", default_value = "*")]
        containers: String,
        /// Print the environment variables instead of changing them
        #[arg(long)]
        list: bool,
    },
    /// Update resource requests and limits
    Resources {
        #[command(flatten)]
        common: CommonArgs,
        /// Names of the containers to update; * is a wildcard
        #[arg(long, short = 'c', value_name = "PATTERN", default_value = "*")]
        containers: String,
        /// Resource limits, such as cpu=200m,memory=512Mi
        #[arg(long, value_name = "LIST", default_value = "", hide_default_value = true)]
        limits: String,
        /// Resource requests, such as cpu=100m,memory=256Mi
        #[arg(long, value_name = "LIST", default_value = "", hide_default_value = true)]
        requests: String,
    },
}

/// Arguments shared by the `set` subcommands.
#[derive(Args, Clone, Debug)]
struct CommonArgs {
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    #[command(flatten)]
    files: Files,
    /// Select all objects of the given type
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    mutation: MutationFlags,
}

/// Returns the path of the pod spec within an object.
fn pod_spec_path(info: &ObjectInfo<'_>) -> anyhow::Result<&'static [&'static str]> {
    Ok(match info.kind.kind.as_str() {
        "Pod" => &["spec"],
        "CronJob" => &["spec", "jobTemplate", "spec", "template", "spec"],
        "Deployment"
        | "DaemonSet"
        | "ReplicaSet"
        | "StatefulSet"
        | "Job"
        | "ReplicationController" => &["spec", "template", "spec"],
        kind => anyhow::bail!("the object is not a pod or does not have a pod template: {kind}"),
    })
}

/// Returns the containers and the init containers, each with the name of their list.
fn container_lists(
    info: &ObjectInfo<'_>,
) -> anyhow::Result<[(&'static str, Vec<ContainerSpec>); 2]> {
    let spec = meta::at(&info.object, pod_spec_path(info)?);
    let spec: PodSpec = spec.map(view::read).unwrap_or_default();
    Ok([("containers", spec.containers), ("initContainers", spec.init_containers)])
}

fn matching_containers(info: &ObjectInfo<'_>, pattern: &str) -> anyhow::Result<Vec<ContainerSpec>> {
    let all = container_lists(info)?.into_iter().flat_map(|(_, containers)| containers);
    Ok(all.filter(|container| matches_wildcard(pattern, &container.name)).collect())
}

/// Matches `name` against a pattern in which `*` is a wildcard.
fn matches_wildcard(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = name.strip_prefix(parts.next().unwrap_or("")) else { return false };
    let parts: Vec<&str> = parts.collect();
    let Some((last, middle)) = parts.split_last() else { return rest.is_empty() };
    for part in middle {
        let Some(index) = rest.find(part) else { return false };
        rest = &rest[index + part.len()..];
    }
    rest.ends_with(last)
}

/// Builds a strategic merge patch by calling `update` for each container. Returns `None` if no container
/// changes.
fn build_containers_patch(
    info: &ObjectInfo<'_>,
    mut update: impl FnMut(&str, &ContainerSpec) -> Option<Value>,
) -> anyhow::Result<Option<Value>> {
    let path = pod_spec_path(info)?;
    let mut spec = json!({});
    for (list, containers) in container_lists(info)? {
        let changed = containers.iter().filter_map(|container| {
            let mut change = update(&container.name, container)?;
            change["name"] = container.name.as_str().into();
            Some(change)
        });
        let changed: Vec<Value> = changed.collect();
        if !changed.is_empty() {
            spec[list] = changed.into();
        }
    }

    if spec == json!({}) {
        return Ok(None);
    }
    Ok(Some(path.iter().rev().fold(spec, |inner, name| json!({ (*name): inner }))))
}

impl Set {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        match &self.action {
            SetSubcommand::Image { common } => set_images(session, common).await,
            SetSubcommand::Env { common, containers, list } => {
                set_or_list_env(session, common, containers, *list).await
            }
            SetSubcommand::Resources { common, containers, limits, requests } => {
                set_resources(session, common, containers, limits, requests).await
            }
        }
    }
}

impl CommonArgs {
    async fn resolve_objects<'s>(
        &self,
        session: &'s Session,
        args: Vec<String>,
    ) -> anyhow::Result<Vec<ObjectInfo<'s>>> {
        anyhow::ensure!(
            !args.is_empty() || self.files.is_given(),
            "one or more resources must be specified as <resource> <name> or <resource>/<name>"
        );
        let selection = ObjectSelectionArgs { args, ..self.selection.clone() };
        selection.find(session, &self.files, self.all, false).await
    }

    /// Sends the patch and prints the result. Like kubectl, prints nothing if there is no change.
    async fn send_patch(
        &self,
        session: &Session,
        info: &ObjectInfo<'_>,
        patch: Option<Value>,
        operation: &str,
    ) -> anyhow::Result<()> {
        let Some(patch) = patch else { return Ok(()) };
        let object = self.mutation.strategic(session, info, patch, MANAGER).await?;
        self.mutation.print_result(info.kind, &object, operation)
    }
}

async fn set_images(session: &Session, common: &CommonArgs) -> anyhow::Result<i32> {
    let (args, images) = key_values::split_resources_and_pairs(&common.selection.args, "image")?;
    let KeyValueChanges { set: images, remove } = KeyValueChanges::parse(&images, "image")?;
    anyhow::ensure!(remove.is_empty(), "invalid image format: {}-", remove.join("-, "));
    anyhow::ensure!(!images.is_empty(), "at least one image update is required");
    anyhow::ensure!(
        images.len() == 1 || images.iter().all(|(name, _)| name != "*"),
        "all containers are already specified by *, but saw more than one \
         container_name=container_image pairs"
    );

    let mut code = 0;
    for info in common.resolve_objects(session, args).await? {
        let mut found = Vec::new();
        let change = build_containers_patch(&info, |name, container| {
            let (requested, image) = images.iter().find(|(key, _)| key == name || key == "*")?;
            found.push(requested.clone());
            (container.image != *image).then(|| json!({ "image": image }))
        });
        report_error(
            &mut code,
            async { common.send_patch(session, &info, change?, "image updated").await }.await,
        )?;

        for (name, _) in images.iter().filter(|(name, _)| !found.contains(name)) {
            report_error(
                &mut code,
                Err(anyhow::anyhow!("unable to find container named {name:?}")),
            )?;
        }
    }
    Ok(code)
}

async fn set_or_list_env(
    session: &Session,
    common: &CommonArgs,
    pattern: &str,
    list: bool,
) -> anyhow::Result<i32> {
    let (args, changes) =
        key_values::split_resources_and_pairs(&common.selection.args, "environment")?;
    let pairs = KeyValueChanges::parse(&changes, "environment")?;
    anyhow::ensure!(
        list || !changes.is_empty(),
        "at least one environment variable must be provided"
    );

    let mut code = 0;
    for info in common.resolve_objects(session, args).await? {
        if list {
            report_error(&mut code, list_env(&info, pattern))?;
            continue;
        }

        if matching_containers(&info, pattern)?.is_empty() {
            let kind = &info.kind.kind;
            let name = &info.name;
            notice!("Warning: {kind}/{name} does not have any containers matching {pattern:?}");
        }

        let change = build_containers_patch(&info, |name, container| {
            matches_wildcard(pattern, name).then(|| container_env_patch(container, &pairs))?
        });
        report_error(
            &mut code,
            async { common.send_patch(session, &info, change?, "env updated").await }.await,
        )?;
    }
    Ok(code)
}

fn container_env_patch(container: &ContainerSpec, pairs: &KeyValueChanges) -> Option<Value> {
    let existing = |key: &str| container.env.iter().find(|variable| variable.name == key);
    let set = pairs.set.iter().filter(|(key, value)| {
        !pairs.remove.contains(key)
            && existing(key).is_none_or(|variable| variable.value.as_ref() != Some(value))
    });
    // Clear an existing `valueFrom`, which is mutually exclusive with `value`.
    let set = set.map(|(key, value)| match existing(key).and_then(|it| it.value_from.as_ref()) {
        Some(_) => json!({"name": key, "value": value, "valueFrom": null}),
        None => json!({"name": key, "value": value}),
    });

    let removed = pairs.remove.iter().filter(|key| existing(key).is_some());
    let removed = removed.map(|key| json!({"name": key, "$patch": "delete"}));
    let changes: Vec<Value> = set.chain(removed).collect();
    (!changes.is_empty()).then(|| json!({ "env": changes }))
}

fn list_env(info: &ObjectInfo<'_>, pattern: &str) -> anyhow::Result<()> {
    let mut text = String::new();
    for container in matching_containers(info, pattern)? {
        text += &format!("# {} {}, container {}\n", info.kind.kind, info.name, container.name);
        for variable in container.env {
            let key = variable.name;
            text += &match variable.value_from {
                None => format!("{key}={}\n", variable.value.unwrap_or_default()),
                Some(source) => format!("# {key} from {}\n", describe_value_from(*source)),
            };
        }
    }
    output::print(&text)
}

fn describe_value_from(source: ValueSource) -> String {
    if let Some(config) = source.config_map_key_ref {
        format!("configmap {}, key {}", config.name, config.key)
    } else if let Some(secret) = source.secret_key_ref {
        format!("secret {}, key {}", secret.name, secret.key)
    } else if let Some(field) = source.field_ref {
        format!("field path {}", field.field_path)
    } else {
        format!("resource {}", source.resource_field_ref.unwrap_or_default().resource)
    }
}

async fn set_resources(
    session: &Session,
    common: &CommonArgs,
    pattern: &str,
    limits: &str,
    requests: &str,
) -> anyhow::Result<i32> {
    anyhow::ensure!(
        !limits.is_empty() || !requests.is_empty(),
        "you must specify an update to requests or limits (in the form of --requests/--limits)"
    );
    let requested =
        [("limits", parse_resource_list(limits)?), ("requests", parse_resource_list(requests)?)];

    let mut code = 0;
    for info in common.resolve_objects(session, common.selection.args.clone()).await? {
        let mut found = false;
        let change = build_containers_patch(&info, |name, container| {
            if !matches_wildcard(pattern, name) {
                return None;
            }
            found = true;

            let mut change = json!({});
            let present = [&container.resources.limits, &container.resources.requests];
            for ((field, quantities), present) in requested.iter().zip(present) {
                let differs = quantities.iter().filter(|(resource, quantity)| {
                    present.get(resource).is_none_or(|old| old.0 != quantity.as_str())
                });
                for (resource, quantity) in differs {
                    change[field][resource] = quantity.as_str().into();
                }
            }
            (change != json!({})).then(|| json!({ "resources": change }))
        });

        let operation = "resource requirements updated";
        report_error(
            &mut code,
            async { common.send_patch(session, &info, change?, operation).await }.await,
        )?;
        if !found {
            let error = anyhow::anyhow!("unable to find container named {pattern}");
            report_error(&mut code, Err(error))?;
        }
    }
    Ok(code)
}

/// Parses a resource list such as `cpu=200m,memory=512Mi`.
fn parse_resource_list(text: &str) -> anyhow::Result<Vec<(String, String)>> {
    let parts = text.split(',').filter(|part| !part.is_empty());
    let parts = parts.map(|part| {
        let (resource, quantity) = part.split_once('=').ok_or_else(|| {
            anyhow::anyhow!("Invalid argument syntax {part}, expected <resource>=<value>")
        })?;
        let quantity = Quantity::parse(quantity).map_err(anyhow::Error::msg)?;
        Ok((resource.to_owned(), quantity.to_string()))
    });
    parts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_container_names() {
        for (pattern, name, expected) in [
            ("*", "a", true),
            ("a", "a", true),
            ("a", "ab", false),
            ("a*", "ab", true),
            ("*b", "ab", true),
            ("a*c", "abc", true),
            ("a*c", "abd", false),
        ] {
            assert_eq!(matches_wildcard(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn patch_contains_only_changed_variables() {
        let container = json!({"env": [{"name": "A", "value": "1"}, {"name": "B", "valueFrom": {}},
            {"name": "C", "value": "3"}]});
        let change = |text: &str| {
            let args: Vec<String> = text.split(' ').map(str::to_owned).collect();
            container_env_patch(
                &view::read(&container),
                &KeyValueChanges::parse(&args, "environment").unwrap(),
            )
        };
        assert_eq!(change("A=1 D-"), None);
        let expected = json!({"env": [{"name": "B", "value": "2", "valueFrom": null},
            {"name": "C", "$patch": "delete"}]});
        assert_eq!(change("B=2 C-"), Some(expected));
        assert_eq!(
            parse_resource_list("cpu=0.2").unwrap(),
            [("cpu".to_owned(), "200m".to_owned())]
        );
    }
}
