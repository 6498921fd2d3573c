//! An agent's list of masters: those in `--join` and those discovered from the cluster.
//!
//! The discovered list is persisted, so that an agent can start after the master in `--join` is gone.
//! Discovered masters are tried first. `--join` remains as a fallback, so a DNS name in it can point to
//! new masters after all old ones have been replaced.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use rand::seq::SliceRandom;
use tokio::sync::watch;

use crate::certificates;
use crate::client::http::Http;
use crate::client::servers::Server;
use crate::cluster::membership::discovery::MasterUrls;
use crate::stdx::tasks::{RESTART, Tasks};

/// The name of the file that stores the discovered master URLs, one per line.
const FILE: &str = "masters";

#[derive(Clone)]
pub struct MasterList {
    file: PathBuf,
    join: Vec<String>,
}

impl MasterList {
    /// Opens the list of masters stored in the agent's `directory`. `join` is the value of `--join`.
    pub fn open(directory: &Path, join: &[String]) -> anyhow::Result<Self> {
        let join: anyhow::Result<_> =
            join.iter().map(|url| Ok(Server::parse(url, None)?.url)).collect();
        Ok(Self { file: directory.join(FILE), join: join? })
    }

    /// Returns the URLs of all known masters. The discovered ones are shuffled, so that agents that start
    /// together do not all choose the same master.
    pub fn all(&self) -> anyhow::Result<Vec<String>> {
        let stored = certificates::read_secret(&self.file)?.unwrap_or_default();
        let stored = stored.lines().filter(|url| Server::parse(url, None).is_ok());
        Ok(self.with_join_urls(stored.map(str::to_owned).collect()))
    }

    fn with_join_urls(&self, mut masters: Vec<String>) -> Vec<String> {
        masters.shuffle(&mut rand::rng());
        masters.extend(self.join.iter().cloned());
        masters
    }

    /// Deletes the persisted list of masters. Called after the agent has joined another cluster.
    pub fn clear(&self) -> std::io::Result<()> {
        super::remove(&self.file)
    }

    /// Whenever the discovered masters change, updates the server list of `http` and persists it. Returns
    /// the URLs to open tunnels to, one per master; until the first discovery these are the `--join`
    /// addresses.
    pub fn spawn_updater(
        self,
        known: MasterUrls,
        http: Http,
        tasks: &Tasks,
    ) -> watch::Receiver<Vec<String>> {
        let (sender, tunnels) = watch::channel(self.join.clone());
        let sender = std::sync::Arc::new(sender);

        // The file has a task of its own, so that the agent follows the masters while its disk hangs.
        let (unsaved, texts) = watch::channel(String::new());
        let file = self.file.clone();
        tasks.spawn_loop("list of masters", RESTART, move || {
            keep_saved(file.clone(), texts.clone())
        });

        tasks.spawn_loop("masters", RESTART, move || {
            let this = self.clone();
            let http = http.clone();
            let mut known = known.clone();
            let sender = sender.clone();
            let unsaved = unsaved.clone();
            async move {
                loop {
                    let masters = known.borrow_and_update().clone();
                    if !masters.is_empty() {
                        let text = masters.join("\n") + "\n";
                        http.servers().replace(&this.with_join_urls(masters.clone()))?;

                        let others = unlisted_join_urls(&masters, &this.join).await;
                        tracing::info!(masters = masters.join(" "), "discovered masters");
                        sender.send_replace([masters, others].concat());
                        unsaved.send_replace(text);
                    }

                    known.changed().await?;
                }
            }
        });
        tunnels
    }
}

async fn keep_saved(file: PathBuf, mut texts: watch::Receiver<String>) -> anyhow::Result<()> {
    while texts.changed().await.is_ok() {
        let text = texts.borrow_and_update().clone();
        if certificates::read_secret(&file)?.as_ref() != Some(&text) {
            certificates::write_secret(&file, &text)?;
        }
    }
    Ok(())
}

async fn resolve_url_addresses(url: &str) -> HashSet<SocketAddr> {
    let Ok(server) = Server::parse(url, None) else { return HashSet::new() };
    let found = tokio::net::lookup_host((server.host.as_str(), server.port)).await;
    found
        .inspect_err(|error| tracing::debug!(url, %error, "failed to resolve a master"))
        .into_iter()
        .flatten()
        .collect()
}

/// Returns the `join` URLs that resolve to none of `masters`, such as a NAT address when the masters'
/// advertised addresses are unreachable.
async fn unlisted_join_urls(masters: &[String], join: &[String]) -> Vec<String> {
    let mut known = HashSet::new();
    for url in masters {
        known.extend(resolve_url_addresses(url).await);
    }

    let mut others = Vec::new();
    for url in join {
        let own = resolve_url_addresses(url).await;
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

    fn to_url_strings(urls: &[&str]) -> Vec<String> {
        urls.iter().map(|url| (*url).to_owned()).collect()
    }

    #[tokio::test]
    async fn discovered_masters_are_used_and_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let join =
            to_url_strings(&["https://127.0.0.1:1", "https://localhost:2", "https://127.0.0.9:3"]);
        let masters = MasterList::open(dir.path(), &join).unwrap();
        assert_eq!(masters.all().unwrap(), join);

        let tasks = Tasks::new();
        let access = Access { server: join[0].clone(), ..Access::default() };
        let http = Http::new(&access, "test", tasks.clone()).unwrap();
        let (sender, known) = watch::channel(Vec::new());
        let mut tunnels = masters.clone().spawn_updater(known, http.clone(), &tasks);
        assert_eq!(*tunnels.borrow(), join);
        let discovered = to_url_strings(&["https://127.0.0.1:1", "https://127.0.0.1:2"]);
        sender.send_replace(discovered.clone());
        let named = tunnels.wait_for(|now| *now != join).await.unwrap().clone();
        assert_eq!(
            named,
            [&discovered[..], &join[2..]].concat(),
            "localhost:2 resolves to a known master"
        );
        let mut probing: Vec<String> =
            http.servers().all().iter().map(|server| server.url.clone()).collect();
        assert_eq!(probing.remove(0), join[0], "the server in use stays first");
        assert_eq!(probing, [&discovered[1..], &join[1..]].concat());

        let file = dir.path().join(FILE);
        while !file.exists() {
            tokio::task::yield_now().await;
        }
        let new = MasterList::open(dir.path(), &to_url_strings(&["https://new"])).unwrap();
        let mut again = new.all().unwrap();
        assert_eq!(again.pop().unwrap(), "https://new:443");
        again.sort();
        assert_eq!(again, discovered);
        masters.clear().unwrap();
        assert_eq!(masters.all().unwrap(), join);
        tasks.shutdown().await;
    }
}
