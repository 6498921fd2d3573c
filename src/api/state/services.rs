//! The components outside the API server that serve HTTP on its port.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use http_body::Body as _;
use http_body_util::BodyExt;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::slots::{Permit, Slots};
use crate::api::body::{self, Reply};
use crate::client::User;
use crate::interfaces::service::{AccessReview, ComputedApi, SharedHttpService};
use crate::interfaces::session::Sessions;
use crate::object::status::{Result, Status};
use crate::stdx::budget::{Charge, KIB, MIB, Pool, Resource, Tenant};
use crate::stdx::net::ip::IpCidr;

/// The limit of concurrent requests to one service, and separately of its long-running ones.
const REQUESTS_MAX: usize = 256;
/// A request takes a further slot for each such part of its body, so slots also bound memory.
const BODY_BYTES_PER_SLOT: usize = 128 * KIB;
/// The responses of one service that a user has not read yet, and those of all users.
const UNSENT_BYTES_SHARE: usize = 48 * MIB;
const UNSENT_BYTES_MAX: usize = 8 * UNSENT_BYTES_SHARE;
/// A response up to this size is about what its connection costs anyway.
const FREE_RESPONSE_BYTES: usize = 64 * KIB;
/// How many large bodies of anonymous callers, such as webhooks, one service reads at a time.
const LARGE_ANONYMOUS_BODIES_MAX: usize = 32;
/// An IPv6 host can use any address of its subnet, so a subnet of this length counts as one caller.
const IPV6_SUBNET_LENGTH: u8 = 64;

/// The services of a master, with what they need from its authentication and authorization.
pub(crate) struct Services {
    pub mounted: Vec<MountedService>,
    pub access: Arc<dyn AccessReview>,
    /// The dashboard's sessions, unless it is disabled.
    pub sessions: Option<Arc<dyn Sessions>>,
    pub computed_apis: Vec<Arc<dyn ComputedApi>>,
}

/// A service with its own max-in-flight limits, so that it cannot starve the Kubernetes API.
pub(crate) struct MountedService {
    pub service: SharedHttpService,
    slots: Slots,
    /// Apart from the others, because a host can have any number of addresses.
    anonymous_slots: Slots,
    large_anonymous_bodies: Semaphore,
    unsent: Pool,
}

/// The body of a response, which is charged until the connection has written its last byte.
struct ChargedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl MountedService {
    pub(crate) fn new(service: SharedHttpService) -> Self {
        Self {
            service,
            slots: Slots::new(REQUESTS_MAX, REQUESTS_MAX),
            anonymous_slots: Slots::new(REQUESTS_MAX, REQUESTS_MAX),
            large_anonymous_bodies: Semaphore::new(LARGE_ANONYMOUS_BODIES_MAX),
            unsent: Pool::new(
                Resource::Bytes("unread responses"),
                UNSENT_BYTES_MAX,
                UNSENT_BYTES_SHARE,
            ),
        }
    }

    /// Charges a large response to its user until it is sent, so that a client cannot pile responses up by
    /// not reading them. A user without other unread responses gets one of any size.
    pub(crate) async fn charge_until_sent(&self, tenant: &Tenant, reply: Reply) -> Result<Reply> {
        let length = reply.body().size_hint().exact().unwrap_or(0) as usize;
        if length <= FREE_RESPONSE_BYTES {
            return Ok(reply);
        }

        let charge =
            self.unsent.charge(tenant, length.min(UNSENT_BYTES_SHARE)).map_err(|exceeded| {
                let message = format!("Too many requests, please try again later: {exceeded}");
                Status::too_many_requests(message, 1)
            })?;

        let (head, body) = reply.into_parts();
        let bytes = body.collect().await.map_err(Status::internal)?.to_bytes();
        let bytes = Bytes::from_owner(ChargedBytes { bytes, _charge: charge });
        Ok(Reply::from_parts(head, body::full(bytes)))
    }

    /// Returns the rest of `path` if it is the service's prefix or below it.
    pub(crate) fn relative_path<'a>(&self, path: &'a str) -> Option<&'a str> {
        let rest = path.strip_prefix(self.service.prefix())?;
        (rest.is_empty() || rest.starts_with('/')).then_some(rest)
    }

    /// Returns a permit to hold while a user's request runs, or a 429 if their share is used up.
    pub(crate) fn take_permit(
        &self,
        user: &User,
        is_long_running: bool,
        body_bytes: usize,
    ) -> Result<Permit> {
        let tenant = Tenant::caller(&user.name, &user.groups);
        self.slots.take(&tenant, is_long_running, 1 + body_bytes / BODY_BYTES_PER_SLOT)
    }

    /// Returns a permit to hold while a large body of an anonymous caller is read, or a 429. Slow senders
    /// can use these up, but that keeps out no request with a small body.
    pub(crate) fn admit_large_anonymous_body(&self) -> Result<SemaphorePermit<'_>> {
        let permit = self.large_anonymous_bodies.try_acquire();
        permit
            .map_err(|_| Status::too_many_requests("Too many requests, please try again later", 1))
    }

    /// Like [`Self::take_permit`], for a caller who is known only by address.
    pub(crate) fn take_anonymous_permit(
        &self,
        address: Option<IpAddr>,
        is_long_running: bool,
    ) -> Result<Permit> {
        let address = match address {
            Some(IpAddr::V4(address)) => address.to_string(),
            Some(address) => IpCidr::new(address, IPV6_SUBNET_LENGTH).to_string(),
            None => String::new(),
        };

        let tenant = Tenant::user(&format!("anonymous at {address}"));
        self.anonymous_slots.take(&tenant, is_long_running, 1)
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use http::Response;

    use super::*;
    use crate::interfaces::node::NodeBody;
    use crate::interfaces::service::{HttpService, ServiceRequest};

    struct Empty;

    #[async_trait]
    impl HttpService for Empty {
        fn prefix(&self) -> &'static str {
            "/empty"
        }

        async fn handle(&self, _request: ServiceRequest) -> Result<Response<NodeBody>> {
            Err(Status::no_such_path())
        }
    }

    fn user(name: &str) -> User {
        User { name: name.to_owned(), ..User::default() }
    }

    #[test]
    fn the_accounts_of_one_namespace_leave_slots_for_others() {
        let mounted = MountedService::new(Arc::new(Empty));
        let administrator = User { groups: vec!["system:masters".to_owned()], ..user("root") };

        for is_stream in [false, true] {
            let accounts = (0..1000).map(|n| user(&format!("system:serviceaccount:pear:a{n}")));
            let held: Vec<_> =
                accounts.filter_map(|it| mounted.take_permit(&it, is_stream, 0).ok()).collect();
            assert_eq!(held.len(), 64);

            let account = user("system:serviceaccount:pear:new");
            let refusal = mounted.take_permit(&account, is_stream, 0).unwrap_err();
            assert_eq!(refusal.code, 429);
            assert!(refusal.message.contains("namespace \"pear\""), "{refusal}");

            assert!(mounted.take_permit(&user("vic"), is_stream, 0).is_ok());
            assert!(mounted.take_permit(&administrator, is_stream, 1000 * MIB).is_ok());
        }
    }

    #[tokio::test]
    async fn responses_are_charged_until_their_bytes_are_dropped() {
        let mounted = MountedService::new(Arc::new(Empty));
        let content = Bytes::from(vec![0; UNSENT_BYTES_SHARE + 1]);
        let respond = async |name: &str| {
            let reply = Reply::new(body::full(content.clone()));
            mounted.charge_until_sent(&Tenant::user(name), reply).await
        };

        let unsent = respond("pat").await.unwrap().into_body().frame().await;
        assert_eq!(respond("pat").await.unwrap_err().code, 429);
        assert!(respond("vic").await.is_ok());

        drop(unsent);
        assert!(respond("pat").await.is_ok());
    }

    #[test]
    fn large_bodies_take_more_slots() {
        let mounted = MountedService::new(Arc::new(Empty));
        let permits = (0..64).filter_map(|_| mounted.take_permit(&user("pat"), false, MIB).ok());

        assert_eq!(Vec::from_iter(permits).len(), 7);
    }

    #[test]
    fn few_large_anonymous_bodies_are_read_at_a_time() {
        let mounted = MountedService::new(Arc::new(Empty));
        let held =
            Vec::from_iter((0..250).map_while(|_| mounted.admit_large_anonymous_body().ok()));
        assert_eq!(held.len(), 32);
        assert!(mounted.take_anonymous_permit(None, false).is_ok());

        drop(held);
        assert!(mounted.admit_large_anonymous_body().is_ok());
    }

    #[test]
    fn anonymous_callers_lock_out_neither_users_nor_other_addresses() {
        let mounted = MountedService::new(Arc::new(Empty));
        let address = |last: u8| Some(IpAddr::from([192, 0, 2, last]));

        let flood = (0..1000).filter_map(|_| mounted.take_anonymous_permit(address(1), false).ok());
        let _held = Vec::from_iter(flood);
        assert!(mounted.take_anonymous_permit(address(2), false).is_ok());

        let flood = (0..=255).filter_map(|n| mounted.take_anonymous_permit(address(n), false).ok());
        let _held = Vec::from_iter(flood);
        assert!(mounted.take_anonymous_permit(address(2), false).is_err());
        assert!(mounted.take_permit(&user("vic"), false, 0).is_ok());
    }

    #[test]
    fn the_addresses_of_an_ipv6_subnet_are_one_caller() {
        let mounted = MountedService::new(Arc::new(Empty));
        let take = |address: &str| mounted.take_anonymous_permit(address.parse().ok(), false).ok();

        let _held = Vec::from_iter((0..1000).filter_map(|n| take(&format!("2001:db8::{n}"))));
        assert!(take("2001:db8::ffff").is_none());
        assert!(take("2001:db8:0:1::1").is_some());
    }
}
