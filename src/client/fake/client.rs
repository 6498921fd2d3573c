//! The [`Client`] implementation of the fake API server.

use super::*;
use crate::object::patch::apply;
use crate::object::schema;

pub(super) struct FakeClient {
    pub server: FakeServer,
    pub user: String,
}

impl FakeClient {
    /// Logs a write request, and fails it if the test's [`Gate`] hook rejects it.
    fn admit(&self, verb: &'static str, target: &Target, body: &Value) -> Result<()> {
        let request = Request { user: self.user.clone(), verb, target: target.clone() };
        let gate = {
            let mut state = self.server.inner.state.lock();
            if state.log.len() >= LOG_REQUESTS_MAX {
                state.log.pop_front();
            }
            state.log.push_back(request.clone());
            state.gate.clone()
        };

        match gate.and_then(|gate| gate(&request, body)) {
            Some(status) => Err(status),
            None => Ok(()),
        }
    }

    fn post_subresource(&self, target: &Target, body: &Value) -> Result<Value> {
        let inner = &self.server.inner;
        let mut state = inner.state.lock();
        let stored = state.find(target)?;

        match (target.gvr.resource.as_str(), target.subresource.as_str()) {
            ("pods", "binding") => {
                let mut pod = stored.value.clone();
                rules::bind_pod_to_node(target, &mut pod, body, inner.clock.now())?;
                inner.store_object(&mut state, &target.gvr, pod);
                Ok(json!({"kind": "Status", "apiVersion": "v1", "status": "Success", "code": 201}))
            }
            ("pods", "eviction") => {
                let delete_options = body.get("deleteOptions");
                let grace = delete_options.and_then(|options| options.get("gracePeriodSeconds"));
                let options = DeleteOptions {
                    grace_period_seconds: grace.and_then(Value::as_i64),
                    ..DeleteOptions::default()
                };
                self.delete_stored(&mut state, &target.gvr, &stored, &options)?;
                Ok(json!({"kind": "Status", "apiVersion": "v1", "status": "Success", "code": 201}))
            }
            _ => Err(Status::no_such_path()),
        }
    }

    fn insert(&self, target: &Target, mut object: Value, options: &WriteOptions) -> Result<Value> {
        // A review is never stored. Without a status, it allows nothing.
        if target.gvr.resource == "subjectaccessreviews" {
            return Ok(object);
        }

        let inner = &self.server.inner;
        let mut state = inner.state.lock();
        state.check_namespace(target)?;

        if let Some(namespace) = &target.namespace {
            meta::set(&mut object, &["metadata", "namespace"], namespace.as_str());
        }

        let prefix = meta::text(&object, &["metadata", "generateName"]).to_owned();
        if meta::name(&object).is_empty() && !prefix.is_empty() {
            let name = format!("{prefix}{}", ids::suffix(ids::SUFFIX_LENGTH));
            meta::set(&mut object, &["metadata", "name"], name);
        }
        if meta::name(&object).is_empty() {
            return Err(Status::bad_request("name or generateName is required"));
        }

        if state.exists(&target.gvr, &object) {
            return Err(Status::already_exists(&target.gvr, meta::name(&object)));
        }

        for server_owned in ["uid", "creationTimestamp", "resourceVersion", "deletionTimestamp"] {
            meta::remove(&mut object, &["metadata", server_owned]);
        }
        self.server.set_uid_and_timestamp(&mut object);
        rules::prepare_create(&target.gvr, &mut object, &mut state.addresses);

        if options.dry_run {
            return Ok(object);
        }
        Ok(inner.store_object(&mut state, &target.gvr, object))
    }

    /// Performs a server-side apply of a built-in kind. Other writes do not record their field managers.
    fn apply(&self, target: &Target, body: &Value, options: &WriteOptions) -> Result<Value> {
        let root = meta::gvk(body).and_then(|gvk| schema::builtin().root(&gvk));
        let root = root.ok_or_else(|| Status::bad_request("an apply needs a known kind"))?;
        let live = self.server.inner.state.lock().find(target).ok();

        let manager = apply::Manager {
            name: options.field_manager.clone(),
            api_version: meta::text(body, &["apiVersion"]).to_owned(),
            subresource: target.subresource.clone(),
            time: self.server.inner.clock.now(),
            reset: Vec::new(),
        };

        let live = live.as_ref().map(|stored| &stored.value);
        let object = apply::apply(root, live, body, &manager, options.force)?;
        match live {
            Some(_) => self.replace(target, object, options.dry_run),
            None => self.insert(target, object, options),
        }
    }

    /// Replaces an object, checking its resource version and UID preconditions.
    fn replace(&self, target: &Target, new: Value, dry_run: bool) -> Result<Value> {
        let inner = &self.server.inner;
        let mut state = inner.state.lock();
        let old = state.find(target)?;

        let revision = meta::resource_version(&new);
        if !revision.is_empty() && revision != meta::resource_version(&old.value) {
            return Err(Status::stale(&target.gvr, &target.name));
        }

        let uid = meta::uid(&new);
        if !uid.is_empty() && uid != meta::uid(&old.value) {
            let actual = meta::uid(&old.value);
            let message = format!(
                "Precondition failed: UID in precondition: {uid}, UID in object meta: {actual}"
            );
            return Err(Status::conflict(&target.gvr, &target.name, &message));
        }

        let merged = rules::merge_update(&target.gvr, &target.subresource, &old.value, new)?;
        if merged == old.value || dry_run {
            return Ok(merged);
        }
        Ok(inner.store_or_remove(&mut state, &target.gvr, merged))
    }

    fn delete_stored(
        &self,
        state: &mut FakeServerState,
        gvr: &Gvr,
        stored: &StoredObject,
        options: &DeleteOptions,
    ) -> Result<Value> {
        let inner = &self.server.inner;
        let object = &stored.value;
        for (expected, actual, field) in [
            (&options.uid, meta::uid(object), "UID"),
            (&options.resource_version, meta::resource_version(object), "ResourceVersion"),
        ] {
            if let Some(expected) = expected
                && expected != actual
            {
                let message = format!(
                    "Precondition failed: {field} in precondition: {expected}, {field} in object meta: \
                     {actual}"
                );
                return Err(Status::conflict(gvr, meta::name(object), &message));
            }
        }

        let mut terminating = object.clone();
        rules::begin_deletion(gvr, &mut terminating, options, inner.clock.now());
        let is_removed = rules::is_deletion_complete(gvr, &terminating);
        let deleted = Status::deleted(gvr, meta::name(object), meta::uid(object)).to_value();

        if options.dry_run {
            return Ok(if is_removed { deleted } else { terminating });
        }
        if terminating != *object || is_removed {
            terminating = inner.store_or_remove(state, gvr, terminating);
        }
        Ok(if is_removed { deleted } else { terminating })
    }
}

#[async_trait]
impl Client for FakeClient {
    async fn get(&self, target: &Target) -> Result<Value> {
        Ok(self.server.inner.state.lock().find(target)?.value.clone())
    }

    async fn list(&self, target: &Target, options: &ListOptions) -> Result<List> {
        let filter = ObjectFilter::new(target, options)?;
        let state = self.server.inner.state.lock();
        let mut found = state.matching_objects(target, &filter);

        let object_key = |stored: &StoredObject| {
            format!("{}/{}", meta::namespace(&stored.value), meta::name(&stored.value))
        };
        if !options.continue_token.is_empty() {
            let from = options.continue_token.as_str();
            found.retain(|stored| object_key(stored).as_str() > from);
        }

        let limit = usize::try_from(options.limit).unwrap_or(usize::MAX);
        let mut continue_token = String::new();
        if limit > 0 && found.len() > limit {
            found.truncate(limit);
            continue_token = found.last().map(|stored| object_key(stored)).unwrap_or_default();
        }

        let items = found.iter().map(|stored| stored.bytes.clone()).collect();
        Ok(List { resource_version: state.revision, continue_token, items })
    }

    async fn watch(&self, target: &Target, options: &ListOptions) -> Result<Watch> {
        let filter = ObjectFilter::new(target, options)?;

        let mut first = Vec::new();
        let from = match options.resource_version.as_str() {
            "" | "0" => {
                let state = self.server.inner.state.lock();
                let present = state.matching_objects(target, &filter);
                first.extend(present.iter().map(|stored| WatchEvent::Added(stored.bytes.clone())));
                state.revision
            }
            revision => revision
                .parse()
                .map_err(|_| Status::bad_request(format!("invalid revision {revision:?}")))?,
        };

        if options.send_initial_events {
            if let Some(error) = self.server.inner.state.lock().streaming_list_error.clone() {
                return Ok(futures::stream::iter([Err(error)]).boxed());
            }
            let resource_version = from;
            first.push(WatchEvent::Bookmark { resource_version, initial_events_end: true });
        }

        let watch_changes =
            watch_changes(self.server.clone(), collection_key(&target.gvr), filter, from);
        Ok(futures::stream::iter(first.into_iter().map(Ok)).chain(watch_changes).boxed())
    }

    async fn create(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        self.admit("create", target, &body)?;
        if !target.subresource.is_empty() {
            return self.post_subresource(target, &body);
        }
        self.insert(target, body, options)
    }

    async fn update(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        self.admit("update", target, &body)?;
        self.replace(target, body, options.dry_run)
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchKind,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Value> {
        self.admit("patch", target, &body)?;
        if kind == PatchKind::Apply {
            return self.apply(target, &body, options);
        }
        let mut object = self.server.inner.state.lock().find(target)?.value.clone();
        rules::patch(&mut object, kind, &body)?;
        // The patched object keeps the resource version that was read, unless the patch sets one, so a
        // concurrent write between the read and this replace causes a conflict.
        self.replace(target, object, options.dry_run)
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Value> {
        self.admit("delete", target, &Value::Null)?;
        let mut state = self.server.inner.state.lock();
        let stored = state.find(target)?;
        self.delete_stored(&mut state, &target.gvr, &stored, options)
    }

    async fn delete_collection(
        &self,
        target: &Target,
        options: &DeleteOptions,
        list_options: &ListOptions,
    ) -> Result<()> {
        self.admit("deletecollection", target, &Value::Null)?;
        let filter = ObjectFilter::new(target, list_options)?;
        let mut state = self.server.inner.state.lock();
        for stored in state.matching_objects(target, &filter) {
            self.delete_stored(&mut state, &target.gvr, &stored, options)?;
        }
        Ok(())
    }
}

/// Streams the changes to one collection after revision `from`.
fn watch_changes(
    server: FakeServer,
    key: Key,
    filter: ObjectFilter,
    from: u64,
) -> impl futures::Stream<Item = Result<WatchEvent>> + Send + 'static {
    struct WatchCursor {
        server: FakeServer,
        revisions: watch::Receiver<u64>,
        key: Key,
        filter: ObjectFilter,
        revision: u64,
        ready: VecDeque<WatchEvent>,
        done: bool,
    }

    let revisions = server.inner.revision.subscribe();
    let cursor = WatchCursor {
        server,
        revisions,
        key,
        filter,
        revision: from,
        ready: VecDeque::new(),
        done: false,
    };

    futures::stream::unfold(cursor, |mut cursor| async move {
        loop {
            if cursor.done {
                return None;
            }
            if let Some(event) = cursor.ready.pop_front() {
                return Some((Ok(event), cursor));
            }

            cursor.revisions.borrow_and_update();
            let expired = {
                let state = cursor.server.inner.state.lock();
                let start =
                    state.history.partition_point(|change| change.revision <= cursor.revision);
                for change in state.history.range(start..) {
                    let inside = cursor.filter.namespace.as_ref();
                    if change.key == cursor.key && inside.is_none_or(|ns| *ns == change.namespace) {
                        cursor.ready.extend(cursor.filter.watch_event_for(change));
                    }
                }
                let expired = cursor.revision < state.compacted;
                cursor.revision = state.revision;
                expired
            };

            if expired {
                cursor.done = true;
                let text = "too old resource version";
                return Some((Err(Status::expired(text)), cursor));
            }
            if cursor.ready.is_empty() && cursor.revisions.changed().await.is_err() {
                return None;
            }
        }
    })
}

/// Returns the finalizer that implements a propagation policy, if any.
pub(super) fn propagation_finalizer(propagation: Propagation) -> Option<&'static str> {
    match propagation {
        Propagation::Background => None,
        Propagation::Foreground => Some("foregroundDeletion"),
        Propagation::Orphan => Some("orphan"),
    }
}
