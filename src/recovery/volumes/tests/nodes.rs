//! Nodes on which a volume's data is the number of its writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::interfaces::fan_out::NodeDirectory;
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::stream_body;
use crate::model::volume_copies::{
    Candidate, Directory, Inventory, Keep, KeepReason, LiveData, Promotion, Request, RetainedData,
    Slot, StandbyCopy,
};
use crate::object::{Status, status};
use crate::stdx::clock::SharedClock;
use crate::stdx::ids;
use crate::volume_worker::frames::{self, Frame, Frames};
use crate::volume_worker::job::Origin;

/// The time between two writes of the pod, and that each half of a call takes if it can change a node.
pub const TICK: Duration = Duration::from_millis(100);
const LOOK_TIME: Duration = Duration::from_millis(1);

#[derive(Clone, Default, Deserialize, Serialize)]
pub struct Data {
    pub writes: u64,
    pub origin: Origin,
    time: Timestamp,
    token: Option<String>,
}

impl Data {
    pub fn undescribed(handle: &str) -> Self {
        Self {
            origin: Origin { handle: handle.to_owned(), ..Origin::default() },
            ..Self::default()
        }
    }

    fn as_directory(&self) -> Directory {
        Directory { origin: self.origin.clone(), modified: self.time, stale_lineage: None }
    }

    fn as_standby(&self) -> StandbyCopy {
        StandbyCopy { origin: self.origin.clone(), time: self.time }
    }
}

/// Its maps are by volume handle.
#[derive(Clone, Default)]
pub struct Disk {
    pub live: BTreeMap<String, Data>,
    pub replicas: BTreeMap<String, Data>,
    incoming: BTreeMap<String, Data>,
    kept: Vec<(RetainedData, u64)>,
    pub is_down: bool,
    pub refuses_promotion: bool,
    /// Whether its inventory lacks the standbys, as when their state cannot be read.
    pub omits_standbys: bool,
    /// Whether its Node needs a new digest of the inventory.
    pub has_news: bool,
    now: Timestamp,
}

#[derive(Clone)]
pub struct Nodes {
    pub disks: Arc<Mutex<BTreeMap<String, Disk>>>,
    pub clock: SharedClock,
}

#[async_trait]
impl NodeDirectory for Nodes {
    fn names(&self) -> Vec<String> {
        self.disks.lock().keys().cloned().collect()
    }

    fn leader(&self) -> Option<String> {
        None
    }

    async fn call(
        &self,
        node: &str,
        request: http::Request<NodeBody>,
    ) -> status::Result<http::Response<NodeBody>> {
        if self.disks.lock()[node].is_down {
            return Err(Status::unavailable("it is down"));
        }

        let input = frames::decode(request.into_body().into_data_stream());
        let output =
            stream::once(self.clone().serve(node.to_owned(), input)).flat_map(stream::iter);
        Ok(http::Response::new(stream_body(output.map(|frame| frame.encode()))))
    }
}

impl Nodes {
    async fn serve(self, node: String, mut input: Frames) -> Vec<Frame> {
        let Some(Ok(Frame::Request(json))) = input.next().await else { panic!("no request") };
        let request: Request = serde_json::from_slice(&json).unwrap();

        let answer = self.disks.lock()[&node].read(&request, self.clock.now());
        if let Some(answer) = answer {
            sleep(LOOK_TIME).await;
            return answer;
        }

        let mut received: Vec<Data> = Vec::new();
        if matches!(request, Request::Receive { .. } | Request::ReceiveSet { .. })
            && let Some(Ok(Frame::Data(bytes))) = input.next().await
        {
            received = serde_json::from_slice(&bytes).unwrap();
        }

        // A leader can end before a request takes effect, or before it sees the result.
        sleep(TICK).await;
        let result =
            self.disks.lock().get_mut(&node).unwrap().apply(request, &received, self.clock.now());
        sleep(TICK).await;

        match result {
            Some(()) => vec![Frame::done(&()).unwrap()],
            None => vec![Frame::Failed("refused".to_owned())],
        }
    }
}

impl Disk {
    pub fn writes(&self, handle: &str) -> Option<u64> {
        self.live.get(handle).map(|data| data.writes)
    }

    pub fn kept(&self) -> Vec<(KeepReason, u64)> {
        self.kept.iter().map(|(copy, writes)| (copy.reason, *writes)).collect()
    }

    /// Answers the requests that change nothing.
    fn read(&self, request: &Request, now: Timestamp) -> Option<Vec<Frame>> {
        let copy =
            |volume: &Origin| Some(Data { time: now, ..self.live.get(&volume.handle)?.clone() });
        let sent: Vec<Data> = match request {
            Request::Inventory => return Some(vec![Frame::done(&self.inventory()).unwrap()]),
            Request::Inspect { volume } => {
                return Some(vec![Frame::done(&self.inspect(&volume.handle)).unwrap()]);
            }
            Request::Send { volume, .. } => vec![copy(volume)?],
            Request::Measure { .. } => return Some(vec![Frame::done(&1_u64).unwrap()]),
            Request::Room => return Some(vec![Frame::done(&100_u64).unwrap()]),
            Request::SendSet { volumes, .. } => volumes.iter().map(copy).collect::<Option<_>>()?,
            Request::SendReplica { volume, time } => {
                vec![self.replicas.get(&volume.handle).filter(|it| it.time == *time)?.clone()]
            }
            _ => return None,
        };

        Some(vec![
            Frame::Data(serde_json::to_vec(&sent).unwrap().into()),
            Frame::done(&()).unwrap(),
        ])
    }

    fn inventory(&self) -> Inventory {
        let mut standbys: Vec<_> = self.replicas.values().map(Data::as_standby).collect();
        if self.omits_standbys {
            standbys.clear();
        }

        Inventory {
            kept: self.kept.iter().map(|(copy, _)| copy.clone()).collect(),
            replicas: self.replicas.values().map(|data| data.origin.clone()).collect(),
            standbys,
            directories: self.live.values().map(Data::as_directory).collect(),
            knows_lineage: true,
        }
    }

    fn inspect(&self, handle: &str) -> LiveData {
        let live = self.live.get(handle);
        LiveData {
            is_present: live.is_some(),
            token: live.and_then(|data| data.token.clone()),
            directory: live.map(Data::as_directory),
            standby: self.replicas.get(handle).map(Data::as_standby),
            knows_lineage: true,
            mounted_inside: Vec::new(),
        }
    }

    fn apply(&mut self, request: Request, received: &[Data], now: Timestamp) -> Option<()> {
        self.now = now;
        match request {
            Request::Receive { volume, slot, .. } => {
                return self.receive(vec![volume], slot, received);
            }
            Request::Promote { volume, from, token, displaced } => {
                self.promote(vec![Promotion { volume, from, displaced }], &token)?;
            }
            Request::Retire(keep) => self.retire(keep),
            Request::RetireReplica(keep) => {
                if let Some(data) = self.replicas.remove(&keep.origin.handle) {
                    self.keep(keep, Some(data.time), data);
                }
            }
            Request::ReceiveSet { volumes, .. } => {
                return self.receive(volumes, Slot::Replica, received);
            }
            Request::PromoteSet { members, token } => self.promote(members, &token)?,
            Request::Describe { volume, former, .. } => {
                let data = self.live.get_mut(&volume.handle)?;
                let id =
                    |origin: &Origin| origin.lineage.as_ref().map(|it| it.generation.id.clone());
                if ![former, id(&volume)].contains(&id(&data.origin)) {
                    return None;
                }
                self.has_news |= data.origin.unnumbered() != volume.unnumbered();
                data.origin = volume;
                return Some(());
            }
            Request::Discard { id } => self.kept.retain(|(copy, _)| copy.id != id),
            Request::Preserve { id } => {
                self.kept.iter_mut().find(|it| it.0.id == id)?.0.expires = None
            }
            _ => return None,
        }

        self.has_news = true;
        Some(())
    }

    fn slot(&mut self, slot: Slot) -> &mut BTreeMap<String, Data> {
        match slot {
            Slot::Replica => &mut self.replicas,
            Slot::Incoming => &mut self.incoming,
        }
    }

    fn receive(&mut self, volumes: Vec<Origin>, slot: Slot, received: &[Data]) -> Option<()> {
        for (index, origin) in volumes.into_iter().enumerate() {
            let data = Data { origin: origin.clone(), ..received.get(index)?.clone() };
            let old = self.slot(slot).insert(origin.handle.clone(), data);
            self.has_news |= old.is_none_or(|old| old.origin.unnumbered() != origin.unnumbered());
        }

        Some(())
    }

    fn promote(&mut self, members: Vec<Promotion>, token: &str) -> Option<()> {
        if self.refuses_promotion {
            return None;
        }

        let mut after = self.clone();
        for Promotion { volume, from, displaced } in members {
            let Candidate::Slot(slot) = from else { return None };
            let token = Some(token.to_owned());
            if self.inspect(&volume.handle).token != token {
                let writes = after.slot(slot).remove(&volume.handle)?.writes;
                let data = Data { writes, token, ..Data::undescribed(&volume.handle) };
                after.retire(displaced);
                after.live.insert(volume.handle, data);
            }
        }

        *self = after;
        Some(())
    }

    fn retire(&mut self, keep: Keep) {
        if let Some(data) = self.live.remove(&keep.origin.handle) {
            self.keep(keep, None, data);
        }
    }

    fn keep(&mut self, keep: Keep, copied: Option<Timestamp>, data: Data) {
        let copy = RetainedData {
            id: ids::suffix(8),
            origin: Origin { lineage: data.origin.lineage, ..keep.origin },
            reason: keep.reason,
            time: self.now,
            expires: keep.seconds.map(|seconds| self.now + Duration::from_secs(seconds)),
            copied,
            is_only_copy: keep.is_only_copy,
            token: None,
            bytes: None,
        };
        self.kept.push((copy, data.writes));
    }
}
