//! Gives a service the mounts of the services that its `volumes_from` names.
//!
//! Docker takes them from the other service's container. The mounts that the file declares are copied here.
//! Only the node knows the `VOLUME`s of an image, so anonymous volumes are left to it.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::error::ValueError;
use super::model::{FileMount, Mount, Project, Remark, Service};
use super::normalize::Scope;
use super::source::Node;

/// The most mounts and services that all services together may take over. That number grows with the square
/// of the length of a chain.
const INHERITED_MAX: usize = 20_000;

/// A service whose volumes another service mounts.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Lender {
    pub service: String,
    pub is_read_only: bool,
}

/// Checks an entry of `volumes_from`.
pub(super) fn check(node: &mut Node, _: &Scope) -> Result<(), ValueError> {
    let found = node.text().unwrap_or_default();
    let reference = found.strip_prefix("container:").unwrap_or(&found);
    let is_mode = |mode| ["ro", "rw", "z", "Z"].contains(&mode);

    match reference.split_once(':') {
        Some((_, modes)) if !modes.split(',').all(is_mode) => {
            Err(ValueError::WrongScalar { expected: "SERVICE, SERVICE:ro or SERVICE:rw", found })
        }
        _ => Ok(()),
    }
}

/// Completes the mounts and the `lenders` of each service.
pub(super) fn inherit(project: &mut Project) -> Result<()> {
    let borrowers = project.services.iter().filter(|(_, service)| !service.volumes_from.is_empty());
    let borrowers = Vec::from_iter(borrowers.map(|(name, _)| name.clone()));
    let mut pending = Vec::new();
    for name in borrowers {
        let lenders = direct_lenders(project, &name);
        pending.push((name, lenders));
    }

    // `depends_on` has no cycle, so each round finds a service whose lenders are complete.
    let mut inherited = 0;
    while !pending.is_empty() {
        let incomplete = BTreeSet::from_iter(pending.iter().map(|(name, _)| name.clone()));
        let is_ready = |(_, lenders): &mut (String, Vec<Lender>)| {
            lenders.iter().all(|lender| !incomplete.contains(&lender.service))
        };

        for (name, lenders) in pending.extract_if(.., is_ready) {
            let Some(mut service) = project.services.remove(&name) else { continue };
            // As in Docker, the service's own mounts win, and then those of the later entry.
            for lender in lenders.iter().rev() {
                let Some(other) = project.services.get(&lender.service) else { continue };
                inherited += take_over(&mut service, lender, other);
                ensure!(
                    inherited <= INHERITED_MAX,
                    "{}: the services take over more than {INHERITED_MAX} mounts; name the volumes",
                    project.locate(&["services", &name, "volumes_from"])
                );
            }
            project.services.insert(name, service);
        }
    }
    Ok(())
}

/// Returns the services that a service names, and refuses the entries that name no running service.
fn direct_lenders(project: &mut Project, name: &str) -> Vec<Lender> {
    let mut lenders = Vec::new();
    for (index, entry) in project.services[name].volumes_from.iter().enumerate() {
        let (reference, is_container) = match entry.strip_prefix("container:") {
            Some(rest) => (rest, true),
            None => (entry.as_str(), false),
        };
        let (other, modes) = reference.split_once(':').unwrap_or((reference, ""));

        let reason = match project.services.get(other) {
            _ if is_container => {
                "a container of Docker is outside the stack; name a service, or mount the same \
                 named volumes"
                    .to_owned()
            }
            None => format!("{other} is not enabled: add its profile with --profile"),
            Some(service) if service.deploy.replicas == Some(0) => {
                format!("{other} has no replica that could have the volumes; give it one")
            }
            Some(_) => {
                let is_read_only = modes.split(',').any(|mode| mode == "ro");
                lenders.push(Lender { service: other.to_owned(), is_read_only });
                continue;
            }
        };

        let location = project.locate(&["services", name, "volumes_from", &index.to_string()]);
        let path = format!("services.{name}.volumes_from[{index}]");
        project.unsupported.push(Remark { path, text: format!("{location}: {reason}") });
    }
    lenders
}

/// Adds to `service` what `other` mounts at the paths that are still free. Returns the work that it took.
fn take_over(service: &mut Service, lender: &Lender, other: &Service) -> usize {
    let files = service.secrets.iter().chain(&service.configs).map(|file| file.target.as_str());
    let tmpfs = service.tmpfs.iter().filter_map(|entry| entry.split(':').next());
    let targets = service.volumes.iter().map(|mount| mount.target.as_str());
    let taken = BTreeSet::from_iter(targets.chain(files).chain(tmpfs).map(str::to_owned));

    let is_wanted = |mount: &&Mount| !mount.is_anonymous() && !taken.contains(&mount.target);
    for mut mount in other.volumes.iter().filter(is_wanted).cloned() {
        mount.read_only |= lender.is_read_only;
        // Only the image of the other service fills the volume.
        mount.volume.nocopy = true;
        service.volumes.push(mount);
    }

    // Docker Compose binds secrets and configs, so they are among a container's volumes.
    let is_free = |file: &&FileMount| !taken.contains(&file.target);
    service.secrets.extend(other.secrets.iter().filter(is_free).cloned());
    service.configs.extend(other.configs.iter().filter(is_free).cloned());

    for next in [lender].into_iter().chain(&other.lenders) {
        if service.lenders.iter().all(|known| known.service != next.service) {
            let is_read_only = lender.is_read_only || next.is_read_only;
            service.lenders.push(Lender { service: next.service.clone(), is_read_only });
        }
    }
    1 + other.volumes.len() + other.secrets.len() + other.configs.len() + other.lenders.len()
}

#[cfg(test)]
mod tests {
    use crate::compose::project::from_text;

    #[test]
    fn mounts_are_inherited_through_a_chain_and_own_ones_win() {
        let project = from_text(
            "{volumes: {files: {}, own: {}}, services: {
                z: {image: x, volumes: ['files:/files', '/srv/a:/a', '/anonymous']},
                m: {image: x, volumes_from: [z], volumes: ['/srv/m:/m']},
                a: {image: x, volumes_from: ['m:ro'], volumes: ['own:/a']}}}",
        )
        .unwrap();

        let service = &project.services["a"];
        let mounts = service.volumes.iter();
        let mounts = mounts.map(|mount| (mount.source.as_deref().unwrap(), mount.read_only));
        assert_eq!(Vec::from_iter(mounts), [("own", false), ("/srv/m", true), ("files", true)]);

        let lenders = service.lenders.iter().map(|lender| (&*lender.service, lender.is_read_only));
        assert_eq!(Vec::from_iter(lenders), [("m", true), ("z", true)]);
        assert!(!service.depends_on["m"].restart);
    }

    #[test]
    fn volumes_that_no_service_of_the_stack_has_are_refused() {
        for (entry, reason) in [("container:old:ro", "outside the stack"), ("off", "no replica")] {
            let text = format!(
                "services: {{off: {{image: x, scale: 0}}, a: {{image: x, volumes_from: ['{entry}']}}}}"
            );
            assert!(from_text(&text).unwrap().unsupported()[0].contains(reason), "{entry}");
        }
    }
}
