//! Copies PVCs at one point in time on each of their nodes, which keep the copies as retained data.
//!
//! The nodes copy ahead while the pods run. The operation then waits for its release, and the nodes catch up
//! with what has changed. [`Copying`] takes those steps, also for a clone.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::{select_all, try_join_all};
use indicatif::HumanBytes;

use super::run::Run;
use crate::model::volume_copies::Request;
use crate::reconcile::ObjectKey;
use crate::recovery::volumes::calls::{Call, Work};
use crate::recovery::volumes::error::{Error, Result};
use crate::recovery::volumes::lanes::Lane;
use crate::recovery::volumes::planner::promote::Refusal;
use crate::recovery::volumes::space::Reservation;
use crate::recovery::volumes::state::State;
use crate::recovery::volumes::unit::names;
use crate::recovery::volumes::volume::LocalVolume;
use crate::recovery::volumes::{generations, survey};
use crate::stdx::budget::Turn;

pub(super) async fn checkpoint(run: &Run) -> Result<String> {
    // Pods may have changed the data since, so a second copy would not be the one that was asked for.
    if !run.status().captured {
        take(run).await?;
    }

    let state = &run.state;
    let volumes = LocalVolume::fetch_all(&state.client, &run.keys(&run.status().claims)).await?;
    let mut backups = BTreeMap::new();
    let mut bytes = 0_u64;
    for (node, volumes) in by_node(&volumes) {
        survey::read_inventory(state, &node).await?;
        let mut kept = state.catalog.inventory_of(&node).kept;
        kept.retain(|copy| copy.token.as_deref() == Some(run.uid()));

        for LocalVolume { origin, .. } in volumes {
            let copy = kept.iter().find(|copy| copy.origin.handle == origin.handle);
            let copy = copy.ok_or_else(|| Error::CheckpointLost(origin.claim.clone()))?;
            bytes = bytes.saturating_add(copy.bytes.unwrap_or(0));
            backups.insert(origin.claim, copy.id.clone());
        }
    }

    run.update(|status| {
        status.backups = backups;
        status.bytes = Some(bytes);
    });
    Ok(match names(&volumes).join(", ").as_str() {
        "" => "no PVC has data yet, so nothing was copied".to_owned(),
        claims => format!("made a checkpoint of PVC {claims} ({})", HumanBytes(bytes)),
    })
}

async fn take(run: &Run) -> Result<()> {
    let state = &run.state;
    run.step("measuring the data".to_owned());

    let mut claims = run.keys(&run.spec().claims);
    claims.sort_unstable();
    claims.dedup();
    let mut lanes = Vec::new();
    let mut volumes = Vec::new();
    for claim in &claims {
        lanes.push(state.lanes.enter(claim, Lane::Checkpoint).await);
        volumes.extend(with_data(run, claim).await?);
    }
    run.update(|status| status.claims = names(&volumes));

    let keep = &run.spec().keep;
    let mut copying = Copying::new(run);
    let mut requests = Vec::new();
    for (node, volumes) in by_node(&volumes) {
        let mut needed = 0_u64;
        for volume in &volumes {
            // A bound path is restored from a second copy, and a checkpoint without room for that is useless.
            let copies = if volume.is_bound_path() { 2 } else { 1 };
            let bytes = state.measure(&node, &volume.origin, None).await?;
            needed = needed.saturating_add(bytes.saturating_mul(copies));
        }

        let origins = volumes.iter().map(|volume| volume.origin.clone()).collect();
        let request = Request::MakeRoom { volumes: origins, bytes: needed, keep: keep.clone() };
        state.nodes.run(&node, &request).await?;
        copying.reserve(&node, needed).await?;

        let volumes = generations::begin_copies(state, &volumes, Lane::Checkpoint).await?;
        let token = run.uid().to_owned();
        requests.push((node, Request::Checkpoint { volumes, token, keep: keep.clone() }));
    }

    copying.capture(requests).await?;
    run.update(|status| status.captured = true);
    run.step("writing the copy to the disk".to_owned());
    run.save().await?;
    copying.finish().await.map(drop)
}

/// Returns the volume of a PVC, unless it has no data to copy. Data that has been lost is an error later.
pub(super) async fn with_data(run: &Run, claim: &ObjectKey) -> Result<Option<LocalVolume>> {
    let state = &run.state;
    let volume = match LocalVolume::fetch(&state.client, claim).await {
        Err(Error::Unbound(_)) => return Ok(None),
        volume => volume?,
    };
    if !state.is_node_up(volume.node()) {
        return Err(Error::node_down(volume.node()));
    }

    let live = state.nodes.inspect(volume.node(), &volume.origin).await?;
    if let Some(point) = live.mounted_inside.first() {
        let error = Error::MountedInside(point.clone());
        match run.spec().source_namespace {
            Some(_) => return Err(error),
            None => run.warn(error.to_string()),
        }
    }
    Ok((live.is_present || volume.has_held_data()).then_some(volume))
}

pub(super) fn by_node(volumes: &[LocalVolume]) -> BTreeMap<String, Vec<LocalVolume>> {
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for volume in volumes {
        nodes.entry(volume.node().to_owned()).or_default().push(volume.clone());
    }
    nodes
}

/// The `Checkpoint` jobs of an operation, one on each node. Dropping it cancels them.
pub(super) struct Copying<'a> {
    run: &'a Run,
    turns: Vec<Turn>,
    reservations: Vec<Reservation<'a>>,
    calls: Vec<Call>,
}

impl<'a> Copying<'a> {
    pub fn new(run: &'a Run) -> Self {
        Self { run, turns: Vec::new(), reservations: Vec::new(), calls: Vec::new() }
    }

    /// Waits for a turn and for space on a node. Call it in the order of the nodes' names, so that two
    /// operations cannot wait for each other.
    pub async fn reserve(&mut self, node: &str, bytes: u64) -> Result<()> {
        let state: &'a State = &self.run.state;
        let namespace = self.run.claim().namespace;
        self.turns.push(state.nodes.turn(node, Work::Checkpoint, &namespace).await);

        match state.reserve(node, bytes).await {
            Ok(reservation) => self.reservations.extend(reservation),
            // The refusal's own advice is to choose another node.
            Err(Error::Refused(Refusal::NoRoom { node, needed, room })) => {
                return Err(Error::NoRoomBesideData { node, needed, room });
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Sends each node its request, and returns once every node has fixed its point in time.
    pub async fn capture(&mut self, requests: Vec<(String, Request)>) -> Result<()> {
        let run = self.run;
        run.step("copying the data while the pods run".to_owned());
        for (node, request) in &requests {
            self.calls.push(run.state.nodes.open(node, request).await?);
        }
        self.await_signals().await?;

        // The copies have their space by now, and the wait may be long.
        self.reservations.clear();
        self.turns.clear();
        tokio::select! {
            released = run.wait_for_release() => released?,
            error = first_failure(&mut self.calls) => return Err(error),
        }

        run.step("copying the last changes".to_owned());
        for call in &mut self.calls {
            call.signal().await;
        }
        self.await_signals().await
    }

    async fn await_signals(&mut self) -> Result<()> {
        let run = self.run;
        let on_progress = |progress| run.set_progress(progress);
        let signals = self.calls.iter_mut().map(|call| call.await_signal(&on_progress));
        try_join_all(signals).await.map(drop)
    }

    /// Returns the nodes' results, once their copies are durable.
    pub async fn finish(mut self) -> Result<Vec<Bytes>> {
        try_join_all(self.calls.iter_mut().map(|call| call.finish(None, &|_| ()))).await
    }
}

/// Returns when one of the jobs fails while they wait.
async fn first_failure(calls: &mut [Call]) -> Error {
    if calls.is_empty() {
        return std::future::pending().await;
    }

    let failures = calls.iter_mut().map(|call| Box::pin(call.await_failure()));
    select_all(failures).await.0
}
