//! Merges the pod and container security contexts into a user and security options.
//!
//! A field that the engine cannot enforce is never ignored: it fails the container with an error that
//! names the field.

use k8s_openapi::api::core::v1 as core;

use super::model::{PodContainer, PodModel};
use crate::object::annotations::USER_PREFIX;
use crate::object::container_settings::ContainerSettings;
use crate::reconcile::Object;
use crate::runtime::engine::{EngineInfo, Image, Security};

/// A container would violate `runAsNonRoot`. The messages are upstream's.
#[derive(Debug, thiserror::Error)]
#[error("{violation} (pod: \"{pod}\", container: {container})")]
pub(in crate::runtime) struct NonRootError {
    violation: NonRootViolation,
    pod: String,
    container: String,
}

#[derive(Debug, thiserror::Error)]
enum NonRootViolation {
    #[error("container's runAsUser breaks non-root policy")]
    RunAsUser,
    #[error("container has runAsNonRoot and image will run as root")]
    RootImage,
    #[error(
        "container has runAsNonRoot and image has non-numeric user ({0}), cannot verify user is \
         non-root"
    )]
    NonNumericUser(String),
}

/// A seccomp or AppArmor profile cannot be enforced.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum ProfileError {
    #[error("seccompProfile: the container engine does not support seccomp")]
    SeccompUnsupported,
    #[error("seccompProfile: {0:?} must be a relative path within the node's seccomp directory")]
    SeccompPath(String),
    #[error("cannot load seccomp profile {name:?}: {source}")]
    SeccompUnreadable { name: String, source: std::io::Error },
    #[error("unknown seccomp profile type {0:?}")]
    UnknownSeccompType(String),
    #[error("Cannot enforce AppArmor: AppArmor is not enabled on the host")]
    AppArmorDisabled,
    #[error(
        "appArmorProfile: {0:?} is equivalent to unconfined: use a profile that is loaded on the \
         node, or set type Unconfined"
    )]
    AppArmorUnconfined(String),
}

/// The user and groups that a container runs as.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The user as "uid" or "uid:gid", or "" for the image's default user.
    pub user: String,
    /// Supplemental groups.
    pub groups: Vec<String>,
}

struct EffectiveSecurityContext<'a> {
    pod: Option<&'a core::PodSecurityContext>,
    own: Option<&'a core::SecurityContext>,
}

impl<'a> EffectiveSecurityContext<'a> {
    fn new(model: &'a PodModel, unit: &'a PodContainer) -> Self {
        let pod = model.spec().security_context.as_ref();
        Self { pod, own: unit.spec.security_context.as_ref() }
    }

    fn run_as_uid(&self) -> Option<i64> {
        self.own.and_then(|own| own.run_as_user).or(self.pod.and_then(|pod| pod.run_as_user))
    }

    fn run_as_gid(&self) -> Option<i64> {
        self.own.and_then(|own| own.run_as_group).or(self.pod.and_then(|pod| pod.run_as_group))
    }

    fn requires_non_root(&self) -> bool {
        let own = self.own.and_then(|own| own.run_as_non_root);
        own.or(self.pod.and_then(|pod| pod.run_as_non_root)).unwrap_or(false)
    }
}

/// Returns the container's user and groups. Fails if they violate `runAsNonRoot`.
pub(in crate::runtime) fn resolve_identity(
    model: &PodModel,
    unit: &PodContainer,
    image: &Image,
) -> Result<Identity, NonRootError> {
    let effective = EffectiveSecurityContext::new(model, unit);

    // The annotation has exactly the power of a USER line in the image.
    let annotated = model.pod.annotation(&format!("{USER_PREFIX}{}", unit.name()));
    let annotated = annotated.filter(|user| !user.is_empty());
    let default_user = annotated.unwrap_or(&image.user);

    if effective.requires_non_root() {
        verify_non_root(effective.run_as_uid(), default_user).map_err(|violation| {
            NonRootError { violation, pod: model.long_name(), container: unit.name().to_owned() }
        })?;
    }

    let user = match (effective.run_as_uid(), effective.run_as_gid()) {
        (Some(user), Some(group)) => format!("{user}:{group}"),
        (Some(user), None) => user.to_string(),
        (None, Some(group)) => {
            let own = default_user.split(':').next().filter(|user| !user.is_empty());
            format!("{}:{group}", own.unwrap_or("0"))
        }
        (None, None) => annotated.unwrap_or_default().to_owned(),
    };

    let mut groups = Vec::new();
    if let Some(pod) = effective.pod {
        let all = pod.fs_group.iter().chain(pod.supplemental_groups.iter().flatten());
        groups.extend(all.map(ToString::to_string));
    }
    // A container with another image, such as a debugger, may lack the names.
    if model.spec().containers.iter().any(|regular| regular.image == unit.spec.image) {
        groups.extend(ContainerSettings::of(&model.pod).group_add);
    }

    Ok(Identity { user, groups })
}

fn verify_non_root(run_as_user: Option<i64>, image_user: &str) -> Result<(), NonRootViolation> {
    match run_as_user {
        Some(0) => return Err(NonRootViolation::RunAsUser),
        Some(_) => return Ok(()),
        None => {}
    }

    let name = image_user.split(':').next().unwrap_or("");
    match name.parse::<i64>() {
        _ if name.is_empty() => Err(NonRootViolation::RootImage),
        Ok(0) => Err(NonRootViolation::RootImage),
        Ok(_) => Ok(()),
        Err(_) => Err(NonRootViolation::NonNumericUser(name.to_owned())),
    }
}

/// Returns the container's capabilities and its seccomp, AppArmor and SELinux settings.
pub(in crate::runtime) fn resolve_security_options(
    model: &PodModel,
    unit: &PodContainer,
    engine: &EngineInfo,
    seccomp_dir: &std::path::Path,
) -> Result<Security, ProfileError> {
    let effective = EffectiveSecurityContext::new(model, unit);
    let own = effective.own;
    let privileged = own.and_then(|own| own.privileged).unwrap_or(false);
    let capabilities = own.and_then(|own| own.capabilities.as_ref());
    let unmasked_proc = match own.and_then(|own| own.proc_mount.as_deref()) {
        None | Some("Default") => false,
        Some(_) => true,
    };

    Ok(Security {
        privileged,
        cap_add: capability_names(capabilities.and_then(|all| all.add.as_deref())),
        cap_drop: capability_names(capabilities.and_then(|all| all.drop.as_deref())),
        read_only_root: own.and_then(|own| own.read_only_root_filesystem).unwrap_or(false),
        no_new_privileges: own.and_then(|own| own.allow_privilege_escalation) == Some(false),
        seccomp: resolve_seccomp_profile(&effective, privileged, engine, seccomp_dir)?,
        apparmor: resolve_apparmor_profile(&effective, engine)?,
        selinux: selinux_labels(&effective),
        unmasked_proc,
    })
}

fn capability_names(list: Option<&[String]>) -> Vec<String> {
    list.into_iter().flatten().map(|name| name.trim_start_matches("CAP_").to_owned()).collect()
}

fn resolve_seccomp_profile(
    effective: &EffectiveSecurityContext<'_>,
    privileged: bool,
    engine: &EngineInfo,
    dir: &std::path::Path,
) -> Result<String, ProfileError> {
    let own = effective.own.and_then(|own| own.seccomp_profile.as_ref());
    let profile = own.or(effective.pod.and_then(|pod| pod.seccomp_profile.as_ref()));
    let Some(profile) = profile.filter(|_| !privileged) else { return Ok("unconfined".to_owned()) };

    match profile.type_.as_str() {
        "Unconfined" => Ok("unconfined".to_owned()),
        "RuntimeDefault" if engine.seccomp => Ok(String::new()),
        "RuntimeDefault" => Err(ProfileError::SeccompUnsupported),
        "Localhost" => {
            let name = profile.localhost_profile.as_deref().unwrap_or("");
            let relative = std::path::Path::new(name);
            let plain = |part| matches!(part, std::path::Component::Normal(_));
            if name.is_empty() || !relative.components().all(plain) {
                return Err(ProfileError::SeccompPath(name.to_owned()));
            }

            crate::stdx::encoding::text::read(dir.join(relative))
                .map_err(|source| ProfileError::SeccompUnreadable { name: name.to_owned(), source })
        }
        other => Err(ProfileError::UnknownSeccompType(other.to_owned())),
    }
}

fn resolve_apparmor_profile(
    effective: &EffectiveSecurityContext<'_>,
    engine: &EngineInfo,
) -> Result<String, ProfileError> {
    let own = effective.own.and_then(|own| own.app_armor_profile.as_ref());
    let profile = own.or(effective.pod.and_then(|pod| pod.app_armor_profile.as_ref()));
    let Some(profile) = profile else { return Ok(String::new()) };

    if profile.type_ == "Unconfined" {
        return Ok(if engine.apparmor { "unconfined".to_owned() } else { String::new() });
    }
    if !engine.apparmor {
        return Err(ProfileError::AppArmorDisabled);
    }

    let name = profile.localhost_profile.clone().unwrap_or_default();
    if !name.is_empty() && means_unconfined(&name) {
        return Err(ProfileError::AppArmorUnconfined(name));
    }
    Ok(name)
}

/// Whether the kernel could interpret an AppArmor profile name as "unconfined". It does so for any prefix
/// of that word, and for an AppArmor namespace (`:`) or profile stack (`&`) that names no profile.
fn means_unconfined(name: &str) -> bool {
    let first = name.split([':', '&', '\0']).next().unwrap_or("");
    "unconfined".starts_with(first.trim_end_matches('/').trim())
}

fn selinux_labels(effective: &EffectiveSecurityContext<'_>) -> Vec<String> {
    let own = effective.own.and_then(|own| own.se_linux_options.as_ref());
    let Some(options) = own.or(effective.pod.and_then(|pod| pod.se_linux_options.as_ref())) else {
        return Vec::new();
    };

    let parts = [
        ("user", &options.user),
        ("role", &options.role),
        ("type", &options.type_),
        ("level", &options.level),
    ];
    let label = |(name, value): (&str, &Option<String>)| {
        value.as_ref().filter(|value| !value.is_empty()).map(|value| format!("{name}:{value}"))
    };
    parts.into_iter().filter_map(label).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::pod::model::tests::pod_model_from_spec;
    use serde_json::{Value, json};

    fn pod_with_security_contexts(pod: Value, own: Value) -> PodModel {
        pod_model_from_spec(json!({"securityContext": pod,
            "containers": [{"name": "a", "securityContext": own}]}))
    }

    fn identity_for_image_user(model: &PodModel, image: &str) -> Result<Identity, String> {
        let image = Image { user: image.to_owned(), ..Image::default() };
        resolve_identity(model, &model.units[0], &image).map_err(|error| error.to_string())
    }

    #[test]
    fn container_context_overrides_pod_context() {
        let model = pod_with_security_contexts(
            json!({"runAsUser": 1, "runAsGroup": 2, "fsGroup": 3, "supplementalGroups": [4]}),
            json!({"runAsUser": 5, "capabilities": {"add": ["CAP_NET_ADMIN"], "drop": ["ALL"]},
                "allowPrivilegeEscalation": false, "seccompProfile": {"type": "RuntimeDefault"}}),
        );
        let identity = identity_for_image_user(&model, "").unwrap();
        assert_eq!(
            (identity.user.as_str(), identity.groups),
            ("5:2", vec!["3".to_owned(), "4".to_owned()])
        );
        let engine = EngineInfo { seccomp: true, ..EngineInfo::default() };
        let dir = std::path::Path::new("/none");
        let options = resolve_security_options(&model, &model.units[0], &engine, dir).unwrap();
        assert_eq!(options.cap_add, ["NET_ADMIN"]);
        assert!(options.no_new_privileges && options.seccomp.is_empty());
        let escape = json!({"type": "Localhost", "localhostProfile": "../x"});
        let model = pod_with_security_contexts(json!({}), json!({ "seccompProfile": escape }));
        assert!(resolve_security_options(&model, &model.units[0], &engine, dir).is_err());
    }

    #[test]
    fn an_annotated_user_replaces_only_the_user_of_the_image() {
        let user = |annotated: &str, context: Value| {
            let mut pod = (*pod_with_security_contexts(json!({}), context).pod).clone();
            pod.metadata.annotations = Some([(format!("{USER_PREFIX}a"), annotated.into())].into());
            identity_for_image_user(&PodModel::new(pod.into()), "1000").map(|found| found.user)
        };
        assert_eq!(user("postgres:adm", json!({})).unwrap(), "postgres:adm");
        assert_eq!(user("root", json!({"runAsUser": 5})).unwrap(), "5");
        for root in ["root", "0", "0:1", ":1"] {
            assert!(user(root, json!({"runAsNonRoot": true})).is_err(), "{root}");
        }
    }

    #[test]
    fn windows_options_do_not_apply_on_linux() {
        let own = json!({"windowsOptions": {"runAsUserName": "ContainerUser"}});
        let model = pod_with_security_contexts(json!({}), own);
        let (engine, dir) = (EngineInfo::default(), std::path::Path::new("/none"));
        assert!(resolve_security_options(&model, &model.units[0], &engine, dir).is_ok());
    }

    #[test]
    fn localhost_apparmor_profiles_that_mean_unconfined_are_rejected() {
        let engine = EngineInfo { apparmor: true, ..EngineInfo::default() };
        let apparmor = |kind: &str, name: Option<&str>| {
            let profile = json!({"type": kind, "localhostProfile": name});
            let model =
                pod_with_security_contexts(json!({}), json!({ "appArmorProfile": profile }));
            resolve_apparmor_profile(
                &EffectiveSecurityContext::new(&model, &model.units[0]),
                &engine,
            )
        };
        for name in ["deny-write", "/usr/bin/a", "a//b"] {
            assert_eq!(apparmor("Localhost", Some(name)).unwrap(), name);
        }
        for name in ["unconfined", "unconf", "unconfined//&unconfined", "&unconfined", "::"] {
            assert!(
                apparmor("Localhost", Some(name)).unwrap_err().to_string().contains(name),
                "{name}"
            );
        }
        assert_eq!(apparmor("Unconfined", None).unwrap(), "unconfined");
        assert_eq!(apparmor("RuntimeDefault", None).unwrap(), "");
    }

    #[test]
    fn run_as_non_root_rejects_root() {
        let model = pod_with_security_contexts(json!({"runAsNonRoot": true}), json!({}));
        assert!(
            identity_for_image_user(&model, "").unwrap_err().contains("image will run as root")
        );
        assert!(
            identity_for_image_user(&model, "www").unwrap_err().contains("non-numeric user (www)")
        );
        assert!(identity_for_image_user(&model, "1000:1000").is_ok());
        let model =
            pod_with_security_contexts(json!({"runAsNonRoot": true, "runAsUser": 0}), json!({}));
        assert!(
            identity_for_image_user(&model, "7").unwrap_err().contains("breaks non-root policy")
        );
    }
}
