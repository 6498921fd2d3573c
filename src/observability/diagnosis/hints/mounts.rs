//! Hints about mounts. An ordinary mount is mentioned only if the container's error concerns it.

use super::container::Container;
use super::sources::{self, Sources};
use super::symptom::Symptom;
use crate::model::finding::Finding;
use crate::model::view::pods::PodVolume;
use crate::observability::diagnosis::path::list;

struct Mount<'a> {
    container: &'a Container<'a>,
    volume: &'a PodVolume,
    path: &'a str,
    sub_path: &'a str,
    /// The files of a ConfigMap or Secret that the caller may read.
    files: Option<Vec<&'a str>>,
}

pub(super) fn hint(
    container: &Container<'_>,
    sources: &Sources,
    symptom: &Symptom<'_>,
) -> Option<Finding> {
    let hints = container.mounts().iter().filter_map(|spec| {
        let volume = container.volume(spec)?;
        let path = spec.mount_path.trim_end_matches('/');
        let files = sources::files(volume, sources);
        let mount = Mount { container, volume, path, sub_path: &spec.sub_path, files };

        let finding = mount.misplaced_file(symptom).or_else(|| mount.explain(symptom))?;
        let files = mount.files.map(|it| format!("The volume's files: {}.", list(it)));
        Some((path, finding.evidence(files.unwrap_or_default())))
    });

    // Of nested mounts, the innermost has the file.
    hints.max_by_key(|(path, _)| path.len()).map(|(_, finding)| finding)
}

impl Mount<'_> {
    fn risk(&self, reason: &str, fact: &str) -> Finding {
        let Self { container, path, .. } = self;
        Finding::risk(reason, format!("In container {}, {path} {fact}.", container.name))
    }

    fn misplaced_file(&self, symptom: &Symptom<'_>) -> Option<Finding> {
        let files = self.files.as_ref()?;
        let sub_path = self.sub_path.trim_start_matches("./");
        if !sub_path.is_empty() {
            let exists = files.iter().any(|it| std::path::Path::new(it).starts_with(sub_path));
            let finding = self.risk("SubPathNotFound", "has a subPath that its volume lacks");
            return (!exists).then(|| finding.advice("Set subPath to one of the volume's files."));
        }

        let name = self.path.rsplit('/').next()?;
        let is_meant_as_file = if symptom.reason == "DirectoryForFile" {
            files.contains(&name) || self.named_file(symptom) == Some("")
        } else {
            files.contains(&name) && name.contains('.')
        };
        let finding = self.risk("MountIsDirectory", "is mounted as a directory, not as a file");
        is_meant_as_file.then(|| finding.advice("To mount one file there, name it in subPath."))
    }

    /// Returns what an error names within this mount, or "" for the mount itself.
    fn named_file<'a>(&self, symptom: &Symptom<'a>) -> Option<&'a str> {
        let path = self.path.to_ascii_lowercase();
        let mut words =
            symptom.line.split(|it: char| !it.is_alphanumeric() && !"/._-".contains(it));

        words.find_map(|word| match word.strip_prefix(&path)? {
            "" => Some(""),
            rest => rest.strip_prefix('/'),
        })
    }

    fn explain(&self, symptom: &Symptom<'_>) -> Option<Finding> {
        let is_relative = !symptom.line.contains('/') || symptom.line.contains("./");
        let is_current = self.container.spec.working_dir == self.path && is_relative;
        let file = self.named_file(symptom).or(is_current.then_some(""))?;

        let pod = self.container.pod;
        let is_missing = !self.files.iter().flatten().any(|it| it.eq_ignore_ascii_case(file));
        let PodVolume { config_map, secret, projected, host_path, .. } = self.volume;
        let is_configuration = config_map.is_some() || secret.is_some() || projected.is_some();
        let is_on_host = host_path.is_some();
        let lacks_group = pod.pod().spec.security_context.fs_group.is_none();

        let finding = match symptom.reason {
            "ReadOnlyPath" if is_configuration => self
                .risk("MountIsReadOnly", "is from a ConfigMap or Secret, and so is read-only")
                .advice("Copy the files to an emptyDir in an init container, or write elsewhere."),
            "AccessDenied" if is_configuration => self
                .risk("MountFileMode", "has files that belong to root, with the volume's mode")
                .advice("Set defaultMode: 0755 for a script, or fsGroup to let another user read."),
            "AccessDenied" if is_on_host => self
                .risk("HostPathOwner", "is a hostPath, to which fsGroup does not apply")
                .advice("Change its owner on the host or in an init container, or use a PVC."),
            "AccessDenied" if lacks_group && self.container.user() != Some(0) => self
                .risk("NoFsGroup", "is a volume, and the pod has no fsGroup")
                .advice("If the program does not run as root, set the pod's fsGroup."),
            "FileNotFound" | "ModuleNotFound" if is_on_host => self
                .risk("HostPathLacksFile", "is a hostPath, and a file in it is reported missing")
                .evidence(format!("It has only the files of node {}.", pod.spec.node_name))
                .advice("Put the files on that node, or select the node that has them."),
            "FileNotFound" | "ModuleNotFound" if is_missing && self.container.is_failing() => self
                .risk("MountHidesDirectory", "is a mount, and a file in it is reported missing")
                .advice("A mount hides the image's files. Check the name, or use subPath."),
            "NoIndexFile" => self
                .risk(
                    "MountLacksIndex",
                    "is a mount without an index file, so the site answers 403",
                )
                .advice("Put the site's files into the volume. A mount hides those of the image."),
            _ => return None,
        };
        Some(finding)
    }
}
