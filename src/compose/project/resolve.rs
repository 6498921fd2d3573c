//! Turns the merged tree into the project that runs: profiles, defaults, environment files, and
//! references between services and resources.

use super::files::{EnvFile, Reader};
use super::model::Pairs;
use super::schema::UNSET_VARIABLES;
use super::source::{Node, Position, join};
use super::variables::Environment;
use crate::stdx::encoding::text::closest_name;
use anyhow::{Result, bail};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// Keys of a service that mean the same as a key below `deploy`.
const DEPLOY_SYNONYMS: [(&str, &[&str]); 5] = [
    ("scale", &["replicas"]),
    ("cpus", &["resources", "limits", "cpus"]),
    ("mem_limit", &["resources", "limits", "memory"]),
    ("mem_reservation", &["resources", "reservations", "memory"]),
    ("pids_limit", &["resources", "limits", "pids"]),
];

pub(super) fn project(
    root: &mut Node,
    profiles: &[String],
    environment: &Environment,
    reader: &mut Reader,
) -> Result<()> {
    let disabled = select_profiles(root, profiles)?;

    for (name, service) in root.entries_mut("services") {
        let path = join("services", name);
        add_defaults(service, &path)?;
        add_files(service, &path, environment, reader)?;
        list_unset_variables(service);
    }

    check_dependencies(root, &disabled)?;
    check_cycles(root)?;
    for kind in ["networks", "volumes", "secrets", "configs"] {
        keep_used(root, kind)?;
    }
    check_data(root, "secrets")?;
    check_data(root, "configs")
}

/// Removes the services that no profile enables, and returns a profile of each.
fn select_profiles(root: &mut Node, active: &[String]) -> Result<Pairs> {
    let all = active.iter().any(|profile| profile == "*");
    let mut disabled = Pairs::new();
    if let Some(services) = root.get_mut("services").and_then(Node::map_mut) {
        services.retain(|name, service| {
            let own: Vec<_> = service.items("profiles").iter().filter_map(Node::text).collect();
            // The profile "" is active when no other is.
            let is_active =
                |name: &String| active.contains(name) || (active.is_empty() && name.is_empty());
            let enabled = all || own.is_empty() || own.iter().any(is_active);
            if !enabled {
                disabled.insert(name.clone(), own[0].clone());
            }
            enabled
        });
    }

    if root.entries("services").next().is_some() {
        return Ok(disabled);
    }
    match disabled.values().next() {
        Some(profile) => bail!("every service needs a profile: add one, as in --profile {profile}"),
        None => bail!("the project has no services: define them under `services`"),
    }
}

fn add_defaults(service: &mut Node, path: &str) -> Result<()> {
    if ["image", "build", "provider"].iter().all(|key| service.get(key).is_none()) {
        return Err(service.error(path, "the service needs `image` or `build`"));
    }
    if let Some(build) = service.get("build")
        && build.get("dockerfile").is_some()
        && build.get("dockerfile_inline").is_some()
    {
        return Err(build.error(path, "use either `dockerfile` or `dockerfile_inline`"));
    }

    let has_networks = service.entries("networks").next().is_some();
    match service.get("network_mode") {
        Some(mode) if has_networks => {
            return Err(mode.error(path, "use either `network_mode` or `networks`"));
        }
        None if !has_networks => service.set("networks", json!({"default": {}})),
        _ => {}
    }

    for (key, below_deploy) in DEPLOY_SYNONYMS {
        let Some(value) = service.take(key) else { continue };
        let slot = below_deploy.iter().fold(service.entry("deploy"), |node, key| node.entry(key));
        if !slot.is_null() && slot.to_json() != value.to_json() {
            let message = format!("it differs from deploy.{}: keep one", below_deploy.join("."));
            return Err(value.error(&join(path, key), &message));
        }
        *slot = value;
    }

    add_implied_dependencies(service);
    for (_, dependency) in service.entries_mut("depends_on") {
        dependency.set_default("condition", "service_started".into());
        dependency.set_default("required", true.into());
    }
    Ok(())
}

/// Makes a service depend on those that it links to, or whose namespaces or volumes it shares. An entry that
/// the file has in `depends_on` stays as it is.
fn add_implied_dependencies(service: &mut Node) {
    let mut implied = Vec::new();
    let mut imply = |reference: &str, settings, node: &Node| {
        let name = reference.split(':').next().unwrap_or_default();
        implied.push((name.to_owned(), Node::new(settings, &node.at)));
    };

    for link in service.items("links") {
        imply(&link.text().unwrap_or_default(), json!({"restart": true}), link);
    }
    for mode in ["network_mode", "ipc", "pid"].iter().filter_map(|key| service.get(key)) {
        if let Some(name) = mode.text().unwrap_or_default().strip_prefix("service:") {
            imply(name, json!({"restart": true}), mode);
        }
    }
    for source in service.items("volumes_from") {
        let reference = source.text().unwrap_or_default();
        if !reference.starts_with("container:") {
            imply(&reference, json!({}), source);
        }
    }

    for (name, settings) in implied {
        let dependency = service.entry("depends_on").entry(&name);
        if dependency.is_null() {
            *dependency = settings;
        }
    }
}

fn list_unset_variables(service: &mut Node) {
    let unset = service.entries("environment").filter(|(_, value)| value.is_null());
    let names = Vec::from_iter(unset.map(|(name, _)| name.clone()));
    if !names.is_empty() {
        service.set(UNSET_VARIABLES, names.into());
    }
}

/// Adds `env_file` to `environment` and `label_file` to `labels`, whose own entries win.
fn add_files(
    service: &mut Node,
    path: &str,
    outer: &Environment,
    reader: &mut Reader,
) -> Result<()> {
    for (files, key) in [("env_file", "environment"), ("label_file", "labels")] {
        let mut values = Pairs::new();
        let lookup =
            |name: &str| outer.get(name).cloned().or_else(|| service.get(key)?.text_of(name));
        for (index, entry) in service.items(files).iter().enumerate() {
            let Some(file) = entry.text_of("path").or_else(|| entry.text()) else {
                if entry.is("required", false) {
                    continue;
                }
                return Err(entry.error(&format!("{path}.{files}[{index}]"), "`path` is missing"));
            };

            let file = EnvFile {
                path: file.into(),
                origin: format!("{}: ", entry.at.describe(&format!("{path}.{files}[{index}]"))),
                is_raw: entry.get("format").is_some(),
                is_required: !entry.is("required", false),
            };
            if key == "environment" {
                reader.read_service_env(&file, &lookup, &mut values)?;
            } else {
                reader.read_env(&file.path, &file.origin, false, &lookup, &mut values)?;
            }
        }

        let Some(Node { at, .. }) = service.take(files) else { continue };
        service.set_default(key, json!({}));
        if let Some(map) = service.entry(key).map_mut() {
            for (name, value) in values {
                let variables = (key == "environment").then(|| name.as_str().into());
                let at = Position { variables, ..at.clone() };
                map.entry(name).or_insert_with(|| Node::new(value.into(), &at));
            }
        }
    }
    Ok(())
}

fn undefined(kind: &str, name: &str, known: &BTreeSet<String>) -> String {
    match closest_name(name, known.iter().map(String::as_str)) {
        Some(other) => format!("the top-level `{kind}` has no {name}: did you mean {other}?"),
        None => format!("the top-level `{kind}` has no {name}: define it there"),
    }
}

fn names(root: &Node, kind: &str) -> BTreeSet<String> {
    root.entries(kind).map(|(name, _)| name.clone()).collect()
}

fn check_dependencies(root: &mut Node, disabled: &Pairs) -> Result<()> {
    let enabled = names(root, "services");
    for (name, service) in root.entries_mut("services") {
        let Some(dependencies) = service.get_mut("depends_on").and_then(Node::map_mut) else {
            continue;
        };
        dependencies
            .retain(|other, node| !(node.is("required", false) && disabled.contains_key(other)));

        if let Some((other, node)) = dependencies.iter().find(|(key, _)| !enabled.contains(*key)) {
            let message = match disabled.get(other) {
                Some(profile) => format!("{other} is not enabled: add --profile {profile}"),
                None => undefined("services", other, &enabled),
            };
            return Err(node.error(&format!("services.{name}.depends_on.{other}"), &message));
        }
    }
    Ok(())
}

/// A depth-first search with its own stack, because a chain can be as long as the file.
fn check_cycles(root: &Node) -> Result<()> {
    let services: BTreeMap<_, _> = root.entries("services").collect();

    // A service is `false` while it is on the stack, and `true` once it is known to lead to no cycle.
    let mut finished = BTreeMap::new();
    for (start, service) in &services {
        let mut stack = vec![(*start, service.entries("depends_on"))];
        finished.entry(*start).or_insert(false);
        while let Some((name, dependencies)) = stack.last_mut() {
            let name = *name;
            let Some((next, node)) = dependencies.next() else {
                finished.insert(name, true);
                stack.pop();
                continue;
            };

            match finished.get(next) {
                Some(true) => {}
                Some(false) => {
                    let names = stack.iter().map(|(name, _)| name.as_str());
                    let cycle: Vec<_> = names.skip_while(|name| name != next).collect();
                    let message = format!("a cycle: {} -> {next}", cycle.join(" -> "));
                    return Err(node.error(&format!("services.{name}.depends_on.{next}"), &message));
                }
                None => {
                    finished.insert(next, false);
                    stack.push((next, services[next].entries("depends_on")));
                }
            }
        }
    }
    Ok(())
}

/// Checks that what the services use of one kind is defined, and removes the rest.
fn keep_used(root: &mut Node, kind: &str) -> Result<()> {
    let defined = names(root, kind);
    let mut used = BTreeSet::new();
    for (owner, service) in root.entries("services") {
        let steps = service.items("pre_start").iter().enumerate();
        let steps = steps.map(|(index, step)| (step, format!("pre_start[{index}].{kind}")));
        let containers = [(service, kind.to_owned())].into_iter().chain(steps);

        let mut references = Vec::new();
        for (container, key) in containers {
            for (index, mount) in container.items(kind).iter().enumerate() {
                if mount.text_of("type").is_none_or(|kind| kind == "volume") {
                    let source = mount.text_of("source");
                    references.extend(source.map(|name| (name, mount, format!("{key}[{index}]"))));
                }
            }
        }
        let networks = service.entries(kind);
        references.extend(networks.map(|(name, node)| (name.clone(), node, join(kind, name))));

        for (name, node, key) in references {
            if !defined.contains(&name) && (kind, name.as_str()) != ("networks", "default") {
                let mut message = undefined(kind, &name, &defined);
                if kind == "volumes" {
                    message += &format!(" (a directory of the project is written ./{name})");
                }
                return Err(node.error(&format!("services.{owner}.{key}"), &message));
            }
            used.insert(name);
        }
    }

    let mut all = root.take(kind).unwrap_or_else(|| Node::new(json!({}), &root.at));
    for name in used {
        *root.entry(kind).entry(&name) =
            all.take(&name).unwrap_or_else(|| Node::new(json!({}), &all.at));
    }
    Ok(())
}

fn check_data(root: &Node, kind: &str) -> Result<()> {
    for (name, data) in root.entries(kind) {
        let path = join(kind, name);
        let sources = ["file", "content", "environment", "driver"];
        let given = sources.iter().filter(|key| data.get(key).is_some()).count();
        if given + usize::from(data.is("external", true)) != 1 {
            return Err(
                data.error(&path, "set one of `file`, `content`, `environment`, `external`")
            );
        }

        if let Some(variable) = data.text_of("environment")
            && data.get("x-content").is_none()
        {
            return Err(data.error(&path, &format!("the variable {variable} is not set")));
        }
    }
    Ok(())
}
