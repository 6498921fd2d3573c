//! Gets and renews the certificate of each TLS Secret that an Ingress or a Gateway asks for.
//!
//! The queue's keys are Secrets. Objects that name the same Secret share a certificate for all their
//! hosts. A Secret outlives its Ingress, so that recreating the Ingress needs no new order.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Secret;
use parking_lot::Mutex;
use serde_json::json;
use tracing::{Instrument, Span};

use super::annotations::{OrderState, state_key};
use super::certificate::{IssuedCertificate, is_managed, issued_by, updated_secret};
use super::dns::Ledger;
use super::failure::Failure;
use super::gateways::GatewayCaches;
use super::order::PendingOrder;
use super::renewal::Renewals;
use super::request::CertificateRequest;
use super::requesters::Requesters;
use super::transport::Transport;
use super::{AcmeConfig, account};
use crate::client::{Target, WriteOptions};
use crate::ingress::control::{Caches, get_secret};
use crate::object::status::Result;
use crate::object::time;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{
    Action, Change, Controller, EventType, Informers, Object, ObjectKey, Queue,
};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::background_job::{JobKind, NamespacedJobs};
use crate::stdx::tasks::backoff::Backoff;

/// The backoff between orders. Let's Encrypt allows five failed validations of a host per hour, and one
/// per day indefinitely.
const ORDER_RETRY: Backoff = Backoff::new(Duration::from_secs(120), Duration::from_secs(86_400));
const TRANSIENT_RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(1_800));
/// Maximum number of orders per Secret and hour, even if the Secret or the annotation keeps being deleted.
const HOURLY_ORDERS_MAX: usize = 5;
const HOUR: SignedDuration = SignedDuration::from_hours(1);
const PENDING_ORDERS_MAX: usize = 10;
/// So many of the pending orders may belong to one namespace.
const NAMESPACE_ORDERS_MAX: usize = 5;
/// The delay before an order that has to wait for others, or for a node, is tried again.
const WAITING_RETRY: Duration = Duration::from_secs(5);

/// The state to store in the requesters, and when to reconcile again.
type Outcome = (Option<OrderState>, Action);

pub(crate) struct AcmeController {
    caches: Caches,
    requesters: Requesters,
    /// `None` without `--acme-dns-file`.
    ledger: Option<Ledger>,
    config: Arc<AcmeConfig>,
    clock: SharedClock,
    renewals: Renewals,
    pending: Mutex<HashMap<ObjectKey, (PendingOrder, OrderState)>>,
    /// The orders of the last hour, oldest first.
    recent_orders: Mutex<Vec<(ObjectKey, Timestamp)>>,
    /// Keeps two workers from registering an account each.
    account_lock: tokio::sync::Mutex<()>,
    jobs: NamespacedJobs,
}

/// An order takes many passes, so each step gets a new span with the same number.
fn order_span(attempt: u32) -> Span {
    tracing::info_span!("order", attempt)
}

/// Checks that the Secret can be written, so that no certificate is issued in vain.
async fn check_writable(secret: &Secret, pass: &Pass) -> Result<()> {
    let client = pass.client();
    let body = secret.to_value();
    let options = WriteOptions { dry_run: true, ..WriteOptions::default() };
    let collection = Target::all(&Secret::gvr(), secret.namespace());
    match secret.metadata.resource_version {
        Some(_) => client.update(&secret.target(), body, &options).await.map(drop),
        None => client.create(&collection, body, &options).await.map(drop),
    }
}

impl AcmeController {
    pub(crate) fn new(
        caches: &Caches,
        config: Arc<AcmeConfig>,
        clock: SharedClock,
        informers: &Informers,
        tasks: &Tasks,
    ) -> Self {
        let client = informers.client();
        let gateway_api = GatewayCaches::start(&client, tasks, config.dns.is_some());

        Self {
            caches: caches.clone(),
            requesters: Requesters::new(
                caches.ingresses.clone(),
                caches.traefik.routes.clone(),
                gateway_api,
            ),
            ledger: config.dns.clone().map(Ledger::new),
            config,
            clock,
            renewals: Renewals::default(),
            pending: Mutex::default(),
            recent_orders: Mutex::default(),
            account_lock: tokio::sync::Mutex::default(),
            jobs: NamespacedJobs::new(JobKind::ACME),
        }
    }

    /// Returns the time until `at`, or `None` if it has passed.
    fn time_until(&self, at: Timestamp) -> Option<Duration> {
        Duration::try_from(at.duration_since(self.clock.now())).ok().filter(|left| !left.is_zero())
    }

    /// Returns how long a new order must wait.
    fn required_pause(&self, request: &CertificateRequest, state: &OrderState) -> Option<Duration> {
        let key = &request.key;
        let now = self.clock.now();
        let mut recent = self.recent_orders.lock();
        recent.retain(|(_, at)| now.duration_since(*at) < HOUR);

        let own = recent.iter().rev().filter(|(other, _)| other == key);
        let hourly_limit = own.map(|(_, at)| *at + HOUR).nth(HOURLY_ORDERS_MAX - 1);
        let earliest = time::parse(&state.retry_at).max(hourly_limit);

        earliest.and_then(|at| self.time_until(at)).or_else(|| {
            let has_node = self.caches.serving_nodes().iter().any(|node| node.is_ready);
            let lacks_node = request.uses_http() && !has_node;
            (lacks_node || !self.has_room_for_order(&key.namespace)).then_some(WAITING_RETRY)
        })
    }

    fn has_room_for_order(&self, namespace: &str) -> bool {
        let pending = self.pending.lock();
        let own = pending.keys().filter(|key| key.namespace == namespace).count();
        pending.len() < PENDING_ORDERS_MAX && own < NAMESPACE_ORDERS_MAX
    }

    async fn next_step(&self, request: &CertificateRequest, pass: &Pass) -> Result<Outcome> {
        let key = &request.key;
        let secret = match request.hosts.is_empty() {
            true => None,
            false => get_secret(&self.caches.secrets, pass.client(), key).await?,
        };

        let mut pending = self.pending.lock().remove(key);
        if request.hosts.is_empty() {
            self.renewals.forget(key);
            return Ok((None, Action::Await));
        }
        if secret.as_ref().is_some_and(|secret| !is_managed(secret)) {
            request.report_foreign_secret(pass);
            return Ok((None, Action::Await));
        }

        let secret = secret.as_ref();
        let current = secret.and_then(|secret| issued_by(secret, &self.config.server));
        if let Some(current) = current.filter(|it| it.hosts.is_superset(&request.hosts))
            && let Some(at) =
                self.renewals.next_check(key, &current, &self.config, self.clock.now()).await
        {
            return Ok((None, Action::After(self.time_until(at).unwrap_or_default())));
        }

        if pending.take_if(|(_, state)| state.request != request.digest).is_some() {
            tracing::info!("abandoned an ACME order, because its hosts have changed");
        }

        match pending {
            Some((order, state)) => {
                let span = order_span(state.attempts);
                self.continue_order(request, secret, order, state, pass).instrument(span).await
            }
            None => self.begin_order(request, secret, pass).await,
        }
    }

    async fn begin_order(
        &self,
        request: &CertificateRequest,
        secret: Option<&Secret>,
        pass: &Pass,
    ) -> Result<Outcome> {
        let mut state = request.stored_state();
        if let Some(delay) = self.required_pause(request, &state) {
            return Ok(((!state.retry_at.is_empty()).then_some(state), Action::After(delay)));
        }

        let span = order_span(state.attempts.saturating_add(1));
        let placed = self.place_order(request, secret, pass).instrument(span).await;
        if !matches!(placed, Err(Failure::Transient(_) | Failure::UnknownAccount)) {
            state.attempts = state.attempts.saturating_add(1);
            state.transient_failures = 0;
            self.recent_orders.lock().push((request.key.clone(), self.clock.now()));
        }

        let order = match placed {
            Ok(order) => order,
            Err(failure) => return self.record_failure(request, state, failure, pass).await,
        };

        // The backoff is stored before the outcome is known, in case this process keeps being restarted.
        state.retry_at = time::seconds(self.clock.now() + ORDER_RETRY.exact(state.attempts));
        state.error.clear();
        state.challenges = order.challenges.clone();

        let message = format!("Ordered a certificate for {}", request.host_list());
        request.event(pass, EventType::Normal, "CertificateOrdered", &message);
        Ok(self.keep_pending(&request.key, order, state))
    }

    async fn place_order(
        &self,
        request: &CertificateRequest,
        secret: Option<&Secret>,
        pass: &Pass,
    ) -> std::result::Result<PendingOrder, Failure> {
        let empty = IssuedCertificate::default();
        let probe = updated_secret(&request.key, secret, &self.config.server, empty);
        check_writable(&probe, pass).await?;

        let transport = Transport::new(&self.config).await?;
        let guard = self.account_lock.lock().await;
        let account = account::load_or_register(&self.config, &transport, pass).await?;
        drop(guard);

        let replaced = secret.and_then(|secret| issued_by(secret, &self.config.server)?.id);
        PendingOrder::place(&account, transport, request, replaced, self.ledger.as_ref(), pass)
            .await
    }

    fn keep_pending(&self, key: &ObjectKey, order: PendingOrder, state: OrderState) -> Outcome {
        let action = Action::After(order.poll_interval());
        self.pending.lock().insert(key.clone(), (order, state.clone()));
        (Some(state), action)
    }

    async fn continue_order(
        &self,
        request: &CertificateRequest,
        secret: Option<&Secret>,
        mut order: PendingOrder,
        state: OrderState,
        pass: &Pass,
    ) -> Result<Outcome> {
        let issued = match order.advance(&self.caches.serving_nodes()).await {
            Ok(Some(issued)) => issued,
            Ok(None) => return Ok(self.keep_pending(&request.key, order, state)),
            Err(failure) => return self.record_failure(request, state, failure, pass).await,
        };

        let new = updated_secret(&request.key, secret, &self.config.server, issued);
        let change = if secret.is_some() { Change::update(&new) } else { Change::create(&new) };
        if let Err(status) = pass.apply(change).await {
            self.keep_pending(&request.key, order, state);
            return Err(status);
        }

        let hosts = request.host_list();
        tracing::info!(secret = %request.key, hosts, "stored a new ACME certificate");
        let message = format!("Stored a certificate for {hosts} in Secret {}", request.key.name);
        request.event(pass, EventType::Normal, "CertificateIssued", &message);
        // The Secret's change enqueues it again, which schedules the renewal.
        Ok((None, Action::Await))
    }

    async fn record_failure(
        &self,
        request: &CertificateRequest,
        mut state: OrderState,
        failure: Failure,
        pass: &Pass,
    ) -> Result<Outcome> {
        if matches!(failure, Failure::UnknownAccount) {
            pass.apply(account::deletion(&self.config)).await?;
        }

        let delay = match &failure {
            Failure::Transient(_) | Failure::UnknownAccount => {
                state.transient_failures = state.transient_failures.saturating_add(1);
                TRANSIENT_RETRY.delay(state.transient_failures)
            }
            Failure::Rejected(_) => ORDER_RETRY.delay(state.attempts),
            Failure::RateLimited { retry_after, .. } => {
                ORDER_RETRY.delay(state.attempts).max(retry_after.unsigned_abs())
            }
        };

        state.retry_at = time::seconds(self.clock.now() + delay);
        state.error = failure.to_string();
        state.challenges.clear();

        let name = &request.key.name;
        let retry_at = &state.retry_at;
        let message =
            format!("no certificate for Secret {name}: {failure}; next attempt at {retry_at}");
        tracing::warn!("{message}");
        request.event(pass, EventType::Warning, "CertificateFailed", &message);
        Ok((Some(state), Action::After(delay)))
    }
}

#[async_trait]
impl Controller for AcmeController {
    fn name(&self) -> &'static str {
        "acme"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        [self.caches.all(), self.requesters.gateway_api.all()].concat()
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let mut keys = self.requesters.keys();
        keys.extend(self.ledger.as_ref().map(|_| Ledger::key()));
        keys
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        if let Some(ledger) = &self.ledger {
            ledger.notify(queue);
        }

        let for_class = self.requesters.enqueue_all(queue);
        let for_relist = self.requesters.enqueue_all(queue);
        let for_secret = queue.clone();
        let requesters = self.requesters.clone();

        let mut subscriptions = self.requesters.watch(queue);
        subscriptions.push(self.caches.classes.subscribe(move |_| for_class()));
        subscriptions.push(self.caches.secrets.subscribe(move |key| match key {
            Some(key) if requesters.of_secret(key).is_empty() => {}
            Some(key) => for_secret.add(key.clone()),
            None => for_relist(),
        }));
        subscriptions
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        if let Some(ledger) = self.ledger.as_ref().filter(|_| *key == Ledger::key()) {
            return ledger.remove_unused(&self.jobs, pass).await;
        }

        let classes = self.caches.served_classes();
        let request = CertificateRequest::collect(key, &self.requesters, &classes, &self.config);
        // The nodes report a stack that may not use the host at all.
        if let Some(message) = &request.conflict
            && !request.is_of_stacks()
        {
            request.event(pass, EventType::Warning, "HostConflict", message);
        }
        if let Some(message) = &request.problem {
            request.event(pass, EventType::Warning, "InvalidConfiguration", message);
        }

        let (state, action) = self.next_step(&request, pass).await?;
        match &state {
            _ if request.hosts.is_empty() => self.jobs.forget(&key.namespace, &key.name),
            // The outcome of a pending order is not known yet.
            Some(order) if order.error.is_empty() => {}
            _ => self.jobs.record(&key.namespace, &key.name, state.is_none()),
        }

        let annotation = state_key(&key.name);
        let text = state.map(|it| json!(it).to_string());
        for requester in &request.requesters {
            pass.apply_all(requester.annotate(&annotation, text.as_deref())).await?;
        }
        for former in &request.former_requesters {
            pass.apply_all(former.annotate(&annotation, None)).await?;
        }

        Ok(action)
    }
}
