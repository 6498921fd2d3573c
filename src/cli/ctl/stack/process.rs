//! What `stack exec` and `stack run` share: their words, their flags, and the command's streams.

use std::io::IsTerminal;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{ArgAction, Args};

use crate::cli::ctl::streaming::remote_command::{self, Socket, StreamOptions, Streams};
use crate::cli::ctl::streaming::terminal::{self, RawMode};
use crate::object::Status;

/// The most bytes that the variables of one command may have together.
const VARIABLES_BYTES_MAX: usize = 128 << 10;

#[derive(Args, Debug)]
pub(super) struct ProcessFlags {
    /// Run the command in the background
    #[arg(long, short)]
    pub detach: bool,
    /// Set a variable; without a value, it gets that of this shell (repeatable)
    #[arg(long, short, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Run the command as this user, by name or number
    #[arg(long, short, value_name = "USER[:GROUP]")]
    pub user: Option<String>,
    /// Working directory of the command
    #[arg(long, short, value_name = "DIR", value_parser = parse_absolute_path)]
    pub workdir: Option<String>,
    /// Use no terminal [default: if standard input or output is none]
    #[arg(long = "no-tty", short = 'T', alias = "no-TTY", value_name = "BOOL")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    no_tty: Option<bool>,
    /// Use a terminal, even if standard output is none
    #[arg(long, short, value_name = "BOOL", action = ArgAction::Set)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    tty: Option<bool>,
    /// Pass standard input to the command [default: true]
    #[arg(long, short, value_name = "BOOL")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    interactive: Option<bool>,
}

fn parse_absolute_path(path: &str) -> Result<String> {
    ensure!(path.starts_with('/'), "give an absolute path");
    Ok(path.to_owned())
}

/// Parses the flags that stand between the stack's name and the service, and returns them with the rest.
///
/// The first parse cannot do that, because all words after the service are the command's, and it does not
/// know whether the first word is the service.
pub(super) fn parse_later_flags<T: Args>(name: &'static str, words: &[String]) -> T {
    let command = T::augment_args(clap::Command::new(name).no_binary_name(true));
    T::from_arg_matches(&command.get_matches_from(words)).unwrap_or_else(|error| error.exit())
}

/// Splits the words after the stack's name into a service and its command.
pub(super) fn service_and_command(words: &[String]) -> Result<(&str, &[String])> {
    let (service, command) = words.split_first().context("give the name of a service")?;
    let is_separated = command.first().is_some_and(|word| word == "--");
    Ok((service, &command[usize::from(is_separated)..]))
}

impl ProcessFlags {
    pub(super) fn merge(&mut self, later: Self) {
        self.detach |= later.detach;
        self.env.extend(later.env);
        self.user = later.user.or(self.user.take());
        self.workdir = later.workdir.or(self.workdir.take());
        self.no_tty = later.no_tty.or(self.no_tty);
        self.tty = later.tty.or(self.tty);
        self.interactive = later.interactive.or(self.interactive);
    }

    /// Returns the variables as `NAME=value`. One that has no value here or in this shell is left out.
    pub(super) fn variables(&self) -> Result<Vec<String>> {
        let mut variables = Vec::new();
        for given in &self.env {
            match given.find('=') {
                Some(1..) => variables.push(given.clone()),
                None if !given.is_empty() => {
                    let value = std::env::var(given).ok();
                    variables.extend(value.map(|value| format!("{given}={value}")));
                }
                _ => bail!("--env: a variable needs a name"),
            }
        }

        ensure!(
            variables.iter().map(String::len).sum::<usize>() <= VARIABLES_BYTES_MAX,
            "--env: the variables may have 128 KiB together; pass more through standard input"
        );
        Ok(variables)
    }

    /// Decides about the command's streams. A terminal would change the bytes of a dump, so by default there
    /// is one only if nothing is redirected.
    pub(super) fn streams(&self) -> Result<StreamOptions> {
        if self.detach {
            return Ok(StreamOptions { stdin: false, tty: false });
        }

        let stdin = self.interactive.unwrap_or(true);
        let has_terminal = terminal::stdin_is_terminal();
        let asked = self.no_tty.map(|no_tty| !no_tty).or(self.tty);
        let tty = asked.unwrap_or(has_terminal && std::io::stdout().is_terminal());
        ensure!(
            !tty || !stdin || has_terminal,
            "standard input is not a terminal; leave out -t, or pass -T"
        );
        Ok(StreamOptions { stdin, tty })
    }
}

/// Connects a session to this process's own streams, and returns the status with which it ends.
pub(super) async fn relay(socket: Socket, streams: StreamOptions) -> Result<Status> {
    let _raw_mode = if streams.tty && streams.stdin { Some(RawMode::new()?) } else { None };
    remote_command::relay_until_exit(socket, Streams::stdio(streams.stdin, streams.tty)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn only_a_separator_right_after_the_service_is_dropped() {
        for (line, expected) in
            [("web -- ls -l", "ls -l"), ("web git -- a", "git -- a"), ("web", "")]
        {
            let all = words(line);
            let (service, command) = service_and_command(&all).unwrap();
            assert_eq!((service, command.join(" ").as_str()), ("web", expected));
        }
    }

    #[test]
    fn flags_before_and_after_the_name_add_up() {
        let mut flags: ProcessFlags = parse_later_flags("exec", &words("-iT -e A=1 -u root"));
        flags.merge(parse_later_flags("exec", &words("-e B= -e NOT_SET_HERE -u www")));

        assert_eq!(flags.variables().unwrap(), ["A=1", "B="]);
        assert_eq!(flags.user.as_deref(), Some("www"));
        let StreamOptions { stdin, tty } = flags.streams().unwrap();
        assert!(stdin && !tty);
    }
}
