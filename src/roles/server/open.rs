//! Opens a master's data directory: member state, store and certificates.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;

use super::{Groups, Master, advertised};
use crate::api::masters::files::STORE;
use crate::api::masters::records::Record;
use crate::api::objects::{SharedObjects, StoreObjects};
use crate::api::pki;
use crate::backup;
use crate::config::Server;
use crate::membership::addresses::Book;
use crate::membership::member_state::{self, Home};
use crate::membership::peers::{Own, Peers};
use crate::membership::tunnel::registry::Nodes;
use crate::roles::settings;
use crate::stdx::clock::{SharedClock, SystemClock};
use crate::stdx::tasks::Tasks;
use crate::store::{self, Store};

/// Opens what lies in the data directory, after joining a cluster if that is asked for.
pub(super) async fn open(mut options: Server, groups: &Groups) -> anyhow::Result<(Master, Home)> {
    make_dir(&options.data_dir)?;
    crate::stdx::format::check(&options.data_dir)?;
    crate::stdx::format::check(&options.data_dir.join(STORE))?;
    backup::check_whole(&options.data_dir)?;
    options.tls_san.extend(backup::restored_names(&options.data_dir)?);
    let clock = SystemClock::shared();
    let record =
        Record { name: options.node_name()?, url: advertised(&options), ..Record::default() };
    let entry = member_state::Options {
        data_dir: options.data_dir.clone(),
        join: options.join.clone(),
        token_file: options.token_file.clone(),
    };
    let home = Home::open(&entry, &record).await?;
    if let Some(stored) = &home.settings {
        settings::adopt(&mut options, &settings::Cluster::read(stored)?)?;
    }
    let book = Arc::new(Book::open(&options.data_dir)?);
    let (cluster, former) = (home.cluster.clone(), home.former.clone());
    let own = Own { id: home.member, cluster, former, record };
    let peers = Peers::new(own, book, &groups.peers);
    let store = open_store(&options, &home, &peers, &groups.storage).await?;
    home.begun()?;
    // Behind the store's lock: another process must not have its certificates renewed under it.
    let pki = Arc::new(open_pki(&options, home.member, &clock)?);
    peers.start(&store, &pki);
    let objects: SharedObjects = Arc::new(StoreObjects::new(store.clone()));
    let nodes = Arc::new(Nodes::of_new_master());
    Ok((Master { options, clock, store, objects, pki, nodes, peers }, home))
}

async fn open_store(
    options: &Server,
    home: &Home,
    peers: &Arc<Peers>,
    storage: &Tasks,
) -> anyhow::Result<Store> {
    let config = store::Config {
        node_id: home.member,
        cluster_id: home.cluster.clone(),
        joining: home.joining,
        transport: Some(peers.clone()),
        ..store::Config::new(options.data_dir.join(STORE))
    };
    Store::open(config, storage).await.map_err(|error| {
        let advice = advice(&error);
        anyhow::anyhow!("cannot open the store in {}: {error}{advice}", options.data_dir.display())
    })
}

/// What a person can do about a store that does not open.
fn advice(error: &store::Error) -> &'static str {
    match error {
        store::Error::Locked(_) => "; stop that process, or choose another --data-dir",
        store::Error::Foreign { .. } => {
            "; put back the cluster-id file that belongs to it, or choose another --data-dir"
        }
        store::Error::Corrupt(_) => {
            "; where other masters run, remove this one (`clusterd member remove`), move `store` in \
             its data directory away and let it join anew; on a single master `clusterd member \
             recover` says what is left, and `clusterd snapshot restore` brings back the last copy"
        }
        _ => "",
    }
}

fn make_dir(dir: &Path) -> anyhow::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .with_context(|| format!("cannot create --data-dir {}", dir.display()))
}

fn open_pki(options: &Server, member: u64, clock: &SharedClock) -> anyhow::Result<pki::Pki> {
    let node_ip = options.node_ip();
    let mut addresses = vec![node_ip];
    addresses.extend(options.advertise_address.filter(|ip| *ip != node_ip));
    let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let options = pki::Options {
        dir: options.data_dir.join("pki"),
        hostname,
        node_name: options.node_name()?,
        addresses,
        service_ip: options.service_ip().into(),
        domain: options.cluster_domain.clone(),
        sans: options.tls_san.clone(),
        member,
    };
    Ok(pki::Pki::open(options, clock.clone())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::pki::tests::temporary;
    use crate::membership::join::Admission;

    #[tokio::test]
    async fn who_moves_its_store_away_before_it_takes_part_asks_anew_to_be_let_in() {
        let ((_far, _, keys), dir) = (temporary(), tempfile::tempdir().unwrap());
        let (data, usual) = (dir.path(), Server::usual().unwrap());
        let admission = Admission {
            cluster_id: "theirs".to_owned(),
            keys: keys.shared().unwrap(),
            settings: settings::Cluster::of(&usual).to_data(),
            members: std::collections::BTreeMap::new(),
        };
        let admission = serde_json::to_string(&admission).unwrap();
        std::fs::write(data.join("joining.json"), admission).unwrap();
        let options = Server {
            data_dir: data.to_owned(),
            join: Some("https://192.0.2.1:6443".to_owned()),
            token_file: Some(data.join("token")),
            ..usual
        };
        let groups = Groups::default();
        let (_, home) = open(options.clone(), &groups).await.unwrap();
        assert!(home.joining);
        groups.shutdown().await;

        std::fs::rename(data.join("store"), data.join("old")).unwrap();
        let refused = open(options, &Groups::default()).await.err().unwrap().to_string();
        assert!(refused.contains("--token-file"), "{refused}");
    }
}
