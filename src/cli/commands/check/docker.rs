//! Checks that Docker can run pods, and recommends settings for it.

use std::path::Path;

use super::kernel::{Kernel, is_older};
use super::report::Outcome::{self, Met, Unmet};
use super::report::{CheckResult, recommendation, requirement};
use crate::runtime::engine::docker::DockerEngine;
use crate::runtime::engine::{ContainerEngine, EngineFeatures, EngineInfo, Limitation};
use crate::stdx::tasks::blocking::spawn_blocking;

pub(super) const RESTARTS: &str = "restarts";
pub(super) const IMAGE_DISK: &str = "image disk";
/// The warning for a host in a swarm, whose operator cannot do anything about it.
pub(super) const RESTARTS_IN_SWARM: &str = "a restart or upgrade of Docker restarts all pods. Do not set \
    \"live-restore\" until this host has left its swarm: Docker does not start with both";

/// The oldest supported Docker. It brought API 1.41, with cgroup v2, a container's cgroup namespace and
/// one-shot statistics.
const VERSION_MIN: &str = "20.10";
/// The free share of Docker's disk, in percent, below which `check` warns: twice the default eviction
/// threshold.
const IMAGE_DISK_FREE_PERCENT_MIN: u64 = 10;

/// Returns whether Docker is usable, and the recommendations for its configuration.
pub(super) async fn check(host: &str, kernel: &Kernel<'_>) -> Vec<CheckResult> {
    let hint = "install Docker Engine and start it, or set --docker-host";
    let query = async {
        let engine = DockerEngine::new(host)?;
        crate::runtime::engine::Result::Ok((engine.info().await?, engine.features().await?))
    };
    let (info, features) = match query.await {
        Ok(found) => found,
        Err(error) => {
            let problem = format!("cannot reach Docker at {host} ({error}): {hint}");
            return vec![requirement("docker", Unmet(problem))];
        }
    };

    let systemd_owns_cgroups =
        info.cgroup_version == "2" && Path::new("/run/systemd/system").exists();
    let images = features.image_directory.clone().unwrap_or_else(|| info.root.clone().into());
    let image_disk = spawn_blocking(move || check_image_disk(&images)).await;
    let image_disk = image_disk.unwrap_or_else(|error| Unmet(error.to_string()));

    let mut results = vec![
        requirement("docker", check_engine(host, &info, kernel)),
        recommendation("driver", check_cgroup_driver(&features, systemd_owns_cgroups)),
        check_restarts(&features),
        recommendation(IMAGE_DISK, image_disk),
    ];
    results.extend(features.limitations.iter().copied().map(report_limitation));

    if features.uses_selinux {
        results.extend(kernel.check_selinux().map(|it| recommendation("SELinux", it)));
    }
    let mut proxies = ["HTTPS_PROXY", "https_proxy"].into_iter().filter_map(std::env::var_os);
    if proxies.any(|proxy| !proxy.is_empty()) {
        results.push(recommendation("proxy", check_proxy(&features)));
    }
    results
}

fn check_engine(host: &str, info: &EngineInfo, kernel: &Kernel<'_>) -> Outcome {
    let EngineInfo { version, cgroup_version, .. } = info;
    if is_older(version, VERSION_MIN) {
        return Unmet(format!(
            "Docker {version} is too old: install Docker Engine {VERSION_MIN} or later \
             (https://docs.docker.com/engine/install/)"
        ));
    }
    if !info.memory_limits {
        return Unmet(format!("Docker cannot limit memory: {}", kernel.how_to_enable("memory")));
    }

    Met(format!("Docker {version} is running at {host}, cgroup v{cgroup_version}"))
}

/// Checks that Docker pulls images through a proxy. The proxy's address is not printed, because it may
/// include a password.
fn check_proxy(features: &EngineFeatures) -> Outcome {
    if features.has_proxy {
        return Met("Docker pulls images through a proxy".to_owned());
    }

    Unmet(
        "HTTPS_PROXY is set here, but Docker pulls images without it: run systemctl edit docker, \
         add Environment=HTTPS_PROXY=URL NO_PROXY=HOSTS under [Service], then run systemctl \
         restart docker"
            .to_owned(),
    )
}

fn report_limitation(limitation: Limitation) -> CheckResult {
    let outcome = Unmet(limitation.to_string());
    match limitation {
        Limitation::Snap => requirement("snap", outcome),
        Limitation::RemappedUsers => recommendation("userns", outcome),
        Limitation::IgnoresFileCapabilities => recommendation("file caps", outcome),
        Limitation::OmitsImageConfiguration => recommendation("images", outcome),
    }
}

fn check_cgroup_driver(features: &EngineFeatures, systemd: bool) -> Outcome {
    match features.cgroup_driver.as_str() {
        "" => Unmet("Docker uses no cgroups, so resource limits are not enforced".to_owned()),
        "cgroupfs" if systemd => Unmet(
            "Docker's cgroup driver is cgroupfs, but systemd manages this \
            host's cgroups: remove native.cgroupdriver from Docker's options"
                .to_owned(),
        ),
        driver => Met(format!("Docker's cgroup driver is {driver}")),
    }
}

fn check_restarts(features: &EngineFeatures) -> CheckResult {
    if features.live_restore && features.is_in_swarm {
        let problem = "Docker will not start again, because it is in swarm mode and has live-restore: \
            remove \"live-restore\" from /etc/docker/daemon.json, or leave the swarm";
        return requirement("swarm", Unmet(problem.to_owned()));
    }

    recommendation(RESTARTS, check_live_restore(features))
}

fn check_live_restore(features: &EngineFeatures) -> Outcome {
    match features.live_restore {
        true => Met("pods keep running while Docker restarts (live-restore)".to_owned()),
        false if features.is_in_swarm => Unmet(RESTARTS_IN_SWARM.to_owned()),
        false => Unmet(
            "a restart or upgrade of Docker restarts all pods: set \"live-restore\": true \
            in /etc/docker/daemon.json, then run systemctl reload docker"
                .to_owned(),
        ),
    }
}

fn check_image_disk(root: &Path) -> Outcome {
    let stat = match rustix::fs::statvfs(root) {
        Ok(stat) => stat,
        Err(error) => return Unmet(format!("cannot inspect {}: {error}", root.display())),
    };

    let percent = (stat.f_bavail * 100).checked_div(stat.f_blocks).unwrap_or(100);
    let mebibytes = stat.f_bavail * stat.f_frsize / (1024 * 1024);
    let text = format!("{mebibytes} MiB ({percent}%) free for {}", root.display());
    match percent >= IMAGE_DISK_FREE_PERCENT_MIN {
        true => Met(text),
        false => Unmet(format!(
            "{text}: the node evicts pods when this disk is nearly full; free up space (docker \
             system df) or change --eviction-hard"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::check::running::observations;

    #[test]
    fn cgroupfs_is_reported_only_beside_systemd() {
        let features =
            EngineFeatures { cgroup_driver: "cgroupfs".to_owned(), ..Default::default() };
        assert!(check_cgroup_driver(&features, false).is_met());
        assert!(!check_cgroup_driver(&features, true).is_met());
    }

    #[test]
    fn only_a_docker_that_is_known_to_be_too_old_is_refused() {
        let kernel = Kernel { root: Path::new("/nonexistent") };
        for (version, works) in
            [("19.03.15", false), ("20.10.5+dfsg1", true), ("29.0.0", true), ("dev", true)]
        {
            let info = EngineInfo {
                version: version.to_owned(),
                memory_limits: true,
                ..Default::default()
            };
            assert_eq!(check_engine("socket", &info, &kernel).is_met(), works, "{version}");
        }
    }

    #[test]
    fn a_swarm_does_not_raise_the_risk_that_advises_live_restore() {
        for (is_in_swarm, live_restore, risks) in
            [(false, false, 1), (true, false, 0), (true, true, 1)]
        {
            let features =
                EngineFeatures { is_in_swarm, live_restore, ..EngineFeatures::default() };
            assert_eq!(observations(&[check_restarts(&features)]).len(), risks);
        }
    }

    #[test]
    fn live_restore_is_never_advised_in_a_swarm() {
        let mut features = EngineFeatures { is_in_swarm: true, ..EngineFeatures::default() };
        assert!(check_restarts(&features).problem().unwrap().contains("Do not set"));

        features.live_restore = true;
        assert!(check_restarts(&features).problem().unwrap().contains("will not start again"));
    }
}
