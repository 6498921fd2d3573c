//! What one request may read: objects and alerts, within its caller's permissions.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, Method};
use http_body_util::BodyExt;

use super::inventory::{Allowance, Inventory, Item, Kind, Limits, Listed};
use crate::client::pages::Pages;
use crate::client::{ListOptions, SharedClient, Target, User};
use crate::interfaces::fan_out::FanOut;
use crate::interfaces::service::{
    Caller, Namespaces, Parameters, Permission, ServiceRequest, SharedHttpService,
};
use crate::interfaces::session::Credential;
use crate::model::shared_images::catalog::Catalog;
use crate::model::view::monitoring::{Answer, Data};
use crate::model::view::reader;
use crate::object::schema::decode::decoded_size;
use crate::object::status::{Result, Status};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{meta, time_zone};
use crate::stdx::budget::{Turn, spawn_for_request};
use crate::stdx::clock::SharedClock;
use crate::stdx::net::ip::IpCidr;

const PAGE_ITEMS: u64 = 500;
/// The name under which memory is counted for answers that may be about several namespaces. No namespace can
/// have this name.
const ANSWERS_ACCOUNT: &str = "*";
/// The time limit for a request to monitoring. It is short, because a diagnosis is needed most when hosts do
/// not answer.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);

type ClientOf = Box<dyn Fn(&User, Option<IpAddr>) -> SharedClient + Send + Sync>;

/// What the diagnosis needs from its master.
pub(crate) struct Context {
    /// A client that may read everything. Check the caller's permissions before using it.
    pub client: SharedClient,
    /// Returns a client that acts for a user at an address. It makes the only write, which is a rollback.
    pub client_of: ClientOf,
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
    /// Whether this master orders certificates from an ACME server.
    pub has_acme_server: bool,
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
            has_acme_server: true,
        }
    }
}

#[derive(Clone)]
pub(crate) struct Inquiry {
    pub context: Arc<Context>,
    pub caller: Caller,
    /// The namespace that was asked about, or "" for all.
    pub namespace: String,
    pub allowance: Arc<Allowance>,
    /// Whether the store has answered a read, which proves that the masters have a quorum.
    has_read: Arc<AtomicBool>,
}

impl Inquiry {
    pub(crate) fn new(
        context: &Arc<Context>,
        caller: &Caller,
        namespace: &str,
        deadline: Instant,
        turn: Turn,
    ) -> Self {
        let limits = if sees_cluster(caller) { Limits::CLUSTER } else { Limits::TENANT };
        Self {
            context: context.clone(),
            caller: caller.clone(),
            namespace: namespace.to_owned(),
            allowance: Arc::new(Allowance::new(limits, deadline, Some(turn))),
            has_read: Arc::default(),
        }
    }

    /// Returns the error for a diagnosis that has run out of time. Clients take a 504 for a lost quorum,
    /// so it is one only if the store has never answered.
    pub(crate) fn timeout(&self) -> Status {
        if !self.has_read.load(Ordering::Relaxed) {
            return Status::timeout("the cluster's objects could not be read in time");
        }

        let text = "the diagnosis took too long: the master is busy, or there are too many objects; \
                    name a namespace, or try again";
        Status::failure(422, "DiagnosisTooSlow", text)
    }

    /// Gives up a part of a diagnosis when the time for checking is over, so that the rest is still answered.
    pub(crate) async fn in_time<T>(&self, part: impl Future<Output = Result<T>>) -> Result<T> {
        let result = tokio::time::timeout(self.allowance.time_left(), part).await;
        result.unwrap_or_else(|_| Err(Status::timeout("the time for the diagnosis ran out")))
    }

    /// Returns the error for a request that the caller's permissions do not cover.
    pub(crate) fn forbidden(&self, verb: &str, target: &Target) -> Status {
        let scope = match &target.namespace {
            Some(namespace) => format!("in the namespace {namespace:?}"),
            None => "at the cluster scope".to_owned(),
        };

        let user = &self.caller.user.name;
        let text =
            format!("User {user:?} cannot {verb} resource {:?} {scope}", target.gvr.resource);
        Status::forbidden(&target.gvr, &target.name, &text)
    }

    /// Charges the memory for decoding what nodes or monitoring have answered about a tenant's namespaces.
    pub(crate) fn pay_for_answer(&self, bytes: usize) -> Result<()> {
        let account = if sees_cluster(&self.caller) { "" } else { ANSWERS_ACCOUNT };
        self.allowance.keep(account, bytes).map_err(|_| {
            let text = "there are too many to diagnose at once: name a namespace";
            Status::failure(422, "DiagnosisTooLarge", text)
        })
    }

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
        let mut inventory = Inventory::within(self.context.clock.now(), self.allowance.clone());
        let mut seen = BTreeSet::new();

        for &kind in kinds {
            if !seen.insert(kind) {
                continue;
            }

            let scope = self.scope(kind, namespace);
            // A report without these would call a cluster healthy that it has not seen.
            let is_essential = [Kind::POD, Kind::NODE].contains(&kind);
            let time = self.allowance.time_left() / if is_essential { 1 } else { 2 };
            let listed = tokio::time::timeout(time, self.list(kind, &scope)).await;

            match listed.unwrap_or_else(|_| Err(self.timeout())) {
                Ok(listed) => inventory.insert_listed(kind, scope, listed),
                // The kind's definition is not installed.
                Err(error) if error.is_not_found() => {
                    inventory.insert_listed(kind, scope, Listed::default())
                }
                Err(error) if is_essential => return Err(error),
                Err(error) => {
                    inventory.failures.push(format!("{}: {}", kind.resource, error.message))
                }
            }
        }

        if !inventory.all(Kind::CRON_JOB).is_empty() {
            inventory.cron_job_zone = self.cron_job_zone().await?;
        }

        match Catalog::read(&*self.context.client).await {
            Ok(catalog) => inventory.images = catalog.unwrap_or_default(),
            Err(error) => inventory.failures.push(format!("pushed images: {}", error.message)),
        }
        Ok(Arc::new(inventory))
    }

    /// Reads the cluster's time zone. Every caller may know it, since it decides when their CronJobs run.
    async fn cron_job_zone(&self) -> Result<Option<String>> {
        let target = Target::object(&Kind::NAMESPACE.gvr(), "", SYSTEM_NAMESPACE);
        let namespace = self.context.client.get(&target).await?;
        Ok(meta::annotations(&namespace)
            .and_then(|all| all.get(time_zone::ANNOTATION)?.as_str())
            .map(str::to_owned))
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

    async fn list(&self, kind: Kind, scope: &Namespaces) -> Result<Listed> {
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
        let options = ListOptions {
            limit: PAGE_ITEMS,
            field_selector: fields.to_owned(),
            ..ListOptions::default()
        };

        let mut listed = Listed::default();
        for namespace in namespaces {
            let target = Target::all(&kind.gvr(), namespace);
            let mut pages = Pages::new(&*self.context.client, &target, options.clone());
            while let Some(page) = pages.next_page().await? {
                self.has_read.store(true, Ordering::Relaxed);
                self.add_page(&mut listed, kind, page.items).await?;
            }
        }

        Ok(listed)
    }

    async fn add_page(&self, listed: &mut Listed, kind: Kind, mut page: Vec<Bytes>) -> Result<()> {
        let decode = |objects: Vec<Bytes>| {
            let allowance = self.allowance.clone();
            compute(move || {
                Vec::from_iter(objects.into_iter().map(|it| Item::charged(kind, it, &allowance)))
            })
        };

        // Decoding is half of a diagnosis. More than two threads would crowd out the API.
        let second_half = page.split_off(page.len() / 2);
        let (first, second) = tokio::try_join!(decode(page), decode(second_half))?;
        listed.add(first.into_iter().chain(second));
        Ok(())
    }

    /// Returns the `data` of `/api/v1/ENDPOINT?PARAMETERS` in the Prometheus API.
    pub(crate) async fn prometheus(&self, endpoint: &str, parameters: &str) -> Result<Data> {
        let Some(service) = &self.context.prometheus else {
            return Err(Status::unavailable("this server runs with --disable monitoring"));
        };
        let request = ServiceRequest {
            method: Method::GET,
            path: format!("/api/v1/{endpoint}"),
            parameters: Parameters::parse(parameters),
            headers: HeaderMap::new(),
            credential: Credential::default(),
            source: None,
            body: Bytes::new(),
            caller: self.caller.clone(),
        };

        let response = tokio::time::timeout(METRICS_TIMEOUT, service.handle(request)).await;
        let response =
            response.map_err(|_| Status::timeout("monitoring did not answer in time"))??;
        let body = response.into_body().collect().await.map_err(Status::internal)?.to_bytes();

        let text_of_answer = body.clone();
        self.pay_for_answer(compute(move || decoded_size(&text_of_answer)).await?)?;
        let answer: Answer = compute(move || reader::read_text(&body)).await?;
        if answer.status != "success" {
            return Err(Status::unavailable(answer.error));
        }
        Ok(answer.data)
    }

    /// Fails if something could not be read, because an answer from a part of the objects would be wrong.
    pub(super) fn ensure_complete(&self, inventory: &Inventory) -> Result<()> {
        let mut gaps = inventory.failures.iter().cloned().chain(self.allowance.not_checked());
        let Some(gap) = gaps.next() else { return Ok(()) };
        Err(Status::failure(422, "DiagnosisIncomplete", format!("cannot read {gap}")))
    }
}

/// Whether a caller may see all namespaces, and so has the larger limits.
pub(super) fn sees_cluster(caller: &Caller) -> bool {
    caller.namespaces(Permission::LIST_PODS).is_all()
}

/// Runs `work` off the async threads. If the request ends first, all objects look empty to `work`, so that it
/// ends soon too.
pub(super) async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    spawn_for_request(work).await.map_err(Status::internal)
}
