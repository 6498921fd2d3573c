//! Tests that the commands and configuration files in the manual's reference are valid.
//!
//! A command is only parsed, and not run. `tests/it/api/manual_examples.rs` checks the manifests.

use std::fs;
use std::path::Path;

use clap::CommandFactory as _;

use super::cli::Cli;

/// A code block of the reference.
struct Block {
    page: String,
    text: String,
}

fn blocks(language: &str) -> Vec<Block> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference");
    let mut blocks = Vec::new();

    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let Ok(page) = fs::read_to_string(&path) else { continue };

        for after_fence in page.split(&format!("```{language}\n")).skip(1) {
            let text = after_fence.split("```").next().unwrap().to_owned();
            blocks.push(Block { page: path.display().to_string(), text });
        }
    }
    blocks
}

/// Splits a line of shell into the words of its commands. Redirections and comments end a command.
fn commands(line: &str) -> Vec<Vec<String>> {
    let mut commands = vec![Vec::new()];
    let mut word: Option<String> = None;
    let mut closers = Vec::new();

    for letter in line.chars().chain([' ']) {
        match letter {
            _ if closers.last() == Some(&letter) => _ = closers.pop(),
            '(' if word.as_ref().is_some_and(|word| word.ends_with('$')) => closers.push(')'),
            _ if !closers.is_empty() => word.get_or_insert_default().push(letter),
            '"' | '\'' => {
                word.get_or_insert_default();
                closers.push(letter);
            }
            '#' if word.is_none() => break,
            ' ' | '|' | '&' | ';' | '<' | '>' => {
                commands.last_mut().unwrap().extend(word.take());
                if letter != ' ' {
                    commands.push(Vec::new());
                }
            }
            _ => word.get_or_insert_default().push(letter),
        }
    }
    commands
}

/// Returns the parser's complaint about each `clusterd` command in a script, or `None` if it accepts the
/// command.
fn verdicts(script: &str) -> Vec<Option<String>> {
    let script = script.replace("\\\n", " ");
    let mut parser = Cli::command();

    let all = script.lines().flat_map(commands);
    all.filter_map(|words| {
        let start = words.iter().position(|word| word != "sudo" && !word.contains('='))?;
        if words[start] != "clusterd" {
            return None;
        }

        let error = parser.try_get_matches_from_mut(&words[start..]).err();
        Some(error.filter(clap::Error::use_stderr).map(|error| format!("{words:?}: {error}")))
    })
    .collect()
}

#[test]
fn every_command_in_the_reference_is_accepted() {
    let samples = verdicts("echo 'a | b' | sudo clusterd ctl get pods # c\nclusterd ctl --none");
    assert!(matches!(samples[..], [None, Some(_)]), "{samples:?}");

    let mut count = 0;
    let mut errors = Vec::new();
    for Block { page, text } in blocks("sh") {
        let verdicts = verdicts(&text);
        count += verdicts.len();
        errors.extend(verdicts.into_iter().flatten().map(|error| format!("{page}: {error}")));
    }

    assert!(count > 100, "only {count} commands were found");
    assert!(errors.is_empty(), "\n{}", errors.join("\n"));
}

#[test]
fn every_key_of_a_configuration_file_in_the_reference_is_a_flag() {
    let parser = Cli::command();
    let roles = ["server", "agent"].map(|name| parser.find_subcommand(name).unwrap());
    let flags: Vec<&str> = roles
        .iter()
        .flat_map(|role| role.get_arguments())
        .filter_map(clap::Arg::get_long)
        .collect();

    let mut files = blocks("yaml");
    files.retain(|block| block.text.starts_with("# /etc/clusterd/config.yaml"));
    assert!(!files.is_empty());

    for Block { page, text } in files {
        let entries = text.lines().filter(|line| line.starts_with(char::is_alphabetic));
        for (key, _) in entries.filter_map(|line| line.split_once(':')) {
            assert!(flags.contains(&key.trim_end_matches('+')), "{page}: no flag --{key}");
        }
    }
}
