//! Finds the stack that a command is for, whose name may be left out in the folder of its project.
//!
//! `stack deploy` notes on the Stack from which folder it has come. A command's first word is a service only
//! if the stack of the present folder has such a service. If a stack has that name too, and the two readings
//! differ, the command fails.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::files::LocalDisk;
use super::local_node;
use super::objects::{self, Stack, explicit_namespace, namespace_of, parse_name};
use super::project::{ProjectFlags, local_options};
use crate::cli::ctl::output::notice;
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::client::{Client, PatchKind, WriteOptions};
use crate::compose::project::stored::{Disk, Variables};
use crate::compose::project::{self, Options};
use crate::model::stack::kind::Stack as StackObject;
use crate::object::Status;
use crate::reconcile::Object;
use crate::stdx::encoding::text;
use crate::stdx::ids;

/// On a Stack: the digest of the machine and the folder from which it was last deployed.
const FOLDER: &str = "stack.clusterd.io/folder";
/// On a Stack: the digest of the paths of the Compose files of that deployment.
const FILES: &str = "stack.clusterd.io/compose-files";

/// What a command takes after the stack's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operands {
    /// Nothing that could be mistaken for the name.
    None,
    /// Any number of services, on which it acts.
    Services,
    /// Any number of services, which it only reads.
    ServicesToRead,
    /// Any number of services, as `deploy` does. Alone, the name of the folder's stack means that stack.
    Project,
    /// One service, and a command.
    Command,
}

/// The stack that a command is for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Chosen {
    pub name: String,
    pub namespace: String,
    /// The command's words, without the stack's name.
    pub operands: Vec<String>,
}

impl Chosen {
    /// Returns the flags with which the stack's name leads to its namespace.
    pub(crate) fn flags(&self, global: &GlobalFlags) -> GlobalFlags {
        let mut flags = global.clone();
        if self.namespace != namespace_of(global, &self.name) {
            flags.namespace = Some(self.namespace.clone());
        }
        flags
    }
}

/// A stack that exists.
#[derive(Debug)]
struct Known {
    name: String,
    namespace: String,
    services: BTreeSet<String>,
    is_of_folder: bool,
    /// Whether it was last deployed from the Compose files that the command loads.
    has_same_files: bool,
    /// Whether those files give a service write access to a path of the host.
    writes_to_host: bool,
}

/// The words of one command, and what they may refer to.
struct Reading<'a> {
    words: &'a [String],
    operands: Operands,
    stacks: &'a [Known],
    /// The namespace that the stack has if the first word is its name.
    named_namespace: &'a str,
}

/// Reads only regular files. A pipe can be read once, and the deployment needs it.
#[derive(Default)]
struct RegularFiles(LocalDisk);

impl Disk for RegularFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let is_pipe = path == Path::new("-") || (path.exists() && !path.is_file());
        if is_pipe { Ok(Vec::new()) } else { self.0.read(path) }
    }

    fn is_file(&self, path: &Path) -> bool {
        self.0.is_file(path)
    }
}

/// Identifies paths of this machine. Viewers can read the result, so it does not show them.
fn digest(paths: &[PathBuf]) -> String {
    let machine = text::read("/etc/machine-id").ok().filter(|id| !id.trim().is_empty());
    let mut hash = Sha256::new_with_prefix(machine.unwrap_or_else(local_node::hostname).trim());

    for path in paths {
        hash.update([0]);
        hash.update(path.canonicalize().as_ref().unwrap_or(path).as_os_str().as_bytes());
    }
    ids::hex(&hash.finalize()[..16])
}

/// The values of [`FOLDER`] and [`FILES`] for a project.
struct Origin {
    folder: String,
    files: String,
}

impl Origin {
    /// Returns `None` if there is no project.
    fn of(options: &Options) -> Option<Self> {
        let location = project::locate(options, &RegularFiles::default()).ok()?;
        Some(Self { folder: digest(&[location.directory]), files: digest(&location.files) })
    }

    fn is_that_of(&self, stack: &StackObject) -> bool {
        stack.annotation(FOLDER) == Some(&self.folder)
            && stack.annotation(FILES) == Some(&self.files)
    }
}

/// Whether a stack was last deployed from these files.
pub(super) fn is_of_project(object: &StackObject, flags: &ProjectFlags) -> bool {
    let origin = flags.options().ok().and_then(|options| Origin::of(&options));
    origin.is_some_and(|origin| origin.is_that_of(object)) && object.status.git.is_none()
}

/// Notes on a Stack that it has been deployed from these files.
pub(super) async fn remember_folder(stack: &Stack<'_>, object: &StackObject, flags: &ProjectFlags) {
    let origin = flags.options().ok().and_then(|options| Origin::of(&options));
    if origin.as_ref().is_some_and(|origin| origin.is_that_of(object)) {
        return;
    }

    let (folder, files) = origin.map(|origin| (origin.folder, origin.files)).unzip();
    let annotations = json!({FOLDER: folder, FILES: files});
    let patch = json!({"metadata": {"uid": object.uid(), "annotations": annotations}});
    let options = WriteOptions::default();
    let patched =
        stack.session.http.patch(&object.target(), PatchKind::Merge, patch, &options).await;
    if let Err(status) = patched {
        notice!(
            "Warning: cannot note the stack's folder, so give later commands its name: {status}"
        );
    }
}

/// Returns the stack for the words of a command that does not load a project.
pub(crate) async fn choose(
    global: &GlobalFlags,
    session: &Session,
    words: &[String],
    operands: Operands,
) -> Result<Chosen> {
    if let (Operands::None, Some((name, rest))) = (operands, words.split_first()) {
        return named(name, &namespace_of(global, name), rest);
    }

    let stacks = known_stacks(global, session, &folders_of(local_options()?), None).await?;
    read(global, words, operands, &stacks)
}

/// Like [`choose_for_project`] for a command without operands. With a name, no cluster is contacted.
pub(crate) async fn choose_for_files(
    global: &GlobalFlags,
    name: Option<&str>,
    flags: &ProjectFlags,
) -> Result<Chosen> {
    match name {
        Some(name) => named(name, &namespace_of(global, name), &[]),
        None => {
            choose_for_project(global, &Session::open(global)?, &[], Operands::None, flags).await
        }
    }
}

/// Returns the stack for the words of a command that loads a project.
pub(crate) async fn choose_for_project(
    global: &GlobalFlags,
    session: &Session,
    words: &[String],
    operands: Operands,
    flags: &ProjectFlags,
) -> Result<Chosen> {
    if let (Operands::None, Some((name, rest))) = (operands, words.split_first()) {
        return named(name, &namespace_of(global, name), rest);
    }

    let options = flags.options()?;
    let origin = Origin::of(&options);
    let mut stacks =
        known_stacks(global, session, &folders_of(options.clone()), origin.as_ref()).await?;

    // The stack's own files may have a service that has not been deployed yet. They are not worth loading for
    // the usual `deploy NAME`, which means that stack whatever its services are.
    let is_plain = |stack: &Known| match words {
        [word] if operands == Operands::Project => {
            *word == stack.name && stack.namespace == namespace_of(global, word)
        }
        _ => words.is_empty(),
    };
    for stack in stacks.iter_mut().filter(|stack| stack.has_same_files && !is_plain(stack)) {
        let options =
            Options { name: stack.name.clone(), profiles: vec!["*".to_owned()], ..options.clone() };
        match project::load(&options, &RegularFiles::default(), &Variables::default()) {
            Ok((project, _)) => {
                let mut mounts = project.services.values().flat_map(|service| &service.volumes);
                stack.writes_to_host = mounts.any(|mount| mount.kind == "bind" && !mount.read_only);
                stack.services.extend(project.services.into_keys());
            }
            Err(_) => tracing::debug!("failed to load the project without its stored variables"),
        }
    }

    if operands == Operands::Command {
        return read(global, words, operands, &stacks);
    }
    prefer_same_files(&mut stacks);
    let chosen = read(global, words, operands, &stacks)?;
    check_files(&chosen, words, &stacks)?;
    if operands == Operands::Project && options.files.is_empty() {
        check_second_copy(&chosen, &stacks)?;
    }
    Ok(chosen)
}

/// Returns the digests that count as the present folder. A project whose files have other names than the
/// default is found only in its own folder.
fn folders_of(options: Options) -> Vec<String> {
    let of_project = Origin::of(&options).map(|origin| origin.folder);
    let is_elsewhere = !options.files.is_empty() || options.project_directory.is_some();
    let present = (!is_elsewhere).then(|| digest(&[options.working_directory]));
    of_project.into_iter().chain(present).collect()
}

/// Tells the stacks of one folder apart by their files, if any has those of the command.
fn prefer_same_files(stacks: &mut [Known]) {
    if stacks.iter().any(|stack| stack.has_same_files) {
        stacks.iter_mut().for_each(|stack| stack.is_of_folder = stack.has_same_files);
    }
}

/// Fails if a stack that the user has not named would get other files than it has.
fn check_files(chosen: &Chosen, words: &[String], stacks: &[Known]) -> Result<()> {
    let is_named = chosen.operands.len() < words.len();
    ensure!(
        is_named || stacks.iter().any(|stack| stack.has_same_files),
        "this folder's stack {0:?} was deployed from other Compose files; to give it these, write \
         its name first",
        chosen.name
    );
    Ok(())
}

/// Fails if a new stack from the files of another may be a mistyped service, or would write to the other's
/// data.
fn check_second_copy(chosen: &Chosen, stacks: &[Known]) -> Result<()> {
    let Chosen { name, namespace, .. } = chosen;
    let Some(own) = stacks.iter().find(|stack| stack.has_same_files) else { return Ok(()) };
    if stacks.iter().any(|stack| stack.name == *name && stack.namespace == *namespace) {
        return Ok(());
    }

    let sorted = |word: &str| BTreeSet::from_iter(word.chars());
    let services = || own.services.iter().map(String::as_str);
    let similar = text::closest_name(name, services())
        .or_else(|| services().find(|service| sorted(service) == sorted(name)));

    let risk = match similar {
        _ if own.writes_to_host => "Both would write to the same bind mounts".to_owned(),
        Some(service) => format!("Its name is close to that of the service {service}"),
        None => return Ok(()),
    };
    bail!(
        "this folder's stack {} has no service {name:?}, so that would be a second stack. {risk}. \
         If you want it, name its Compose file with -c",
        own.name
    )
}

fn read(
    global: &GlobalFlags,
    words: &[String],
    operands: Operands,
    stacks: &[Known],
) -> Result<Chosen> {
    let named_namespace = &namespace_of(global, words.first().map_or("", String::as_str));
    Reading { words, operands, stacks, named_namespace }.choose()
}

/// Lists the stacks that the user may see. `folders` has the digests that count as the present folder.
async fn known_stacks(
    global: &GlobalFlags,
    session: &Session,
    folders: &[String],
    origin: Option<&Origin>,
) -> Result<Vec<Known>> {
    let mut listed = list_stacks(session, explicit_namespace(global).unwrap_or("")).await;
    if listed.as_ref().is_err_and(objects::is_forbidden) {
        listed = list_stacks(session, &session.namespace).await;
    }
    let listed = match listed {
        Err(error) if objects::is_forbidden(&error) => Vec::new(),
        listed => listed?,
    };

    let known = listed.iter().map(|stack| {
        let status = &stack.status;
        let deployed = status.deployment.iter().flat_map(|rollout| rollout.services.keys());
        let services = deployed.chain(&status.known_services).chain(&status.expected_services);

        Known {
            name: stack.stack_name().to_owned(),
            namespace: stack.namespace().to_owned(),
            services: services.cloned().collect(),
            has_same_files: origin.is_some_and(|origin| origin.is_that_of(stack)),
            writes_to_host: false,
            is_of_folder: folders.iter().any(|folder| stack.annotation(FOLDER) == Some(folder)),
        }
    });
    Ok(known.collect())
}

async fn list_stacks(session: &Session, namespace: &str) -> Result<Vec<StackObject>> {
    match objects::list_of(session, namespace, "").await {
        // A master installs the definition of Stack a moment after its start.
        Err(error) if error.downcast_ref().is_some_and(Status::is_not_found) => Ok(Vec::new()),
        listed => listed,
    }
}

fn named(name: &str, namespace: &str, operands: &[String]) -> Result<Chosen> {
    // The message must not repeat the word, which may be a variable with its value.
    let name = parse_name(name).context("invalid name of a stack")?;
    Ok(Chosen { name, namespace: namespace.to_owned(), operands: operands.to_vec() })
}

impl Reading<'_> {
    fn choose(&self) -> Result<Chosen> {
        let Some((first, rest)) = self.words.split_first() else { return self.of_folder() };
        let is_service =
            self.stacks.iter().any(|stack| stack.is_of_folder && stack.services.contains(first));
        let namesake = self
            .stacks
            .iter()
            .find(|stack| stack.name == *first && stack.namespace == self.named_namespace);

        let is_name = match namesake {
            Some(stack) if is_service => self.is_name(stack, rest)?,
            None if !is_service && self.operands == Operands::Command => {
                let has_own = self.stacks.iter().any(|stack| stack.is_of_folder);
                ensure!(
                    !has_own,
                    "{first:?} is neither a service of this folder's stack nor a stack"
                );
                true
            }
            _ => !is_service,
        };
        if is_name { named(first, self.named_namespace, rest) } else { self.of_folder() }
    }

    /// Returns the only stack of the folder, for which all words are operands.
    fn of_folder(&self) -> Result<Chosen> {
        match Vec::from_iter(self.stacks.iter().filter(|stack| stack.is_of_folder))[..] {
            [only] => Ok(Chosen {
                name: only.name.clone(),
                namespace: only.namespace.clone(),
                operands: self.words.to_vec(),
            }),
            [] => bail!(
                "give the name of a stack, because none was last deployed from this folder; see \
                 `clusterd ctl stack ls`"
            ),
            ref several => {
                let names =
                    several.iter().map(|stack| format!("{}/{}", stack.namespace, stack.name));
                let names = Vec::from_iter(names).join(", ");
                bail!("give the name of a stack, because this folder has several: {names}")
            }
        }
    }

    /// Decides about a first word that names both this stack and a service of the folder's stack.
    fn is_name(&self, stack: &Known, rest: &[String]) -> Result<bool> {
        let name = &stack.name;
        if self.operands == Operands::Command {
            return match self.words.iter().position(|word| word == "--") {
                Some(1) => Ok(false),
                Some(2) => Ok(true),
                _ if !rest.first().is_some_and(|word| stack.services.contains(word)) => Ok(false),
                _ => bail!(
                    "{name} is both a stack and a service; put -- between the service and its command"
                ),
            };
        }

        let has_other_services = !rest.iter().all(|word| stack.services.contains(word));
        if has_other_services && self.operands != Operands::Project {
            return Ok(false);
        }

        let is_same = rest.contains(name) || stack.services.len() == 1;
        let is_whole_stack = self.operands == Operands::Project && rest.is_empty();
        if self.operands == Operands::ServicesToRead
            || (stack.is_of_folder && (is_same || is_whole_stack))
        {
            return Ok(true);
        }

        let own = self.of_folder()?;
        let words = self.words.join(" ");
        let way_to_stack = match stack.is_of_folder {
            true if rest.is_empty() => "leave out the name".to_owned(),
            true => format!("write only `{}`", rest.join(" ")),
            false if own.namespace == stack.namespace => "use another folder".to_owned(),
            false => format!("add --namespace {}", stack.namespace),
        };
        bail!(
            "{name} is both a stack and a service. For the service, write `{} {words}`. For the \
             stack, {way_to_stack}",
            own.name
        )
    }
}

#[cfg(test)]
mod tests {
    use super::Operands::{Command, Project, Services, ServicesToRead};
    use super::*;

    fn stack(name: &str, services: &str, is_of_folder: bool) -> Known {
        let services = services.split(' ').map(str::to_owned).collect();
        Known {
            name: name.to_owned(),
            namespace: name.to_owned(),
            services,
            is_of_folder,
            has_same_files: false,
            writes_to_host: false,
        }
    }

    /// Returns `STACK: OPERANDS`, or `refused`.
    fn reading(stacks: &[Known], operands: Operands, line: &str) -> String {
        let words = &Vec::from_iter(line.split_whitespace().map(str::to_owned));
        let named_namespace = words.first().map_or("", String::as_str);
        match (Reading { words, operands, stacks, named_namespace }).choose() {
            Ok(chosen) => format!("{}: {}", chosen.name, chosen.operands.join(" ")),
            Err(_) => "refused".to_owned(),
        }
    }

    #[test]
    fn the_name_may_be_left_out_only_in_the_folder_of_one_stack() {
        let one = [stack("shop", "web db", true), stack("blog", "web", false)];
        assert_eq!(reading(&one, Services, ""), "shop: ");
        assert_eq!(reading(&one, Services, "db web"), "shop: db web");
        assert_eq!(reading(&one, Services, "blog web"), "blog: web");
        assert_eq!(reading(&one, Project, "new"), "new: ");
        assert_eq!(reading(&one, Command, "wbe true"), "refused");
        assert_eq!(reading(&one[1..], Services, ""), "refused");

        let two = [stack("shop", "web", true), stack("test", "web", true)];
        assert_eq!(reading(&two, Services, ""), "refused");
        assert_eq!(reading(&two, Project, "web"), "refused");
        assert_eq!(reading(&two, Services, "test web"), "test: web");
    }

    #[test]
    fn a_word_that_names_a_stack_and_a_service_is_not_guessed() {
        let own = [stack("git", "git db", true)];
        let other = [stack("shop", "web db", true), stack("db", "main", false)];
        for (stacks, operands, line, expected) in [
            (&own[..], Services, "git", "refused"),
            (&own, Services, "git db", "refused"),
            (&own, Services, "git git", "git: git"),
            (&own, ServicesToRead, "git", "git: "),
            (&own, Project, "git", "git: "),
            (&own, Command, "git sh", "git: git sh"),
            (&own, Command, "git git admin", "refused"),
            (&own, Command, "git -- git admin", "git: git -- git admin"),
            (&own, Command, "git db -- psql", "git: db -- psql"),
            (&other, Services, "db", "refused"),
            (&other, Project, "db", "refused"),
            (&other, Services, "db web", "shop: db web"),
        ] {
            assert_eq!(reading(stacks, operands, line), expected, "{operands:?} {line}");
        }
    }

    #[test]
    fn folders_with_the_same_base_name_differ() {
        let root = tempfile::tempdir().unwrap();
        let [first, second] = ["a/shop", "b/shop"].map(|path| root.path().join(path));
        [&first, &second].into_iter().for_each(|path| std::fs::create_dir_all(path).unwrap());

        let first = digest(&[first]);
        assert_eq!(first, digest(&[second.join("../../a/shop")]));
        assert_ne!(first, digest(&[second]));
    }

    #[test]
    fn a_mistyped_service_starts_no_second_copy() {
        let mut stacks = [stack("shop", "worker db", true), stack("test", "db", false)];
        stacks[0].has_same_files = true;
        let is_allowed = |name, stacks: &[Known]| {
            check_second_copy(&named(name, name, &[]).unwrap(), stacks).is_ok()
        };

        assert!(!is_allowed("bd", &stacks) && !is_allowed("woker", &stacks));
        assert!(is_allowed("staging", &stacks));

        stacks[0].writes_to_host = true;
        assert!(!is_allowed("staging", &stacks));
        assert!(is_allowed("shop", &stacks) && is_allowed("test", &stacks));
    }

    #[test]
    fn a_stack_gets_other_files_only_by_its_name() {
        let mut stacks = [stack("shop", "web", true), stack("tool", "tool", true)];
        let words = ["web".to_owned()];
        let chosen = named("shop", "shop", &words).unwrap();
        assert!(check_files(&chosen, &words, &stacks).is_err());

        stacks[0].has_same_files = true;
        prefer_same_files(&mut stacks);
        assert_eq!(reading(&stacks, Project, "web"), "shop: web");
        assert!(check_files(&chosen, &words, &stacks).is_ok());
    }
}
