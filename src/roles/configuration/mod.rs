//! Parses the command line together with the environment and the configuration files.
//!
//! The flags are first collected as text, so that values from all three sources are normalized and checked
//! in the same way. The result is then parsed into the commands' option types.

#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::Resettable;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, CommandFactory, FromArgMatches, ValueEnum as _};
use serde_json::{Map, Value};

use super::cli::{AgentOptions, Cli, Command, ServerOptions};
use crate::backup::format::read_passphrase_file;
use crate::backup::storage::Storage;
use crate::config::merge::{Merged, Origin, RoleFlags, Setting, Settings, VERBOSITY};
use crate::config::{self, Flags};
use crate::ingress::options::IngressOptions;
use crate::net::options::PodNetworkBackend;
use crate::object::ingress::{HTTP_PORT, HTTPS_PORT};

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
}

/// A parsed and validated command.
pub(crate) struct ParsedCommand {
    pub cli: Cli,
    /// The flags with their origins and warnings, if the command reads the configuration file.
    pub merged: Option<Merged>,
}

impl LoadError {
    /// Prints the error, or the help that was asked for, and returns the exit code.
    pub(super) fn report(self) -> i32 {
        match self {
            Self::Usage(error) => {
                let _ = error.print();
                error.exit_code()
            }
            Self::Config(error) => {
                eprintln!("error: {:#}", anyhow::Error::new(error));
                super::EXIT_BAD_CONFIG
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
            let path = it.options.config.clone();
            (RoleOptions::Server(it), path, merged)
        }
        (Command::Agent(it), Some(merged)) => {
            let path = it.options.config.clone();
            (RoleOptions::Agent(it), path, merged)
        }
        _ => return Err(config::Error::Value(format!("{role} is not a role")).into()),
    };
    Ok(Configuration {
        role: options,
        given: merged.given_keys(&role_flags(&Cli::command(), role)),
        path: path.unwrap_or_else(|| config::FILE.into()),
        warnings: merged.warnings,
    })
}

/// Validates `text` as the configuration file at `path`, together with its drop-in files, as a service
/// without flags reads it.
pub(crate) fn validate_file(role: &str, path: &Path, text: &str) -> Result<(), LoadError> {
    let root = Cli::command();
    let entries = config::read_entries_with_text(path, text)?;
    let merged = Merged::new(Settings::new(), &entries, &flags_of_both_roles(&root, role));
    parse_merged(root, role, merged).map(drop)
}

/// Parses the process's arguments, including the program name.
pub(crate) fn load(arguments: &[OsString]) -> Result<ParsedCommand, LoadError> {
    parse(arguments, true)
}

fn parse(arguments: &[OsString], named_file_must_exist: bool) -> Result<ParsedCommand, LoadError> {
    let name = arguments.get(1).and_then(|name| name.to_str()).unwrap_or_default();
    let root = Cli::command();
    let Some(command) = root.find_subcommand(name).filter(|_| CONFIGURED_COMMANDS.contains(&name))
    else {
        let cli = Cli::from_arg_matches(&root.try_get_matches_from(arguments)?)?;
        return Ok(ParsedCommand { cli, merged: None });
    };
    let given = match given_settings(command, &arguments[1..]) {
        Ok(given) => given,
        // Parse with the unmodified clap definition, which prints the complete help and usage.
        Err(error) => {
            return Err(root.try_get_matches_from(arguments).err().unwrap_or(error).into());
        }
    };
    let merged = merge_files(&root, name, given, named_file_must_exist)?;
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
    if let Command::Server(server) = &mut cli.command
        && let Some(setting) = merged.settings.get("pod-network")
    {
        let backend = PodNetworkBackend::from_str(&setting.values.concat(), true);
        server.additional.pod_network = backend.map_err(config::Error::Value)?;
    }
    if let Command::Server(server) = &mut cli.command {
        let off = server.options.snapshot_schedule.take_if(|schedule| means_off(schedule));
        server.additional.snapshots.is_off = off.is_some();
    }
    validate(&cli.command, &mut merged.warnings).map_err(|error| merged.with_origins(error))?;
    Ok(ParsedCommand { cli, merged: Some(merged) })
}

fn means_off(value: &str) -> bool {
    ["off", "false", "no", "none", "never"].iter().any(|word| value.eq_ignore_ascii_case(word))
}

/// Converts the parser's message about flags that require or exclude each other. That message does not say
/// which flag has the requirement, so each of `arguments` is parsed alone to find it.
fn flag_conflict(error: &clap::Error, command: &str, arguments: &[String]) -> config::Error {
    let cause = |error: &clap::Error| {
        let text = error.to_string();
        text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ").to_owned()
    };
    let (mut root, mut message) = (Cli::command(), cause(error));
    let requiring = arguments.iter().find(|argument| {
        let alone = root.try_get_matches_from_mut(["clusterd", command, argument.as_str()]);
        alone.is_err_and(|error| cause(&error) == message)
    });
    if let Some(flag) = requiring.and_then(|argument| argument.split('=').next()) {
        message += &format!("\n  (required by {flag})");
    }
    config::Error::Value(message)
}

/// Collects the flags from the command line and the environment as text. `arguments` starts with the
/// command's name.
fn given_settings(
    command: &clap::Command,
    arguments: &[OsString],
) -> clap::error::Result<Settings> {
    let as_text = |flag: Arg| {
        let flag = flag.required(false).requires(Resettable::<clap::Id>::Reset);
        // As for Docker, an empty environment variable is one that is not set.
        let is_empty = flag.get_env().and_then(std::env::var_os).is_some_and(|it| it.is_empty());
        let flag = if is_empty { flag.env(None::<&str>) } else { flag };
        match flag.get_action().takes_values() {
            true => flag.value_parser(clap::value_parser!(String)),
            false => flag,
        }
    };
    let matches = command.clone().mut_args(as_text).try_get_matches_from(arguments)?;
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
    Ok(Merged::new(given, &entries, &flags_of_both_roles(root, name)))
}

fn flags_of_both_roles(root: &clap::Command, name: &str) -> RoleFlags {
    let flags = |role: &str| role_flags(root, role);
    let is_server = name != "agent";
    let (own, other) = if is_server { ("server", "agent") } else { ("agent", "server") };
    RoleFlags { own: flags(own), other: flags(other), is_server }
}

fn role_flags(root: &clap::Command, role: &str) -> Flags {
    Flags::new(root.find_subcommand(role).unwrap_or(root))
}

fn validate(command: &Command, warnings: &mut Vec<String>) -> Result<(), config::Error> {
    match command {
        Command::Server(server) => validate_server(server, warnings),
        Command::Agent(agent) => {
            agent.options.validate()?;
            agent.options.proxy_mode.validate(&agent.network)?;
            check_ingress_ports(&agent.ingress, agent.kubelet_port)?;
            agent.kubelet.validate().map_err(config::Error::Value)
        }
        _ => Ok(()),
    }
}

/// The API's port is not checked: a server may have it on 443, and then reports the conflict as an event.
fn check_ingress_ports(ingress: &IngressOptions, kubelet_port: u16) -> Result<(), config::Error> {
    let (http, https) = (ingress.ingress_http_port, ingress.ingress_https_port);
    let is_moved_to_kubelet = [(http, HTTP_PORT), (https, HTTPS_PORT)]
        .iter()
        .any(|(port, default)| *port == kubelet_port && port != default);
    if http == https || is_moved_to_kubelet {
        return Err(config::Error::Value(format!(
            "--ingress-http-port {http}, --ingress-https-port {https} and --kubelet-port \
             {kubelet_port} must differ"
        )));
    }
    Ok(())
}

fn validate_server(flags: &ServerOptions, warnings: &mut Vec<String>) -> Result<(), config::Error> {
    let server = &flags.options;
    server.validate()?;
    server.proxy_mode.validate(&flags.additional.network)?;
    flags
        .additional
        .check_node_cidr_mask_size(server.cluster_cidr, warnings)
        .map_err(config::Error::Value)?;
    flags.additional.kubelet.validate().map_err(config::Error::Value)?;
    check_ingress_ports(&flags.additional.ingress, server.kubelet_port)?;
    flags.additional.acme.load().map_err(config::Error::Value)?;
    let rules = flags.additional.cluster_monitoring.rules.validate();
    rules.map_err(|error| config::Error::Value(format!("{error:#}")))?;
    flags.additional.machine.validate(!server.disable_agent)?;
    let invalid =
        |flag: &str, error: anyhow::Error| config::Error::Value(format!("{flag}: {error:#}"));
    if let Some(location) = &server.snapshot_dir {
        Storage::parse(location).map_err(|error| invalid("--snapshot-dir", error))?;
    }
    if server.snapshot_schedule.is_some() {
        read_passphrase_file(server.snapshot_passphrase_file.as_deref())
            .map_err(|error| invalid("--snapshot-passphrase-file", error))?;
    }
    let is_new = !server.data_dir.join(crate::api::masters::files::CLUSTER).exists();
    if is_new && server.token_file.is_some() && server.join.is_none() {
        warnings.push("the join token is not used: without --join, this is a new cluster".into());
    }
    Ok(())
}
