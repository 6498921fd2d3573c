//! The checks that a running server or agent makes of its own host.
//!
//! They only read. The other checks must stay out: they create interfaces and bind ports, and closing the
//! store's lock file would release this process's lock.

use std::path::Path;

use rustix::process::{Resource, getrlimit};

use super::kernel::Kernel;
use super::report::{CheckResult, recommendation};
use super::{
    check_default_route, check_firewall, check_open_files, check_options, conntrack, docker,
};
use crate::cli::commands::configuration::RoleOptions;
use crate::model::risk::{Observation, Risk};
use crate::stdx::os::sysctl::Sysctls;

pub(crate) async fn examine_docker(role: &RoleOptions) -> Vec<Observation> {
    let host = match role {
        RoleOptions::Server(server) if server.disable_agent => return Vec::new(),
        RoleOptions::Server(server) => &server.docker_host,
        RoleOptions::Agent(agent) => &agent.docker_host,
    };
    observations(&docker::check(host, &Kernel { root: Path::new("/") }).await)
}

/// Checks this host's kernel, limits, default route and firewall. Does blocking I/O.
pub(crate) fn examine_kernel(role: &RoleOptions) -> anyhow::Result<Vec<Observation>> {
    let options = check_options(role)?;
    let open_files = check_open_files(getrlimit(Resource::Nofile).maximum);
    let mut results = vec![recommendation("open files", open_files)];
    results.extend(conntrack::check(Sysctls::of_host(), options.host.network.conntrack));

    if !options.disable_agent {
        let kernel = Kernel { root: Path::new("/") };
        results.push(kernel.check_version());
        results.push(recommendation("cgroups", kernel.check_cgroups()));
        results.extend(kernel.check_page_size().map(|it| recommendation("page size", it)));
        results.extend(kernel.check_swap().map(|it| recommendation("swap", it)));
        results.push(recommendation("route", check_default_route(options.host.node_ip.is_some())));
        results.extend(check_firewall(&options));
    }
    Ok(observations(&results))
}

pub(super) fn observations(results: &[CheckResult]) -> Vec<Observation> {
    let problems = results.iter().filter_map(|result| {
        let risk = match result.what {
            // The risk advises live-restore, with which this Docker would not start.
            docker::RESTARTS if result.problem() == Some(docker::RESTARTS_IN_SWARM) => return None,
            docker::RESTARTS => Risk::NoLiveRestore,
            docker::IMAGE_DISK => Risk::DiskFilling,
            conntrack::TABLE => Risk::ConntrackTableFilling,
            _ => Risk::HostCheckWarns,
        };
        Some(risk.seen(format!("{}: {}", result.what, result.problem()?)))
    });
    problems.collect()
}
