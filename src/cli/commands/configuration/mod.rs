//! Parses the command line together with the environment and the configuration files.
//!
//! The flags are first collected as text, so that values from all three sources are normalized and checked
//! in the same way. The result is then parsed into the commands' option types.

mod switches;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::Resettable;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, CommandFactory, FromArgMatches};
use serde_json::{Map, Value};

use super::cli::{Cli, Command};
use super::help;
use crate::cli::process::exit_code::{EXIT_BAD_CONFIG, EXIT_FAILURE};
use crate::cli::process::log_output::print_error;
use crate::config::merge::{
    Merged, Origin, RoleFlags, SavedSettings, Setting, Settings, VERBOSITY,
};
use crate::config::{self, AgentOptions, Flags, K3sFlags, ServerOptions};

/// The commands that read the configuration file.
const CONFIGURED_COMMANDS: [&str; 4] = ["server", "agent", "check", "uninstall"];

/// Why a command cannot start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    /// A usage error, or a request for help.
    #[error(transparent)]
    Usage(#[from] clap::Error),
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error("cannot receive the sockets of the old process: {0}")]
    Handover(std::io::Error),
}

/// A parsed and validated command.
pub(crate) struct ParsedCommand {
    pub cli: Cli,
    /// The flags with their origins and warnings, if the command reads the configuration file.
    pub merged: Option<Merged>,
}

impl LoadError {
    /// Prints the error, or the help that was asked for, and returns the exit code.
    pub(crate) fn report(self) -> i32 {
        match self {
            Self::Usage(error) => {
                let _ = error.print();
                error.exit_code()
            }
            Self::Config(error) => {
                print_error(&error.into());
                EXIT_BAD_CONFIG
            }
            Self::Handover(_) => {
                eprintln!("error: {self}");
                EXIT_FAILURE
            }
        }
    }
}

/// The effective flags of a server or an agent.
pub(crate) enum RoleOptions {
    Server(Box<ServerOptions>),
    Agent(Box<AgentOptions>),
}

/// The validated configuration of a role that is about to be installed.
pub(crate) struct Configuration {
    pub role: RoleOptions,
    /// What the flags and the environment set, as keys of the configuration file.
    pub given: Map<String, Value>,
    /// The configuration file, which need not exist.
    pub path: PathBuf,
    pub warnings: Vec<String>,
}

/// Validates the flags of `role` ("server" or "agent") together with the existing configuration.
pub(crate) fn load_for_install(role: &str, flags: &[OsString]) -> Result<Configuration, LoadError> {
    let arguments = [&["clusterd".into(), role.into()], flags].concat();
    let ParsedCommand { cli, merged } = parse(&arguments, false)?;

    let (options, path, merged) = match (cli.command, merged) {
        (Command::Server(it), Some(merged)) => {
            let path = it.config.clone();
            (RoleOptions::Server(it), path, merged)
        }
        (Command::Agent(it), Some(merged)) => {
            let path = it.config.clone();
            (RoleOptions::Agent(it), path, merged)
        }
        _ => return Err(config::Error::Value(format!("{role} is not a role")).into()),
    };

    let root = Cli::command();
    let mut given = merged.given_keys(&role_flags(&root, role));
    for name in switches::Line::read(&root, &arguments).turned_off() {
        given.insert(name, false.into());
    }

    Ok(Configuration {
        role: options,
        given,
        path: path.unwrap_or_else(|| config::FILE.into()),
        warnings: merged.warnings,
    })
}

/// Validates `text` as the configuration file at `path`, together with its drop-in files, as a service
/// without flags reads it.
pub(crate) fn validate_file(role: &str, path: &Path, text: &str) -> Result<(), LoadError> {
    let root = Cli::command();
    let entries = config::read_entries_with_text(path, text)?;
    let merged = config::merge_keys(Settings::new(), &entries, &flags_of_both_roles(&root, role));
    parse_merged(root, role, merged).map(drop)
}

/// Parses the process's arguments, including the program name.
pub(crate) fn load(arguments: &[OsString]) -> Result<ParsedCommand, LoadError> {
    parse(arguments, true)
}

/// Returns what [`load_saved`] needs to arrive at the same options.
pub(crate) fn save(merged: &Merged) -> SavedSettings {
    let given = merged.settings.iter().filter(|(_, setting)| setting.origin != Origin::Derived);
    given.map(|(name, setting)| (name.clone(), setting.values.clone())).collect()
}

/// Parses saved settings of `role`, without reading the configuration files.
pub(crate) fn load_saved(role: &str, saved: SavedSettings) -> Result<ParsedCommand, LoadError> {
    let as_flag = |(name, values)| (name, Setting { values, origin: Origin::CommandLine });
    let given = saved.into_iter().map(as_flag).collect();

    let root = Cli::command();
    let merged = config::merge_keys(given, &[], &flags_of_both_roles(&root, role));
    parse_merged(root, role, merged)
}

fn parse(arguments: &[OsString], named_file_must_exist: bool) -> Result<ParsedCommand, LoadError> {
    let name = arguments.get(1).and_then(|name| name.to_str()).unwrap_or_default();
    let root = Cli::command();
    let line = switches::Line::read(&root, arguments);
    let mut arguments = line.arguments();

    let Some(command) = root.find_subcommand(name).filter(|_| CONFIGURED_COMMANDS.contains(&name))
    else {
        let cli = Cli::from_arg_matches(&root.try_get_matches_from(arguments)?)?;
        return Ok(ParsedCommand { cli, merged: None });
    };

    let k3s_flags = match name {
        "server" | "agent" => K3sFlags::take(&mut arguments, &flags_of_both_roles(&root, name))?,
        _ => K3sFlags::default(),
    };

    let mut given = match given_settings(command, &arguments[1..]) {
        Ok(given) => given,
        // Parse with the strict clap definition, which prints the complete help and usage.
        Err(error) => {
            let root = root.mut_subcommand(name, |command| help::arrange(command, &arguments));
            return Err(root.try_get_matches_from(arguments).err().unwrap_or(error).into());
        }
    };

    for name in line.turned_off() {
        let values = vec![false.to_string()];
        given.insert(name, Setting { values, origin: Origin::CommandLine });
    }

    k3s_flags.add_to_given(&mut given);
    let mut merged = merge_files(&root, name, given, named_file_must_exist)?;
    k3s_flags.add_disabled(&mut merged.settings);

    // A server that is already installed must keep starting in whatever environment it has.
    if name == "agent" || !named_file_must_exist {
        K3sFlags::check_join_variable(&merged.settings)?;
    }
    parse_merged(root, name, merged)
}

/// Parses and validates the merged flags of the subcommand `name`.
fn parse_merged(
    root: clap::Command,
    name: &str,
    mut merged: Merged,
) -> Result<ParsedCommand, LoadError> {
    let flags = role_flags(&root, name);
    if !["server", "agent"].contains(&name) {
        merged.restrict_to(&flags);
    }
    merged.normalize(&flags)?;

    // The environment is already merged, and must not be read a second time.
    let without_environment =
        |command: clap::Command| command.mut_args(|flag| flag.env(None::<&str>));
    let line =
        ["clusterd".to_owned(), name.to_owned()].into_iter().chain(merged.to_arguments(&flags));
    let matches = match root.mut_subcommand(name, without_environment).try_get_matches_from(line) {
        Ok(matches) => matches,
        Err(error) if name == "agent" && !merged.settings.contains_key("join") => {
            return Err(error.into());
        }
        Err(error) => {
            let error = flag_conflict(&error, name, &merged.to_arguments(&flags));
            return Err(merged.with_origins(error).into());
        }
    };

    let mut cli = Cli::from_arg_matches(&matches)?;
    if let (Command::Server(options), Some((_, matches))) = (&mut cli.command, matches.subcommand())
    {
        options.shown_flags = config::shown_flags(&flags, matches);
    }

    validate(&cli.command, &mut merged.warnings).map_err(|error| merged.with_origins(error))?;
    Ok(ParsedCommand { cli, merged: Some(merged) })
}

/// Converts the parser's message about flags that require or exclude each other. That message does not say
/// which flag has the requirement, so each of `arguments` is parsed alone to find it.
fn flag_conflict(error: &clap::Error, command: &str, arguments: &[String]) -> config::Error {
    let mut root = Cli::command();
    let mut message = cause(error);

    let requiring = arguments.iter().find(|argument| {
        let alone = root.try_get_matches_from_mut(["clusterd", command, argument.as_str()]);
        alone.is_err_and(|error| cause(&error) == message)
    });
    if let Some(flag) = requiring.and_then(|argument| argument.split('=').next()) {
        message += &format!("\n  (required by {flag})");
    }

    config::Error::Value(message)
}

/// Returns the first paragraph of the parser's message, without the usage.
fn cause(error: &clap::Error) -> String {
    let text = error.to_string();
    text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ").to_owned()
}

/// Makes a flag accept any text and require nothing, because a configuration file may complete it.
fn accept_any_text(flag: Arg) -> Arg {
    let flag = flag.required(false).requires(Resettable::<clap::Id>::Reset);

    // As for Docker, an empty environment variable is one that is not set.
    let is_empty = flag.get_env().and_then(std::env::var_os).is_some_and(|it| it.is_empty());
    let flag = if is_empty { flag.env(None::<&str>) } else { flag };

    match flag.get_action().takes_values() {
        // As in k3s, such a flag may be given once for each family.
        true if config::is_dual_stack(&flag) => {
            flag.action(ArgAction::Append).value_parser(clap::value_parser!(String))
        }
        true => flag.value_parser(clap::value_parser!(String)),
        false => flag,
    }
}

/// Collects the flags from the command line and the environment as text. `arguments` starts with the
/// command's name.
fn given_settings(
    command: &clap::Command,
    arguments: &[OsString],
) -> clap::error::Result<Settings> {
    let matches = command.clone().mut_args(accept_any_text).try_get_matches_from(arguments)?;

    let mut given = Settings::new();
    for flag in command.get_arguments() {
        let id = flag.get_id().as_str();
        let origin = match matches.value_source(id) {
            Some(ValueSource::CommandLine) => Origin::CommandLine,
            Some(ValueSource::EnvVariable) => {
                Origin::Environment(flag.get_env().unwrap_or_default().to_string_lossy().into())
            }
            _ => continue,
        };

        let values = match flag.get_action() {
            ArgAction::Count => vec![matches.get_count(id).to_string()],
            ArgAction::SetTrue => vec![matches.get_flag(id).to_string()],
            _ => {
                let raw = matches.get_raw(id).into_iter().flatten();
                raw.map(|value| value.to_string_lossy().into_owned()).collect()
            }
        };

        given.insert(flag.get_long().unwrap_or(VERBOSITY).to_owned(), Setting { values, origin });
    }
    Ok(given)
}

/// Adds the configuration files' keys. `check` and `uninstall` read them as a server does.
fn merge_files(
    root: &clap::Command,
    name: &str,
    given: Settings,
    named_file_must_exist: bool,
) -> Result<Merged, config::Error> {
    let named = given.get("config").and_then(|setting| setting.values.first());
    let named = named.map(|path| config::absolute_path(path)).transpose()?;
    let must_exist = named.is_some() && named_file_must_exist;
    let path = named.unwrap_or_else(|| PathBuf::from(config::FILE));

    let entries = match config::read_entries(&path, must_exist) {
        // Users other than root can check the host, although the file may hold a token.
        Err(error @ config::Error::Read { .. }) if name == "check" && !must_exist => {
            eprintln!("warning: {error}; checking with the default settings");
            Vec::new()
        }
        entries => entries?,
    };

    Ok(config::merge_keys(given, &entries, &flags_of_both_roles(root, name)))
}

fn flags_of_both_roles(root: &clap::Command, name: &str) -> RoleFlags {
    let is_server = name != "agent";
    let (own, other) = if is_server { ("server", "agent") } else { ("agent", "server") };
    RoleFlags { own: role_flags(root, own), other: role_flags(root, other), is_server }
}

fn role_flags(root: &clap::Command, role: &str) -> Flags {
    Flags::new(root.find_subcommand(role).unwrap_or(root))
}

fn validate(command: &Command, warnings: &mut Vec<String>) -> Result<(), config::Error> {
    match command {
        Command::Server(server) => server.validate(warnings),
        Command::Agent(agent) => {
            warnings.extend(agent.kubelet.eviction.warning());
            agent.validate()
        }
        _ => Ok(()),
    }
}
