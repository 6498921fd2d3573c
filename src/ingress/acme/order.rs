//! One ACME order, as steps that never wait: the controller requeues between them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewOrder, Order,
    OrderStatus,
};
use tokio::time::Instant;

use super::certificate::IssuedCertificate;
use super::failure::{Failure, describe_problem};
use super::transport::Transport;
use crate::ingress::control::ServingNode;

/// How long to wait for all nodes to answer the challenges. The validation is then tried anyway, because
/// a firewall may keep only the leader from a node.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(20);
const ORDER_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(300);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(15);

enum Phase {
    /// The challenges are on their way to the nodes.
    Publishing,
    Validating,
    /// The server is signing a certificate for this private key.
    Signing(String),
    Issued(IssuedCertificate),
}

pub(super) struct PendingOrder {
    order: Order,
    transport: Transport,
    phase: Phase,
    started: Instant,
    /// The key authorization of each host that the server has yet to validate.
    pub(super) challenges: BTreeMap<String, String>,
}

impl PendingOrder {
    pub(super) async fn place(
        account: &Account,
        transport: Transport,
        hosts: &BTreeSet<String>,
    ) -> Result<Self, Failure> {
        let identifiers: Vec<Identifier> = hosts.iter().cloned().map(Identifier::Dns).collect();
        let mut order = account.new_order(&NewOrder::new(&identifiers)).await?;

        let mut challenges = BTreeMap::new();
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }

            let host = authorization.identifier().to_string();
            let Some(challenge) = authorization.challenge(ChallengeType::Http01) else {
                return Err(Failure::Rejected(format!("the server offers no HTTP-01 for {host}")));
            };
            challenges.insert(host, challenge.key_authorization().as_str().to_owned());
        }

        Ok(Self { order, transport, phase: Phase::Publishing, started: Instant::now(), challenges })
    }

    /// Returns the delay before the next step, which grows with the order's age.
    pub(super) fn poll_interval(&self) -> Duration {
        (self.started.elapsed() / 3).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
    }

    /// Takes the next step. Once the certificate is issued, every call returns it.
    pub(super) async fn advance(
        &mut self,
        nodes: &[ServingNode],
    ) -> Result<Option<IssuedCertificate>, Failure> {
        let result = self.try_next_phase(nodes).await;
        let is_late = self.started.elapsed() > ORDER_TIMEOUT;
        match (result, &self.phase) {
            (_, Phase::Issued(issued)) => Ok(Some(issued.clone())),
            (Ok(()), _) if is_late => {
                Err(Failure::Rejected("the ACME server did not complete the order".to_owned()))
            }
            (Err(Failure::Transient(message)), _) if is_late => Err(Failure::Rejected(message)),
            (Ok(()) | Err(Failure::Transient(_)), _) => Ok(None),
            (Err(failure), _) => Err(failure),
        }
    }

    async fn try_next_phase(&mut self, nodes: &[ServingNode]) -> Result<(), Failure> {
        match &self.phase {
            Phase::Publishing => {
                if self.started.elapsed() > PUBLISH_TIMEOUT
                    || self.transport.nodes_answer(nodes, &self.challenges).await
                {
                    self.request_validation().await?;
                    self.phase = Phase::Validating;
                }
            }
            Phase::Validating => {
                let status = self.order.refresh().await?.status;
                match status {
                    OrderStatus::Pending => {}
                    OrderStatus::Ready => self.phase = Phase::Signing(self.order.finalize().await?),
                    _ => return Err(Failure::Rejected(self.describe_failure().await?)),
                }
            }
            Phase::Signing(key) => {
                if let Some(chain) = self.order.certificate().await? {
                    self.phase = Phase::Issued(IssuedCertificate { chain, key: key.clone() });
                }
            }
            Phase::Issued(_) => {}
        }
        Ok(())
    }

    async fn request_validation(&mut self) -> Result<(), Failure> {
        let mut authorizations = self.order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            // An earlier call may have failed halfway.
            if authorization.refresh().await?.status == AuthorizationStatus::Pending
                && let Some(mut challenge) = authorization.challenge(ChallengeType::Http01)
                && challenge.status == ChallengeStatus::Pending
            {
                challenge.set_ready().await?;
            }
        }
        Ok(())
    }

    async fn describe_failure(&mut self) -> Result<String, Failure> {
        let order_error = self.order.state().error.as_ref().map(describe_problem);
        let mut authorizations = self.order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            let state = authorization.refresh().await?;
            if let Some(problem) = state.challenges.iter().find_map(|it| it.error.as_ref()) {
                return Ok(format!(
                    "the ACME server could not validate {}: {}; the name must resolve to the \
                     Ingress's addresses, and their port 80 must be open",
                    state.identifier(),
                    describe_problem(problem)
                ));
            }
        }
        Ok(order_error.unwrap_or_else(|| "the ACME server closed the order".to_owned()))
    }
}
