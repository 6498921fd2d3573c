//! Login links and sessions. Each is a Secret in `kube-system`, so that it works on every master.
//!
//! The token itself is not stored. One half of its hash names the Secret. The other half and the cluster's
//! key derive the key that encrypts the contents. Reading the Secrets therefore reveals no credential, and
//! writing them creates no session. Expired Secrets are deleted when the next one is created.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::client::{DeleteOptions, ListOptions, SharedClient, Target, User, WriteOptions};
use crate::interfaces::session::{Credential, SESSION_TOKEN_PREFIX, Session};
use crate::object::status::{Result, Status};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{Gvr, Value, meta, time};
use crate::stdx::clock::SharedClock;
use crate::stdx::crypto::aead::{self, Key, SALT_BYTES, Salt, Secret};
use crate::stdx::ids;

/// The label of the Secrets. Its value is "link" or "session".
const LABEL: &str = "clusterd.io/dashboard";
const USER_ANNOTATION: &str = "clusterd.io/user";
const EXPIRES_ANNOTATION: &str = "clusterd.io/expires";
/// The data key of the encrypted [`Record`], which also names its format.
const DATA_KEY: &str = "record.v1";
/// A user's oldest link or session is deleted to make room for a further one.
const PER_USER_MAX: usize = 20;
/// The most links and sessions of all users. Superusers can always sign in.
const TOTAL_MAX: usize = 1000;
/// The share of one namespace's service accounts, so that its administrator cannot lock out others.
const PER_NAMESPACE_MAX: usize = 100;
const RECORD_BYTES_MAX: usize = 32 * 1024;
/// How long a master uses a session without reading it again, and so the delay of a revocation.
const CACHE_TIME: Duration = Duration::from_secs(5);

/// What a token stands for.
#[derive(Clone, Copy)]
pub(super) enum Grant {
    /// The right to start one session.
    Link,
    Session,
}

impl Grant {
    fn name(self) -> &'static str {
        match self {
            Self::Link => "link",
            Self::Session => "session",
        }
    }

    fn lifetime(self) -> SignedDuration {
        match self {
            Self::Link => SignedDuration::from_mins(10),
            Self::Session => SignedDuration::from_hours(12),
        }
    }
}

/// A new token.
pub(super) struct Issued {
    pub token: String,
    pub expires: Timestamp,
}

/// The encrypted contents of a Secret.
#[derive(Clone, Serialize, Deserialize)]
struct Record {
    name: String,
    uid: String,
    groups: Vec<String>,
    extra: BTreeMap<String, Vec<String>>,
    credential: Credential,
    /// In Unix seconds.
    expires: i64,
}

impl Record {
    fn new(session: Session, expires: Timestamp) -> Self {
        let Session { user: User { name, uid, groups, extra }, credential } = session;
        Self { name, uid, groups, extra, credential, expires: expires.as_second() }
    }

    fn into_session(self, now: Timestamp) -> Option<Session> {
        let Self { name, uid, groups, extra, credential, expires } = self;
        let user = User { name, uid, groups, extra };
        (now.as_second() < expires).then_some(Session { user, credential })
    }
}

/// Creates, finds and deletes links and sessions.
pub(super) struct GrantStore {
    pub(super) client: SharedClient,
    key: Secret,
    clock: SharedClock,
    /// Recently read sessions by the name of their Secret, with the monotonic time of the read.
    cache: Mutex<HashMap<String, (Record, Duration)>>,
    /// Held while a Secret is created, so that concurrent requests cannot pass the limits.
    issuing: tokio::sync::Mutex<()>,
}

fn secret_target(name: &str) -> Target {
    Target::object(&Gvr::new("", "v1", "secrets"), SYSTEM_NAMESPACE, name)
}

/// Returns the name of a token's Secret and the salt of its key.
fn secret_name_and_salt(grant: Grant, token: &str) -> (String, Salt) {
    let hash: [u8; 32] = Sha256::digest(token).into();
    let name = format!("dashboard-{}-{}", grant.name(), ids::hex(&hash[SALT_BYTES..]));
    (name, std::array::from_fn(|index| hash[index]))
}

/// Refuses a further link or session of a user who keeps `own`. `others` has the user of each other one.
fn check_shared_limits(user: &User, own: usize, others: &[String]) -> Result<()> {
    fn account_namespace(name: &str) -> Option<&str> {
        name.strip_prefix("system:serviceaccount:")?.split(':').next()
    }

    let namespace = account_namespace(&user.name);
    let neighbors = others.iter().filter(|other| account_namespace(other) == namespace).count();
    let is_superuser = user.groups.iter().any(|group| group == "system:masters");

    let limit = if namespace.is_some() && own + neighbors >= PER_NAMESPACE_MAX {
        format!("this namespace's service accounts have {PER_NAMESPACE_MAX}")
    } else if own + others.len() >= TOTAL_MAX && !is_superuser {
        format!("the cluster has {TOTAL_MAX}")
    } else {
        return Ok(());
    };

    let message = format!(
        "{limit} dashboard sessions already: wait until some expire, or delete Secrets with the \
         label {LABEL} in {SYSTEM_NAMESPACE}"
    );
    Err(Status::too_many_requests(message, 60))
}

impl GrantStore {
    pub(super) fn new(client: SharedClient, key: Secret, clock: SharedClock) -> Self {
        Self { client, key, clock, cache: Mutex::default(), issuing: tokio::sync::Mutex::default() }
    }

    /// Each key encrypts one message, so its counter is always 0.
    fn derive_key(&self, salt: &Salt) -> Key {
        Key::derive(&self.key, salt, "dashboard session")
    }

    pub(super) async fn issue(&self, grant: Grant, session: Session) -> Result<Issued> {
        let _issuing = self.issuing.lock().await;
        self.make_room(grant, &session.user).await?;

        let random = URL_SAFE_NO_PAD.encode(aead::random::<32>());
        let token = match grant {
            Grant::Link => random,
            Grant::Session => format!("{SESSION_TOKEN_PREFIX}{random}"),
        };

        let expires = self.clock.now() + grant.lifetime();
        let record = Record::new(session, expires);
        let plaintext = serde_json::to_vec(&record).map_err(Status::internal)?;
        if plaintext.len() > RECORD_BYTES_MAX {
            return Err(Status::too_large("the credential is too large for a dashboard session"));
        }

        let (name, salt) = secret_name_and_salt(grant, &token);
        let mut sealed = Vec::new();
        self.derive_key(&salt).seal(0, name.as_bytes(), &plaintext, &mut sealed);

        let annotations =
            json!({USER_ANNOTATION: record.name, EXPIRES_ANNOTATION: time::micros(expires)});
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": name, "labels": {LABEL: grant.name()}, "annotations": annotations},
            "type": LABEL,
            "data": {DATA_KEY: STANDARD.encode(sealed)},
        });
        self.client.create(&secret_target(""), secret, &WriteOptions::default()).await?;
        Ok(Issued { token, expires })
    }

    /// Deletes what has expired, and the user's oldest links or sessions beyond the limit.
    async fn make_room(&self, grant: Grant, user: &User) -> Result<()> {
        let options = ListOptions { label_selector: LABEL.to_owned(), ..ListOptions::default() };
        let list = self.client.list(&secret_target(""), &options).await?;

        let mut own = Vec::new();
        let mut others = Vec::new();
        for item in &list.items {
            let secret: Value = serde_json::from_slice(item).map_err(Status::internal)?;
            let field = |map: &str, key: &str| meta::text(&secret, &["metadata", map, key]);
            let expires = time::parse(field("annotations", EXPIRES_ANNOTATION));

            if expires.is_some_and(|expires| expires <= self.clock.now()) {
                self.delete(meta::name(&secret)).await?;
            } else if field("annotations", USER_ANNOTATION) == user.name
                && field("labels", LABEL) == grant.name()
            {
                own.push((expires, meta::name(&secret).to_owned()));
            } else {
                others.push(field("annotations", USER_ANNOTATION).to_owned());
            }
        }

        own.sort();
        for (_, name) in own.iter().rev().skip(PER_USER_MAX - 1) {
            self.delete(name).await?;
        }

        check_shared_limits(user, own.len().min(PER_USER_MAX - 1), &others)
    }

    /// Deletes a Secret, and returns whether it existed.
    async fn delete(&self, name: &str) -> Result<bool> {
        let result = self.client.delete(&secret_target(name), &DeleteOptions::default()).await;
        self.cache.lock().remove(name);
        match result {
            Ok(_) => Ok(true),
            Err(status) if status.is_not_found() => Ok(false),
            Err(status) => Err(status),
        }
    }

    async fn read(&self, name: &str, salt: &Salt) -> Result<Option<Record>> {
        let secret = match self.client.get(&secret_target(name)).await {
            Err(status) if status.is_not_found() => return Ok(None),
            other => other?,
        };
        let decrypt = || -> Option<Record> {
            let sealed = STANDARD.decode(meta::text(&secret, &["data", DATA_KEY])).ok()?;
            serde_json::from_slice(&self.derive_key(salt).open(0, name.as_bytes(), &sealed)?).ok()
        };
        Ok(decrypt().filter(|_| !meta::is_deleting(&secret)))
    }

    /// Exchanges the code of a link for a session. Of concurrent requests, only one deletes the link.
    pub(super) async fn redeem(&self, code: &str) -> Result<Issued> {
        let (name, salt) = secret_name_and_salt(Grant::Link, code);
        let record = self.read(&name, &salt).await?;
        if let Some(session) = record.and_then(|record| record.into_session(self.clock.now()))
            && self.delete(&name).await?
        {
            return self.issue(Grant::Session, session).await;
        }

        let message =
            "the login link was already used or has expired: run `clusterd ctl dashboard` again";
        Err(Status::failure(401, "Unauthorized", message))
    }

    pub(super) async fn find_session(&self, token: &str) -> Result<Option<Session>> {
        let (name, salt) = secret_name_and_salt(Grant::Session, token);
        let now = self.clock.monotonic();
        let is_fresh = |read_at: Duration| now.saturating_sub(read_at) < CACHE_TIME;

        let cached = self.cache.lock().get(&name).cloned();
        if let Some((record, _)) = cached.filter(|(_, read_at)| is_fresh(*read_at)) {
            return Ok(record.into_session(self.clock.now()));
        }

        let Some(record) = self.read(&name, &salt).await? else { return Ok(None) };
        let mut cache = self.cache.lock();
        cache.retain(|_, (_, read_at)| is_fresh(*read_at));
        cache.insert(name, (record.clone(), now));
        Ok(record.into_session(self.clock.now()))
    }

    pub(super) async fn revoke(&self, token: &str) -> Result<()> {
        self.delete(&secret_name_and_salt(Grant::Session, token).0).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::client::fake::FakeServer;
    use crate::stdx::clock::ManualClock;

    fn setup() -> (Arc<ManualClock>, FakeServer, GrantStore) {
        let clock = ManualClock::at(Timestamp::from_second(1_800_000_000).unwrap());
        let fake = FakeServer::new(clock.clone());
        fake.put(
            &Gvr::new("", "v1", "namespaces"),
            json!({"metadata": {"name": SYSTEM_NAMESPACE}}),
        );
        let store = GrantStore::new(fake.client(), [1; 32], clock.clone());
        (clock, fake, store)
    }

    fn session(name: &str) -> Session {
        Session {
            user: User { name: name.to_owned(), ..User::default() },
            credential: Credential { bearer: Some("original".to_owned()), ..Credential::default() },
        }
    }

    async fn user_of(store: &GrantStore, token: &str) -> Option<String> {
        store.find_session(token).await.unwrap().map(|session| session.user.name)
    }

    #[tokio::test]
    async fn links_and_sessions_expire_and_are_then_deleted() {
        let (clock, fake, store) = setup();
        let late = store.issue(Grant::Link, session("ann")).await.unwrap().token;
        let code = store.issue(Grant::Link, session("ann")).await.unwrap().token;
        assert_eq!(user_of(&store, &code).await, None);
        let token = store.redeem(&code).await.unwrap().token;
        assert!(store.redeem(&token).await.is_err());
        clock.advance(Duration::from_secs(600));
        assert_eq!(store.redeem(&late).await.err().unwrap().code, 401);
        assert_eq!(user_of(&store, &token).await.as_deref(), Some("ann"));
        clock.advance(Duration::from_secs(12 * 3600));
        assert_eq!(user_of(&store, &token).await, None);
        store.issue(Grant::Link, session("bob")).await.unwrap();
        assert_eq!(fake.all(&secret_target("").gvr).len(), 1);
    }

    #[tokio::test]
    async fn a_session_is_read_once_per_interval_and_needs_the_cluster_key() {
        let (clock, fake, store) = setup();
        let token = store.issue(Grant::Session, session("ann")).await.unwrap().token;
        let foreign = GrantStore::new(fake.client(), [2; 32], clock.clone());
        assert_eq!(user_of(&foreign, &token).await, None);
        assert!(user_of(&store, &token).await.is_some());
        // The other store stands for another master.
        GrantStore::new(fake.client(), [1; 32], clock.clone()).revoke(&token).await.unwrap();
        assert!(user_of(&store, &token).await.is_some());
        clock.advance(CACHE_TIME);
        assert_eq!(user_of(&store, &token).await, None);
    }

    #[tokio::test]
    async fn a_further_session_replaces_only_the_oldest_of_its_user() {
        let (clock, _fake, store) = setup();
        let other = store.issue(Grant::Session, session("bob")).await.unwrap().token;
        let mut tokens = Vec::new();
        for _ in 0..=PER_USER_MAX {
            clock.advance(Duration::from_millis(1));
            tokens.push(store.issue(Grant::Session, session("ann")).await.unwrap().token);
        }
        assert_eq!(user_of(&store, &tokens[0]).await, None);
        assert!(user_of(&store, &tokens[1]).await.is_some());
        assert!(user_of(&store, &other).await.is_some());
    }

    #[tokio::test]
    async fn only_a_superuser_can_sign_in_beyond_the_total_limit() {
        let (_clock, fake, store) = setup();
        for number in 0..TOTAL_MAX {
            let metadata = json!({"name": format!("s{number}"), "namespace": SYSTEM_NAMESPACE,
                "labels": {LABEL: "session"}});
            fake.put(&secret_target("").gvr, json!({ "metadata": metadata }));
        }
        assert_eq!(store.issue(Grant::Link, session("ann")).await.err().unwrap().code, 429);
        let mut admin = session("admin");
        admin.user.groups.push("system:masters".to_owned());
        assert!(store.issue(Grant::Link, admin).await.is_ok());
    }

    #[test]
    fn one_namespace_cannot_use_up_all_sessions() {
        let others: Vec<String> = (0..PER_NAMESPACE_MAX)
            .map(|number| format!("system:serviceaccount:a:s{number}"))
            .collect();
        let is_allowed = |name: &str| check_shared_limits(&session(name).user, 0, &others).is_ok();
        assert!(!is_allowed("system:serviceaccount:a:new"));
        assert!(is_allowed("system:serviceaccount:b:new") && is_allowed("ann"));
    }
}
