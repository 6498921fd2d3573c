//! Checks that imports go downward only.
//!
//! The rules apply to units. A unit is a folder of `src/`, or a member of one that [`LAYERS`] names with two
//! path segments, such as `cli/ctl`. Sharing a folder gives two units no right to import each other.

use std::collections::BTreeSet;

use super::rule::{Sample, Source, enforce};
use super::{OWNED, imports, without_tests};

/// The layers, lowest first. A file may use its own unit and lower layers only.
const LAYERS: &[&[&str]] = &[
    &["stdx"],
    &["object", "volume_worker"],
    &["store", "client"],
    &["interfaces", "delivery", "certificates"],
    &["api", "etcd"],
    &["reconcile"],
    &["model"],
    &["compose"],
    &[
        "controllers",
        "scheduler",
        "runtime",
        "net",
        "ingress",
        "federation",
        "stacks",
        "observability/monitoring",
        "observability/logging",
        "observability/dashboard",
        "observability/diagnosis",
        "cli/ctl",
        "cluster/membership",
        "recovery/snapshots",
    ],
    &["recovery/volumes", "cluster/upgrades", "cluster/ca_rotation", "ingress/ownership"],
    &["config"],
    &["cli/process", "config/cluster_settings", "roles/networking_warnings"],
    &["cli/commands", "cli/reload"],
    &["roles/host_risks"],
    &["roles"],
    &["main", "lib"],
];

/// The folders that only group units. Their `mod.rs` may import nothing.
const GROUPS: &[&str] = &["cli", "cluster", "observability", "recovery"];

/// Each unit that builds on components, and the only components that it may import.
const OPERATIONS: &[(&str, &[&str])] = &[
    ("recovery/volumes", &["controllers"]),
    ("cluster/upgrades", &["cluster/membership"]),
    ("cluster/ca_rotation", &["cluster/membership"]),
    ("ingress/ownership", &["controllers", "ingress", "net"]),
];

/// The only units below `config` that may import `store`, `api` and `certificates`. Other components have a
/// `Client`.
const MASTER_UNITS: &[&str] = &[
    "api",
    "cluster/membership",
    "cluster/upgrades",
    "cluster/ca_rotation",
    "recovery/snapshots",
    "ingress/ownership",
];

/// The imports that are allowed despite the rules, as (file or folder, imported unit).
const EXCEPTIONS: &[(&str, &str)] = &[
    // It serves a keyspace of its own, and knows nothing of the API server.
    ("etcd/", "store"),
    // Their tests present certificates to the real authenticator.
    ("certificates/member.rs", "api"),
    ("certificates/replacement", "api"),
    ("certificates/request.rs", "api"),
    // A rotation does not start during an upgrade.
    ("cluster/ca_rotation/endpoint.rs", "cluster/upgrades"),
    // A reload parses the command line, and two commands ask for one.
    ("cli/reload/", "cli/commands"),
    ("cli/commands/cli.rs", "cli/reload"),
    ("cli/commands/install/", "cli/reload"),
];

fn layer(unit: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&unit))
}

/// Returns the unit of a file or module, whose path is separated by slashes.
pub fn unit_of(path: &str) -> String {
    let segments: Vec<&str> = path.split(['/', '.']).take(2).collect();
    let member = segments.join("/");
    if layer(&member).is_some() { member } else { segments[0].to_owned() }
}

fn may_import(own: &str, used: &str) -> bool {
    if layer(own).is_none() || layer(used).is_none() {
        return false;
    }

    let is_barred = match used {
        "store" => !MASTER_UNITS.contains(&own) && layer(own) <= layer("config"),
        "api" | "certificates" => !MASTER_UNITS.contains(&own) && layer(own) < layer("config"),
        _ if layer(used) == layer("controllers") => {
            OPERATIONS.iter().any(|(name, components)| *name == own && !components.contains(&used))
        }
        _ => false,
    };

    own == used || (layer(used) < layer(own) && !is_barred)
}

fn forbidden_imports(sources: &[Source]) -> Vec<String> {
    // In an inline test module, `super` is the file itself, which the graph would take for its parent.
    let files = sources.iter().map(|file| (file.path.as_str(), without_tests(&file.text)));
    let graph = imports::graph(files);
    let folder_of = |unit: &str| unit.split('/').next().map(str::to_owned);

    let mut errors = Vec::new();
    for Source { path, text } in sources {
        let own = unit_of(path);
        let is_group = GROUPS.contains(&own.as_str()) && *path == format!("{own}/mod.rs");
        if layer(&own).is_none() && !is_group {
            errors.push(format!("{path}: {own} is in no layer"));
            continue;
        }

        let mut used: BTreeSet<String> =
            imports::crate_paths(text).iter().map(|module| unit_of(module)).collect();

        // A member can also be reached through `super`, or through an import of its folder.
        let resolved = graph[path].iter().map(|file| unit_of(file));
        used.extend(
            resolved.filter(|unit| unit.contains('/') || folder_of(unit) == folder_of(&own)),
        );

        for used in used {
            let is_exception =
                EXCEPTIONS.iter().any(|(place, unit)| path.starts_with(place) && *unit == used);
            if !may_import(&own, &used) && !is_exception {
                errors.push(format!("{path}: {own} may not use {used}"));
            }
        }
    }
    errors
}

#[test]
fn imports_go_downward_only() {
    let samples = [
        Sample::of("is in no layer").file("new/a.rs", ""),
        Sample::of("is in no layer").file("cluster/new/a.rs", ""),
        Sample::of("stdx may not use object").file("stdx/a.rs", "crate::object::f()"),
        Sample::of("net may not use runtime").file("net/a.rs", "use crate::runtime::A;"),
        Sample::of("net may not use store").file("net/a.rs", "use crate::store;"),
        Sample::of("net may not use api").file("net/a.rs", "use crate::api;"),
        Sample::of("net may not use certificates").file("net/a.rs", "use crate::certificates;"),
        Sample::of("net may not use cluster").file("net/a.rs", "use crate::cluster;"),
        Sample::of("cli/ctl may not use net")
            .file("cli/ctl/a.rs", "use crate::{stdx::{a, b},\nnet};"),
        Sample::of("cli/ctl may not use cli/commands")
            .file("cli/ctl/a.rs", "use crate::cli::{ctl, commands::a};"),
        Sample::of("cluster/upgrades may not use net")
            .file("cluster/upgrades/a.rs", "use crate::net;"),
        Sample::of("cli/commands may not use roles").file("cli/commands/a.rs", "use crate::roles;"),
        Sample::of("ingress may not use ingress/ownership")
            .file("ingress/mod.rs", "fn f() { ownership::g() }")
            .file("ingress/ownership/mod.rs", ""),
        Sample::of("observability/logging may not use observability/monitoring")
            .file("observability/mod.rs", "")
            .file("observability/logging/mod.rs", "use super::monitoring::A;")
            .file("observability/monitoring/mod.rs", ""),
    ];
    enforce(forbidden_imports, samples);
}

/// Finds the rules about folders that have moved, which would silently check nothing.
fn stale_places(sources: &[Source]) -> Vec<String> {
    let mut places = LAYERS.concat();
    places.extend(GROUPS.iter().chain(MASTER_UNITS));
    places.extend(OPERATIONS.iter().map(|(name, _)| *name));
    places.extend(EXCEPTIONS.iter().map(|(place, _)| *place));
    places.extend(OWNED.iter().flat_map(|(_, owners, _)| owners.iter()));

    places.retain(|place| !sources.iter().any(|file| file.path.starts_with(place)));
    places.iter().map(|place| format!("{place} does not exist")).collect()
}

#[test]
fn the_tables_name_existing_places() {
    enforce(stale_places, [Sample::of("stdx does not exist").file("lib.rs", "")]);
}

fn units_missing_from_the_map(sources: &[Source]) -> Vec<String> {
    let map = &sources.iter().find(|file| file.path == "lib.rs").unwrap().text;
    let is_linked = |unit: &str| map.contains(&format!("[`{}`]", unit.replace('/', "::")));

    let mut units = LAYERS.concat();
    units.retain(|unit| layer(unit) < layer("lib") && !is_linked(unit));
    units.iter().map(|unit| format!("lib.rs does not link to {unit}")).collect()
}

#[test]
fn the_map_links_to_every_folder() {
    enforce(units_missing_from_the_map, [Sample::of("link to stdx").file("lib.rs", "")]);
}
