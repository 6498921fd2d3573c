//! Where snapshots are kept: a directory, or a bucket that speaks S3.
//!
//! Why names that say whose, when and how far: a list needs no file to be opened, and several
//! clusters can share a bucket without one pruning the other's. Why the cluster's id and not its CA:
//! a restored copy keeps the CA, and may be no more than a rehearsal. Why by revisions and not by
//! times: a clock may have been wrong for a while, and the revisions of one cluster only grow.

use std::fmt;
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::format::Header;
use super::s3::Bucket;
use crate::api::pki::make_dir;
use crate::object::time;
use crate::stdx::files::{Fresh, sweep};

const PREFIX: &str = "clusterd-";
const SUFFIX: &str = ".snapshot";
/// As in 20261231T235959Z.
const TIME: &str = "%Y%m%dT%H%M%SZ";
/// Behind the revision of one that somebody has asked for.
const MANUAL: &str = "manual";
/// Digits of the cluster's id that a name carries.
const CLUSTER_DIGITS: usize = 8;
const MIB: u64 = 1024 * 1024;
/// Free bytes that a snapshot leaves to others. The store may lie beside it, which refuses writes below
/// 256 MiB.
const FREE_BYTES_MIN: u64 = 320 * MIB;
/// Bytes that are written at once, and before each look at the free space.
const WRITE_BYTES: usize = 1024 * 1024;
/// How long a half-written snapshot is left alone; whoever still writes touches it all the time.
const LEFTOVER_AGE: Duration = Duration::from_secs(24 * 3600);

/// What a snapshot's name says. Sorted: the clusters, each oldest first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Name {
    /// The first digits of the cluster's id. Earlier versions took those of its CA's hash: to a
    /// cluster such snapshots are another's, and none of them goes by itself.
    pub cluster: String,
    /// The newest revision in it.
    pub revision: u64,
    /// When it was taken.
    pub taken_at: Timestamp,
    /// Somebody has asked for it, so it stays until somebody removes it.
    pub manual: bool,
}

impl Name {
    /// The name of the snapshot that says this of itself, taken by a master on its own.
    pub fn of(header: &Header) -> anyhow::Result<Self> {
        let cluster = header.cluster_id.as_ref().unwrap_or(&header.cluster);
        let taken_at = time::parse(&header.taken_at).context("the snapshot has no time")?;
        Ok(Self::new(cluster, taken_at, header.revision))
    }

    /// The name of a cluster's snapshot.
    pub fn new(cluster: &str, taken_at: Timestamp, revision: u64) -> Self {
        let cluster = cluster.chars().take(CLUSTER_DIGITS).collect();
        Self { cluster, revision, taken_at, manual: false }
    }

    /// Whether it is a snapshot of the cluster with this id.
    pub fn is_of(&self, cluster: &str) -> bool {
        cluster.starts_with(&self.cluster)
    }

    /// Reads a file's name; `None` for what is not ours.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.split('-');
        let (cluster, time, revision) = (parts.next()?, parts.next()?, parts.next()?);
        let taken_at = DateTime::strptime(TIME, time).ok()?.to_zoned(TimeZone::UTC).ok()?;
        let name = Self {
            cluster: cluster.to_owned(),
            taken_at: taken_at.timestamp(),
            revision: revision.strip_prefix('r')?.parse().ok()?,
            manual: parts.next() == Some(MANUAL),
        };
        // Whatever else would be read the same way is not what we write.
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = self.taken_at.strftime(TIME);
        write!(out, "{PREFIX}{}-{time}-r{}", self.cluster, self.revision)?;
        if self.manual {
            write!(out, "-{MANUAL}")?;
        }
        out.write_str(SUFFIX)
    }
}

/// Writes a snapshot to whatever takes its bytes.
pub type Produce = Box<dyn FnOnce(&mut dyn Write) -> anyhow::Result<()> + Send>;

/// A directory or a bucket.
#[derive(Clone)]
pub enum Place {
    /// Readable by its owner alone.
    Directory(PathBuf),
    /// Over HTTP.
    Bucket(Bucket),
}

impl Place {
    /// Reads `--dir`: a path, or `s3://BUCKET/PREFIX?endpoint=URL&region=NAME`.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        match text.starts_with("s3:") {
            true => Ok(Self::Bucket(Bucket::parse(text)?)),
            false => Ok(Self::Directory(PathBuf::from(text))),
        }
    }

    /// The snapshots there, with their sizes in bytes, in order.
    pub async fn list(&self) -> anyhow::Result<Vec<(Name, u64)>> {
        let files = match self {
            Self::Directory(dir) => files(dir)?,
            Self::Bucket(bucket) => bucket.list().await?,
        };
        let known = |(name, size): (String, u64)| Some((Name::parse(&name)?, size));
        let mut found: Vec<_> = files.into_iter().filter_map(known).collect();
        found.sort();
        Ok(found)
    }

    /// Keeps what `produce` writes, whole or not at all.
    pub async fn save(&self, name: &Name, produce: Produce) -> anyhow::Result<()> {
        match self {
            Self::Directory(dir) => {
                let (dir, name) = (dir.clone(), name.to_string());
                let write = move || write_file(&dir, &name, FREE_BYTES_MIN, produce);
                tokio::task::spawn_blocking(write).await?
            }
            Self::Bucket(bucket) => bucket.save(&name.to_string(), produce).await,
        }
    }

    /// Opens a snapshot; to be read where blocking is allowed.
    pub async fn open(&self, name: &Name) -> anyhow::Result<Box<dyn Read + Send>> {
        match self {
            Self::Directory(dir) => open_file(&dir.join(name.to_string())),
            Self::Bucket(bucket) => bucket.open(&name.to_string()).await,
        }
    }

    /// Deletes a snapshot.
    pub async fn delete(&self, name: &Name) -> anyhow::Result<()> {
        match self {
            Self::Directory(dir) => {
                let path = dir.join(name.to_string());
                std::fs::remove_file(&path).with_context(|| format!("cannot delete {path:?}"))
            }
            Self::Bucket(bucket) => bucket.delete(&name.to_string()).await,
        }
    }

    /// Deletes all but the newest `keep` of each cluster. After a master took one on its own: only
    /// of its cluster, never itself, and none that somebody has asked for. Gives the names of what
    /// is gone.
    pub async fn prune(&self, keep: usize, taken: Option<&Name>) -> anyhow::Result<Vec<Name>> {
        let names = self.list().await?.into_iter().map(|(name, _)| name);
        let concerned =
            |name: &Name| taken.is_none_or(|taken| taken.cluster == name.cluster && !name.manual);
        let names: Vec<Name> = names.filter(concerned).collect();
        let mut gone = Vec::new();
        for group in names.chunk_by(|left, right| left.cluster == right.cluster) {
            let old = &group[..group.len().saturating_sub(keep)];
            // In a cluster where nothing changes, the clock alone says which is newer.
            for name in old.iter().filter(|name| taken != Some(*name)) {
                self.delete(name).await?;
                gone.push(name.clone());
            }
        }
        Ok(gone)
    }
}

impl fmt::Display for Place {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(dir) => write!(out, "{}", dir.display()),
            Self::Bucket(bucket) => write!(out, "{bucket}"),
        }
    }
}

/// Writes a snapshot as a file; blocks.
fn write_file(dir: &Path, name: &str, free_bytes_min: u64, produce: Produce) -> anyhow::Result<()> {
    make_dir(dir)?;
    let is_ours = |name: &str| Name::parse(name).is_some();
    if let Err(error) = sweep(dir, LEFTOVER_AGE, is_ours) {
        tracing::warn!("half-written snapshots stay in {}: {error}", dir.display());
    }
    let path = dir.join(name);
    let failed = || format!("cannot write {path:?}");
    let file = Fresh::begin(&path).with_context(failed)?;
    let file = Considerate { file, dir: dir.to_owned(), free_bytes_min };
    let mut out = BufWriter::with_capacity(WRITE_BYTES, file);
    produce(&mut out).with_context(failed)?;
    let written = out.into_inner().map_err(io::IntoInnerError::into_error);
    written.and_then(|written| written.file.keep()).with_context(failed)
}

/// A file that grows for as long as it leaves room to others.
struct Considerate {
    file: Fresh,
    dir: PathBuf,
    free_bytes_min: u64,
}

impl Write for Considerate {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        let free = disk.f_bavail * disk.f_frsize;
        // Some file systems of the network count nothing.
        if free < self.free_bytes_min && disk.f_blocks > 0 {
            return Err(io::Error::other(format!(
                "{} MiB are free there and {} must stay free: make room, or keep snapshots elsewhere",
                free / MIB,
                self.free_bytes_min / MIB
            )));
        }
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A snapshot that lies anywhere as a file.
pub fn open_file(path: &Path) -> anyhow::Result<Box<dyn Read + Send>> {
    let file = std::fs::File::open(path).with_context(|| format!("cannot read {path:?}"))?;
    Ok(Box::new(std::io::BufReader::new(file)))
}

/// The folder for snapshots in a data directory, if there are any; also if nobody can tell.
pub fn folder_in(data: &Path) -> Option<PathBuf> {
    let dir = data.join(super::FOLDER);
    let is_ours = |(name, _): &(String, u64)| Name::parse(name).is_some();
    files(&dir).ok().is_none_or(|files| files.iter().any(is_ours)).then_some(dir)
}

fn files(dir: &Path) -> anyhow::Result<Vec<(String, u64)>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot read {dir:?}"))?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry?;
        files.push((entry.file_name().to_string_lossy().into_owned(), entry.metadata()?.len()));
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn name(cluster: &str, second: i64) -> Name {
        Name::new(cluster, Timestamp::from_second(1_800_000_000 + second).unwrap(), 7)
    }

    #[test]
    fn a_name_is_read_back_and_others_are_not_ours() {
        let name = name("0123456789abcdef", 0);
        let text = name.to_string();
        assert_eq!(text, "clusterd-01234567-20270115T080000Z-r7.snapshot");
        assert_eq!(Name::parse(&text), Some(name.clone()));
        assert!(name.is_of("0123456789abcdef") && !name.is_of("11234567"));
        let manual = Name { manual: true, ..name };
        let text = manual.to_string();
        assert_eq!(text, "clusterd-01234567-20270115T080000Z-r7-manual.snapshot");
        assert_eq!(Name::parse(&text), Some(manual));
        for other in [
            "clusterd-01234567-20270115T080000Z-r7-automatic.snapshot",
            "clusterd-01234567-20270115T080000Z-r7.snapshot.new",
            "clusterd-01234567-20270115T080000Z-r07.snapshot",
            "clusterd-01234567-20271315T080000Z-r7.snapshot",
            "letter.txt",
        ] {
            assert_eq!(Name::parse(other), None, "{other}");
        }
    }

    #[tokio::test]
    async fn a_directory_keeps_whole_snapshots_and_prunes_each_cluster_by_itself() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::Directory(dir.path().join("snapshots"));
        assert_eq!(place.list().await.unwrap(), []);
        let write = |text: &'static str| -> Produce {
            Box::new(move |out| Ok(out.write_all(text.as_bytes())?))
        };
        for second in 0..3 {
            place.save(&name("aaaaaaaa", second), write("12345")).await.unwrap();
        }
        place.save(&name("bbbbbbbb", 0), write("1")).await.unwrap();
        let failing: Produce = Box::new(|out| {
            out.write_all(b"half")?;
            anyhow::bail!("the master went away")
        });
        assert!(place.save(&name("bbbbbbbb", 1), failing).await.is_err());
        assert_eq!(place.list().await.unwrap().len(), 4);
        assert_eq!(std::fs::read_dir(dir.path().join("snapshots")).unwrap().count(), 4);
        let path = dir.path().join("snapshots").join(name("aaaaaaaa", 0).to_string());
        assert_eq!(std::fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);

        assert_eq!(place.prune(1, Some(&name("bbbbbbbb", 0))).await.unwrap(), []);
        let gone = place.prune(1, None).await.unwrap();
        assert_eq!(gone, [name("aaaaaaaa", 0), name("aaaaaaaa", 1)]);
        let left = place.list().await.unwrap();
        assert_eq!(left, [(name("aaaaaaaa", 2), 5), (name("bbbbbbbb", 0), 1)]);
        let mut text = String::new();
        place.open(&left[0].0).await.unwrap().read_to_string(&mut text).unwrap();
        assert_eq!(text, "12345");
    }

    #[tokio::test]
    async fn a_master_removes_none_that_somebody_has_asked_for() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::Directory(dir.path().to_owned());
        let manual = Name { manual: true, ..name("aaaaaaaa", 0) };
        let (old, new) = (name("aaaaaaaa", 1), name("aaaaaaaa", 2));
        for name in [&manual, &old, &new] {
            place.save(name, Box::new(|_| Ok(()))).await.unwrap();
        }
        assert_eq!(place.prune(1, Some(&new)).await.unwrap(), [old]);
        assert_eq!(place.prune(1, None).await.unwrap(), [manual]);
    }

    #[tokio::test]
    async fn a_clock_that_was_ahead_costs_no_later_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::Directory(dir.path().to_owned());
        let year = 365 * 86_400;
        let with = |revision: u64, second: i64| Name { revision, ..name("aaaaaaaa", second) };
        let (ahead, right, back) = (with(10, year), with(20, 0), with(5, 60));
        for name in [&ahead, &right] {
            place.save(name, Box::new(|_| Ok(()))).await.unwrap();
        }
        assert_eq!(place.prune(1, Some(&right)).await.unwrap(), [ahead]);
        // Whatever its name says, what was just taken stays.
        place.save(&back, Box::new(|_| Ok(()))).await.unwrap();
        assert_eq!(place.prune(1, Some(&back)).await.unwrap(), []);
        assert_eq!(place.prune(1, None).await.unwrap(), [back]);
    }

    #[test]
    fn a_snapshot_leaves_room_and_what_a_killed_one_left_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &Name| dir.path().join(name.to_string());
        let killed = dir.path().join(format!("{}.new", name("aaaaaaaa", 0)));
        let long_ago = std::time::SystemTime::now() - LEFTOVER_AGE * 2;
        std::fs::File::create(&killed).unwrap().set_modified(long_ago).unwrap();
        let (full, whole) = (name("aaaaaaaa", 1), name("aaaaaaaa", 2));
        let save = |name: &Name, free_bytes_min: u64| {
            let produce: Produce = Box::new(|out| Ok(out.write_all(b"12345")?));
            write_file(dir.path(), &name.to_string(), free_bytes_min, produce)
        };
        let refused = format!("{:#}", save(&full, u64::MAX).unwrap_err());
        assert!(refused.contains("must stay free"), "{refused}");
        assert!(!killed.exists());
        save(&whole, 0).unwrap();
        assert!(!file(&full).exists() && file(&whole).exists());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
