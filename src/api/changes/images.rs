//! Records pushes and removals of images, which are requests to a service and not writes of objects.

use std::sync::Arc;

use http_body_util::BodyExt;

use super::history::{History, IMPERSONATOR, uid_of};
use crate::api::body::Reply;
use crate::api::storage;
use crate::interfaces::service::ServiceRequest;
use crate::object::Value;
use crate::object::changes::{Action, Change, Difference, DifferenceType};

/// The prefix of the image service, and the route below it that completes a push.
const API_PATH: &str = "/clusterd/v1/images";
const COMMIT: &str = "/commit";
/// The group and the resource by which roles allow pushing.
const GROUP: &str = "clusterd.io";
const RESOURCE: &str = "images";

pub(super) fn is_about_image(change: &Change) -> bool {
    change.group == GROUP && change.resource == RESOURCE
}

/// A request that pushes or removes an image, if it succeeds.
pub(crate) struct ImageWrite {
    history: Arc<History>,
    /// The change to record. Its time is not set yet.
    change: Change,
}

impl ImageWrite {
    /// Recognizes a push or a removal among the requests to the service at `prefix`.
    pub(crate) fn of(
        history: &Arc<History>,
        prefix: &str,
        request: &ServiceRequest,
    ) -> Option<Self> {
        let action = match (prefix, request.method.as_str(), request.path.as_str()) {
            (API_PATH, "POST", COMMIT) => Action::Create,
            (API_PATH, "DELETE", "") => Action::Delete,
            _ => return None,
        };

        let parameters = &request.parameters;
        let namespace = parameters.get("namespace");
        let stored = history.data.cached().get(&storage::key("namespaces", "", "", namespace));
        let id = if action == Action::Delete { "" } else { parameters.get("id") };

        let change = Change {
            user: request.caller.user.name.clone(),
            impersonator: IMPERSONATOR.try_with(Clone::clone).ok().flatten(),
            action,
            group: GROUP.to_owned(),
            resource: RESOURCE.to_owned(),
            kind: "Image".to_owned(),
            namespace: namespace.to_owned(),
            namespace_uid: stored.as_deref().and_then(uid_of),
            name: parameters.get("name").to_owned(),
            uid: id.to_owned(),
            ..Change::default()
        };
        Some(Self { history: history.clone(), change })
    }

    /// Records the change once the service's successful `reply` shows that it was made.
    pub(crate) fn record_outcome(self, reply: Reply) -> Reply {
        if self.change.action == Action::Delete {
            self.record();
            return reply;
        }

        // The result of a push is the one chunk of its body.
        let mut pending = Some(self);
        reply.map(|body| {
            let body = body.map_frame(move |frame| {
                let result = frame.data_ref().map(|it| serde_json::from_slice::<Value>(it));
                if let Some(Ok(result)) = result
                    && let Some(pushed) = result.get("Ok")
                    && let Some(write) = pending.take()
                {
                    write.record_push(pushed["replaced"] == true);
                }
                frame
            });
            body.boxed_unsync()
        })
    }

    fn record_push(mut self, has_replaced: bool) {
        if has_replaced {
            self.change.action = Action::Update;
        }

        self.change.differences.push(Difference {
            path: "id".to_owned(),
            r#type: if has_replaced { DifferenceType::Changed } else { DifferenceType::Added },
            old: None,
            new: Some(self.change.uid.clone()),
            lines: Vec::new(),
        });
        self.record();
    }

    fn record(self) {
        let Self { history, change } = self;
        let user = change.user.clone();
        let namespace = change.namespace.clone();
        history.enqueue(&user, &namespace, || Some(Change { time: history.clock.now(), ..change }));
    }
}
