//! What one request may read: objects and alerts, within its caller's permissions.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method};
use http_body_util::BodyExt;

use super::inventory::{Inventory, Item, Kind, text};
use crate::client::{ListOptions, SharedClient, Target};
use crate::interfaces::fan_out::FanOut;
use crate::interfaces::service::{
    Caller, Namespaces, Parameters, ServiceRequest, SharedHttpService,
};
use crate::interfaces::session::Credential;
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::object::time_zone;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::stdx::budget::MIB;
use crate::stdx::clock::SharedClock;
use crate::stdx::net::ip::IpCidr;
use crate::stdx::tasks::blocking::spawn_blocking;

const PAGE_ITEMS: u64 = 500;
/// The limit on the JSON of one inventory.
const INVENTORY_BYTES_MAX: usize = 256 * MIB;
/// The same for a caller who sees only some namespaces.
const TENANT_BYTES_MAX: usize = 48 * MIB;
/// A diagnosis is needed most when hosts do not answer, so it does not wait long.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);

/// What the diagnosis needs from its master.
pub(crate) struct Context {
    /// May read everything, so check the caller's permissions before using it.
    pub client: SharedClient,
    pub fan_out: FanOut,
    pub clock: SharedClock,
    pub network: Network,
    /// The Prometheus API, unless monitoring is disabled. It authorizes each caller itself.
    pub prometheus: Option<SharedHttpService>,
}

/// The cluster's network settings, in its primary IP family.
#[derive(Clone)]
pub(crate) struct Network {
    pub cluster_cidr: IpCidr,
    pub dns_address: IpAddr,
    pub domain: String,
    /// Whether the built-in DNS server answers at `dns_address`.
    pub has_dns: bool,
    pub enforces_policies: bool,
}

impl Network {
    #[cfg(test)]
    pub(super) fn for_tests() -> Self {
        Self {
            cluster_cidr: IpCidr::new([10, 42, 0, 0].into(), 16),
            dns_address: [10, 43, 0, 10].into(),
            domain: "cluster.local".to_owned(),
            has_dns: true,
            enforces_policies: true,
        }
    }
}

#[derive(Clone)]
pub(crate) struct Inquiry {
    pub context: Arc<Context>,
    pub caller: Caller,
    /// The namespace that was asked about, or "" for all.
    pub namespace: String,
}

impl Inquiry {
    /// Whether the caller may use `verb` in a namespace, or in the whole cluster for "".
    pub(crate) fn may(&self, verb: &'static str, kind: Kind, namespace: &str) -> bool {
        self.caller.namespaces(kind.permission(verb)).contains(kind.scope(namespace))
    }

    /// Reads what the caller may list of `kinds`. A `namespace` other than "" narrows the
    /// namespaced ones.
    pub(crate) async fn inventory(
        &self,
        namespace: &str,
        kinds: &[Kind],
    ) -> Result<Arc<Inventory>> {
        let mut inventory = Inventory::new(self.context.clock.now());
        let sees_cluster = self.may("list", Kind::POD, "");
        let mut bytes_left = if sees_cluster { INVENTORY_BYTES_MAX } else { TENANT_BYTES_MAX };
        let mut seen = BTreeSet::new();

        for &kind in kinds {
            if !seen.insert(kind) {
                continue;
            }

            let scope = self.scope(kind, namespace);
            match self.list(kind, &scope, &mut bytes_left).await {
                Ok(items) => inventory.insert(kind, scope, items),
                // The kind's definition is not installed.
                Err(error) if error.is_not_found() => inventory.insert(kind, scope, Vec::new()),
                // A report without them would call a cluster healthy that it has not seen.
                Err(error) if [Kind::POD, Kind::NODE].contains(&kind) => return Err(error),
                Err(error) => {
                    inventory.failures.push(format!("{}: {}", kind.resource, error.message))
                }
            }
        }

        if !inventory.all(Kind::CRON_JOB).is_empty() {
            inventory.cron_job_zone = self.cron_job_zone().await?;
        }
        Ok(Arc::new(inventory))
    }

    /// Reads the cluster's time zone. Every caller may know it, since it decides when their CronJobs run.
    async fn cron_job_zone(&self) -> Result<Option<String>> {
        let target = Target::object(&Kind::NAMESPACE.gvr(), "", SYSTEM_NAMESPACE);
        let namespace = self.context.client.get(&target).await?;
        Ok(namespace["metadata"]["annotations"][time_zone::ANNOTATION].as_str().map(str::to_owned))
    }

    fn scope(&self, kind: Kind, namespace: &str) -> Namespaces {
        let allowed = self.caller.namespaces(kind.permission("list"));
        match kind.scope(namespace) {
            // A RoleBinding grants nothing on cluster-scoped objects.
            "" if kind.is_namespaced || allowed.is_all() => allowed,
            name if allowed.contains(name) => Namespaces::Only([name.to_owned()].into()),
            _ => Namespaces::Only(BTreeSet::new()),
        }
    }

    async fn list(
        &self,
        kind: Kind,
        scope: &Namespaces,
        bytes_left: &mut usize,
    ) -> Result<Vec<Item>> {
        let namespaces = match scope {
            Namespaces::All => vec![""],
            Namespaces::Only(names) => names.iter().map(String::as_str).collect(),
        };
        let fields = match kind {
            Kind::EVENT => "type=Warning",
            // These are large, and no rule reads them.
            Kind::SECRET => "type!=helm.sh/release.v1",
            _ => "",
        };
        let mut options = ListOptions {
            limit: PAGE_ITEMS,
            field_selector: fields.to_owned(),
            ..ListOptions::default()
        };

        let mut objects = Vec::new();
        for namespace in namespaces {
            let target = Target::all(&kind.gvr(), namespace);
            loop {
                let page = self.context.client.list(&target, &options).await?;
                let bytes = page.items.iter().map(Bytes::len).sum();
                *bytes_left = bytes_left.checked_sub(bytes).ok_or_else(|| {
                    Status::bad_request("too many objects to diagnose at once: name a namespace")
                })?;

                objects.extend(page.items);
                options.continue_token = page.continue_token;
                if options.continue_token.is_empty() {
                    break;
                }
            }
        }

        // Decoding is half of a diagnosis. More than two threads would crowd out the API.
        let second_half = objects.split_off(objects.len() / 2);
        let (mut items, rest) = tokio::try_join!(decode(kind, objects), decode(kind, second_half))?;
        items.extend(rest);
        Ok(items)
    }

    /// Returns the `data` of `/api/v1/ENDPOINT?PARAMETERS` in the Prometheus API.
    pub(crate) async fn prometheus(&self, endpoint: &str, parameters: &str) -> Result<Value> {
        let Some(service) = &self.context.prometheus else {
            return Err(Status::unavailable("this server runs with --disable monitoring"));
        };
        let request = ServiceRequest {
            method: Method::GET,
            path: format!("/api/v1/{endpoint}"),
            parameters: Parameters::parse(parameters),
            headers: HeaderMap::new(),
            credential: Credential::default(),
            body: Bytes::new(),
            caller: self.caller.clone(),
        };

        let response = tokio::time::timeout(METRICS_TIMEOUT, service.handle(request)).await;
        let response =
            response.map_err(|_| Status::timeout("monitoring did not answer in time"))??;
        let body = response.into_body().collect().await.map_err(Status::internal)?.to_bytes();

        let mut answer: Value =
            compute(move || serde_json::from_slice(&body)).await?.map_err(Status::internal)?;
        if answer["status"] != "success" {
            return Err(Status::unavailable(text(&answer, "/error")));
        }
        Ok(answer["data"].take())
    }
}

async fn decode(kind: Kind, objects: Vec<Bytes>) -> Result<Vec<Item>> {
    compute(move || objects.into_iter().map(|json| Item::new(kind, json)).collect()).await
}

/// Runs `work` off the async threads.
pub(super) async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    spawn_blocking(work).await.map_err(Status::internal)
}
