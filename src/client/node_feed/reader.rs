//! Turns the frames of a feed into watch events.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;

use super::frame::{self, Frame, Kind};
use super::projection::{Projection, with_revision};
use super::records::Record;
use crate::client::{Watch, WatchEvent};
use crate::object::status::{Result, Status};

/// The projected objects of a feed, to which the next changes apply.
#[derive(Default)]
struct Replica {
    /// 0 while the objects are incomplete.
    revision: u64,
    objects: HashMap<Box<str>, Box<str>>,
}

/// Keeps each feed's objects between the end of one watch and the start of the next.
#[derive(Clone, Default)]
pub(crate) struct Replicas(Arc<Mutex<HashMap<Projection, Replica>>>);

impl Replicas {
    /// Returns the events of a feed that starts with all objects or, if it is given, after `resume`. Fails
    /// with 410 if the objects at `resume` came from elsewhere, such as the watch cache.
    pub(crate) fn read(
        &self,
        projection: Projection,
        resume: Option<u64>,
        body: BoxStream<'static, Result<Bytes>>,
    ) -> Result<Watch> {
        let kept = self.0.lock().remove(&projection);
        let replica = match resume {
            None => Replica::default(),
            Some(revision) => kept.filter(|kept| kept.revision == revision).ok_or_else(expired)?,
        };

        let reader = Reader {
            replicas: self.clone(),
            projection,
            replica,
            body,
            buffer: BytesMut::new(),
            ready: VecDeque::new(),
        };
        let step = |mut reader: Reader| async move {
            let event = reader.next().await?;
            Ok::<_, Status>(event.map(|event| (event, reader)))
        };
        Ok(futures::stream::try_unfold(reader, step).boxed())
    }
}

fn expired() -> Status {
    Status::expired("the node feed cannot be resumed from this revision")
}

struct Reader {
    replicas: Replicas,
    projection: Projection,
    replica: Replica,
    body: BoxStream<'static, Result<Bytes>>,
    buffer: BytesMut,
    ready: VecDeque<WatchEvent>,
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.replicas.0.lock().insert(self.projection, std::mem::take(&mut self.replica));
    }
}

impl Reader {
    async fn next(&mut self) -> Result<Option<WatchEvent>> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(Some(event));
            }

            let applied = match frame::decode(&mut self.buffer) {
                Ok(Some(frame)) if frame.kind == Kind::Expired => return Err(expired()),
                Ok(Some(frame)) => self.replica.apply(&frame, &mut self.ready),
                Ok(None) => {
                    let Some(chunk) = self.body.next().await else { return Ok(None) };
                    self.buffer.extend_from_slice(&chunk?);
                    Ok(())
                }
                Err(error) => Err(error),
            };

            if let Err(error) = applied {
                tracing::warn!(kind = ?self.projection, %error, "invalid node feed; listing again");
                self.replica = Replica::default();
                return Err(expired());
            }
        }
    }
}

impl Replica {
    fn apply(&mut self, frame: &Frame, events: &mut VecDeque<WatchEvent>) -> io::Result<()> {
        let records = std::str::from_utf8(&frame.records).map_err(io::Error::other)?;
        for line in records.split_terminator('\n') {
            let record = Record::parse(line)?;
            if frame.kind == Kind::Changes && record.revision <= self.revision {
                continue;
            }

            let old = self.objects.remove(record.key);
            let new = record.apply(old.as_deref().unwrap_or_default())?;
            let bytes = |object: &str| Bytes::from(with_revision(object, record.revision));
            events.push_back(match (old.as_deref(), new.as_deref()) {
                (None, Some(new)) => WatchEvent::Added(bytes(new)),
                (Some(_), Some(new)) => WatchEvent::Modified(bytes(new)),
                (Some(old), None) => WatchEvent::Deleted(bytes(old)),
                (None, None) => return Err(frame::malformed("an unknown object was deleted")),
            });

            if let Some(new) = new {
                self.objects.insert(record.key.into(), new.into_boxed_str());
            }
        }

        let initial_events_end = frame.kind == Kind::InitialEnd;
        if initial_events_end || (frame.kind == Kind::Changes && frame.revision > self.revision) {
            self.revision = frame.revision;
            let resource_version = frame.revision;
            events.push_back(WatchEvent::Bookmark { resource_version, initial_events_end });
        }
        Ok(())
    }
}
