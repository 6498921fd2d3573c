//! Access to the API for one stack: as the controller, and as the author of a revision.

use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::authorization::v1::SubjectAccessReview;
use k8s_openapi::api::core::v1::Secret;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::error::{Error, Result};
use super::objects::{Kind, display_name};
use crate::client::{
    Applied, Client, DeleteOptions, ListOptions, PatchKind, Propagation, SharedClient, Target,
    User, WriteOptions,
};
use crate::compose::record::{Record, RecordedImages};
use crate::interfaces::fan_out::FanOut;
use crate::model::authors::current_author;
use crate::model::shared_images::PushedImages;
use crate::model::stack::kind::Stack;
use crate::model::stack::parts::{self, Parts, PartsError};
use crate::model::volume_operations::VolumeOperation;
use crate::object::annotations::STACK_LABEL;
use crate::object::stack::{CONTROLLER, FIELD_MANAGER, Submission};
use crate::object::{Status, Value, meta, status};
use crate::reconcile::Object;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::blocking::spawn_blocking;

/// Returns a client whose requests are authorized and admitted as those of a user.
pub(crate) type ClientOf = Arc<dyn Fn(User) -> SharedClient + Send + Sync>;

/// What the controller needs of the master.
pub(crate) struct Context {
    /// Acts as [`crate::object::stack::CONTROLLER`].
    pub client: SharedClient,
    pub client_of: ClientOf,
    pub nodes: FanOut,
    pub pushed_images: Arc<dyn PushedImages>,
    pub clock: SharedClock,
}

/// One stack. Its methods act as the controller.
#[derive(Clone)]
pub(super) struct Scope {
    pub context: Arc<Context>,
    pub namespace: String,
    /// The name in the labels of the stack's objects.
    pub name: String,
    /// The name of the Stack object.
    pub object_name: String,
}

pub(super) fn if_found<T>(result: status::Result<T>) -> status::Result<Option<T>> {
    match result {
        Err(status) if status.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

fn if_whole<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(Error::Refused(_)) => Ok(None),
        other => other.map(Some),
    }
}

/// Lists the JSON of a kind's objects. A kind that the cluster does not serve has none.
async fn list_json(
    client: &dyn Client,
    kind: Kind,
    namespace: &str,
    selector: &str,
) -> status::Result<Vec<Bytes>> {
    let options = ListOptions { label_selector: selector.to_owned(), ..ListOptions::default() };
    let listed = if_found(client.list(&Target::all(&kind.gvr(), namespace), &options).await)?;
    Ok(listed.unwrap_or_default().items)
}

/// Decodes an item of a list, which need not name its kind.
pub(super) fn decode(kind: Kind, json: &[u8]) -> status::Result<Value> {
    let mut object: Value = serde_json::from_slice(json).map_err(Status::internal)?;
    object["apiVersion"] = kind.api_version.into();
    object["kind"] = kind.name.into();
    Ok(object)
}

async fn list(
    client: &dyn Client,
    kind: Kind,
    namespace: &str,
    selector: &str,
) -> status::Result<Vec<Value>> {
    let listed = list_json(client, kind, namespace, selector).await?;
    listed.iter().map(|json| decode(kind, json)).collect()
}

async fn unpack<T: DeserializeOwned + Send + 'static>(parts: &Parts, bytes: Vec<u8>) -> Result<T> {
    let parts = parts.clone();
    Ok(spawn_blocking(move || parts.unpack(&bytes)).await.map_err(Status::internal)??)
}

impl Scope {
    pub(super) fn new(context: Arc<Context>, stack: &Stack) -> Self {
        Self {
            context,
            namespace: stack.namespace().to_owned(),
            name: stack.stack_name().to_owned(),
            object_name: stack.name().to_owned(),
        }
    }

    pub(super) fn client(&self) -> &dyn Client {
        &*self.context.client
    }

    fn selector(&self) -> String {
        format!("{STACK_LABEL}={}", self.name)
    }

    /// Deletes a live object as the controller, unless another one has taken its name.
    pub(super) async fn delete(&self, kind: Kind, object: &Value, reason: &str) -> Result<()> {
        let target = Target::object(&kind.gvr(), &self.namespace, meta::name(object));
        let uid = Some(meta::uid(object).to_owned());
        let options = DeleteOptions { uid, ..DeleteOptions::default() };

        if if_found(self.client().delete(&target, &options).await)?.is_some() {
            self.log_deletion(object, CONTROLLER, reason);
        }
        Ok(())
    }

    fn log_deletion(&self, object: &Value, user: &str, reason: &str) {
        // Each pass repeats the request until the object is gone.
        if !meta::is_deleting(object) {
            let Self { namespace, name: stack, .. } = self;
            let object = display_name(object);
            tracing::info!(namespace, stack, object, user, reason, "deleted an object of a stack");
        }
    }

    /// Lists the objects that have the stack's label.
    pub(super) async fn list(&self, kinds: &[Kind]) -> Result<Vec<Value>> {
        self.select(kinds, &self.selector()).await
    }

    /// Like [`Self::list`], without decoding the objects.
    pub(super) async fn list_json(&self, kind: Kind) -> Result<Vec<Bytes>> {
        Ok(list_json(self.client(), kind, &self.namespace, &self.selector()).await?)
    }

    /// Lists objects of the stack's namespace.
    pub(super) async fn select(&self, kinds: &[Kind], selector: &str) -> Result<Vec<Value>> {
        let mut found = Vec::new();
        for kind in kinds {
            found.extend(list(self.client(), *kind, &self.namespace, selector).await?);
        }
        Ok(found)
    }

    pub(super) async fn list_of<T: Object>(
        &self,
        namespace: &str,
        options: &ListOptions,
    ) -> Result<Vec<T>> {
        self.list_containing(namespace, options, "").await
    }

    /// Like [`Self::list_of`], and decodes only the objects whose JSON contains `word`.
    pub(super) async fn list_containing<T: Object>(
        &self,
        namespace: &str,
        options: &ListOptions,
        word: &str,
    ) -> Result<Vec<T>> {
        let listed = self.client().list(&Target::all(&T::gvr(), namespace), options).await?;
        let finder = memchr::memmem::Finder::new(word);
        let chosen = listed.items.iter().filter(|bytes| finder.find(bytes).is_some());
        let objects = chosen.map(|bytes| T::from_json(bytes));
        Ok(objects.collect::<serde_json::Result<_>>().map_err(Status::internal)?)
    }

    pub(super) async fn get<T: Object>(&self, namespace: &str, name: &str) -> Result<Option<T>> {
        let found = if_found(self.client().get(&Target::object(&T::gvr(), namespace, name)).await)?;
        Ok(found.map(T::from_value).transpose().map_err(Status::internal)?)
    }

    /// Sets an annotation in which the controller notes a fact about an object of the stack.
    pub(super) async fn annotate(
        &self,
        target: &Target,
        uid: &str,
        key: &str,
        value: &str,
    ) -> Result<()> {
        let patch = json!({"metadata": {"uid": uid, "annotations": {key: value}}});
        if_found(
            self.client().patch(target, PatchKind::Merge, patch, &WriteOptions::default()).await,
        )?;
        Ok(())
    }

    async fn read<T: DeserializeOwned + Send + 'static>(&self, parts: &Parts) -> Result<T> {
        unpack(parts, parts.fetch(self.client(), &self.namespace).await?).await
    }

    pub(super) async fn read_record(&self, parts: &Parts) -> Result<Record> {
        let mut record: Record = self.read(parts).await?;
        record.add_missing_policies();
        Ok(record)
    }

    /// Like [`Self::read_record`], for work that must go on after somebody has deleted the record.
    pub(super) async fn read_record_if_whole(
        &self,
        parts: Option<&Parts>,
    ) -> Result<Option<Record>> {
        let Some(parts) = parts else { return Ok(None) };
        if_whole(self.read_record(parts).await)
    }

    /// Like [`Self::read_record_if_whole`], and decodes only the record's images.
    pub(super) async fn read_images_if_whole(
        &self,
        parts: Option<&Parts>,
    ) -> Result<Option<RecordedImages>> {
        let Some(parts) = parts else { return Ok(None) };
        if_whole(self.read(parts).await)
    }

    pub(super) async fn write_record(
        &self,
        record: impl serde::Serialize + Send + 'static,
    ) -> Result<Parts> {
        let stack = self.object_name.clone();
        // No spec will refer to a record, so it is written for no generation.
        let packed = spawn_blocking(move || parts::pack(&stack, 0, &record)).await;
        let (parts, secrets) = packed.map_err(Status::internal)??;

        let target = Target::all(&Secret::gvr(), &self.namespace);
        for secret in secrets {
            let created =
                self.client().create(&target, secret.to_value(), &WriteOptions::default()).await;
            created.map_err(|status| Error::of_request("cannot record the revision", status))?;
        }
        Ok(parts)
    }

    /// Returns the means to act as a user, unless that user's access has ended.
    pub(super) async fn author(&self, submission: &Submission) -> Result<Author> {
        let user = current_author(self.client(), submission, self.context.clock.now()).await?;
        let user = user.ok_or_else(|| {
            Error::Refused(format!("the access of {} has ended", submission.user))
        })?;

        Ok(Author { client: (self.context.client_of)(user.clone()), user, scope: self.clone() })
    }
}

/// The user who has submitted a revision, or deleted the Stack. Every change to a stack is made by one.
pub(super) struct Author {
    pub scope: Scope,
    client: SharedClient,
    user: User,
}

fn write_options(dry_run: bool, force: bool) -> WriteOptions {
    let field_manager = FIELD_MANAGER.to_owned();
    WriteOptions { dry_run, field_manager, force, field_validation: "Strict".to_owned() }
}

impl Author {
    pub(super) fn client(&self) -> &dyn Client {
        &*self.client
    }

    fn target(&self, object: &Value) -> Result<Target> {
        let unknown = || Error::Refused(format!("a stack cannot have {}", display_name(object)));
        let kind = Kind::of(object).ok_or_else(unknown)?;
        Ok(Target::object(&kind.gvr(), &self.scope.namespace, meta::name(object)))
    }

    /// Returns the live object of the same kind and name.
    pub(super) async fn get(&self, object: &Value) -> Result<Option<Value>> {
        let found = if_found(self.client.get(&self.target(object)?).await);
        found.map_err(|status| Error::of_request(&display_name(object), status))
    }

    pub(super) async fn list(&self, kind: Kind) -> Result<Vec<Value>> {
        let listed = list(&*self.client, kind, &self.scope.namespace, &self.scope.selector()).await;
        listed.map_err(|status| Error::of_request("cannot read the stack", status))
    }

    /// Lists the objects of all stacks. A user who may not do that sees none.
    pub(super) async fn list_everywhere(&self, kind: Kind) -> Result<Vec<Value>> {
        match list(&*self.client, kind, "", STACK_LABEL).await {
            Err(status) if status.code == 403 => Ok(Vec::new()),
            listed => Ok(listed?),
        }
    }

    /// Reads private data or a record. Messages may quote them, so the user must be allowed to read them.
    pub(super) async fn read<T: DeserializeOwned + Send + 'static>(
        &self,
        parts: &Parts,
    ) -> Result<T> {
        let bytes =
            parts.fetch(&*self.client, &self.scope.namespace).await.map_err(|error| match error {
                PartsError::Api(status) => {
                    Error::of_request("cannot read the stack's data", status)
                }
                other => other.into(),
            });
        unpack(parts, bytes?).await
    }

    pub(super) async fn apply(&self, object: &Value, dry_run: bool) -> Result<Applied> {
        let applied =
            self.client.apply(&self.target(object)?, object, &write_options(dry_run, true)).await;
        applied.map_err(|status| Error::of_request(&display_name(object), status))
    }

    pub(super) async fn patch(
        &self,
        object: &Value,
        kind: PatchKind,
        body: Value,
        dry_run: bool,
    ) -> Result<Value> {
        let patched = self
            .client
            .patch(&self.target(object)?, kind, body, &write_options(dry_run, false))
            .await;
        patched.map_err(|status| Error::of_request(&display_name(object), status))
    }

    /// Makes a request in the user's name, with a JSON patch of the Stack.
    pub(super) async fn patch_stack(&self, stack: &Stack, patch: Value) -> Result<()> {
        let options = WriteOptions::default();
        let patched = self.client.patch(&stack.target(), PatchKind::Json, patch, &options).await;
        patched.map(drop).map_err(|status| Error::of_request("cannot change the Stack", status))
    }

    /// Creates an operation, unless an earlier attempt has.
    pub(super) async fn start(&self, operation: &VolumeOperation) -> Result<()> {
        let mut object = operation.to_value();
        object["apiVersion"] = <VolumeOperation as k8s_openapi::Resource>::API_VERSION.into();
        object["kind"] = <VolumeOperation as k8s_openapi::Resource>::KIND.into();

        let target = Target::all(&VolumeOperation::gvr(), &self.scope.namespace);
        match self.client.create(&target, object, &WriteOptions::default()).await {
            Err(status) if !status.is_already_exists() => {
                Err(Error::of_request("cannot start a VolumeOperation", status))
            }
            _ => Ok(()),
        }
    }

    /// Deletes a live object, unless another one has taken its name. `reason` is for the log.
    pub(super) async fn delete(
        &self,
        object: &Value,
        propagation: Propagation,
        reason: &str,
    ) -> Result<()> {
        let uid = Some(meta::uid(object).to_owned());
        let options = DeleteOptions { uid, propagation: Some(propagation), ..Default::default() };

        let deleted = if_found(self.client.delete(&self.target(object)?, &options).await);
        if deleted.map_err(|status| Error::of_request(&display_name(object), status))?.is_some() {
            self.scope.log_deletion(object, &self.user.name, reason);
        }
        Ok(())
    }

    /// Whether the user has a permission in the stack's namespace.
    pub(super) async fn may(&self, verb: &str, group: &str, resource: &str) -> Result<bool> {
        let User { name, uid, groups, extra } = &self.user;
        let attributes = json!({"namespace": self.scope.namespace, "verb": verb, "group": group, "resource": resource});
        let review = json!({"spec":
            {"user": name, "uid": uid, "groups": groups, "extra": extra, "resourceAttributes": attributes}});

        let target = Target::all(&SubjectAccessReview::gvr(), "");
        let answer = self.scope.client().create(&target, review, &WriteOptions::default()).await?;
        Ok(answer["status"]["allowed"] == true)
    }
}
