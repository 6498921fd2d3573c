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
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use super::addresses::Book;
use super::join::{self, Admission};
use crate::api::masters::files::{
    CLUSTER, JOINING, MEMBER, NEXT_MEMBER, SETTINGS, STORE, cluster_id, forget_masters, former,
    has_store, if_there, member_id, number,
};
use crate::api::masters::records::Record;
use crate::api::pki::pin::pin_of;
use crate::api::pki::{read_secret, write_secret};
use crate::membership::agent::identity::read_token;
use crate::membership::token::JoinToken;
use crate::object::Value;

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
    /// The settings of a cluster that was joined or restored.
    pub settings: Option<Value>,
    dir: PathBuf,
}

/// The server flags that determine how a master enters a cluster.
#[derive(Clone, Default)]
pub struct Options {
    pub data_dir: PathBuf,
    /// The URL of a master of the cluster to join.
    pub join: Option<String>,
    pub token_file: Option<PathBuf>,
}

impl Home {
    /// Reads who this master is. The first time it founds a cluster, or, with `--join`, asks one to
    /// let it in. The options take over the settings of a cluster that was joined.
    pub async fn open(options: &Options, own: &Record) -> anyhow::Result<Self> {
        let dir = options.data_dir.clone();
        let has_store = has_store(&dir)?;
        let begun = read_secret(&dir.join(JOINING))?;
        let mut joining = pending.is_some();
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
        let settings = read_secret(&dir.join(SETTINGS))?.map(|text| serde_json::from_str(&text));
        let settings = settings.transpose().context(SETTINGS)?;
        let (member, cluster, former) = (member_id(&dir)?, cluster_id(&dir)?, former(&dir)?);
        Ok(Self { member, cluster, former, joining, settings, dir })
    }

    /// The store is there, and knows by itself that it waits for the cluster's state. Whoever moves
    /// it away from now on comes as a new master.
    pub fn begun(&self) -> anyhow::Result<()> {
        Ok(if_there(std::fs::remove_file(self.dir.join(JOINING)))?)
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::masters::files::{
        FIRST_MEMBER, found, go_on_from, leave_cluster, rename_cluster,
    };
    use crate::api::pki::member::id_text;
    use crate::api::pki::tests::temporary;

    fn options(dir: &Path) -> Options {
        Options { data_dir: dir.to_owned(), ..Options::default() }
    }

    #[tokio::test]
    async fn a_master_stays_who_it_is_and_an_old_one_is_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let own = Record::default();
        let first = Home::open(&options(dir.path()), &own).await.unwrap();
        let again = Home::open(&options(dir.path()), &own).await.unwrap();
        assert_eq!((first.member, &first.cluster), (again.member, &again.cluster));
        assert!(!first.joining);
        let old = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(old.path().join(STORE).join("state")).unwrap();
        let old = Home::open(&options(old.path()), &own).await.unwrap();
        assert_eq!(old.member, FIRST_MEMBER);
    }

    #[tokio::test]
    async fn what_another_master_sent_is_enough_to_go_on() {
        let (_dir, _, pki) = temporary();
        let settings = serde_json::json!({"serviceCIDR": "10.99.0.0/16"});
        let admission = Admission {
            cluster_id: "theirs".to_owned(),
            keys: pki.shared().unwrap(),
            settings: settings.clone(),
            members: [(id_text(1), Record::default())].into(),
        };
        let dir = tempfile::tempdir().unwrap();
        let text = serde_json::to_string(&admission).unwrap();
        write_secret(&dir.path().join(JOINING), &text).unwrap();
        write_secret(&dir.path().join(MEMBER), &id_text(5)).unwrap();
        write_secret(&dir.path().join(NEXT_MEMBER), &id_text(6)).unwrap();
        let home = Home::open(&options(dir.path()), &Record::default()).await.unwrap();
        assert_eq!((home.member, home.cluster.as_str(), home.joining), (6, "theirs", true));
        assert_eq!(home.settings.as_ref(), Some(&settings));
        assert_eq!(Book::open(dir.path()).unwrap().watch().borrow().len(), 1);
        home.begun().unwrap();
        std::fs::create_dir_all(dir.path().join(STORE).join("state")).unwrap();
        let restarted = Home::open(&options(dir.path()), &Record::default()).await.unwrap();
        assert_eq!((restarted.joining, restarted.settings), (false, Some(settings)));
    }

    #[tokio::test]
    async fn who_goes_on_in_another_cluster_knows_which_ones_it_left() {
        let dir = tempfile::tempdir().unwrap();
        let own = Record::default();
        let old = Home::open(&options(dir.path()), &own).await.unwrap();
        assert!(old.former.is_empty());
        for new in ["second", "third"] {
            // As when the first attempt was cut off.
            leave_cluster(dir.path()).unwrap();
            leave_cluster(dir.path()).unwrap();
            rename_cluster(dir.path(), new).unwrap();
        }
        let new = Home::open(&options(dir.path()), &own).await.unwrap();
        assert_eq!((new.member, new.cluster.as_str()), (old.member, "third"));
        assert_eq!(new.former, BTreeSet::from([old.cluster, "second".to_owned()]));
    }

    #[test]
    fn a_restored_cluster_goes_on_from_all_that_its_directory_knows() {
        let (data, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        go_on_from(data.path(), "first").unwrap();
        rename_cluster(data.path(), "second").unwrap();
        let settings = serde_json::json!({});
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
        let first = Home::open(&options(data), &own).await.unwrap();
        for found in ["pki", STORE, "store/lost+found"] {
            std::fs::create_dir_all(data.join(found)).unwrap();
            let refused = Home::open(&options(data), &own).await.err().unwrap();
            assert!(refused.to_string().contains("its store is missing"), "{refused}");
        }
        std::fs::create_dir(data.join("store/state")).unwrap();
        let again = Home::open(&options(data), &own).await.unwrap();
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
        let refused = Home::open(&options, &Record::default()).await.err().unwrap();
        assert!(refused.to_string().contains("another cluster"), "{refused}");
    }
}
