//! Reads the files that a proxy's service mounts, under the names that they have in its container.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::compose::project::model::{Project, Service};

/// A configuration file of the proxy.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct LocalFile {
    /// The last part of its path.
    pub name: String,
    pub text: String,
}

/// Returns the file at a path, or all files below the directory at that path.
pub(crate) type ReadFiles<'a> = &'a dyn Fn(&Path) -> io::Result<Vec<LocalFile>>;

pub(crate) fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Reads what a service has at a path in its container. Returns `None` if no file of this machine is mounted
/// there.
pub(super) fn read_mounted(
    project: &Project,
    service: &Service,
    path: &str,
    read: ReadFiles,
) -> Option<io::Result<Vec<LocalFile>>> {
    let path = Path::new("/").join(path);
    let secrets = service.secrets.iter().map(|mount| (mount, &project.secrets));
    let configs = service.configs.iter().map(|mount| (mount, &project.configs));

    let mut found = Vec::new();
    for (mount, all) in secrets.chain(configs) {
        let target = Path::new(&mount.target);
        let Some(data) = all.get(&mount.source).filter(|_| target.starts_with(&path)) else {
            continue;
        };
        found.push(match (&data.content, &data.file) {
            (Some(text), _) => Ok(vec![LocalFile { name: file_name(target), text: text.clone() }]),
            (None, Some(source)) => read_as(source, target, read),
            (None, None) => Err(io::ErrorKind::NotFound.into()),
        });
    }

    for mount in service.volumes.iter().filter(|mount| mount.kind == "bind") {
        let source = Path::new(mount.source.as_deref().unwrap_or_default());
        let target = Path::new(&mount.target);
        if target.starts_with(&path) {
            found.push(read_as(source, target, read));
        } else if let Ok(below) = path.strip_prefix(target) {
            found.push(read(&source.join(below)));
        }
    }

    // A mount of a parent directory need not have the file, if another mount provides it.
    if found.iter().any(Result::is_ok) {
        found.retain(|it| !it.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound));
    }
    let is_mounted = !found.is_empty();
    let found: io::Result<Vec<_>> = found.into_iter().collect();
    is_mounted.then(|| found.map(|files| files.into_iter().flatten().collect()))
}

/// Reads the source of a mount. A single file gets the name of its target.
fn read_as(source: &Path, target: &Path, read: ReadFiles) -> io::Result<Vec<LocalFile>> {
    let mut files = read(source)?;
    if let [file] = &mut files[..]
        && file.name == file_name(source)
    {
        file.name = file_name(target);
    }
    Ok(files)
}
