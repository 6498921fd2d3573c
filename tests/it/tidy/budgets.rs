//! Checks that nothing compiles a user's text past the functions that take a budget.

use super::rule::{Sample, Source, enforce};
use super::{is_code, product_code};

/// A way to compile whose cost no namespace pays for.
struct Bypass {
    signs: &'static [&'static str],
    /// The files and folders that charge for it, or that see no text from a namespace.
    allowed: &'static [&'static str],
    instead: &'static str,
}

const BYPASSES: &[Bypass] = &[
    Bypass {
        signs: &["use regex::", "Regex::new", "RegexBuilder", "RegexSet", "regex::bytes"],
        allowed: &[
            "observability/monitoring/promql/test_script.rs",
            "object/fuzz.rs",
            // Its two expressions are constants.
            "compose/routes/proxy/rule.rs",
            "cli/commands/support_bundle/",
            "runtime/images/registries.rs",
        ],
        instead: "stdx::regex",
    },
    Bypass {
        signs: &["regex_automata::meta", "regex_automata::{", "regex_syntax::"],
        allowed: &["stdx/regex/"],
        instead: "stdx::regex",
    },
    Bypass {
        signs: &["cel::parser", ".parser()"],
        allowed: &["object/cel/parse.rs"],
        instead: "cel::Expression",
    },
    Bypass {
        signs: &["use gotmpl", "gotmpl::Template", "gotmpl::execute", "gotmpl::parse"],
        allowed: &["observability/monitoring/rules/template"],
        instead: "the Template of monitoring::rules",
    },
    // Its released parser takes no budget. The tree is linear in the text.
    Bypass {
        signs: &["jsonpath::Template", "jsonpath::relaxed", "jsonpath::{"],
        allowed: &["api/custom/", "api/resources/admissionregistration/", "object/fuzz.rs"],
        instead: "a parser that takes a Charge",
    },
    Bypass {
        signs: &["administrator_budget"],
        allowed: &[
            "api/admission/policy/",
            "api/authn/",
            "api/resources/extensions/customresourcedefinition/",
            "object/cel/mod.rs",
            "object/structural/",
        ],
        instead: "the Charge of the object",
    },
];

fn bypasses(sources: &[Source]) -> Vec<String> {
    let mut errors = Vec::new();

    // `ctl` runs in the user's own process.
    let files = product_code(sources).into_iter().filter(|it| !it.path.starts_with("cli/ctl/"));
    for Source { path, text } in files {
        for Bypass { signs, allowed, instead } in BYPASSES {
            if allowed.iter().any(|place| path.starts_with(place)) {
                continue;
            }

            for sign in signs.iter().filter(|sign| text.contains(**sign)) {
                if text.lines().any(|line| is_code(line) && line.contains(*sign)) {
                    errors.push(format!("{path}: {sign} charges no namespace: use {instead}"));
                }
            }
        }
    }

    errors
}

#[test]
fn nothing_is_compiled_without_a_budget() {
    let samples = [
        Sample::of("use stdx::regex").file("ingress/a.rs", "regex::Regex::new(path)"),
        Sample::of("of the object").file("scheduler/a.rs", "cel::administrator_budget()"),
    ];
    enforce(bypasses, samples);
}
