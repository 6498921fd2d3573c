//! Renews the certificate of an agent that was off while the certificate expired.
//!
//! The agent connects to the API port with its expired certificate and a protocol of its own, so TLS proves
//! that the agent has the key. An expired certificate is good for nothing else. The master requires that:
//!
//! - one of its present CAs has issued the certificate, and no CA rotation is running;
//! - the Node still exists and is bound to that key;
//! - the new certificate is for the same key.
//!
//! The master then submits an ordinary CertificateSigningRequest as the node, so approval and the audit log
//! work as for any renewal. The request and the answer are one line of JSON each.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use anyhow::Context as _;
use async_trait::async_trait;
use rustls::pki_types::CertificateDer;
use serde_json::json;
use tokio::time::timeout;

use super::agent::join;
use super::agent::late_renewal::{ALPN, Answer, CONNECT_TIMEOUT, EXCHANGE_TIMEOUT};
use super::tunnel::claims::{read_line, write_line};
use crate::api::authn::x509::Certificates;
use crate::api::authz::node::node_of;
use crate::api::bootstrap::apiserver_user;
use crate::api::local::LocalClient;
use crate::api::masters::ca_rotation;
use crate::api::server::{Api, Protocol};
use crate::certificates::Pki;
use crate::client::{Client as _, Target, User};
use crate::interfaces::node::Connection;
use crate::object::csr::{SigningRequest, key_id};
use crate::object::node_identity::IDENTITY_KEY;
use crate::object::{Gvr, Status, Value, meta};
use crate::reconcile::job_events::node_reference;
use crate::reconcile::{EventType, Recorder};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use crate::store::Store;

/// The key in the user's `extra` that holds the hash of the expired certificate's key.
const EXPIRED_KEY: &str = "clusterd.io/expired-certificate-key";

/// Answers the agents' requests on the API port.
pub(crate) struct RenewalAcceptor {
    api: Weak<Api>,
    store: Store,
    certificates: Certificates,
    recorder: Recorder,
}

impl RenewalAcceptor {
    pub(crate) fn new(
        api: &Arc<Api>,
        store: &Store,
        pki: &Pki,
        clock: &SharedClock,
        tasks: &Tasks,
    ) -> anyhow::Result<Self> {
        let admin = Arc::new(LocalClient::new(api.clone(), apiserver_user(), "clusterd"));
        Ok(Self {
            api: Arc::downgrade(api),
            store: store.clone(),
            certificates: Certificates::new(pki.ca(), clock.clone()).map_err(anyhow::Error::msg)?,
            recorder: Recorder::new(admin, clock.clone(), tasks, "clusterd", ""),
        })
    }

    /// Checks an agent's request, and returns its new certificate. Fails with a `Status` if the API does, and
    /// with another error if the agent is refused.
    async fn issue(&self, user: User, request: &str, from: SocketAddr) -> anyhow::Result<String> {
        let name = node_of(&user).context(
            "the masters do not accept this certificate: the CAs have been rotated, or this \
             host's clock is ahead",
        )?;

        ca_rotation::catch_up(&self.store).await?;
        let is_rotating = ca_rotation::read_running(&self.store)?.is_some();
        anyhow::ensure!(!is_rotating, "the cluster's CAs are being rotated");

        let api =
            self.api.upgrade().ok_or_else(|| Status::unavailable("the master is stopping"))?;
        let client = LocalClient::new(api, user.clone(), join::USER_AGENT);
        let node = client.get(&Target::object(&Gvr::new("", "v1", "nodes"), "", name)).await?;
        check_keys(&user, &node, request)?;

        let pem = join::submit_request(&client, request).await?;
        let message = format!("The agent at {} has renewed its expired certificate", from.ip());
        let reason = "ExpiredCertificateRenewed";
        self.recorder.event(&node_reference(name), EventType::Warning, reason, message);
        Ok(pem)
    }

    async fn answer(
        &self,
        user: User,
        mut stream: Connection,
        from: SocketAddr,
    ) -> anyhow::Result<()> {
        let request = timeout(CONNECT_TIMEOUT, read_line(&mut stream)).await??;
        let issuing = self.issue(user, request.as_str().unwrap_or_default(), from);
        let is_transient = |status: &Status| status.code >= 500 || status.code == 429;

        let answer = match timeout(EXCHANGE_TIMEOUT, issuing).await? {
            Ok(pem) => Answer::Certificate(pem),
            // An agent that gets no answer tries again.
            Err(error) if error.downcast_ref().is_some_and(is_transient) => return Err(error),
            Err(error) => Answer::Refused(format!("{error:#}")),
        };
        Ok(write_line(&mut stream, &json!(answer)).await?)
    }
}

/// Returns the user of an expired certificate, with the hash of its key.
fn expired_user(certificates: &Certificates, chain: &[CertificateDer<'_>]) -> Option<User> {
    let mut user = certificates.authenticate_expired(chain)?;
    let (_, leaf) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;

    user.extra.insert(EXPIRED_KEY.to_owned(), vec![key_id(leaf.public_key().raw)]);
    Some(user)
}

/// Checks that the expired certificate, the Node and the request all have the same key.
fn check_keys(user: &User, node: &Value, request: &str) -> anyhow::Result<()> {
    let bound = meta::text(node, &["metadata", "annotations", IDENTITY_KEY]);
    let presented = user.extra.get(EXPIRED_KEY).and_then(|keys| keys.first());
    anyhow::ensure!(presented.is_some_and(|key| key == bound), "the Node is bound to another key");

    let request = SigningRequest::parse(request.as_bytes()).map_err(anyhow::Error::msg)?;
    let is_renewal = request.key_id() == bound && request.common_name == user.name;
    anyhow::ensure!(is_renewal, "the request is for another key or name");
    Ok(())
}

#[async_trait]
impl Protocol for RenewalAcceptor {
    fn name(&self) -> &'static [u8] {
        ALPN
    }

    /// Returns the user of an expired certificate. Every other client becomes a user without a name, who is
    /// only told why it is refused.
    fn identify(&self, chain: &[CertificateDer<'_>]) -> Option<User> {
        Some(expired_user(&self.certificates, chain).unwrap_or_default())
    }

    async fn serve(&self, user: User, stream: Connection, from: SocketAddr) {
        if let Err(error) = self.answer(user, stream, from).await {
            tracing::debug!(%from, "failed to renew an expired certificate: {error:#}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::KeyPair;
    use rustls::pki_types::pem::PemObject as _;

    use super::*;
    use crate::certificates::tests::temporary_pki;
    use crate::certificates::{Leaf, read_key_pair};
    use crate::cluster::membership::agent::identity;

    #[test]
    fn only_the_bound_key_of_an_expired_certificate_from_this_ca_is_renewed() {
        let (_dir, clock, pki) = temporary_pki();
        let (_other_dir, _, rotated) = temporary_pki();
        let own = pki.identity(Leaf::Node).unwrap();
        let chain = [CertificateDer::from_pem_slice(own.certificate_pem.as_bytes()).unwrap()];
        let user_at =
            |pki: &Pki| expired_user(&Certificates::new(pki.ca(), clock.clone()).unwrap(), &chain);

        assert_eq!(user_at(&pki), None);
        clock.advance(Duration::from_secs(400 * 86_400));
        assert_eq!(user_at(&rotated), None);

        let user = user_at(&pki).unwrap();
        let name = node_of(&user).unwrap();
        let key = read_key_pair(&own.key_pem).unwrap();
        let request = identity::request(name, &key).unwrap();
        let other_key = identity::request(name, &KeyPair::generate().unwrap()).unwrap();
        let other_name = identity::request("other", &key).unwrap();
        let bound_to = |request: &str| {
            let key = SigningRequest::parse(request.as_bytes()).unwrap().key_id();
            json!({"metadata": {"annotations": {IDENTITY_KEY: key}}})
        };

        check_keys(&user, &bound_to(&request), &request).unwrap();
        assert!(check_keys(&user, &bound_to(&request), &other_key).is_err());
        assert!(check_keys(&user, &bound_to(&request), &other_name).is_err());
        assert!(check_keys(&user, &bound_to(&other_key), &other_key).is_err());
        assert!(check_keys(&user, &json!({}), &request).is_err());
    }
}
