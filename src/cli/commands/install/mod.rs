//! `clusterd install`: sets up a server or an agent as a systemd service.
//!
//! Everything is validated before the first file is written. Running the command again upgrades the
//! executable, applies changed flags and reloads the service, which does not affect pods.

mod config_file;
mod options;
mod readiness;
mod service;
mod unit;

use std::path::Path;

use anyhow::Context as _;

use super::host_options::CheckOptions;
use super::{check, host};
use crate::cli::commands::configuration::{self, Configuration, RoleOptions};
use crate::cluster::membership::agent::identity::read_token;
use crate::cluster::membership::token::JoinToken;
use crate::config::{self, ServerOptions, interfaces};
use crate::stdx::build_info;
use crate::stdx::encoding::text::shell_word;
use crate::stdx::net::ip::Family;
use config_file::ConfigUpdate;
use options::Role;
use unit::Installation;

pub use options::InstallOptions;
pub(super) use service::{ENVIRONMENT_FILE, installed_files, remove_service, stop_service};

const SKIP_CHECKS: &str = "--skip-checks";

/// Runs `clusterd install` and returns the exit code.
pub async fn run(options: InstallOptions) -> anyhow::Result<i32> {
    let InstallOptions { skip_checks, role, mut flags } = options;
    // clap puts `--skip-checks` into `flags` if it follows a server or agent flag.
    let skip_checks = skip_checks || flags.iter().any(|flag| flag == SKIP_CHECKS);
    flags.retain(|flag| flag != SKIP_CHECKS);

    if let Some(notice) = build_info::development_notice() {
        eprintln!("warning: {notice}");
    }

    anyhow::ensure!(
        rustix::process::geteuid().is_root(),
        "installing a service needs root: run this command with sudo"
    );

    let configuration = configuration::load_for_install(role.subcommand(), &flags)?;
    configuration.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    if let RoleOptions::Server(server) = &configuration.role
        && let Err(refusal) = server.acme.settings()?.check_email()
    {
        eprintln!("warning: sites will get no certificates. {refusal}");
    }
    anyhow::ensure!(
        Path::new("/run/systemd/system").is_dir(),
        "this host does not run systemd: have its init system run `clusterd {}` instead",
        role.subcommand()
    );

    let checks = check::check_options(&configuration.role)?;
    let installation = Installation {
        role,
        executable: service::stable_executable_path()?,
        config: std::path::absolute(&configuration.path)?,
        data_dir: std::path::absolute(&checks.host.data_dir)?,
    };
    let unit = installation.to_unit()?;
    refuse_conflicts(&installation)?;

    let token = join_token(&configuration, &installation.data_dir)?;
    let mut settings = configuration.given.clone();
    if token.is_some() {
        settings.insert("token-file".to_owned(), service::TOKEN_FILE.into());
    }
    let update = ConfigUpdate::prepare(role.subcommand(), &installation.config, &settings)?;

    if !skip_checks {
        let report = check::check_prerequisites(&checks, check::Purpose::Installation).await?;
        println!("{}", report.text);
        anyhow::ensure!(
            !report.has_failed,
            "nothing was installed: fix the failures, or pass {SKIP_CHECKS}"
        );
    }

    service::install_executable(&installation.executable)?;
    if let Some(token) = token {
        service::write_token(&token)?;
    }
    update.write()?;
    let has_new_environment = service::save_environment(uses_s3(&configuration.role))?;
    // A reload keeps the executable's path, the arguments and the environment.
    let can_reload = !has_new_environment && Installation::read()?.as_ref() == Some(&installation);
    service::install_unit(&unit)?;

    let started = if can_reload {
        readiness::reload_or_restart(&configuration.role, &installation.data_dir).await
    } else {
        readiness::restart_and_wait(&configuration.role).await
    };
    // Only now does an agent know the cluster's address ranges. A firewall may also explain a failure.
    let checks = check::check_options(&configuration.role)?;
    print_firewall_commands(&checks);
    started?;
    print!("{}", next_steps(configuration.role, &checks));
    Ok(0)
}

/// Fails if the installation would replace the user's own unit, or abandon or share a data directory.
fn refuse_conflicts(wanted: &Installation) -> anyhow::Result<()> {
    let data_dir = wanted.data_dir.display();
    let role = Role::from_data_dir(&wanted.data_dir);
    if let Some(role) = role.filter(|role| *role != wanted.role) {
        anyhow::bail!(
            "{data_dir} holds the data of `clusterd {0}`: run `clusterd install {0}` to keep it, or \
             `clusterd uninstall` first",
            role.subcommand()
        );
    }

    match Installation::read()? {
        None if Path::new(unit::PATH).symlink_metadata().is_ok() => anyhow::bail!(
            "{} was not written by `clusterd install`: move its flags to {}, remove it, and run this \
             command again",
            unit::PATH,
            wanted.config.display()
        ),
        None => {}
        Some(installed) => {
            anyhow::ensure!(
                installed.config == wanted.config || !installed.config.exists(),
                "the installed service reads {}: pass that file with --config, or move it",
                installed.config.display()
            );
            anyhow::ensure!(
                role.is_some() || Role::from_data_dir(&installed.data_dir).is_none(),
                "the installed service has its data in {}, and {data_dir} has none: move the data, or \
                 run `clusterd uninstall` first",
                installed.data_dir.display()
            );
        }
    }

    anyhow::ensure!(
        !host::is_running(&wanted.data_dir)? || service::is_running()?,
        "clusterd is already running on {data_dir} outside the service: stop that process first; pods \
         keep running"
    );
    Ok(())
}

/// Returns the join token that was passed to this command, which the service needs in a file.
fn join_token(configuration: &Configuration, data_dir: &Path) -> anyhow::Result<Option<JoinToken>> {
    let (joins, token_file) = match &configuration.role {
        RoleOptions::Server(server) => (server.join.is_some(), &server.token_file),
        RoleOptions::Agent(agent) => (true, &agent.token_file),
    };

    let given = configuration.given.get("token-file").and_then(|path| path.as_str());
    let text = if joins || given.is_some() { read_token(given.map(Path::new)) } else { Ok(None) };
    let Some(text) = text.map_err(|error| config::Error::Value(format!("{error:#}")))? else {
        if joins && token_file.is_none() && Role::from_data_dir(data_dir).is_none() {
            let problem = "--join needs a token in --token-file or $CLUSTERD_TOKEN: create one \
                           on a master with `clusterd token create`, or for a server with \
                           `clusterd token create --master`";
            return Err(config::Error::Value(problem.to_owned()).into());
        }
        return Ok(None);
    };

    let token = JoinToken::parse(&text).map_err(|error| config::Error::Value(error.to_owned()))?;
    Ok(Some(token))
}

fn uses_s3(role: &RoleOptions) -> bool {
    let RoleOptions::Server(server) = role else { return false };
    let repository = server.volume_backups.volume_backup_repository.as_ref();

    server.snapshot_dir.as_ref().is_some_and(|place| place.starts_with("s3://"))
        || repository.is_some_and(|place| place.starts_with("s3://"))
}

fn next_steps(role: RoleOptions, checks: &CheckOptions) -> String {
    let logs = "Logs:\n    journalctl -u clusterd -f\n";
    let RoleOptions::Server(mut server) = role else {
        return format!(
            "\nThe agent is ready. On a master, `clusterd ctl get nodes` lists it.\n{logs}"
        );
    };

    // A master that has joined may have another primary family than its flags.
    server.service_cidr = checks.host.service_cidr;

    let address = "$(clusterd ctl get service sample -o 'jsonpath={.spec.clusterIP}')";
    let sample_url = match server.primary_family() {
        Family::V4 => format!("http://{address}/"),
        Family::V6 => format!("\"http://[{address}]/\""),
    };

    let url = server.quoted_join_url();
    let network = private_network_advice(&server).unwrap_or_default();
    format!(
        "\nThe server is ready. As root, run a sample that needs no registry:\n    \
         export KUBECONFIG={}\n    \
         clusterd sample | clusterd ctl apply -f -\n    \
         clusterd ctl rollout status deployment/sample\n    \
         curl -sS {sample_url}\n\
         {network}\
         To add a node, run `clusterd token create >token`, copy it to the new host and run:\n    \
         clusterd install agent --join {url} --token-file token\n\
         {logs}",
        shell_word(&server.write_kubeconfig.to_string_lossy())
    )
}

/// Names the choice of a first master that has taken its public address, and has a private one too.
fn private_network_advice(server: &ServerOptions) -> Option<String> {
    let private = interfaces::private_beside_public()?;
    (server.node_ip.is_none() && server.join.is_none()).then(|| {
        format!(
            "This master uses its public address. If you will add nodes in its private network, \
             first run:\n    clusterd install server --node-ip {private}\n"
        )
    })
}

/// Prints the commands that open the host's firewall. They are left to the user, who owns its policy.
fn print_firewall_commands(checks: &CheckOptions) {
    match check::inspect_firewall(checks).context("cannot inspect the firewall") {
        Ok(findings) if findings.is_empty() => {}
        Ok(findings) => {
            println!("\nOpen the firewall, as root.");
            findings.iter().for_each(|finding| println!("{finding}"));
        }
        Err(error) => eprintln!("warning: {error:#}"),
    }
}
