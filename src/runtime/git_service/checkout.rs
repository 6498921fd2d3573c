//! The files of one commit, in a directory that lasts for one call.
//!
//! A project sees them below [`ROOT`], so that its paths are the same on every node and for every commit.
//! No path and no symbolic link leads out of there.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::io::Errno;
use sha2::{Digest, Sha256};

use super::git::{FILE_BYTES_MAX, Git, OUTPUT_BYTES_MAX, is_commit_id};
use super::{passing, refused};
use crate::compose::assembly::{self, Entry, ProjectFiles};
use crate::compose::project::stored::Disk;
use crate::model::stack::git_calls::Reply;
use crate::runtime::images::shared::built::check_room;
use crate::stdx::encoding::excerpt::one_line;
use crate::stdx::ids;
use crate::stdx::os::confined::{self, Links, Mounts};
use crate::stdx::tasks::blocking::run_in_place;

/// Where a project seems to be. Nothing reads that path of a host.
pub(super) const ROOT: &str = "/repository";

const FETCH_TIMEOUT: Duration = Duration::from_secs(300);
const LOCAL_TIMEOUT: Duration = Duration::from_secs(120);
const FILES_MAX: usize = 200_000;
const BYTES_MAX: u64 = 2 << 30;
/// What a file takes on a disk besides its content.
const OVERHEAD_BYTES: u64 = 4096;
/// The limit for a Compose file or an environment file.
const TEXT_BYTES_MAX: u64 = 4 << 20;

/// These attributes would make files larger than the commit says.
const ATTRIBUTES: &str = "* -filter -ident -working-tree-encoding\n";
const LFS_POINTER: &[u8] = b"version https://git-lfs.github.com/spec/";

pub(super) struct Checkout {
    /// Has the directories `git`, `files` and `scratch`.
    directory: PathBuf,
    pub subject: String,
    /// The paths of the submodules, as a project sees them.
    submodules: Vec<PathBuf>,
    /// A digest of each file that has been read.
    files_read: Mutex<BTreeMap<PathBuf, Vec<u8>>>,
}

pub(super) fn remove(directory: &Path) {
    if let Err(error) = fs::remove_dir_all(directory)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(directory = %directory.display(), %error, "cannot remove a checkout");
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        run_in_place(|| remove(&self.directory));
    }
}

fn outside() -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, "it is outside the repository, or a link leads out")
}

fn in_submodule(submodule: &Path) -> io::Error {
    let name = submodule.strip_prefix(ROOT).unwrap_or(submodule).display();
    io::Error::other(format!("{name} is a submodule, which clusterd does not fetch"))
}

/// Fails if `start` shows that a file only stands for one in Git LFS.
fn refuse_pointer(name: &Path, start: &[u8]) -> io::Result<()> {
    if !start.starts_with(LFS_POINTER) {
        return Ok(());
    }
    let text = format!("{} is in Git LFS, which clusterd does not fetch", name.display());
    Err(io::Error::other(text))
}

impl Checkout {
    /// Downloads one commit without its history, into a new directory below `parent`.
    pub(super) async fn fetch(git: Git, parent: &Path, commit: &str) -> Reply<Self> {
        if !is_commit_id(commit) {
            return Err(refused("that is not the whole ID of a commit"));
        }

        let mut checkout = Self {
            directory: parent.join(ids::suffix(12)),
            subject: String::new(),
            submodules: Vec::new(),
            files_read: Mutex::default(),
        };
        run_in_place(|| checkout.create()).map_err(passing)?;
        check_room(&checkout.directory, 0).await.map_err(passing)?;

        let repository = checkout.directory.join("git");
        let repository = Some(repository.as_path());
        let format = if commit.len() == 64 { "sha256" } else { "sha1" };
        let format = format!("--object-format={format}");
        git.run(repository, &["init", "--bare", "--template=", &format], LOCAL_TIMEOUT).await?;

        let fetch = ["fetch", "--quiet", "--depth=1", "--no-tags", "--", &git.url, commit];
        if let Err(failure) = git.run(repository, &fetch, FETCH_TIMEOUT).await {
            let text = format!("the commit's download is larger than {} MiB", FILE_BYTES_MAX >> 20);
            return Err(match checkout.has_full_download() {
                true => refused(text),
                false => passing(format!("cannot fetch it: {failure}")),
            });
        }

        let log = ["log", "--max-count=1", "--format=%s", commit];
        checkout.subject = one_line(git.run(repository, &log, LOCAL_TIMEOUT).await?.trim(), 200);

        // A small download can stand for a huge tree, so the tree is measured before it is written.
        let listing = git.run(repository, &["ls-tree", "-rtlz", commit], LOCAL_TIMEOUT).await?;
        let bytes = checkout.measure(&listing)?;
        check_room(&checkout.directory, bytes).await.map_err(passing)?;

        let files = format!("--work-tree={}", checkout.files().display());
        let write = [&files, "read-tree", "--reset", "-u", commit];
        git.run(repository, &write, LOCAL_TIMEOUT).await?;
        Ok(checkout)
    }

    fn create(&self) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.scratch())?;
        fs::create_dir(self.files())?;
        fs::set_permissions(self.files(), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;

        fs::create_dir_all(self.directory.join("git/info"))?;
        fs::write(self.directory.join("git/info/attributes"), ATTRIBUTES)
    }

    fn has_full_download(&self) -> bool {
        let packs = fs::read_dir(self.directory.join("git/objects/pack")).into_iter().flatten();
        packs.flatten().any(|pack| pack.metadata().is_ok_and(|file| file.len() >= FILE_BYTES_MAX))
    }

    /// Notes the submodules in the output of `git ls-tree`, and returns the room that the files need.
    fn measure(&mut self, listing: &str) -> Reply<u64> {
        let mut bytes = 0_u64;
        let mut count = 0;
        for (fields, path) in listing.split('\0').filter_map(|entry| entry.split_once('\t')) {
            if fields.starts_with("160000") {
                self.submodules.push(Path::new(ROOT).join(path));
            }
            let size = fields.rsplit(' ').next().and_then(|size| size.parse().ok());
            bytes = bytes.saturating_add(size.unwrap_or(0));
            count += 1;
        }

        if count > FILES_MAX || bytes > BYTES_MAX || listing.len() >= OUTPUT_BYTES_MAX {
            let limit = BYTES_MAX >> 30;
            return Err(refused(format!("the commit has over {FILES_MAX} files or {limit} GiB")));
        }
        Ok(bytes + count as u64 * OVERHEAD_BYTES)
    }

    fn files(&self) -> PathBuf {
        self.directory.join("files")
    }

    /// Returns an empty directory that the repository cannot reach.
    pub(super) fn scratch(&self) -> PathBuf {
        self.directory.join("scratch")
    }

    fn open(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let relative = Path::new(".").join(path.strip_prefix(ROOT).map_err(|_| outside())?);
        if let Some(submodule) = self.submodules.iter().find(|own| path.starts_with(own)) {
            return Err(in_submodule(submodule));
        }

        let root = File::open(self.files())?;
        let flags = flags | OFlags::CLOEXEC;
        match confined::open(root.as_fd(), &relative, flags, Links::Beneath, Mounts::Refuse) {
            Err(Errno::XDEV) => Err(outside()),
            opened => Ok(opened?.into()),
        }
    }

    /// Returns the node's path for a path of the project, without links.
    pub(super) fn locate(&self, path: &Path) -> io::Result<PathBuf> {
        // Nothing changes a checkout, so a path that stays inside it now does so later too.
        self.open(path, OFlags::PATH)?;
        self.files().join(path.strip_prefix(ROOT).map_err(|_| outside())?).canonicalize()
    }

    pub(super) fn paths_read(&self) -> Vec<PathBuf> {
        self.files_read.lock().keys().cloned().collect()
    }

    /// Returns a digest of the names, modes and contents of the files that have been read so far.
    pub(super) fn digest_of_files_read(&self) -> String {
        let mut hash = Sha256::new();
        for (path, content) in &*self.files_read.lock() {
            hash.update([path.as_os_str().as_bytes(), b"\0", content].concat());
        }
        ids::hex(&hash.finalize())
    }

    /// Adds the names, modes and contents of everything below a directory of the project to `hash`.
    pub(super) fn hash_tree(&self, directory: &Path, hash: &mut Sha256) -> io::Result<()> {
        let top = self.locate(directory)?;
        let root = self.files().canonicalize()?;

        for entry in walkdir::WalkDir::new(&top).sort_by_file_name() {
            let entry = entry?;
            let name = entry.path().strip_prefix(&root).map_err(|_| outside())?;
            let metadata = entry.metadata()?;
            hash.update(name.as_os_str().as_bytes());
            hash.update(format!("\0{:o}\0", metadata.mode()));

            if metadata.is_symlink() {
                hash.update(entry.path().read_link()?.as_os_str().as_bytes());
            } else if metadata.is_file() {
                let mut file = File::open(entry.path())?;
                let mut start = Vec::new();
                (&mut file).take(LFS_POINTER.len() as u64).read_to_end(&mut start)?;
                refuse_pointer(name, &start)?;

                hash.update(metadata.len().to_be_bytes());
                io::copy(&mut start.chain(file), hash)?;
            } else if self.submodules.contains(&Path::new(ROOT).join(name)) {
                return Err(in_submodule(name));
            }
        }
        Ok(())
    }
}

fn is_default_env_file(path: &Path) -> bool {
    path.starts_with(ROOT) && path.ends_with(".env")
}

impl Disk for Checkout {
    /// A `.env` is seldom committed. It counts as empty then, so that it gets the variables that users set.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self.read_up_to(path, TEXT_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound && is_default_env_file(path) => {
                Ok(Vec::new())
            }
            read => read,
        }
    }

    fn is_file(&self, path: &Path) -> bool {
        match self.entry(path, true) {
            Ok(entry) => entry.is_file,
            Err(error) if error.kind() == ErrorKind::NotFound => is_default_env_file(path),
            // Reading a link that leads out says so, whereas skipping it would hide that.
            Err(_) => path.starts_with(ROOT),
        }
    }

    fn has_files(&self, path: &Path) -> bool {
        assembly::has_files(self, path)
    }
}

impl ProjectFiles for Checkout {
    fn entry(&self, path: &Path, follows_link: bool) -> io::Result<Entry> {
        let flags = if follows_link { OFlags::PATH } else { OFlags::PATH | OFlags::NOFOLLOW };
        Ok(self.open(path, flags)?.metadata()?.into())
    }

    fn list(&self, directory: &Path, count_max: usize) -> io::Result<Vec<PathBuf>> {
        let entries = fs::read_dir(self.locate(directory)?)?.take(count_max);
        entries.map(|entry| Ok(directory.join(entry?.file_name()))).collect()
    }

    fn read_up_to(&self, path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
        let mut file = self.open(path, OFlags::RDONLY)?;
        let metadata = file.metadata()?;
        if metadata.len() > bytes_max {
            let text = format!("the file is larger than {} KiB", bytes_max >> 10);
            return Err(io::Error::new(ErrorKind::FileTooLarge, text));
        }

        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        refuse_pointer(path.strip_prefix(ROOT).unwrap_or(path), &bytes)?;

        let digest = Sha256::new_with_prefix(metadata.mode().to_be_bytes()).chain_update(&bytes);
        self.files_read.lock().insert(path.to_owned(), digest.finalize().to_vec());
        Ok(bytes)
    }
}
