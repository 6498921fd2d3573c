//! Checks project rules that the compiler cannot: layers, module docs, banned calls and lengths.

mod budgets;
mod cycles;
mod imports;
mod layers;
mod one_of_each;
mod rule;

use self::rule::{Sample, Source, enforce};

/// (text, the only files that may hold it, what to use instead)
const OWNED: &[(&str, &[&str], &str)] = &[
    ("bollard", &["runtime/engine/docker"], "the Engine trait"),
    ("rocksdb::", &["store/disk"], "store::disk"),
    ("tantivy::", &["observability/logging/index/"], "observability::logging::index"),
    ("tonic::", &["etcd/"], "the etcd endpoint"),
    ("rtnetlink", &["net/"], "the SandboxNetwork trait"),
    (
        "warp::",
        &["api/", "observability/dashboard/", "interfaces/service"],
        "the server that owns the route",
    ),
    (
        "serde_yaml::",
        &["object/schema", "config.rs", "cli/commands/", "cli/ctl/", "compose/"],
        "object::schema::decode::yaml",
    ),
    ("tokio::spawn(", &["stdx/tasks/mod.rs"], "stdx::tasks::Tasks::spawn"),
    ("std::process::exit", &["main.rs"], "a returned error"),
    ("todo!(", &[], "the real thing"),
    ("unimplemented!(", &[], "the real thing or a clear error"),
    ("dbg!(", &[], "tracing"),
];

const LINES_MAX: usize = 600;
const FUNCTION_LINES_MAX: usize = 70;
const COLUMNS_MAX: usize = 100;
const COMMENT_COLUMNS_MAX: usize = 110;

/// Whether a file is compiled only for tests.
fn is_test_file(path: &str) -> bool {
    let mut segments = path.trim_end_matches(".rs").split('/');
    segments.any(|it| it.ends_with("tests") || ["testing", "fuzz"].contains(&it))
}

fn without_tests(text: &str) -> &str {
    let starts = ["mod tests {", "pub(crate) mod tests {", "pub(super) mod tests {"];
    let found = starts.iter().filter_map(|start| text.find(&format!("#[cfg(test)]\n{start}")));
    &text[..found.min().unwrap_or(text.len())]
}

fn product_code(sources: &[Source]) -> Vec<Source> {
    let files = sources.iter().filter(|it| !is_test_file(&it.path));
    files
        .map(|it| Source { path: it.path.clone(), text: without_tests(&it.text).to_owned() })
        .collect()
}

fn missing_module_docs(sources: &[Source]) -> Vec<String> {
    let undocumented = sources.iter().filter(|it| !it.text.starts_with("//! "));
    undocumented.map(|it| format!("{} has no module docs", it.path)).collect()
}

#[test]
fn every_file_has_module_docs() {
    let sample = Sample::of("no module docs").file("a.rs", "// A comment.");
    enforce(missing_module_docs, [sample]);
}

fn module_style_errors(sources: &[Source]) -> Vec<String> {
    let mut errors = Vec::new();

    for Source { path, text } in sources {
        let folder = path.replace(".rs", "/");

        // The top-level layout is fixed, and has `config.rs`.
        if sources.iter().any(|it| it.path.starts_with(&folder)) && path != "config.rs" {
            errors.push(format!("{path}: a module with a folder is that folder's mod.rs"));
        }
        if text.contains("super::super") {
            errors.push(format!("{path}: write a path from `crate` instead of super::super"));
        }
    }

    errors
}

#[test]
fn modules_have_one_style() {
    let samples = [
        Sample::of("that folder's mod.rs").file("a.rs", "").file("a/b.rs", ""),
        Sample::of("a path from `crate`").file("a.rs", "use super::super::b;"),
    ];
    enforce(module_style_errors, samples);
}

fn banned_texts(sources: &[Source]) -> Vec<String> {
    let mut errors = Vec::new();
    for Source { path, text } in sources {
        for (number, line) in text.lines().enumerate() {
            let code = line.split("//").next().unwrap_or("");
            for (banned, owners, instead) in OWNED {
                let owned = owners.iter().any(|owner| path.starts_with(owner));
                if code.contains(banned) && !owned {
                    errors.push(format!("{path}:{}: {banned}: use {instead}", number + 1));
                }
            }
            if line.contains(concat!("FIX", "ME")) || line.contains(concat!("XX", "X:")) {
                errors.push(format!("{path}:{}: unresolved marker", number + 1));
            }
        }
    }
    errors
}

#[test]
fn each_external_crate_has_one_owner() {
    let samples = [
        Sample::of("use the Engine trait").file("net/a.rs", "use bollard::Docker;"),
        Sample::of("unresolved marker").file("a.rs", "// FIXME"),
    ];
    enforce(banned_texts, samples);
}

/// Blank lines and comments do not count towards a length limit, so that it is no reason to omit them.
fn is_code(line: &str) -> bool {
    let line = line.trim_start();
    !line.is_empty() && !line.starts_with("//")
}

/// Returns the name of the function whose body starts on or after this line.
fn function_name(line: &str) -> Option<&str> {
    if line.trim_end().ends_with(['}', ';']) {
        return None;
    }

    let mut rest = line.trim_start();
    if rest.starts_with("pub(") {
        rest = rest.split_once(") ")?.1;
    }
    for keyword in ["pub ", "const ", "async ", "unsafe "] {
        rest = rest.strip_prefix(keyword).unwrap_or(rest);
    }

    rest.strip_prefix("fn ")?.split(['(', '<']).next()
}

/// Returns a message for the file, and for each of its functions, that has too many lines of code.
fn length_errors(path: &str, text: &str) -> Vec<String> {
    let code: Vec<&str> = without_tests(text).lines().filter(|line| is_code(line)).collect();

    let mut errors = Vec::new();
    if code.len() > LINES_MAX {
        errors.push(format!("{path} has {} lines of code", code.len()));
    }

    for (start, line) in code.iter().enumerate() {
        let Some(name) = function_name(line) else { continue };

        // rustfmt ends a function at the indentation where it starts, also one without a body.
        let indentation = &line[..line.len() - line.trim_start().len()];
        let last = code[start + 1..].iter().position(|line| {
            let rest = line.strip_prefix(indentation).unwrap_or("");
            rest == "}" || (rest.starts_with(')') && rest.ends_with(';'))
        });

        let length = last.map_or(0, |last| last + 2);
        if length > FUNCTION_LINES_MAX {
            errors.push(format!("{path}::{name} has {length} lines of code"));
        }
    }
    errors
}

fn long_files_and_functions(sources: &[Source]) -> Vec<String> {
    sources.iter().flat_map(|it| length_errors(&it.path, &it.text)).collect()
}

#[test]
fn files_and_functions_stay_short() {
    let samples = [
        Sample::of("a.rs has").file("a.rs", &"use a;\n".repeat(LINES_MAX + 1)),
        Sample::of("a.rs::f has")
            .file("a.rs", &format!("fn f() {{\n{}}}", "    g();\n".repeat(FUNCTION_LINES_MAX))),
    ];
    enforce(long_files_and_functions, samples);
}

#[test]
fn length_limits_count_only_code() {
    let paragraph = "    // A reason.\n    step();\n\n";
    let function = |steps| format!("pub(in crate::api) fn f() {{\n{}}}\n", paragraph.repeat(steps));

    assert!(length_errors("a.rs", &function(FUNCTION_LINES_MAX - 2)).is_empty());
    assert_eq!(
        length_errors("a.rs", &function(FUNCTION_LINES_MAX - 1)),
        ["a.rs::f has 71 lines of code"]
    );
}

fn wide_lines(sources: &[Source]) -> Vec<String> {
    let mut errors = Vec::new();
    for Source { path, text } in sources {
        for (number, line) in text.lines().enumerate() {
            let comment = line.trim_start().starts_with("//");
            let max = if comment { COMMENT_COLUMNS_MAX } else { COLUMNS_MAX };
            if columns_outside_strings(line) > max {
                errors.push(format!("{path}:{}: over {max} columns", number + 1));
            }
        }
    }
    errors
}

#[test]
fn lines_fit_the_width_limit() {
    let samples = [
        Sample::of("columns").file("a.rs", &"a".repeat(COLUMNS_MAX + 1)),
        Sample::of("columns").file("a.rs", &"/".repeat(COMMENT_COLUMNS_MAX + 1)),
    ];
    enforce(wide_lines, samples);
}

/// String literals may be of any length, so that they stay searchable.
fn columns_outside_strings(line: &str) -> usize {
    let parts: Vec<_> = line.split('"').map(|part| part.chars().count()).collect();
    let even: usize = parts.iter().step_by(2).sum();
    let odd: usize = parts.iter().skip(1).step_by(2).sum();

    // A line with an unpaired quote starts or ends a literal, so either side may be the code.
    if parts.len() % 2 == 0 { even.min(odd) } else { even }
}

/// `scripts/mutants` takes minutes, so a stale list would otherwise go unnoticed.
fn stale_mutants(sources: &[Source]) -> Vec<String> {
    let list = include_str!("../../mutants.txt");
    let lines = list.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));

    let mut errors = Vec::new();
    for mutant in lines.collect::<Vec<_>>().chunks(4) {
        let [test, file, old, _] = mutant else { panic!("{mutant:?} lacks a line") };
        let old = old.strip_prefix("- ").expect(old);
        let source = sources.iter().find(|it| file.strip_prefix("src/") == Some(&it.path));
        let found = source.map_or(0, |it| it.text.matches(old).count());
        if found != 1 {
            errors.push(format!("{file} has {old:?} {found} times"));
        }
        if !sources.iter().any(|it| it.text.contains(&format!("fn {test}("))) {
            errors.push(format!("there is no test {test}"));
        }
    }
    errors
}

#[test]
fn every_mutant_matches_once_and_names_a_test() {
    let samples = [
        Sample::of(" 0 times").file("lib.rs", ""),
        Sample::of("there is no test").file("lib.rs", ""),
    ];
    enforce(stale_mutants, samples);
}
