//! Reads the variables that a container takes from files in its pod's emptyDirs (`fileKeyRef`).
//!
//! The pod controls these files, and the node reads them as root. So paths resolve within the volume, only
//! regular files are opened, their size is limited, and no error quotes their content.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1 as core;
use rustix::fs::{Mode, OFlags};

use super::model::{PodContainer, PodModel};
use crate::stdx::budget::MIB;
use crate::stdx::os::confined::{self, Links, Mounts};

/// The limit of all files that are read for one container.
const BYTES_MAX: usize = MIB;
const BLANKS: [char; 2] = [' ', '\t'];

/// An env file cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the env file {path:?} in volume {volume:?}: {cause}")]
pub(in crate::runtime) struct EnvFileError {
    volume: String,
    path: String,
    cause: Cause,
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error("the pod has no emptyDir of that name")]
    NoEmptyDir,
    #[error("it is not a regular file")]
    NotRegular,
    #[error("the env files of a container may have {} MiB in total", BYTES_MAX / MIB)]
    TooLarge,
    #[error("line {line}: {problem}; write NAME='value'")]
    Syntax { line: usize, problem: &'static str },
    #[error(transparent)]
    Io(#[from] io::Error),
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Location {
    volume: String,
    path: String,
}

impl Location {
    fn of(selector: &core::FileKeySelector) -> Self {
        Self { volume: selector.volume_name.clone(), path: selector.path.clone() }
    }
}

/// The values that a container's `fileKeyRef`s name, by file and key.
#[derive(Default)]
pub(crate) struct EnvFiles(BTreeMap<Location, BTreeMap<String, String>>);

impl EnvFiles {
    pub(in crate::runtime) fn are_used_by(unit: &PodContainer) -> bool {
        selectors(unit).next().is_some()
    }

    /// Reads each of a container's files once. Does blocking I/O.
    pub(in crate::runtime) fn read(
        model: &PodModel,
        unit: &PodContainer,
        volumes: &BTreeMap<String, PathBuf>,
    ) -> Result<Self, EnvFileError> {
        let mut by_file = BTreeMap::<Location, Vec<&core::FileKeySelector>>::new();
        for selector in selectors(unit) {
            by_file.entry(Location::of(selector)).or_default().push(selector);
        }

        let mut files = BTreeMap::new();
        let mut bytes_left = BYTES_MAX;
        for (location, wanted) in by_file {
            let is_optional = wanted.iter().all(|selector| selector.optional == Some(true));
            let keys = wanted.iter().map(|selector| selector.key.as_str()).collect();

            let parsed = empty_dir(model, volumes, &location.volume)
                .and_then(|root| read_file(root, &location.path, &mut bytes_left))
                .and_then(|text| parse(&text, keys));
            let values = match parsed {
                Ok(values) => values,
                Err(Cause::Io(error)) if is_optional && error.kind() == io::ErrorKind::NotFound => {
                    continue;
                }
                Err(cause) => {
                    let Location { volume, path } = location;
                    return Err(EnvFileError { volume, path, cause });
                }
            };
            files.insert(location, values);
        }
        Ok(Self(files))
    }

    /// As upstream, an empty value counts as missing.
    pub(super) fn get(&self, selector: &core::FileKeySelector) -> Option<&String> {
        self.0.get(&Location::of(selector))?.get(&selector.key).filter(|value| !value.is_empty())
    }
}

fn selectors(unit: &PodContainer) -> impl Iterator<Item = &core::FileKeySelector> {
    let variables = unit.spec.env.iter().flatten();
    variables.filter_map(|variable| variable.value_from.as_ref()?.file_key_ref.as_ref())
}

/// The API checks the volume's type too, but a static pod does not pass through it.
fn empty_dir<'a>(
    model: &PodModel,
    volumes: &'a BTreeMap<String, PathBuf>,
    name: &str,
) -> Result<&'a Path, Cause> {
    let mut declared = model.spec().volumes.iter().flatten();
    let is_empty_dir = declared.any(|volume| volume.name == name && volume.empty_dir.is_some());

    match volumes.get(name) {
        Some(path) if is_empty_dir => Ok(path),
        _ => Err(Cause::NoEmptyDir),
    }
}

fn read_file(root: &Path, path: &str, bytes_left: &mut usize) -> Result<String, Cause> {
    // O_PATH finds the file without opening it: a FIFO would block, and a device would act on the host.
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = File::open(root)?;
    let found = confined::open(root.as_fd(), Path::new(path), flags, Links::InRoot, Mounts::Refuse);
    let found = File::from(found.map_err(io::Error::from)?);
    if !found.metadata()?.is_file() {
        return Err(Cause::NotRegular);
    }

    // Without O_NONBLOCK, a container's lease on the file would delay the open.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let same_file = format!("/proc/self/fd/{}", found.as_raw_fd());
    let file = rustix::fs::open(same_file, flags, Mode::empty()).map_err(io::Error::from)?;

    let mut bytes = Vec::new();
    File::from(file).take(*bytes_left as u64 + 1).read_to_end(&mut bytes)?;
    *bytes_left = bytes_left.checked_sub(bytes.len()).ok_or(Cause::TooLarge)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the first value of each key. As upstream, what follows the last of them is not checked.
fn parse(text: &str, mut keys: BTreeSet<&str>) -> Result<BTreeMap<String, String>, Cause> {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let mut rest = text.as_str();
    let mut values = BTreeMap::new();

    loop {
        rest = rest.trim_start_matches([' ', '\t', '\n']);
        if rest.is_empty() || keys.is_empty() {
            return Ok(values);
        }
        if rest.starts_with('#') {
            rest = split_line(rest).1;
            continue;
        }

        let assignment = Assignment::parse(rest).map_err(|problem| {
            let before = &text[..text.len() - rest.len()];
            Cause::Syntax { line: before.matches('\n').count() + 1, problem }
        })?;
        if keys.remove(assignment.name) {
            values.insert(assignment.name.to_owned(), assignment.value.to_owned());
        }
        rest = assignment.rest;
    }
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// `NAME='value'` at the start of a text. The value may span lines.
struct Assignment<'a> {
    name: &'a str,
    value: &'a str,
    rest: &'a str,
}

impl<'a> Assignment<'a> {
    fn parse(text: &'a str) -> Result<Self, &'static str> {
        let (line, next_lines) = split_line(text);
        let (name, _) = line.split_once('=').ok_or("there is no '='")?;
        if name.is_empty() || name.ends_with(BLANKS) {
            return Err("a name must come directly before '='");
        }

        // As in a shell, `NAME= word` assigns nothing.
        let assigned = &text[name.len() + 1..];
        if assigned.starts_with(BLANKS) {
            return Ok(Self { name, value: "", rest: next_lines });
        }

        let quoted = assigned.strip_prefix('\'').ok_or("the value is not in single quotes")?;
        let (value, after) = quoted.split_once('\'').ok_or("the quote is not closed")?;
        // The OCI runtime would refuse it with an error that shows the value.
        if value.contains('\0') {
            return Err("the value has a NUL character");
        }

        let (comment, rest) = split_line(after.trim_start_matches(BLANKS));
        match comment.is_empty() || comment.starts_with('#') {
            true => Ok(Self { name, value, rest }),
            false => Err("text follows the closing quote"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use rustix::fs::FileType;

    use super::*;

    #[test]
    fn the_first_quoted_value_of_a_key_is_taken_literally() {
        for (text, expected) in [
            ("A='1'\nA='2'\nnot checked", Some("1")),
            ("\u{feff}# it's a note\r\n\r\n\tA='x\r\n# $y=\\' # note\r\n", Some("x\n# $y=\\")),
            ("B='\nA=' \nA='é'", Some("é")),
            ("A= 'word'", Some("")),
            ("AB='1'\n", None),
        ] {
            let values = parse(text, ["A"].into()).unwrap();
            assert_eq!(values.get("A").map(String::as_str), expected, "{text:?}");
        }
    }

    #[test]
    fn a_syntax_error_names_its_line_but_not_its_content() {
        for line in
            ["secret", "='secret'", "A ='secret'", "A=secret", "A='secret", "A=''secret", "A='\0'"]
        {
            let error = parse(&format!("B='\n'\n{line}"), ["A"].into()).unwrap_err().to_string();
            assert!(error.starts_with("line 3: ") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn symlinks_resolve_within_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir(&volume).unwrap();
        fs::write(dir.path().join("file"), "outside").unwrap();
        fs::write(volume.join("file"), "inside").unwrap();
        symlink("../file", volume.join("up")).unwrap();
        symlink(dir.path(), volume.join("host")).unwrap();

        assert_eq!(read_file(&volume, "up", &mut 99).unwrap(), "inside");
        assert!(matches!(read_file(&volume, "host/file", &mut 99), Err(Cause::Io(_))));
    }

    #[test]
    fn only_regular_files_within_the_budget_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path();
        let fifo = volume.join("fifo");
        rustix::fs::mknodat(rustix::fs::CWD, fifo, FileType::Fifo, Mode::RWXU, 0).unwrap();
        File::create(volume.join("huge")).unwrap().set_len(1 << 40).unwrap();
        fs::write(volume.join("small"), "123456").unwrap();

        let left = &mut 6;
        assert!(matches!(read_file(volume, "fifo", left), Err(Cause::NotRegular)));
        assert!(matches!(read_file(volume, "huge", left), Err(Cause::TooLarge)));
        assert_eq!(read_file(volume, "small", left).unwrap(), "123456");
        assert!(matches!(read_file(volume, "small", left), Err(Cause::TooLarge)));
    }
}
