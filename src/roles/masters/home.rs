//! What a data directory says about its master: which member it is, of which cluster.
//!
//! | file | what it says |
//! |---|---|
//! | `member-id` | this master's number among the cluster's, minted once |
//! | `next-member-id` | the one that it asks for, after it has lost its store |
//! | `cluster-id` | the cluster |
//! | `former-cluster-ids` | those that it went on from, after a loss: their masters are told |
//! | `joining.json` | what another master sent, until there is a store |
//! | `cluster.json` | the settings of a cluster that was joined: they beat the flags' defaults |
//!
//! Why each is written before it is used: a process may end between any two steps, and the next one
//! goes on from what it finds.
//!
//! Why a cluster's directory without a store founds nothing: agents would take the empty cluster
//! for theirs, by its keys, and stop every pod.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rand::Rng;

use super::book::{self, Book, Record};
use super::join::{self, Admission};
use crate::api::pki::member::{id_text, parse_id};
use crate::api::pki::pin::pin_of;
use crate::api::pki::{read_secret, write_secret};
use crate::config::Server;
use crate::object::Value;
use crate::roles::agent::identity::read_token;
use crate::roles::node;
use crate::roles::token::JoinToken;
use crate::stdx::ids;

const MEMBER: &str = "member-id";
const NEXT_MEMBER: &str = "next-member-id";
const CLUSTER: &str = "cluster-id";
const FORMER: &str = "former-cluster-ids";
const JOINING: &str = "joining.json";
const SETTINGS: &str = "cluster.json";
/// The store's folder.
pub const STORE: &str = "store";
/// What a disk holds that is otherwise empty.
const LOST_AND_FOUND: &str = "lost+found";
/// The number of masters that are older than numbers.
const FIRST_MEMBER: u64 = 1;

/// Whose data directory it is.
pub struct Home {
    /// This master's number.
    pub member: u64,
    /// The cluster's id.
    pub cluster: String,
    /// The ids of those that it went on from.
    pub former: BTreeSet<String>,
    /// It has been let in and has no store yet.
    pub joining: bool,
    dir: PathBuf,
}

impl Home {
    /// Reads who this master is. The first time it founds a cluster, or, with `--join`, asks one to
    /// let it in. The options take over the settings of a cluster that was joined.
    pub async fn open(options: &mut Server, own: &Record) -> anyhow::Result<Self> {
        let dir = options.data_dir.clone();
        let has_store = has_store(&dir)?;
        let begun = read_secret(&dir.join(JOINING))?;
        let mut joining = begun.is_some();
        if let Some(text) = begun {
            install(&dir, &serde_json::from_str(&text).context(JOINING)?)?;
        } else if let Some(url) = options.join.clone() {
            let token = read_token(options.token_file.as_deref());
            if has_store {
                // The file of a token that has done its duty may be gone.
                let token = token.ok().flatten().and_then(|text| JoinToken::parse(&text).ok());
                token.map_or(Ok(()), |token| check_cluster(&dir, &token))?;
            } else {
                enter(&dir, &url, token, own).await?;
                joining = true;
            }
        } else if !has_store {
            check_new(&dir)?;
        }
        if let Some(text) = read_secret(&dir.join(SETTINGS))? {
            let settings: Value = serde_json::from_str(&text).context(SETTINGS)?;
            adopt(options, &node::Cluster::read(&settings)?)?;
        }
        let (member, cluster, former) = (member_id(&dir)?, cluster_id(&dir)?, former(&dir)?);
        Ok(Self { member, cluster, former, joining, dir })
    }

    /// The store is there, and knows by itself that it waits for the cluster's state. Whoever moves
    /// it away from now on comes as a new master.
    pub fn begun(&self) -> anyhow::Result<()> {
        Ok(if_there(std::fs::remove_file(self.dir.join(JOINING)))?)
    }
}

/// What was done to a file that need not be there.
fn if_there(done: std::io::Result<()>) -> std::io::Result<()> {
    match done {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Whether there is a store. An empty folder is none: it may be where a disk is to be mounted.
fn has_store(dir: &Path) -> anyhow::Result<bool> {
    let store = dir.join(STORE);
    let entries = match std::fs::read_dir(&store) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries.with_context(|| format!("cannot read {}", store.display()))?,
    };
    for entry in entries {
        if entry?.file_name() != LOST_AND_FOUND {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Before a cluster is founded: the directory must not be that of a master that has lost its store.
/// Keys alone may be there; whoever brings a CA of their own puts it there first.
fn check_new(dir: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(
        !(dir.join(CLUSTER).exists() && dir.join("pki").exists()),
        "{} belongs to a cluster, but its store is missing: {} is empty or not there. An empty \
         cluster would stop all pods, so none is founded. Mount the disk or put the folder back; \
         or restore a snapshot (`clusterd snapshot restore`); or join the other masters anew \
         (--join URL --token-file FILE). For a new cluster `clusterd uninstall` this one first",
        dir.display(),
        dir.join(STORE).display()
    );
    Ok(())
}

/// Asks the cluster behind `url` to let this master in; later starts need neither it nor the token.
async fn enter(
    dir: &Path,
    url: &str,
    token: anyhow::Result<Option<String>>,
    own: &Record,
) -> anyhow::Result<()> {
    if dir.join(CLUSTER).exists() {
        let store = dir.join(STORE);
        tracing::warn!("no store in {}: this master joins as a new one", store.display());
    }
    let token = token?.context(
        "--join needs a token for masters, by --token-file or $CLUSTERD_TOKEN (make one on a \
         master: clusterd token create --master)",
    )?;
    let token = JoinToken::parse(&token).map_err(anyhow::Error::msg)?;
    check_cluster(dir, &token)?;
    let id = applicant(dir)?;
    tracing::info!("joining {url} as master {}", own.name);
    let admission = join::apply(url, &token, id, own).await?;
    forget_masters(dir)?;
    write_secret(&dir.join(JOINING), &serde_json::to_string(&admission)?)?;
    install(dir, &admission)
}

/// The number with which this master asks to be let in, the same at each start. Without its store
/// a member has forgotten its votes, so it comes as another one. It keeps the old number until it
/// is let in, as the store may come back.
fn applicant(dir: &Path) -> anyhow::Result<u64> {
    let was_member = dir.join(CLUSTER).exists();
    number(&dir.join(if was_member { NEXT_MEMBER } else { MEMBER }), false)
}

/// Puts what another master sent where it belongs; again and again if need be.
fn install(dir: &Path, admission: &Admission) -> anyhow::Result<()> {
    admission.keys.install(&dir.join("pki"))?;
    if_there(std::fs::rename(dir.join(NEXT_MEMBER), dir.join(MEMBER)))?;
    Book::open(dir)?.learn(admission.records());
    write_secret(&dir.join(SETTINGS), &admission.settings.to_string())?;
    write_secret(&dir.join(CLUSTER), &admission.cluster_id)?;
    Ok(())
}

/// With `--join` on a directory that has a cluster: it must be the one that the token is from.
fn check_cluster(dir: &Path, token: &JoinToken) -> anyhow::Result<()> {
    let Some(pem) = read_secret(&dir.join("pki/ca.crt"))? else { return Ok(()) };
    use rustls::pki_types::{CertificateDer, pem::PemObject};
    let authority = CertificateDer::from_pem_slice(pem.as_bytes());
    let authority = authority.map_err(|error| anyhow::anyhow!("ca.crt: {error}"))?;
    anyhow::ensure!(
        pin_of(&authority) == token.pin,
        "{} belongs to another cluster than the token; nothing was changed. Choose another \
         --data-dir, or remove this one with `clusterd uninstall`",
        dir.display()
    );
    Ok(())
}

/// This master's number, minted at the first call.
pub fn member_id(dir: &Path) -> anyhow::Result<u64> {
    number(&dir.join(MEMBER), has_store(dir)?)
}

/// The number in a file, minted at the first call; `is_old`: for a master older than numbers.
fn number(path: &Path, is_old: bool) -> anyhow::Result<u64> {
    if let Some(text) = read_secret(path)? {
        let id = parse_id(text.trim());
        return id.with_context(|| format!("{} holds no member's number", path.display()));
    }
    let id = match is_old {
        true => FIRST_MEMBER,
        false => rand::rng().random_range(1..=u64::MAX),
    };
    write_secret(path, &id_text(id))?;
    Ok(id)
}

/// The cluster's id, minted at the first start. The store keeps its own copy and refuses another.
fn cluster_id(dir: &Path) -> anyhow::Result<String> {
    let path = dir.join(CLUSTER);
    if let Some(text) = read_secret(&path)? {
        return Ok(text.trim().to_owned());
    }
    let id = ids::uid();
    write_secret(&path, &id)?;
    Ok(id)
}

fn former(dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    let text = read_secret(&dir.join(FORMER))?.unwrap_or_default();
    Ok(text.lines().map(str::to_owned).collect())
}

/// Notes from which cluster this master's next one goes on.
fn go_on_from(dir: &Path, cluster: &str) -> anyhow::Result<()> {
    let mut all = former(dir)?;
    all.insert(cluster.trim().to_owned());
    let lines: String = all.iter().map(|id| format!("{id}\n")).collect();
    Ok(write_secret(&dir.join(FORMER), &lines)?)
}

/// Says in a folder that is still empty who the first master of a restored cluster is, which has
/// these settings. It goes on from cluster `old`, if the snapshot says whose it is, and from those
/// that `data` knows, which it is for. Gives the master's number and the cluster's id.
pub fn found(
    dir: &Path,
    data: &Path,
    settings: &Value,
    old: Option<&str>,
) -> anyhow::Result<(u64, String)> {
    node::Cluster::read(settings)?;
    write_secret(&dir.join(SETTINGS), &settings.to_string())?;
    let (here, known) = (read_secret(&data.join(CLUSTER))?, former(data)?);
    for id in known.iter().map(String::as_str).chain(here.as_deref()).chain(old) {
        go_on_from(dir, id)?;
    }
    Ok((member_id(dir)?, cluster_id(dir)?))
}

/// Forgets the masters of before, for a master that is none of theirs any more.
pub fn forget_masters(dir: &Path) -> anyhow::Result<()> {
    for old in [JOINING, book::FILE] {
        if_there(std::fs::remove_file(dir.join(old)))?;
    }
    Ok(())
}

/// Before the store becomes the only one of a new cluster. What was sent for joining the old one would
/// take this master back there with its next start.
pub fn leave_cluster(dir: &Path) -> anyhow::Result<()> {
    if let Some(old) = read_secret(&dir.join(CLUSTER))? {
        go_on_from(dir, &old)?;
    }
    for begun in [JOINING, NEXT_MEMBER] {
        if_there(std::fs::remove_file(dir.join(begun)))?;
    }
    Ok(())
}

/// After the store has become the only one of a new cluster.
pub fn rename_cluster(dir: &Path, id: &str) -> anyhow::Result<()> {
    Ok(write_secret(&dir.join(CLUSTER), id)?)
}

/// Takes over the cluster's settings; a flag that says something else is refused.
fn adopt(options: &mut Server, cluster: &node::Cluster) -> anyhow::Result<()> {
    let (own, usual) = (node::Cluster::of(options).to_data(), Server::usual()?);
    let (theirs, usual) = (cluster.to_data(), node::Cluster::of(&usual).to_data());
    for (name, flag) in node::SETTINGS {
        let (own, theirs) = (&own[name], &theirs[name]);
        anyhow::ensure!(
            own == theirs || *own == usual[name],
            "--{flag} is {own}, but the cluster has {theirs}: leave the flag away"
        );
    }
    options.cluster_cidr = cluster.cluster_cidr;
    options.service_cidr = cluster.service_cidr;
    options.cluster_dns = cluster.cluster_dns;
    options.cluster_domain.clone_from(&cluster.cluster_domain);
    options.pod_network = cluster.pod_network;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::pki::tests::temporary;

    fn options(dir: &Path) -> Server {
        Server { data_dir: dir.to_owned(), ..Server::usual().unwrap() }
    }

    #[tokio::test]
    async fn a_master_stays_who_it_is_and_an_old_one_is_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let own = Record::default();
        let first = Home::open(&mut options(dir.path()), &own).await.unwrap();
        let again = Home::open(&mut options(dir.path()), &own).await.unwrap();
        assert_eq!((first.member, &first.cluster), (again.member, &again.cluster));
        assert!(!first.joining);
        let old = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(old.path().join(STORE).join("state")).unwrap();
        let old = Home::open(&mut options(old.path()), &own).await.unwrap();
        assert_eq!(old.member, FIRST_MEMBER);
    }

    #[tokio::test]
    async fn what_another_master_sent_is_enough_to_go_on() {
        let (_dir, _, pki) = temporary();
        let mut far = options(Path::new("/nowhere"));
        far.service_cidr = "10.99.0.0/16".parse().unwrap();
        far.cluster_dns = "10.99.0.10".parse().unwrap();
        let admission = Admission {
            cluster_id: "theirs".to_owned(),
            keys: pki.shared().unwrap(),
            settings: node::Cluster::of(&far).to_data(),
            members: [(id_text(1), Record::default())].into(),
        };
        let dir = tempfile::tempdir().unwrap();
        let text = serde_json::to_string(&admission).unwrap();
        write_secret(&dir.path().join(JOINING), &text).unwrap();
        write_secret(&dir.path().join(MEMBER), &id_text(5)).unwrap();
        write_secret(&dir.path().join(NEXT_MEMBER), &id_text(6)).unwrap();
        let mut near = options(dir.path());
        let home = Home::open(&mut near, &Record::default()).await.unwrap();
        assert_eq!((home.member, home.cluster.as_str(), home.joining), (6, "theirs", true));
        assert_eq!(near.service_cidr, far.service_cidr);
        assert_eq!(Book::open(dir.path()).unwrap().watch().borrow().len(), 1);
        home.begun().unwrap();
        std::fs::create_dir_all(dir.path().join(STORE).join("state")).unwrap();
        let mut near = options(dir.path());
        near.cluster_domain = "example.org".to_owned();
        let refused = Home::open(&mut near, &Record::default()).await.err().unwrap();
        assert!(refused.to_string().contains("--cluster-domain"), "{refused}");
    }

    #[tokio::test]
    async fn who_goes_on_in_another_cluster_knows_which_ones_it_left() {
        let dir = tempfile::tempdir().unwrap();
        let own = Record::default();
        let old = Home::open(&mut options(dir.path()), &own).await.unwrap();
        assert!(old.former.is_empty());
        for new in ["second", "third"] {
            // As when the first attempt was cut off.
            leave_cluster(dir.path()).unwrap();
            leave_cluster(dir.path()).unwrap();
            rename_cluster(dir.path(), new).unwrap();
        }
        let new = Home::open(&mut options(dir.path()), &own).await.unwrap();
        assert_eq!((new.member, new.cluster.as_str()), (old.member, "third"));
        assert_eq!(new.former, BTreeSet::from([old.cluster, "second".to_owned()]));
    }

    #[test]
    fn a_restored_cluster_goes_on_from_all_that_its_directory_knows() {
        let (data, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        go_on_from(data.path(), "first").unwrap();
        rename_cluster(data.path(), "second").unwrap();
        let settings = node::Cluster::of(&Server::usual().unwrap()).to_data();
        // Older snapshots do not say whose they are.
        found(dir.path(), data.path(), &settings, None).unwrap();
        let told = ["first", "second"].map(str::to_owned);
        assert_eq!(former(dir.path()).unwrap(), BTreeSet::from(told));
    }

    #[tokio::test]
    async fn a_master_without_its_store_founds_no_second_cluster() {
        let (dir, _, _keys) = temporary();
        let (data, own) = (dir.path(), Record::default());
        // Keys alone are a CA that somebody brings along.
        let first = Home::open(&mut options(data), &own).await.unwrap();
        for found in ["pki", STORE, "store/lost+found"] {
            std::fs::create_dir_all(data.join(found)).unwrap();
            let refused = Home::open(&mut options(data), &own).await.err().unwrap();
            assert!(refused.to_string().contains("its store is missing"), "{refused}");
        }
        std::fs::create_dir(data.join("store/state")).unwrap();
        let again = Home::open(&mut options(data), &own).await.unwrap();
        assert_eq!((first.member, first.cluster), (again.member, again.cluster));
    }

    #[test]
    fn who_has_lost_its_store_asks_to_be_let_in_as_another_member() {
        let dir = tempfile::tempdir().unwrap();
        let new = applicant(dir.path()).unwrap();
        assert_eq!(new, member_id(dir.path()).unwrap());
        cluster_id(dir.path()).unwrap();
        let next = applicant(dir.path()).unwrap();
        assert_ne!(next, new);
        assert_eq!(next, applicant(dir.path()).unwrap(), "it may have been let in already");
        assert_eq!(new, member_id(dir.path()).unwrap(), "its store may come back");
    }

    #[tokio::test]
    async fn the_directory_of_another_cluster_is_left_alone() {
        let (dir, _, _ours) = temporary();
        let (_foreign, _, foreign) = temporary();
        let token = JoinToken::generate(&pin_of(foreign.ca().certificate()));
        let file = dir.path().join("token");
        std::fs::write(&file, token.reveal()).unwrap();
        let mut options = options(dir.path());
        options.join = Some("https://192.0.2.1:6443".to_owned());
        options.token_file = Some(file);
        let refused = Home::open(&mut options, &Record::default()).await.err().unwrap();
        assert!(refused.to_string().contains("another cluster"), "{refused}");
    }
}
