//! Stamps the hosts and paths that a write adds to an Ingress, Gateway or route. See [`claims`].

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use parking_lot::Mutex;
use serde::Deserialize;

use crate::api::admission::{Plugin, Request};
use crate::api::objects::SharedObjects;
use crate::api::storage;
use crate::ingress::claims::{self, Claims};
use crate::ingress::node::{Classes, try_translation};
use crate::ingress::{gateway, traefik};
use crate::object::status::Result;
use crate::object::{Status, Value, meta};
use crate::stdx::blocking::spawn_blocking;
use crate::stdx::budget::{Tenant, Turns};
use crate::stdx::clock::SharedClock;
use crate::store::{KeyRange, Keyspace, Store};

const INGRESS_GROUP: &str = "networking.k8s.io";
const INGRESS_ROUTES: &str = "ingressroutes";
const ANNOTATION: [&str; 3] = ["metadata", "annotations", claims::STAMPS_ANNOTATION];
/// The maximum number of hosts that [`RecentClaims`] holds.
const RECENT_HOSTS_MAX: usize = 50_000;

/// The admission plug-in. It is defined here because the API server does not know the ingress.
pub(super) struct HostClaims {
    objects: SharedObjects,
    store: Store,
    clock: SharedClock,
    recent: Mutex<RecentClaims>,
    /// For the thread that reads all other objects.
    scans: Turns,
}

/// The hosts that were claimed in the current second. Creation times cannot order those claims.
#[derive(Default)]
struct RecentClaims {
    second: i64,
    namespaces: HashMap<String, Arc<str>>,
}

impl RecentClaims {
    /// Records new claims, and returns the hosts that another namespace has claimed in the same second.
    fn record(
        &mut self,
        second: i64,
        namespace: &str,
        hosts: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        if second != self.second || self.namespaces.len() > RECENT_HOSTS_MAX {
            *self = Self { second, namespaces: HashMap::new() };
        }

        let namespace: Arc<str> = namespace.into();
        let contested = hosts.iter().filter(|host| {
            *self.namespaces.entry((*host).clone()).or_insert_with(|| namespace.clone())
                != namespace
        });
        contested.cloned().collect()
    }
}

impl HostClaims {
    pub(super) fn new(objects: SharedObjects, store: Store, clock: SharedClock) -> Self {
        Self { objects, store, clock, recent: Mutex::default(), scans: Turns::new(1) }
    }

    async fn claims_of(&self, resource: &str, object: &Value) -> Claims {
        if resource == INGRESS_ROUTES {
            return traefik::claims_of(object);
        }
        if resource != "ingresses" {
            return gateway::claims_of(resource, object);
        }

        let classes = self.objects.list("ingressclasses", INGRESS_GROUP, "");
        let classes: Vec<_> =
            classes.iter().filter_map(|class| IngressClass::deserialize(&**class).ok()).collect();
        let ingress = Ingress::deserialize(object).ok();
        let Some(ingress) = ingress.filter(|ingress| Classes::new(&classes).serves(ingress)) else {
            return Claims::default();
        };

        let claims = try_translation(&Arc::new(ingress), |it| Claims::of_routes(&it.routes)).await;
        claims.unwrap_or_default()
    }

    /// Returns the annotation that the new version of an object gets.
    async fn next_annotation(
        &self,
        resource: &str,
        namespace: &str,
        object: &Value,
        old: Option<&Value>,
    ) -> Result<Option<String>> {
        let old_annotation = old.and_then(|old| meta::at(old, &ANNOTATION)?.as_str());
        let old_claims = match old {
            Some(old) if has_same_routes(old, object) => {
                return Ok(old_annotation.map(str::to_owned));
            }
            Some(old) => self.claims_of(resource, old).await,
            None => Claims::default(),
        };
        let claims = self.claims_of(resource, object).await;

        let now = self.clock.now();
        let hosts = claims.extended_hosts(&old_claims);
        let mut contested = self.recent.lock().record(now.as_second(), namespace, &hosts);
        if old.is_some() && !hosts.is_empty() {
            let turn = self.scans.acquire(&Tenant::namespace(namespace)).await;
            let store = self.store.clone();
            let namespace = namespace.to_owned();
            let scan = spawn_blocking(move || {
                let _turn = turn;
                named_elsewhere(&store, &namespace, hosts)
            });
            contested = scan.await.map_err(|error| Status::internal(error.to_string()))?;
        }

        // One millisecond puts the stamp behind a creation time that is rounded down to this second.
        Ok(claims.next_annotation(
            &old_claims,
            old_annotation,
            &contested,
            now.as_millisecond() + 1,
        ))
    }
}

/// Returns the resources whose objects claim hosts, each with its group.
fn claiming_resources() -> impl Iterator<Item = (&'static str, &'static str)> {
    let of_gateways = gateway::CLAIMING_RESOURCES.map(|resource| (resource, gateway::GROUP));
    of_gateways.into_iter().chain([("ingresses", INGRESS_GROUP), (INGRESS_ROUTES, traefik::GROUP)])
}

fn has_same_routes(old: &Value, new: &Value) -> bool {
    old["spec"] == new["spec"] && meta::annotations(old) == meta::annotations(new)
}

/// Returns the hosts that an object of another namespace may name. A host too many costs only a stamp, so
/// this searches the stored text and decodes nothing.
fn named_elsewhere(
    store: &Store,
    namespace: &str,
    mut hosts: BTreeSet<String>,
) -> BTreeSet<String> {
    let view = store.view(Keyspace::Kubernetes);

    let mut named = BTreeSet::new();
    for (resource, group) in claiming_resources() {
        let own = storage::namespace_prefix(resource, group, namespace);
        let range = KeyRange::prefix(storage::prefix(resource, group));
        for entry in view.range(&range, None).filter(|entry| !entry.key.starts_with(own.as_bytes()))
        {
            move_named(&String::from_utf8_lossy(&entry.value), &mut hosts, &mut named);
        }
    }

    named
}

/// Moves the hosts that `text` may name from `hosts` to `named`.
fn move_named(text: &str, hosts: &mut BTreeSet<String>, named: &mut BTreeSet<String>) {
    // A wildcard can stand for names that it does not contain. Wildcards sort first.
    while hosts.first().is_some_and(|host| host.starts_with('*')) {
        named.extend(hosts.pop_first());
    }

    // In JSON, a line break between two aliases is `\n`.
    let text = text.replace("\\n", " ").to_ascii_lowercase();
    let words = text.split(|it: char| !it.is_ascii_alphanumeric() && it != '.' && it != '-');
    for word in words {
        named.extend(hosts.take(word));

        // `from-to-www-redirect` adds or removes this label.
        if word.contains('.') {
            let other =
                word.strip_prefix("www.").map_or_else(|| format!("www.{word}"), str::to_owned);
            named.extend(hosts.take(&other));
        }
    }
}

#[async_trait]
impl Plugin for HostClaims {
    fn name(&self) -> &'static str {
        "HostClaims"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        let found = claiming_resources().find(|(resource, group)| request.is(group, resource));
        let (Some((resource, _)), Some(object)) = (found, &mut request.object) else {
            return Ok(());
        };

        let namespace = &request.attributes.namespace;
        match self.next_annotation(resource, namespace, object, request.old.as_deref()).await? {
            Some(text) => meta::set(object, &ANNOTATION, text),
            None => drop(meta::remove(object, &ANNOTATION)),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_host_is_found_in_any_field_and_case() {
        let mut wanted = hosts(&["*", "a.test", "b.test", "c.test", "www.d.test", "e.test"]);
        let mut named = BTreeSet::new();
        move_named(
            r#"{"alias":"x,A.test\nb.test","host":"d.test","other":"ce.test"}"#,
            &mut wanted,
            &mut named,
        );

        assert_eq!(named, hosts(&["*", "a.test", "b.test", "www.d.test"]));
    }

    #[test]
    fn only_a_claim_of_another_namespace_in_the_same_second_is_contested() {
        let mut recent = RecentClaims::default();
        let host = hosts(&["a.test"]);

        let contested = [(1, "a"), (1, "a"), (1, "b"), (2, "c")]
            .map(|(second, namespace)| !recent.record(second, namespace, &host).is_empty());
        assert_eq!(contested, [false, false, true, false]);
    }
}
