//! HTTP basic authentication against the users in a Secret.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use bytes::Bytes;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use parking_lot::Mutex;
use ring::{digest, hmac};
use tokio::sync::Semaphore;

use super::error_response;
use super::password_hash::PasswordHash;
use crate::ingress::table::{ObjectName, SecretData, SecretHandle};
use crate::stdx::budget::{Charge, Exceeded, MIB, Pool, Resource, Tenant, Turns};
use crate::stdx::encoding::text;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The time to hash a password grows with its length.
const PASSWORD_BYTES_MAX: usize = 256;
/// How long a request waits for its password to be hashed before it gets a 503.
const HASH_TIMEOUT: Duration = Duration::from_secs(10);

/// How many passwords a node hashes at once.
const HASHES_MAX: usize = 2;
/// The estimated memory of one user, without its text.
const USER_BYTES: usize = 256;
const NAMESPACE_USER_BYTES_MAX: usize = 16 * MIB;
const TOTAL_USER_BYTES_MAX: usize = 64 * MIB;

/// What the basic authentication of all Ingresses shares.
pub(super) struct PasswordChecker {
    hashing: Turns,
    memory: Pool,
    /// The users of each Secret, so that they are parsed once however many Ingresses name it.
    parsed: Mutex<HashMap<(ObjectName, SecretFormat), Weak<ParsedSecret>>>,
}

/// The users in one version of a Secret.
struct ParsedSecret {
    source: Arc<SecretData>,
    users: Users,
    _charge: Charge,
}

impl Default for PasswordChecker {
    fn default() -> Self {
        let resource = Resource::Bytes("memory for passwords");
        Self {
            hashing: Turns::new(HASHES_MAX),
            memory: Pool::new(resource, TOTAL_USER_BYTES_MAX, NAMESPACE_USER_BYTES_MAX),
            parsed: Mutex::default(),
        }
    }
}

impl PasswordChecker {
    fn parse(
        &self,
        name: &ObjectName,
        format: SecretFormat,
        data: Arc<SecretData>,
    ) -> Result<Arc<ParsedSecret>, Exceeded> {
        let key = (name.clone(), format);
        let known = self.parsed.lock().get(&key).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| Arc::ptr_eq(&known.source, &data)) {
            return Ok(known);
        }

        let mut charge = self.memory.open(&Tenant::Namespace(name.namespace.clone()));
        for value in data.values() {
            charge.add_each(memchr::memchr_iter(b'\n', value).count() + 1, USER_BYTES)?;
            charge.add(value.len())?;
        }
        let users = Users::parse(&data, format);
        let secret = Arc::new(ParsedSecret { source: data, users, _charge: charge });

        let mut parsed = self.parsed.lock();
        parsed.retain(|_, secret| secret.strong_count() > 0);
        parsed.insert(key, Arc::downgrade(&secret));
        Ok(secret)
    }
}

/// How a Secret holds its users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum SecretFormat {
    /// An htpasswd file in the key `auth`.
    File,
    /// User names as keys, and their hashes as values.
    Map,
    /// An htpasswd file in the only key, or the keys `username` and `password`.
    Traefik,
}

struct User {
    hash: PasswordHash,
    /// A keyed digest of the last correct password, so that a client's later requests need no slow hash.
    accepted: Mutex<Option<hmac::Tag>>,
}

struct Users {
    by_name: HashMap<Vec<u8>, Arc<User>>,
    /// How many entries have no usable hash.
    invalid_entries: usize,
    key: hmac::Key,
}

impl Users {
    fn parse(data: &SecretData, format: SecretFormat) -> Self {
        let decode = |bytes: &[u8]| text::decode_lossy(bytes).into_owned();
        let lines: Vec<String> = match format {
            SecretFormat::File => {
                let file = data.get("auth").map(|file| decode(file)).unwrap_or_default();
                file.lines().map(str::to_owned).collect()
            }
            SecretFormat::Map => {
                data.iter().map(|(name, hash)| format!("{name}:{}", decode(hash))).collect()
            }
            SecretFormat::Traefik => match (data.get("username"), data.get("password")) {
                (Some(name), Some(password)) => {
                    let digest = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, password);
                    vec![format!("{}:{{SHA}}{}", decode(name), STANDARD.encode(digest))]
                }
                _ => {
                    let file = data.values().next().filter(|_| data.len() == 1);
                    let file = file.map(|file| decode(file)).unwrap_or_default();
                    file.lines().map(str::to_owned).collect()
                }
            },
        };

        let key = hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>());
        let mut users = Self { by_name: HashMap::new(), invalid_entries: 0, key };

        let lines = lines.iter().map(|line| line.trim());
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            // A third field is a comment.
            let mut fields =
                line.split(':').take_while(|field| !field.contains(char::REPLACEMENT_CHARACTER));
            match (fields.next(), fields.next().and_then(PasswordHash::parse)) {
                (Some(name), Some(hash)) => {
                    let user = Arc::new(User { hash, accepted: Mutex::new(None) });
                    users.by_name.entry(name.into()).or_insert(user);
                }
                _ => users.invalid_entries += 1,
            }
        }

        users
    }
}

/// The basic authentication of one Ingress.
pub(super) struct BasicAuth {
    secret: Arc<SecretHandle>,
    format: SecretFormat,
    challenge: HeaderValue,
    users: Mutex<Option<Arc<ParsedSecret>>>,
    /// One permit, so that wrong passwords for this Ingress do not take all turns of its namespace.
    hash_permit: Arc<Semaphore>,
}

impl fmt::Debug for BasicAuth {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("BasicAuth").field("secret", &self.secret.name).finish_non_exhaustive()
    }
}

impl BasicAuth {
    pub(super) fn new(secret: Arc<SecretHandle>, format: SecretFormat, realm: &str) -> Self {
        let realm = realm.replace(char::is_control, " ").replace('\\', "\\\\").replace('"', "\\\"");
        let challenge = HeaderValue::try_from(format!("Basic realm=\"{realm}\""))
            .unwrap_or(HeaderValue::from_static("Basic realm=\"\""));
        let hash_permit = Arc::new(Semaphore::new(1));
        Self { secret, format, challenge, users: Mutex::new(None), hash_permit }
    }

    pub(super) fn secret_name(&self) -> &ObjectName {
        &self.secret.name
    }

    /// Describes what is wrong with the Secret's content, which is `None` if the Secret does not exist.
    pub(super) fn check_secret(&self, data: Option<&SecretData>) -> Option<String> {
        const ADVICE: &str =
            "use bcrypt (htpasswd -B, cost 14 or less), MD5 or SHA hashes, in UTF-8";
        let name = self.secret_name();

        let problem = match data.map(|data| (data, Users::parse(data, self.format))) {
            None => "does not exist".to_owned(),
            Some((data, _))
                if matches!(self.format, SecretFormat::File) && !data.contains_key("auth") =>
            {
                "has no key \"auth\" with an htpasswd file".to_owned()
            }
            Some((_, users)) if users.by_name.is_empty() => format!("has no valid user: {ADVICE}"),
            Some((_, Users { invalid_entries: 0, .. })) => return None,
            Some((_, Users { invalid_entries, .. })) => {
                return Some(format!(
                    "{invalid_entries} of the users in the auth-secret {name} cannot sign in: {ADVICE}"
                ));
            }
        };

        Some(format!("Requests are refused with 503 because the auth-secret {name} {problem}"))
    }

    fn current_users(&self, checker: &PasswordChecker) -> Option<Arc<ParsedSecret>> {
        let data = self.secret.data()?;
        let mut cached = self.users.lock();
        cached.take_if(|parsed| !Arc::ptr_eq(&parsed.source, &data));

        if cached.is_none() {
            match checker.parse(&self.secret.name, self.format, data) {
                Ok(parsed) => *cached = Some(parsed),
                Err(error) => tracing::debug!(secret = %self.secret.name, %error, "refused users"),
            }
        }
        cached.clone().filter(|parsed| !parsed.users.by_name.is_empty())
    }

    pub(super) async fn check(
        &self,
        checker: &PasswordChecker,
        headers: &HeaderMap,
    ) -> Result<(), Response<Bytes>> {
        let unavailable = || error_response(StatusCode::SERVICE_UNAVAILABLE);
        let parsed = self.current_users(checker).ok_or_else(unavailable)?;
        let users = &parsed.users;

        if let Some((name, password)) = parse_credentials(headers)
            && let Some(user) = users.by_name.get(&name)
        {
            let verified = self.verify(checker, &users.key, user, password);
            let verified = tokio::time::timeout(HASH_TIMEOUT, verified).await;
            if verified.ok().flatten().ok_or_else(unavailable)? {
                return Ok(());
            }
        }

        let mut response = error_response(StatusCode::UNAUTHORIZED);
        response.headers_mut().insert(WWW_AUTHENTICATE, self.challenge.clone());
        Err(response)
    }

    /// `None` if the hash could not be computed.
    async fn verify(
        &self,
        checker: &PasswordChecker,
        key: &hmac::Key,
        user: &Arc<User>,
        password: Vec<u8>,
    ) -> Option<bool> {
        let tag = hmac::sign(key, &password);
        let is_accepted = || user.accepted.lock().is_some_and(|last| last.as_ref() == tag.as_ref());
        if is_accepted() {
            return Some(true);
        }

        let ingress_permit = self.hash_permit.clone().acquire_owned().await.ok()?;
        // A browser sends several requests at once, and the first has been checked by now.
        if is_accepted() {
            return Some(true);
        }

        let tenant = Tenant::Namespace(self.secret.name.namespace.clone());
        let turn = checker.hashing.acquire(&tenant).await;
        let user = user.clone();
        let hash = move || {
            // The permits are held until the work ends, even if the client has left.
            let _permits = (ingress_permit, turn);
            let is_correct = user.hash.verify(&password);
            if is_correct {
                *user.accepted.lock() = Some(tag);
            }
            is_correct
        };
        spawn_blocking(hash).await.ok()
    }
}

/// The user name and the password of a request.
pub(super) fn parse_credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let mut name = STANDARD_NO_PAD.decode(encoded.trim().trim_end_matches('=')).ok()?;
    let password = name.split_off(name.iter().position(|byte| *byte == b':')? + 1);
    name.pop();
    let is_valid = scheme.eq_ignore_ascii_case("basic") && password.len() <= PASSWORD_BYTES_MAX;
    is_valid.then_some((name, password))
}
