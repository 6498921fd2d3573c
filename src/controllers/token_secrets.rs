//! Fills Secrets of the type `kubernetes.io/service-account-token` (upstream's `serviceaccount-token`).
//!
//! A Secret names its ServiceAccount in an annotation. It gets a token, the CA and its namespace, and is
//! deleted if that account does not exist.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use parking_lot::Mutex;

use super::ManagerContext;
use crate::client::Target;
use crate::object::secret_token::{SECRET_TYPE, SecretTokenClaims};
use crate::object::status::{Result, Status};
use crate::object::well_known::annotation;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{self, Action, Controller};
use crate::reconcile::informer::{CacheSync, IndexBy, Subscription};
use crate::reconcile::{Change, Executor, Informer, Informers, Object, ObjectKey, Queue, Recorder};
use crate::stdx::tasks::Tasks;

/// Upstream runs this controller as the controller manager itself, since service accounts depend on it.
const USER: &str = "system:kube-controller-manager";
const NAME: &str = "serviceaccount-token";

static BY_ACCOUNT: IndexBy<Secret> =
    IndexBy(|secret| vec![format!("{}/{}", secret.namespace(), account_name(secret))]);

/// Signs a token with the cluster's service account key.
pub(crate) type SignToken = Arc<dyn Fn(&SecretTokenClaims) -> Result<String> + Send + Sync>;

/// Runs the controller until `tasks` shut down.
pub(crate) fn start(context: &ManagerContext, sign: SignToken, tasks: &Tasks) {
    let controller = TokenSecrets::new(&context.informers, context.root_ca.clone(), sign);

    let client = (context.client_for)(USER);
    let recorder = Recorder::new(client.clone(), context.clock.clone(), tasks, NAME, "");
    let executor = Executor::new(client, context.informers.clone(), recorder);
    driver::start(tasks, Arc::new(controller), executor);
}

struct TokenSecrets {
    secrets: Informer<Secret>,
    accounts: Informer<ServiceAccount>,
    /// The deleted Secrets that their accounts may still list.
    deleted: Arc<Mutex<HashMap<ObjectKey, Arc<Secret>>>>,
    root_ca: String,
    sign: SignToken,
}

fn account_name(secret: &Secret) -> &str {
    secret.annotation(annotation::SERVICE_ACCOUNT_NAME).unwrap_or("")
}

/// Returns whether a Secret is for this account, and not for an earlier one of the same name.
fn belongs_to(secret: &Secret, account: &ServiceAccount) -> bool {
    secret
        .annotation(annotation::SERVICE_ACCOUNT_UID)
        .is_none_or(|uid| uid.is_empty() || uid == account.uid())
}

impl TokenSecrets {
    fn new(informers: &Informers, root_ca: String, sign: SignToken) -> Self {
        let secrets = informers.selected("", &format!("type={SECRET_TYPE}"));
        secrets.add_index(&BY_ACCOUNT);
        Self { secrets, accounts: informers.of(), deleted: Arc::default(), root_ca, sign }
    }

    fn cached_account(&self, secret: &Secret) -> Option<Arc<ServiceAccount>> {
        let account = self.accounts.get(secret.namespace(), account_name(secret));
        account.filter(|account| belongs_to(secret, account))
    }

    async fn account(&self, secret: &Secret, pass: &Pass) -> Result<Option<Arc<ServiceAccount>>> {
        if let Some(account) = self.cached_account(secret) {
            return Ok(Some(account));
        }

        // The two are usually created together, so the account may not have reached the cache yet.
        let target =
            Target::object(&ServiceAccount::gvr(), secret.namespace(), account_name(secret));
        match pass.client().get(&target).await {
            Ok(value) => {
                let account = ServiceAccount::from_value(value).map_err(Status::internal)?;
                Ok(belongs_to(secret, &account).then(|| Arc::new(account)))
            }
            Err(status) if status.is_not_found() => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// Returns the Secret with what it lacks, or `None` if it is complete.
    fn filled(&self, secret: &Secret, account: &ServiceAccount) -> Result<Option<Secret>> {
        let mut filled = secret.clone();
        let data = filled.data.get_or_insert_default();
        data.insert("ca.crt".to_owned(), ByteString(self.root_ca.clone().into_bytes()));

        let namespace = data.entry("namespace".to_owned()).or_default();
        if namespace.0.is_empty() {
            namespace.0 = secret.namespace().into();
        }

        let token = data.entry("token".to_owned()).or_default();
        if token.0.is_empty() {
            let claims = SecretTokenClaims::new(
                secret.namespace(),
                secret.name(),
                account.name(),
                account.uid(),
            );
            token.0 = (self.sign)(&claims)?.into_bytes();
        }

        if filled.data == secret.data {
            return Ok(None);
        }
        let annotations = filled.metadata.annotations.get_or_insert_default();
        annotations.insert(annotation::SERVICE_ACCOUNT_UID.to_owned(), account.uid().to_owned());
        Ok(Some(filled))
    }

    /// Removes a deleted Secret from the `secrets` of its account.
    async fn remove_reference(&self, secret: &Secret, pass: &Pass) -> Result<()> {
        let Some(account) = self.cached_account(secret) else { return Ok(()) };

        let mut updated = ServiceAccount::clone(&account);
        if let Some(references) = &mut updated.secrets {
            references.retain(|reference| reference.name.as_deref() != Some(secret.name()));
        }
        if updated.secrets != account.secrets {
            pass.apply(Change::update(&updated)).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl Controller for TokenSecrets {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.secrets.clone()), Arc::new(self.accounts.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.secrets.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let deleted = self.deleted.clone();
        let secret_queue = queue.clone();
        let on_secret = self.secrets.subscribe(move |event| {
            let Some(secret) = event.newest() else { return };
            if event.new.is_none() {
                deleted.lock().insert(secret.key(), secret.clone());
            }
            secret_queue.add(secret.key());
        });

        let secrets = self.secrets.clone();
        let account_queue = queue.clone();
        let on_account = self.accounts.subscribe(move |event| {
            let Some(account) = event.old else { return };
            let name = format!("{}/{}", account.namespace(), account.name());
            for secret in secrets.by_index(&BY_ACCOUNT, &name) {
                account_queue.add(secret.key());
            }
        });

        vec![on_secret, on_account]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        // A failure is not repeated: a reference to a missing Secret does no harm.
        let deleted = self.deleted.lock().remove(key);
        let Some(secret) = self.secrets.get_by_key(key) else {
            if let Some(deleted) = deleted {
                self.remove_reference(&deleted, pass).await?;
            }
            return Ok(Action::Await);
        };
        if secret.is_deleting() {
            return Ok(Action::Await);
        }

        let Some(account) = self.account(&secret, pass).await? else {
            pass.apply(Change::delete(&*secret)).await?;
            return Ok(Action::Await);
        };

        match self.filled(&secret, &account)? {
            None => {}
            Some(_) if secret.immutable == Some(true) => tracing::warn!(
                namespace = secret.namespace(),
                secret = secret.name(),
                "cannot fill an immutable Secret with a service account token"
            ),
            Some(filled) => drop(pass.apply(Change::update(&filled)).await?),
        }
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::DeleteOptions;
    use crate::client::fake::FakeServer;
    use crate::stdx::clock::SystemClock;
    use serde_json::{Value, json};
    use std::time::Duration;

    /// Starts the controller, with the account "robot". A token is the name and UID of its account.
    fn start_controller(tasks: &Tasks) -> FakeServer {
        let server = FakeServer::new(SystemClock::shared());
        let metadata = json!({"namespace": "ns", "name": "robot", "uid": "u1"});
        let references = json!([{"name": "token"}, {"name": "other"}]);
        server.put(&ServiceAccount::gvr(), json!({"metadata": metadata, "secrets": references}));

        let informers = Informers::new(server.client(), tasks);
        let sign: SignToken =
            Arc::new(|claims| Ok(format!("{}.{}", claims.account, claims.account_uid)));
        let controller = TokenSecrets::new(&informers, "CA".to_owned(), sign);
        let recorder = Recorder::new(server.client(), SystemClock::shared(), tasks, NAME, "");
        let executor = Executor::new(server.client(), informers, recorder);
        driver::start(tasks, Arc::new(controller), executor);
        server
    }

    async fn settle() {
        tokio::time::sleep(Duration::from_secs(3600)).await;
    }

    async fn put_secret(server: &FakeServer, annotations: Value) {
        let metadata = json!({"namespace": "ns", "name": "token", "annotations": annotations});
        server.put(&Secret::gvr(), json!({"metadata": metadata, "type": SECRET_TYPE}));
        settle().await;
    }

    async fn delete<T: Object>(server: &FakeServer, name: &str) {
        let target = Target::object(&T::gvr(), "ns", name);
        server.client().delete(&target, &DeleteOptions::default()).await.unwrap();
        settle().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_secret_is_filled_once_and_ends_with_its_account() {
        let tasks = Tasks::new();
        let server = start_controller(&tasks);
        put_secret(&server, json!({annotation::SERVICE_ACCOUNT_NAME: "robot"})).await;

        let secret = Secret::from_value(server.all(&Secret::gvr()).remove(0)).unwrap();
        assert_eq!(secret.annotation(annotation::SERVICE_ACCOUNT_UID), Some("u1"));
        let data = secret.data.unwrap();
        assert_eq!(data["token"].0, b"robot.u1");
        assert_eq!(data["ca.crt"].0, b"CA");
        assert_eq!(data["namespace"].0, b"ns");

        let revision = server.revision();
        settle().await;
        assert_eq!(server.revision(), revision);

        delete::<ServiceAccount>(&server, "robot").await;
        assert!(server.all(&Secret::gvr()).is_empty());
        tasks.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_secret_of_a_missing_or_earlier_account_is_deleted() {
        let tasks = Tasks::new();
        let server = start_controller(&tasks);

        for annotations in [
            json!({annotation::SERVICE_ACCOUNT_NAME: "nobody"}),
            json!({annotation::SERVICE_ACCOUNT_NAME: "robot", annotation::SERVICE_ACCOUNT_UID: "u0"}),
        ] {
            put_secret(&server, annotations).await;
            assert!(server.all(&Secret::gvr()).is_empty());
        }
        tasks.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_account_stops_listing_a_deleted_secret() {
        let tasks = Tasks::new();
        let server = start_controller(&tasks);
        put_secret(&server, json!({annotation::SERVICE_ACCOUNT_NAME: "robot"})).await;

        delete::<Secret>(&server, "token").await;
        assert_eq!(server.all(&ServiceAccount::gvr())[0]["secrets"], json!([{"name": "other"}]));
        tasks.shutdown().await;
    }
}
