//! Lets every switch of every command take `=true` and `=false`, as in kubectl and k3s.
//!
//! The line is rewritten before it is parsed. If the parser saw `--all=false`, the switch would count as
//! given, and would exclude or satisfy other flags. The values of other flags, all that follows `--` and the
//! words of a command to run stay as they are. So does a value that is not a boolean, which the parser then
//! refuses.

use std::ffi::OsString;

use clap::{Arg, ArgAction, Command};

/// A command line whose switches have no values.
#[derive(Default)]
pub(super) struct Line {
    words: Vec<Word>,
}

enum Word {
    Verbatim(OsString),
    Switch { long: String, is_on: bool },
}

impl Line {
    /// Reads a command line, and takes the values off its switches. `arguments` starts with the program's
    /// name.
    pub(super) fn read(root: &Command, arguments: &[OsString]) -> Self {
        let mut line = Self::default();
        let mut command = root;
        let mut flags: Vec<&Arg> = root.get_arguments().collect();
        let mut operands = root.get_positionals();

        let mut rest = arguments.iter().cloned();
        line.words.extend(rest.next().map(Word::Verbatim));

        while let Some(argument) = rest.next() {
            let text = argument.to_str().unwrap_or_default();

            if text == "--" {
                line.keep(text);
                line.words.extend(rest.by_ref().map(Word::Verbatim));
            } else if let Some(subcommand) = command.find_subcommand(text) {
                command = subcommand;
                operands = command.get_positionals();
                flags.retain(|flag| flag.is_global_set());
                flags.splice(..0, command.get_arguments());
                line.keep(text);
            } else if let Some(spelling) = Spelling::read(text, &flags) {
                line.add(text, &spelling);
                if spelling.takes_next_word() {
                    line.words.extend(rest.next().map(Word::Verbatim));
                }
            } else {
                let operand = if text.starts_with('-') { None } else { operands.next() };
                line.words.push(Word::Verbatim(argument));

                // In `stack exec db psql -d shop`, `-d` is not ours.
                if operand.is_some_and(Arg::is_trailing_var_arg_set) {
                    line.words.extend(rest.by_ref().map(Word::Verbatim));
                }
            }
        }
        line
    }

    pub(super) fn arguments(&self) -> Vec<OsString> {
        let spell = |word: &Word| match word {
            Word::Verbatim(text) => Some(text.clone()),
            Word::Switch { long, is_on } => is_on.then(|| format!("--{long}").into()),
        };
        self.words.iter().filter_map(spell).collect()
    }

    /// Returns the names of the switches with `=false`, which override a configuration file.
    pub(super) fn turned_off(&self) -> impl Iterator<Item = String> {
        self.words.iter().filter_map(|word| match word {
            Word::Switch { long, is_on: false } => Some(long.clone()),
            _ => None,
        })
    }

    fn keep(&mut self, text: &str) {
        self.words.push(Word::Verbatim(text.into()));
    }

    fn add(&mut self, text: &str, spelling: &Spelling) {
        let Some(is_on) = spelling.state() else { return self.keep(text) };

        for flag in &spelling.leading {
            self.set(flag, true);
        }
        self.set(spelling.flag, is_on);
    }

    fn set(&mut self, flag: &Arg, is_on: bool) {
        let Some(name) = flag.get_long() else {
            if is_on && let Some(short) = flag.get_short() {
                self.keep(&format!("-{short}"));
            }
            return;
        };

        // The last mention decides.
        if !is_on || !is_counted(flag) {
            self.words.retain(|word| !matches!(word, Word::Switch { long, .. } if long == name));
        }
        self.words.push(Word::Switch { long: name.to_owned(), is_on });
    }
}

/// A word that names a known flag.
struct Spelling<'a> {
    /// The switches before the last letter of a word such as `-it`.
    leading: Vec<&'a Arg>,
    flag: &'a Arg,
    value: Option<&'a str>,
}

impl<'a> Spelling<'a> {
    fn read(word: &'a str, flags: &[&'a Arg]) -> Option<Self> {
        let name = word.split('=').next()?;
        let value = word.split_once('=').map(|(_, value)| value);

        if let Some(long) = name.strip_prefix("--") {
            let flag = flags.iter().copied().find(|flag| {
                flag.get_long() == Some(long)
                    || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&long))
            })?;
            return Some(Self { leading: Vec::new(), flag, value });
        }

        let by_letter = |letter| flags.iter().copied().find(|it| it.get_short() == Some(letter));
        let letters = name.strip_prefix('-')?.chars();
        let mut leading = letters.map(by_letter).collect::<Option<Vec<_>>>()?;
        let flag = leading.pop()?;

        // In `-lw=true`, `w=true` is the value of `-l`.
        let are_switches = leading.iter().all(|flag| !flag.get_action().takes_values());
        are_switches.then_some(Self { leading, flag, value })
    }

    fn takes_next_word(&self) -> bool {
        self.value.is_none()
            && self.flag.get_action().takes_values()
            && self.flag.get_num_args().is_none_or(|range| range.min_values() > 0)
    }

    /// Returns `None` unless the flag is a switch and its value is valid.
    fn state(&self) -> Option<bool> {
        if self.flag.get_action().takes_values() {
            return None;
        }
        let Some(value) = self.value else { return Some(true) };

        match value.to_lowercase().as_str() {
            "true" | "t" | "1" => Some(true),
            "false" | "f" | "0" => Some(false),
            // kubectl's `-v=6`.
            level => (is_counted(self.flag) && level.parse::<u8>().is_ok()).then_some(true),
        }
    }
}

fn is_counted(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::Count)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::commands::cli::Cli;
    use crate::cli::commands::configuration::{RoleOptions, load_for_install};

    fn rewritten(root: &Command, line: &str) -> String {
        let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let arguments = Line::read(root, &arguments).arguments();
        arguments.join(std::ffi::OsStr::new(" ")).into_string().unwrap()
    }

    /// Returns the number of switches in and below `command`, which is invoked as `path`.
    fn check_switches(root: &Command, command: &Command, path: &str) -> usize {
        let mut count = 0;
        for flag in command.get_arguments() {
            if !matches!(flag.get_action(), ArgAction::SetTrue | ArgAction::Count) {
                let is_help = ["help", "version"].contains(&flag.get_id().as_str());
                assert!(flag.get_action().takes_values() || is_help, "{path} {flag}");
                continue;
            }

            let mut names = Vec::from_iter(flag.get_long().map(|long| format!("--{long}")));
            names.extend(flag.get_short().map(|short| format!("-{short}")));
            for name in &names {
                let on = rewritten(root, &format!("{path} {name}=true"));
                assert_eq!(on, format!("{path} {}", names[0]));
                assert_eq!(rewritten(root, &format!("{path} {name}=false")), path);
            }
            count += 1;
        }

        for below in command.get_subcommands() {
            count += check_switches(root, below, &format!("{path} {}", below.get_name()));
        }
        count
    }

    #[test]
    fn every_switch_of_every_command_takes_true_and_false() {
        // Building copies the global flags into the subcommands.
        let mut built = Cli::command();
        built.build();

        assert!(check_switches(&Cli::command(), &built, "clusterd") > 200);
    }

    #[test]
    fn false_overrides_the_configuration_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        std::fs::write(&path, "disable-agent: true").unwrap();

        let flags = ["--config".into(), path.into(), "--disable-agent=false".into()];
        let loaded = load_for_install("server", &flags).unwrap();

        assert_eq!(loaded.given["disable-agent"], false);
        assert!(matches!(loaded.role, RoleOptions::Server(server) if !server.disable_agent));
    }

    #[test]
    fn only_switches_are_rewritten() {
        let root = Cli::command();
        let check = |line: &str, expected: &str| {
            let line = rewritten(&root, &format!("clusterd ctl {line}"));
            assert_eq!(line, format!("clusterd ctl {expected}"));
        };

        check("exec -it=false a -- x --stdin=false", "exec --stdin a -- x --stdin=false");
        check("stack exec -d db psql -d shop -v", "stack exec --detach db psql -d shop -v");
        check("stack run -uroot -d db a -dv --rm=0", "stack run -uroot --detach db a -dv --rm=0");
        check("-n logs get -A --all-namespaces=false", "-n logs get");
        check("get --v=6 -vv", "get --verbose --verbose --verbose");
        for same in ["get -lw=true", "get -l --watch=true", "get -w= -w=x", "delete --wait=false"] {
            check(same, same);
        }
    }
}
