//! Resolves the user and groups of a container's first process, as `supplementalGroupsPolicy` requires.
//!
//! Docker adds the image's groups only if it is given no primary group. The node therefore resolves the ids
//! itself, and records them in a label for the container's status.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1 as core;

use super::model::{PodContainer, PodModel};
use crate::reconcile::EventType;
use crate::runtime::Kubelet;
use crate::runtime::engine::{Container, ContainerSpec, EngineError, Image, Limitation};
use crate::runtime::images::account_cache::Accounts;
use crate::runtime::images::accounts;

/// Holds the uid, the gid and the further groups, separated by commas.
const USER_LABEL: &str = "io.clusterd.user";
/// Maximum number of groups that are taken from an image. They are part of the pod's status.
const IMAGE_GROUPS_MAX: usize = 256;

/// The reason for which a container's user cannot be resolved.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum UserError {
    #[error("cannot read the image's users and groups: {0}")]
    Read(#[from] EngineError),
    #[error("the user {0:?} is not in the image's /etc/passwd")]
    UnknownUser(String),
    #[error("the group {0:?} is not in the image's /etc/group")]
    UnknownGroup(String),
    #[error("the user is in more than {IMAGE_GROUPS_MAX} groups of the image's /etc/group")]
    TooManyGroups,
}

#[derive(Debug, PartialEq, Eq)]
struct ProcessUser {
    uid: u32,
    gid: u32,
    /// The supplemental groups other than `gid`.
    groups: BTreeSet<u32>,
}

/// Sets the user and groups in a container's spec.
pub(in crate::runtime) async fn apply(
    kubelet: &Kubelet,
    model: &PodModel,
    unit: &PodContainer,
    image: &Image,
    spec: &mut ContainerSpec,
) -> Result<(), UserError> {
    let context = model.spec().security_context.as_ref();
    let policy = context.and_then(|context| context.supplemental_groups_policy.as_deref());
    let is_strict = policy == Some("Strict");

    let name = if spec.user.is_empty() { &image.user } else { &spec.user };
    let accounts = accounts::read(kubelet, model, &image.id).await.map_err(UserError::Read);
    let resolved = accounts.and_then(|accounts| {
        let mut user = resolve(name, &accounts, is_strict)?;
        for group in &spec.groups {
            user.groups.insert(resolve_group(group, &accounts)?);
        }
        Ok(user)
    });

    let mut user = match resolved {
        Ok(user) => user,
        Err(error) if is_strict => return Err(error),
        // Docker resolves the user, or fails the start. Only the status is incomplete.
        Err(error) => {
            tracing::debug!(container = unit.name(), %error, "failed to resolve the user");
            return Ok(());
        }
    };
    user.groups.remove(&user.gid);

    // Otherwise Docker arrives at the same ids by itself.
    if is_strict || name.contains(':') {
        spec.user = format!("{}:{}", user.uid, user.gid);
        spec.groups = user.groups.iter().map(ToString::to_string).collect();
    }

    let ids = [user.uid, user.gid].into_iter().chain(user.groups).map(|id| id.to_string());
    spec.labels.insert(USER_LABEL.to_owned(), ids.collect::<Vec<_>>().join(","));

    if user.uid != 0 {
        warn_of_ignored_capabilities(kubelet, model, unit, spec);
    }
    Ok(())
}

/// Explains why a program will lack the capabilities that were added for it.
fn warn_of_ignored_capabilities(
    kubelet: &Kubelet,
    model: &PodModel,
    unit: &PodContainer,
    spec: &ContainerSpec,
) {
    let limitation = Limitation::IgnoresFileCapabilities;
    if spec.security.no_new_privileges
        && !spec.security.cap_add.is_empty()
        && kubelet.engine_features.lock().limitations.contains(&limitation)
    {
        let reason = "FileCapabilitiesIgnored";
        kubelet.record_container_event(
            model,
            unit,
            EventType::Warning,
            reason,
            limitation.to_string(),
        );
    }
}

/// Returns the `user` of a container's status; `None` if the container has no record of it.
pub(in crate::runtime) fn status(container: &Container) -> Option<core::ContainerUser> {
    let ids = container.labels.get(USER_LABEL)?.split(',').map(|id| id.parse().ok());
    let ids: Vec<i64> = ids.collect::<Option<_>>()?;
    let (uid, groups) = ids.split_first()?;

    let linux = core::LinuxContainerUser {
        uid: *uid,
        gid: *groups.first()?,
        supplemental_groups: Some(groups.to_vec()),
    };
    Some(core::ContainerUser { linux: Some(linux) })
}

/// A line of `/etc/passwd` or `/etc/group`.
struct Account<'a> {
    name: &'a str,
    id: u32,
    /// A user's primary group, or a group's members.
    fourth_field: &'a str,
}

fn parse_accounts(file: &str) -> impl Iterator<Item = Account<'_>> {
    file.lines().map(str::trim).filter(|line| !line.starts_with('#')).filter_map(|line| {
        let mut fields = line.split(':');
        Some(Account {
            name: fields.next()?,
            id: fields.nth(1)?.parse().ok()?,
            fourth_field: fields.next().unwrap_or(""),
        })
    })
}

/// Resolves `USER` or `USER:GROUP`, each a name or a number, by Docker's rules. An empty user is root.
fn resolve(name: &str, accounts: &Accounts, is_strict: bool) -> Result<ProcessUser, UserError> {
    let (user, group) = name.split_once(':').unwrap_or((name, ""));
    let number = if user.is_empty() { Some(0) } else { user.parse().ok() };
    let account = parse_accounts(&accounts.passwd).find(|account| match number {
        Some(uid) => account.id == uid,
        None => account.name == user,
    });
    let uid = number.or(account.as_ref().map(|account| account.id));
    let uid = uid.ok_or_else(|| UserError::UnknownUser(user.to_owned()))?;

    let gid = match group {
        "" => account.as_ref().and_then(|account| account.fourth_field.parse().ok()).unwrap_or(0),
        group => resolve_group(group, accounts)?,
    };

    let groups = match account {
        Some(account) if !is_strict => groups_of(account.name, accounts),
        _ => BTreeSet::new(),
    };
    if groups.len() > IMAGE_GROUPS_MAX {
        return Err(UserError::TooManyGroups);
    }
    Ok(ProcessUser { uid, gid, groups })
}

fn resolve_group(name: &str, accounts: &Accounts) -> Result<u32, UserError> {
    if let Ok(gid) = name.parse() {
        return Ok(gid);
    }

    let group = parse_accounts(&accounts.group).find(|group| group.name == name);
    group.map(|group| group.id).ok_or_else(|| UserError::UnknownGroup(name.to_owned()))
}

fn groups_of(user: &str, accounts: &Accounts) -> BTreeSet<u32> {
    parse_accounts(&accounts.group)
        .filter(|group| !user.is_empty() && group.fourth_field.split(',').any(|name| name == user))
        .map(|group| group.id)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_are_resolved_in_the_files_of_the_image() {
        let accounts = Accounts {
            passwd: "#app:x:9:9\nroot:x:0:0::/root:\nbroken\napp:x:1000:100::/:/bin/sh\n".into(),
            group: "wheel:x:10:root\nusers:x:100:\ndata:x:50:apple,app\n".into(),
        };

        for (name, is_strict, uid, gid, groups) in [
            ("", false, 0, 0, &[10][..]),
            ("app", false, 1000, 100, &[50]),
            ("1000", true, 1000, 100, &[]),
            ("1000:7", false, 1000, 7, &[50]),
            ("app:wheel", true, 1000, 10, &[]),
            ("2000", false, 2000, 0, &[]),
        ] {
            let expected = ProcessUser { uid, gid, groups: groups.iter().copied().collect() };
            assert_eq!(resolve(name, &accounts, is_strict).unwrap(), expected, "{name}");
        }

        assert!(matches!(resolve("www", &accounts, true), Err(UserError::UnknownUser(_))));
        assert!(matches!(resolve("1:www", &accounts, true), Err(UserError::UnknownGroup(_))));
    }
}
