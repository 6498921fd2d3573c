//! Determines at startup which member of which cluster a master is: it loads that from the data directory
//! (see [`crate::api::masters::files`]), creates a cluster, or joins one.
//!
//! Each file is written before its content is used, so a restart after a crash at any step resumes from
//! what is on disk.
//!
//! A directory that belongs to a cluster but has no store never starts a new cluster. Agents would trust
//! the empty cluster, because its keys are the same, and stop every pod.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::addresses::AddressBook;
use super::join::{self, JoinResponse};
use crate::api::masters::files::{
    CLUSTER, JOINING, MEMBER, NEXT_MEMBER, SETTINGS, STORE, cluster_id, former_clusters, has_store,
    ignore_not_found, member_id, read_or_generate_id, remove_peer_state,
};
use crate::api::masters::records::MemberRecord;
use crate::certificates::ca_hash::ca_cert_hash;
use crate::certificates::replacement::has_replaced;
use crate::certificates::{read_secret, write_secret};
use crate::cluster::membership::agent::identity::read_token;
use crate::cluster::membership::token::JoinToken;
use crate::object::Value;

/// The identity of a master, as recorded in its data directory.
pub struct MemberState {
    /// The Raft member ID.
    pub member: u64,
    /// The cluster ID.
    pub cluster: String,
    /// The IDs of earlier clusters that this one replaced through a restore or quorum-loss recovery.
    pub former_clusters: BTreeSet<String>,
    /// Whether the cluster has accepted this master's join request but its local store does not exist
    /// yet.
    pub joining: bool,
    /// The cluster settings from the join response or the restored snapshot, if any.
    pub settings: Option<Value>,
    dir: PathBuf,
}

/// The server flags that determine whether a master creates a cluster or joins one.
#[derive(Clone, Default)]
pub struct Options {
    pub data_dir: PathBuf,
    /// The URL of a master of the cluster to join.
    pub join: Option<String>,
    pub token_file: Option<PathBuf>,
}

impl MemberState {
    /// Loads the master's identity. On the first start it creates a cluster or, with `--join`, joins one.
    pub async fn open(options: &Options, own: &MemberRecord) -> anyhow::Result<Self> {
        let dir = options.data_dir.clone();
        let has_store = has_store(&dir)?;

        let pending = read_secret(&dir.join(JOINING))?;
        let mut joining = pending.is_some();
        if let Some(text) = pending {
            write_join_response_files(&dir, &serde_json::from_str(&text).context(JOINING)?)?;
        } else if let Some(url) = options.join.clone() {
            let token = read_token(options.token_file.as_deref());
            if has_store {
                // The token file may have been deleted after the join.
                let token = token.ok().flatten().and_then(|text| JoinToken::parse(&text).ok());
                token.map_or(Ok(()), |token| check_token_matches_cluster(&dir, &token))?;
            } else {
                join_cluster(&dir, &url, token, own).await?;
                joining = true;
            }
        } else if !has_store {
            check_store_not_lost(&dir)?;
        }

        let settings = read_secret(&dir.join(SETTINGS))?.map(|text| serde_json::from_str(&text));
        let settings = settings.transpose().context(SETTINGS)?;
        Ok(Self {
            member: member_id(&dir)?,
            cluster: cluster_id(&dir)?,
            former_clusters: former_clusters(&dir)?,
            joining,
            settings,
            dir,
        })
    }

    /// Deletes the saved join response once the local store exists. From then on, the store records that
    /// it is waiting for a Raft snapshot from the leader. If the store is lost later, the master has to
    /// join as a new member.
    pub fn finish_join(&self) -> anyhow::Result<()> {
        Ok(ignore_not_found(std::fs::remove_file(self.dir.join(JOINING)))?)
    }
}

/// Refuses to create a cluster in the directory of a master that has lost its store. A directory with
/// only keys is accepted, so that users can provide their own CA.
fn check_store_not_lost(dir: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(
        !(dir.join(CLUSTER).exists() && dir.join("pki").exists()),
        "{} belongs to a cluster, but its store is missing: {} is empty or absent. Refusing to \
         create an empty cluster, which would stop all pods. Mount the disk or put the directory \
         back, restore a snapshot (`clusterd snapshot restore`), or rejoin the other masters \
         (--join URL --token-file FILE). To create a new cluster, run `clusterd uninstall` first",
        dir.display(),
        dir.join(STORE).display()
    );
    Ok(())
}

/// Joins the cluster at `url`. Later starts need neither the URL nor the token.
async fn join_cluster(
    dir: &Path,
    url: &str,
    token: anyhow::Result<Option<String>>,
    own: &MemberRecord,
) -> anyhow::Result<()> {
    if dir.join(CLUSTER).exists() {
        let store = dir.join(STORE);
        tracing::warn!(path = %store.display(), "store is missing, joining as a new member");
    }

    let token = token?.context(
        "--join requires a master token in --token-file or $CLUSTERD_TOKEN (create one on a \
         master: clusterd token create --master)",
    )?;
    let token = JoinToken::parse(&token).map_err(anyhow::Error::msg)?;
    check_token_matches_cluster(dir, &token)?;

    let id = joining_member_id(dir)?;
    tracing::info!(url, name = %own.name, "joining the cluster as a master");
    let response = join::request(url, &token, id, own).await?;

    remove_peer_state(dir)?;
    write_secret(&dir.join(JOINING), &serde_json::to_string(&response)?)?;
    write_join_response_files(dir, &response)
}

/// Returns the member ID for the join request, which is stable across restarts. A member without its
/// store has lost its Raft votes and must join under a new ID. The old ID is retained until the join
/// succeeds, in case the store is put back.
fn joining_member_id(dir: &Path) -> anyhow::Result<u64> {
    let was_member = dir.join(CLUSTER).exists();
    read_or_generate_id(&dir.join(if was_member { NEXT_MEMBER } else { MEMBER }), false)
}

/// Writes the join response's content to the data directory. Idempotent.
fn write_join_response_files(dir: &Path, response: &JoinResponse) -> anyhow::Result<()> {
    response.keys.install(&dir.join("pki"))?;
    ignore_not_found(std::fs::rename(dir.join(NEXT_MEMBER), dir.join(MEMBER)))?;
    AddressBook::open(dir)?.update(response.records());
    write_secret(&dir.join(SETTINGS), &response.settings.to_string())?;
    write_secret(&dir.join(CLUSTER), &response.cluster_id)?;
    Ok(())
}

/// Checks that the CA in the data directory, if there is one, matches the join token's CA hash.
fn check_token_matches_cluster(dir: &Path, token: &JoinToken) -> anyhow::Result<()> {
    let Some(pem) = read_secret(&dir.join("pki/ca.crt"))? else { return Ok(()) };
    let authority = CertificateDer::from_pem_slice(pem.as_bytes());
    let authority = authority.map_err(|error| anyhow::anyhow!("ca.crt: {error}"))?;
    // A master keeps its --token-file when the CA is replaced.
    anyhow::ensure!(
        ca_cert_hash(&authority) == token.pin || has_replaced(&dir.join("pki"), &token.pin)?,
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
        FIRST_MEMBER, add_former_cluster, init_restored, prepare_recovery, set_cluster_id,
    };
    use crate::certificates::member::id_text;
    use crate::certificates::tests::temporary_pki;

    fn test_options(dir: &Path) -> Options {
        Options { data_dir: dir.to_owned(), ..Options::default() }
    }

    #[tokio::test]
    async fn ids_are_stable_and_a_legacy_store_is_member_one() {
        let dir = tempfile::tempdir().unwrap();
        let own = MemberRecord::default();
        let first = MemberState::open(&test_options(dir.path()), &own).await.unwrap();
        let again = MemberState::open(&test_options(dir.path()), &own).await.unwrap();
        assert_eq!((first.member, &first.cluster), (again.member, &again.cluster));
        assert!(!first.joining);
        let old = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(old.path().join(STORE).join("state")).unwrap();
        let old = MemberState::open(&test_options(old.path()), &own).await.unwrap();
        assert_eq!(old.member, FIRST_MEMBER);
    }

    #[tokio::test]
    async fn a_persisted_join_response_resumes_the_join() {
        let (_dir, _, pki) = temporary_pki();
        let settings = serde_json::json!({"serviceCIDR": "10.99.0.0/16"});
        let response = JoinResponse {
            cluster_id: "theirs".to_owned(),
            keys: pki.shared().unwrap(),
            settings: settings.clone(),
            members: [(id_text(1), MemberRecord::default())].into(),
        };
        let dir = tempfile::tempdir().unwrap();
        let text = serde_json::to_string(&response).unwrap();
        write_secret(&dir.path().join(JOINING), &text).unwrap();
        write_secret(&dir.path().join(MEMBER), &id_text(5)).unwrap();
        write_secret(&dir.path().join(NEXT_MEMBER), &id_text(6)).unwrap();
        let state =
            MemberState::open(&test_options(dir.path()), &MemberRecord::default()).await.unwrap();
        assert_eq!((state.member, state.cluster.as_str(), state.joining), (6, "theirs", true));
        assert_eq!(state.settings.as_ref(), Some(&settings));
        assert_eq!(AddressBook::open(dir.path()).unwrap().watch().borrow().len(), 1);
        state.finish_join().unwrap();
        std::fs::create_dir_all(dir.path().join(STORE).join("state")).unwrap();
        let restarted =
            MemberState::open(&test_options(dir.path()), &MemberRecord::default()).await.unwrap();
        assert_eq!((restarted.joining, restarted.settings), (false, Some(settings)));
    }

    #[tokio::test]
    async fn recovery_records_the_former_cluster_ids() {
        let dir = tempfile::tempdir().unwrap();
        let own = MemberRecord::default();
        let old = MemberState::open(&test_options(dir.path()), &own).await.unwrap();
        assert!(old.former_clusters.is_empty());
        for new in ["second", "third"] {
            // The second call simulates a retry after an interruption.
            prepare_recovery(dir.path()).unwrap();
            prepare_recovery(dir.path()).unwrap();
            set_cluster_id(dir.path(), new).unwrap();
        }
        let new = MemberState::open(&test_options(dir.path()), &own).await.unwrap();
        assert_eq!((new.member, new.cluster.as_str()), (old.member, "third"));
        assert_eq!(new.former_clusters, BTreeSet::from([old.cluster, "second".to_owned()]));
    }

    #[test]
    fn a_restore_supersedes_every_cluster_recorded_in_the_directory() {
        let (data, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        add_former_cluster(data.path(), "first").unwrap();
        set_cluster_id(data.path(), "second").unwrap();
        let settings = serde_json::json!({});
        // Older snapshots have no cluster ID.
        init_restored(dir.path(), data.path(), &settings, None).unwrap();
        let expected = ["first", "second"].map(str::to_owned);
        assert_eq!(former_clusters(dir.path()).unwrap(), BTreeSet::from(expected));
    }

    #[tokio::test]
    async fn a_master_that_lost_its_store_does_not_create_a_cluster() {
        let (dir, _, _keys) = temporary_pki();
        let (data, own) = (dir.path(), MemberRecord::default());
        // A directory that contains only keys is treated as a user-provided CA, not as a lost store.
        let first = MemberState::open(&test_options(data), &own).await.unwrap();
        for found in ["pki", STORE, "store/lost+found"] {
            std::fs::create_dir_all(data.join(found)).unwrap();
            let rejected = MemberState::open(&test_options(data), &own).await.err().unwrap();
            assert!(rejected.to_string().contains("its store is missing"), "{rejected}");
        }
        std::fs::create_dir(data.join("store/state")).unwrap();
        let again = MemberState::open(&test_options(data), &own).await.unwrap();
        assert_eq!((first.member, first.cluster), (again.member, again.cluster));
    }

    #[test]
    fn a_master_that_lost_its_store_joins_with_a_new_id() {
        let dir = tempfile::tempdir().unwrap();
        let new = joining_member_id(dir.path()).unwrap();
        assert_eq!(new, member_id(dir.path()).unwrap());
        cluster_id(dir.path()).unwrap();
        let next = joining_member_id(dir.path()).unwrap();
        assert_ne!(next, new);
        assert_eq!(next, joining_member_id(dir.path()).unwrap(), "the ID may already be a learner");
        assert_eq!(new, member_id(dir.path()).unwrap(), "the store may be put back");
    }

    #[tokio::test]
    async fn a_token_of_another_cluster_is_rejected() {
        let (dir, _, _ours) = temporary_pki();
        let (_foreign, _, foreign) = temporary_pki();
        let token = JoinToken::generate(&ca_cert_hash(foreign.ca().certificate()));
        let file = dir.path().join("token");
        std::fs::write(&file, token.text_with_secret()).unwrap();
        let mut options = test_options(dir.path());
        options.join = Some("https://192.0.2.1:6443".to_owned());
        options.token_file = Some(file);
        let rejected = MemberState::open(&options, &MemberRecord::default()).await.err().unwrap();
        assert!(rejected.to_string().contains("another cluster"), "{rejected}");
    }
}
