//! The masters that an agent knows: those it was started with, and those that the cluster names.
//!
//! Why on the disk, too: an agent that starts when the master of its `--join` is gone must find the
//! others. What the cluster says is asked first; `--join` stays behind it for ever, so that a name
//! there may lead to new masters when all the old ones are gone.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use rand::seq::SliceRandom;
use tokio::sync::watch;

use crate::api::pki;
use crate::client::http::Http;
use crate::client::servers::Server;
use crate::membership::discovery::Known;
use crate::stdx::tasks::{RESTART, Tasks};

/// The file of the masters' URLs, one a line.
const FILE: &str = "masters";

/// What is known of the masters.
#[derive(Clone)]
pub struct Masters {
    file: PathBuf,
    join: Vec<String>,
}

impl Masters {
    /// In an agent's `directory`; `join` as on the command line.
    pub fn open(directory: &Path, join: &[String]) -> anyhow::Result<Self> {
        let join: anyhow::Result<_> =
            join.iter().map(|url| Ok(Server::parse(url, None)?.url)).collect();
        Ok(Self { file: directory.join(FILE), join: join? })
    }

    /// All that may answer. Those of the cluster come in any order, so that agents that start at
    /// once do not all choose the same.
    pub fn all(&self) -> anyhow::Result<Vec<String>> {
        let kept = pki::read_secret(&self.file)?.unwrap_or_default();
        let kept = kept.lines().filter(|url| Server::parse(url, None).is_ok());
        Ok(self.with_join(kept.map(str::to_owned).collect()))
    }

    fn with_join(&self, mut masters: Vec<String>) -> Vec<String> {
        masters.shuffle(&mut rand::rng());
        masters.extend(self.join.iter().cloned());
        masters
    }

    /// Forgets what another cluster said.
    pub fn forget(&self) -> std::io::Result<()> {
        super::remove(&self.file)
    }

    /// Passes on what the cluster says: to `http`, to the disk, and to whoever keeps tunnels, who
    /// needs each master once. Until the cluster has said anything, these are those of `--join`.
    pub fn follow(self, known: Known, http: Http, tasks: &Tasks) -> watch::Receiver<Vec<String>> {
        let (tell, tunnels) = watch::channel(self.join.clone());
        let tell = std::sync::Arc::new(tell);
        tasks.spawn_loop("masters", RESTART, move || {
            let (this, http) = (self.clone(), http.clone());
            let (mut known, tell) = (known.clone(), tell.clone());
            async move {
                loop {
                    let masters = known.borrow_and_update().clone();
                    if !masters.is_empty() {
                        let text = masters.join("\n") + "\n";
                        http.servers().replace(&this.with_join(masters.clone()))?;
                        let others = others(&masters, &this.join).await;
                        tracing::info!(masters = masters.join(" "), "the cluster's masters");
                        tell.send_replace([masters, others].concat());
                        if pki::read_secret(&this.file)?.as_ref() != Some(&text) {
                            pki::write_secret(&this.file, &text)?;
                        }
                    }
                    known.changed().await?;
                }
            }
        });
        tunnels
    }
}

async fn addresses(url: &str) -> HashSet<SocketAddr> {
    let Ok(server) = Server::parse(url, None) else { return HashSet::new() };
    let found = tokio::net::lookup_host((server.host.as_str(), server.port)).await;
    found.into_iter().flatten().collect()
}

/// Those of `join` that lead to none of `masters`: a way through a router, say, where the addresses
/// that masters know of themselves lead nowhere.
async fn others(masters: &[String], join: &[String]) -> Vec<String> {
    let mut known = HashSet::new();
    for url in masters {
        known.extend(addresses(url).await);
    }
    let mut others = Vec::new();
    for url in join {
        let own = addresses(url).await;
        if !own.is_empty() && own.is_disjoint(&known) {
            others.push(url.clone());
        }
    }
    others
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::kubeconfig::Access;

    fn urls(urls: &[&str]) -> Vec<String> {
        urls.iter().map(|url| (*url).to_owned()).collect()
    }

    #[tokio::test]
    async fn what_the_cluster_says_is_asked_kept_and_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let join = urls(&["https://127.0.0.1:1", "https://localhost:2", "https://127.0.0.9:3"]);
        let masters = Masters::open(dir.path(), &join).unwrap();
        assert_eq!(masters.all().unwrap(), join);

        let tasks = Tasks::new();
        let access = Access { server: join[0].clone(), ..Access::default() };
        let http = Http::new(&access, "test", tasks.clone()).unwrap();
        let (tell, known) = watch::channel(Vec::new());
        let mut tunnels = masters.clone().follow(known, http.clone(), &tasks);
        assert_eq!(*tunnels.borrow(), join);
        let said = urls(&["https://127.0.0.1:1", "https://127.0.0.1:2"]);
        tell.send_replace(said.clone());
        let named = tunnels.wait_for(|now| *now != join).await.unwrap().clone();
        assert_eq!(named, [&said[..], &join[2..]].concat(), "localhost:2 is one of them");
        let mut asked: Vec<String> =
            http.servers().all().iter().map(|server| server.url.clone()).collect();
        assert_eq!(asked.remove(0), join[0], "the one that was asked before");
        assert_eq!(asked, [&said[1..], &join[1..]].concat());

        let file = dir.path().join(FILE);
        while !file.exists() {
            tokio::task::yield_now().await;
        }
        let new = Masters::open(dir.path(), &urls(&["https://new"])).unwrap();
        let mut again = new.all().unwrap();
        assert_eq!(again.pop().unwrap(), "https://new:443");
        again.sort();
        assert_eq!(again, said);
        masters.forget().unwrap();
        assert_eq!(masters.all().unwrap(), join);
        tasks.shutdown().await;
    }
}
