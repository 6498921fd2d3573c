//! Files that depend on each other must be few, and in one folder: a reader has to understand them together.

use std::collections::BTreeSet;

use super::imports::{self, Graph};
use super::layers::unit_of;
use super::product_code;
use super::rule::{Sample, Source, enforce};

const CYCLE_FILES_MAX: usize = 25;

fn reachable<'a>(graph: &'a Graph, start: &'a str) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::from([start]);
    let mut pending = vec![start];

    while let Some(file) = pending.pop() {
        let used = graph.get(file).into_iter().flatten().map(String::as_str);
        pending.extend(used.filter(|next| seen.insert(next)));
    }
    seen
}

/// Returns the groups in which each file depends, perhaps indirectly, on all the others.
fn cycles(graph: &Graph) -> BTreeSet<Vec<&str>> {
    let reach: std::collections::BTreeMap<_, _> =
        graph.keys().map(|file| (file.as_str(), reachable(graph, file))).collect();

    let mut cycles = BTreeSet::new();
    for (file, reached) in &reach {
        let leads_back = |other: &&str| reach.get(other).is_some_and(|its| its.contains(file));
        cycles.insert(reached.iter().copied().filter(leads_back).collect::<Vec<_>>());
    }

    cycles.retain(|files| files.len() > 1);
    cycles
}

/// Returns a file's unit, followed by the folder within it: `api/admission` for anything below that, and `api` for
/// the files directly in `api/`.
fn folder(file: &str) -> String {
    let unit = unit_of(file);
    let within = file[unit.len()..].strip_prefix('/').and_then(|rest| rest.split_once('/'));
    within.map_or_else(|| unit.clone(), |(folder, _)| format!("{unit}/{folder}"))
}

fn cycle_errors(graph: &Graph) -> Vec<String> {
    let mut errors = Vec::new();

    for files in cycles(graph) {
        let folders: BTreeSet<String> = files.iter().map(|file| folder(file)).collect();
        if folders.len() == 1 && files.len() <= CYCLE_FILES_MAX {
            continue;
        }

        let mut error = format!("{}: a cycle of {} files in {folders:?}", files[0], files.len());
        for file in &files {
            let used = graph[*file].iter().filter(|used| files.contains(&used.as_str()));
            error += &format!("\n  {file} uses {}", Vec::from_iter(used.cloned()).join(" "));
        }
        errors.push(error);
    }

    errors
}

fn forbidden_cycles(sources: &[Source]) -> Vec<String> {
    let sources = product_code(sources);
    let files = sources.iter().map(|it| (it.path.as_str(), it.text.as_str()));

    let graph = imports::graph(files);

    assert!(graph.values().any(|used| !used.is_empty()), "no imports were found");
    cycle_errors(&graph)
}

#[test]
fn import_cycles_are_small_and_stay_in_one_folder() {
    let sample = Sample::of("a cycle of 2 files")
        .file("a/mod.rs", "use crate::b::B;")
        .file("b/mod.rs", "use crate::a::A;");
    enforce(forbidden_cycles, [sample]);
}

#[test]
fn large_cycles_and_those_across_folders_are_found() {
    let ring = |files: &[String]| -> Graph {
        let next = files.iter().cycle().skip(1);
        files.iter().zip(next).map(|(file, next)| (file.clone(), [next.clone()].into())).collect()
    };
    let files = |count| Vec::from_iter((0..count).map(|number| format!("api/a/{number}.rs")));

    assert!(cycle_errors(&ring(&files(CYCLE_FILES_MAX))).is_empty());
    assert_eq!(cycle_errors(&ring(&files(CYCLE_FILES_MAX + 1))).len(), 1);
    assert_eq!(cycle_errors(&ring(&["api/a/x.rs".into(), "api/y.rs".into()])).len(), 1);
    assert_eq!(cycle_errors(&ring(&["cli/ctl/a/x.rs".into(), "cli/ctl/y.rs".into()])).len(), 1);
}
