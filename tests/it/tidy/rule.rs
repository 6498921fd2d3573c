//! Every rule can fail: only [`enforce`] reads the real sources, and it first tries the rule on
//! samples that break it.

use std::fs;
use std::path::Path;

pub struct Source {
    /// Relative to `src/`.
    pub path: String,
    pub text: String,
}

/// Files that break a rule.
pub struct Sample {
    error: &'static str,
    sources: Vec<Source>,
}

impl Sample {
    /// The rule must report an error that contains this text.
    pub fn of(error: &'static str) -> Self {
        Self { error, sources: Vec::new() }
    }

    pub fn file(mut self, path: &str, text: &str) -> Self {
        self.sources.push(Source { path: path.to_owned(), text: text.to_owned() });
        self
    }
}

/// Asserts that the rule finds the error of each sample, and none in `src/`.
pub fn enforce<const N: usize>(rule: fn(&[Source]) -> Vec<String>, samples: [Sample; N]) {
    const { assert!(N > 0, "a rule needs a sample that breaks it") };

    for Sample { error, sources } in samples {
        let found = rule(&sources);
        assert!(found.iter().any(|it| it.contains(error)), "the rule misses {error:?}: {found:?}");
    }

    let errors = rule(&read_sources());
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

fn read_sources() -> Vec<Source> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut sources = Vec::new();
    let mut pending = vec![src.clone()];

    while let Some(file) = pending.pop() {
        if file.is_dir() {
            pending.extend(fs::read_dir(file).unwrap().map(|entry| entry.unwrap().path()));
        } else if file.extension().is_some_and(|ending| ending == "rs") {
            let path = file.strip_prefix(&src).unwrap().display().to_string();
            sources.push(Source { path, text: fs::read_to_string(file).unwrap() });
        }
    }

    assert!(sources.iter().any(|source| source.path == "lib.rs"), "no sources were found");
    sources.sort_by(|one, other| one.path.cmp(&other.path));
    sources
}
