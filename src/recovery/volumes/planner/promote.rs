//! Chooses the copies that become live data.

use std::collections::BTreeMap;

use super::branches::{Side, listed_by_latest, side_of, tips};
use super::copy::{DataCopy, Place, newest};
use super::erase::continues;
use super::facts::{NodeState, Planner, Volume};
use crate::model::stack::claims::is_host_path;
use crate::model::volume_copies::KeepReason;
use crate::model::volume_operations::{OperationKind, OperationSpec, Ownership};

const CHOICES_MAX: usize = 5;

/// Why the planner promotes nothing. The messages are for the owner of the PVC.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("this namespace has no backup {0:?}: see `clusterd ctl volume ls`")]
    UnknownBackup(String),

    #[error("PVC {0:?} has no backup in the repository: see `clusterd ctl volume ls`")]
    NoBackup(String),

    #[error("no node has data of a deleted PVC {0:?}: see `clusterd ctl volume ls` for backups")]
    NothingToUndelete(String),

    #[error("{cause}. Choose one with --backup ID:{}", list(.choices))]
    Ambiguous { cause: &'static str, choices: Vec<DataCopy> },

    #[error(
        "{0} has lost a part of its files, which `restic repair` has cut out: name an earlier backup with \
         --backup ID, or get what is left with --backup and --allow-damaged"
    )]
    Damaged(Box<DataCopy>),

    #[error("the node of copy {0} is down: wait for it, or name another copy with --backup ID")]
    Unreachable(Box<DataCopy>),

    #[error(
        "the volume's node {0:?} is down: wait for it, fail over to a standby, or restore a backup \
         with --node"
    )]
    NodeDown(String),

    #[error(
        "PVC {claim:?} of the same pod has no copy from the time of {copy}: name a copy of all PVCs with \
         --all-claims --backup ID, or restore a single PVC with --only"
    )]
    NoPartner { claim: String, copy: Box<DataCopy> },

    #[error(
        "PVC {intact:?} of the same pod still has its data, which is newer than the copy: `clusterd ctl \
         volume restore {claim} --all-claims` sets both back to one time, and --only restores just this one"
    )]
    PartlyMissing { claim: String, intact: String },

    #[error(
        "PVC {0:?} was copied together with this one, but other pods use it now: stop them to set it back \
         too, or leave it alone with --only"
    )]
    UsedElsewhere(String),

    #[error("PVC {0:?} has no complete standby: restore a backup instead")]
    NoStandby(String),

    #[error("the standbys of PVCs {0:?} and {1:?} differ in time, so their pod cannot use them")]
    StandbysDiffer(String, String),

    #[error(
        "the standby of PVC {0:?} is from before a restore or a failover: `clusterd ctl volume \
         restore` takes the newest copy"
    )]
    StandbySuperseded(String),

    #[error(
        "node {0:?} works and has the data: `clusterd ctl volume move` loses no write, and `volume failover \
         --force` gives that data up"
    )]
    NodeWorks(String),

    #[error(
        "the copy needs {} MiB on node {node}, which has room for {} MiB above its eviction threshold: free \
         some space, or choose another node with --node",
        .needed.div_ceil(1 << 20), .room >> 20
    )]
    NoRoom { node: String, needed: u64, room: u64 },
}

fn list(copies: &[DataCopy]) -> String {
    copies.iter().map(|copy| format!("\n  {copy}")).collect::<Vec<_>>().concat()
}

type Result<T> = std::result::Result<T, Refusal>;

pub struct RestoreRequest<'a> {
    pub spec: &'a OperationSpec,
    /// The other PVCs of the pods that use the PVC.
    pub companions: &'a [String],
    /// The existing volumes of the PVC, and of all PVCs that may be restored with it.
    pub volumes: &'a [Volume],
}

impl RestoreRequest<'_> {
    fn volume(&self, claim: &str) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.claim == claim)
    }

    /// Fails if pods use the PVC `claim`, but not together with the PVC to restore. A short-lived pod, such
    /// as a file browser, may have caused the PVCs of two applications to be copied together.
    fn check_same_pods(&self, claim: &String) -> Result<()> {
        if self.volume(claim).is_some_and(|it| it.has_pods) && !self.companions.contains(claim) {
            return Err(Refusal::UsedElsewhere(claim.clone()));
        }

        Ok(())
    }
}

#[derive(Debug)]
pub struct RestorePlan<'a> {
    pub source: &'a DataCopy,
    /// Each goes to the PVC that it came from.
    pub partners: Vec<&'a DataCopy>,
    /// The PVCs of its pods that will differ from it in time.
    pub left_behind: Vec<String>,
    /// The PVCs that were deleted together with the restored one, and would start empty beside it.
    pub left_deleted: Vec<String>,
    /// Whether the source is the volume's own directory on another node. The volume then switches to that
    /// node, and nothing is copied.
    pub adopts: bool,
}

/// Fails if a node has less `room` than `needed`. A restore writes its data beside the data that it replaces,
/// and must not cause evictions.
pub fn check_room(node: &str, needed: u64, room: u64) -> Result<()> {
    if needed > room {
        return Err(Refusal::NoRoom { node: node.to_owned(), needed, room });
    }

    Ok(())
}

impl Planner {
    /// Chooses the copies that a restore takes. Returns `None` if the PVC is to be left as it is.
    pub fn plan_restore(&self, request: &RestoreRequest<'_>) -> Result<Option<RestorePlan<'_>>> {
        let spec = request.spec;
        let volume = request.volume(&spec.claim);
        let is_lacking = volume.is_none_or(|volume| self.lacks_data(volume));
        if spec.only_if_missing && spec.to.is_none() && !is_lacking {
            return Ok(None);
        }

        let source = self.choose_source(spec, volume, is_lacking)?;
        let mut plan = RestorePlan {
            source,
            partners: Vec::new(),
            left_behind: Vec::new(),
            left_deleted: Vec::new(),
            adopts: false,
        };
        if spec.to.is_none() {
            plan.adopts = volume.is_some_and(|volume| self.adoptable(volume).contains(&source));
            self.add_partners(request, &mut plan, is_lacking)?;

            // A node that is only down may return with newer data than any copy has.
            let down = volume.filter(|volume| volume.node_state == NodeState::Down);
            if let Some(volume) = down.filter(|_| spec.node.is_none() && !plan.adopts) {
                return Err(Refusal::NodeDown(volume.node.clone()));
            }
        }

        let damaged = plan.partners.iter().copied().chain([source]).find(|copy| copy.is_damaged());
        if let Some(copy) = damaged
            && !spec.allow_damaged
        {
            return Err(Refusal::Damaged(Box::new(copy.clone())));
        }

        let unreachable = plan.partners.iter().copied().chain([source]).find(|it| !it.is_reachable);
        match unreachable {
            Some(copy) => Err(Refusal::Unreachable(Box::new(copy.clone()))),
            None => Ok(Some(plan)),
        }
    }

    fn choose_source(
        &self,
        spec: &OperationSpec,
        volume: Option<&Volume>,
        is_lacking: bool,
    ) -> Result<&DataCopy> {
        let awaited = volume.and_then(|it| it.awaits.as_ref()).filter(|_| spec.only_if_missing);
        let obsolete = awaited.filter(|_| volume.is_some_and(|it| !self.awaits_first_data(it)));
        if let Some(name) = spec.backup.as_ref().or(awaited).filter(|it| Some(*it) != obsolete) {
            let found = self.copies.iter().find(|copy| copy.is_called(name));
            return found.ok_or_else(|| Refusal::UnknownBackup(name.clone()));
        }

        let mut candidates: Vec<_> = self.copies.iter().collect();
        candidates.retain(|copy| copy.origin.claim == spec.claim);
        if spec.kind == OperationKind::Undelete {
            candidates.retain(|copy| copy.keep_reason() == Some(KeepReason::Deleted));
            let found = only_newest(&candidates, None)?;
            return found.ok_or_else(|| Refusal::NothingToUndelete(spec.claim.clone()));
        }

        // While the volume has its data, only backups count. A standby may hold the mistake that is to be
        // undone.
        candidates.retain(|copy| is_lacking || copy.is_backup());
        // If the volume's node is down, the copies on that node are not considered.
        candidates.retain(|copy| copy.is_reachable || volume.is_none_or(|it| it.node != copy.node));
        self.drop_unrelated(&mut candidates, volume)?;

        if spec.all_claims || spec.only_if_missing {
            self.drop_incomplete(&mut candidates);
        }
        if let Some(volume) = volume.filter(|_| is_lacking) {
            drop_earlier_volumes(&mut candidates, volume);
        }

        let found = self.newest_unless_forked(candidates, volume)?;
        found.ok_or_else(|| Refusal::NoBackup(spec.claim.clone()))
    }

    /// Returns the newest candidate. Fails with a list of choices if that candidate's volume has copies on
    /// another branch.
    fn newest_unless_forked<'a>(
        &'a self,
        mut candidates: Vec<&'a DataCopy>,
        volume: Option<&Volume>,
    ) -> Result<Option<&'a DataCopy>> {
        let mut branches = volume.map(|volume| self.branches(volume)).unwrap_or_default();
        candidates.retain(|copy| side_of(&branches, copy) == Side::Running);
        let running = only_newest(&candidates, volume)?;

        if let Some(copy) = running {
            // A volume that follows its own directory to another node stays on its branch.
            if volume.is_some_and(|volume| self.successor(volume) == Some(copy)) {
                return Ok(running);
            }
            if volume.is_none_or(|volume| volume.handle != copy.origin.handle) {
                branches = listed_by_latest(&[copy]);
            }
        }

        let others = tips(&branches, &Vec::from_iter(&self.copies));
        if others.is_empty() {
            return Ok(running);
        }

        let cause = match running {
            Some(_) => {
                "the volume's history has forked, and only the first of these copies is on the branch that \
                 its pods used last"
            }
            None => "the volume's history has forked, and only the other branch has copies",
        };
        let choices = running.into_iter().chain(others.into_iter().rev());
        Err(Refusal::Ambiguous { cause, choices: choices.take(CHOICES_MAX).cloned().collect() })
    }

    /// Whether a volume that was created for a restore is still empty. A cluster snapshot may show a volume
    /// as waiting although it has been filled and used since.
    fn awaits_first_data(&self, volume: &Volume) -> bool {
        let shows_use = |copy: &&DataCopy| volume.is_unverified || copy.lineage().is_some();
        volume.awaits.is_some() && !self.copies_of(volume).iter().any(shows_use)
    }

    /// Leaves out the backups of unrelated clusters, unless there is nothing else.
    fn drop_unrelated(
        &self,
        candidates: &mut Vec<&DataCopy>,
        volume: Option<&Volume>,
    ) -> Result<()> {
        let (related, unrelated): (Vec<&DataCopy>, Vec<_>) =
            candidates.iter().partition(|copy| self.is_related(copy, volume));
        let Some(&ours) = related.iter().max_by_key(|copy| copy.latest()) else { return Ok(()) };

        // Another cluster from the same snapshot may have been a rehearsal, or the original's successor.
        let has_own = related.iter().any(|copy| self.ownership(copy) == Ownership::Own);
        let same_volume = unrelated.into_iter().filter(|it| it.origin.handle == ours.origin.handle);
        if let Some(theirs) = same_volume.max_by_key(|copy| copy.time)
            && theirs.time > ours.latest()
            && !has_own
        {
            return Err(ambiguous(
                "another restored cluster has a later backup",
                vec![ours, theirs],
            ));
        }

        *candidates = related;
        Ok(())
    }

    /// Leaves out the backups whose set is incomplete, unless their volume has no complete one.
    fn drop_incomplete(&self, candidates: &mut Vec<&DataCopy>) {
        let (mut whole, mut partial): (Vec<&DataCopy>, Vec<_>) =
            candidates.iter().partition(|copy| !copy.is_backup() || self.is_complete(copy));

        partial.retain(|copy| whole.iter().all(|other| other.origin.handle != copy.origin.handle));
        whole.extend(partial);
        *candidates = whole;
    }

    fn add_partners<'a>(
        &'a self,
        request: &RestoreRequest<'_>,
        plan: &mut RestorePlan<'a>,
        is_lacking: bool,
    ) -> Result<()> {
        let spec = request.spec;
        let source = plan.source;
        let volume = request.volume(&spec.claim);
        if !spec.backups.is_empty() {
            for (claim, name) in spec.backups.iter().filter(|(claim, _)| **claim != spec.claim) {
                let found = self
                    .copies
                    .iter()
                    .find(|copy| copy.is_called(name) && copy.origin.claim == *claim);
                plan.partners.push(found.ok_or_else(|| Refusal::UnknownBackup(name.clone()))?);
            }
            return Ok(());
        }
        if spec.all_claims {
            plan.partners = self.partners(request, source)?;
            return plan
                .partners
                .iter()
                .try_for_each(|it| request.check_same_pods(&it.origin.claim));
        }
        // A user who created this PVC from a named copy has already decided which data goes with it.
        if spec.only_if_missing && volume.is_some_and(|volume| self.awaits_first_data(volume)) {
            return Ok(());
        }

        // A PVC that is opted out is in no later backup of its pod, and must not set the other PVCs back.
        let is_opted_out = volume.is_some_and(|volume| volume.is_opted_out);
        if spec.only_if_missing
            && is_opted_out
            && (source.is_backup() || self.has_later_backup(request, source))
        {
            return Ok(());
        }

        // Copies by release 0.2.0 never share a time, so each PVC can only be restored alone.
        let mut own = self.copies.iter().filter(|copy| copy.origin.handle == source.origin.handle);
        let has_set = (plan.adopts && source.lineage().is_some())
            || own.any(|copy| self.partners(request, copy).is_ok());
        if spec.only_if_missing && has_set {
            plan.partners = self.partners(request, source)?;

            return plan.partners.iter().try_for_each(|it| self.check_not_set_back(request, it));
        }

        let mut others = claims_with(request, source);
        if !is_lacking || !(plan.adopts || self.is_last_deleted(source, volume)) {
            plan.left_behind = others;
        } else if !plan.adopts {
            others.retain(|claim| request.volume(claim).is_none_or(|it| !it.has_held_data));
            others.retain(|claim| self.partner(source, claim).is_some());
            plan.left_deleted = others;
        }
        Ok(())
    }

    /// Whether another PVC of the pod has been backed up since `source`.
    fn has_later_backup(&self, request: &RestoreRequest<'_>, source: &DataCopy) -> bool {
        let others = request.companions.iter().filter_map(|claim| request.volume(claim));
        let mut copies = others.filter(|it| !it.is_opted_out).flat_map(|it| self.copies_of(it));
        copies.any(|copy| copy.is_backup() && copy.time > source.latest())
    }

    /// Whether `source` is the retained data of a deleted PVC, and no later volume under that name has held
    /// data. If one has, the pod has kept running since the deletion.
    fn is_last_deleted(&self, source: &DataCopy, volume: Option<&Volume>) -> bool {
        let is_of_later_volume = |copy: &DataCopy| {
            copy.origin.claim == source.origin.claim
                && copy.origin.handle != source.origin.handle
                && copy.time > source.time
                && volume.is_none_or(|it| it.handle != copy.origin.handle)
                && self.is_related(copy, volume)
        };

        source.keep_reason() == Some(KeepReason::Deleted)
            && volume.is_none_or(|volume| !volume.has_held_data)
            && !self.copies.iter().any(is_of_later_volume)
    }

    /// Fails if a restore of missing data would replace newer data in another PVC of the pod.
    fn check_not_set_back(&self, request: &RestoreRequest<'_>, partner: &DataCopy) -> Result<()> {
        let Some(volume) = request.volume(&partner.origin.claim) else { return Ok(()) };
        let is_unverified = request.volume(&request.spec.claim).is_some_and(|it| it.is_unverified);

        let is_harmless = match partner.place {
            _ if !self.lacks_data(volume) => self.live_data(volume) == Some(partner),
            // Volumes follow their directories without anybody being asked.
            Place::Directory if is_unverified => {
                !volume.has_superseded(partner) && newest(&self.copies_of(volume)) == [partner]
            }
            _ => true,
        };

        if is_harmless {
            return Ok(());
        }

        Err(Refusal::PartlyMissing {
            claim: request.spec.claim.clone(),
            intact: volume.claim.clone(),
        })
    }

    /// Returns the copies of the pod's other PVCs that are from the same moment as `source`. Fails if one is
    /// missing, unless its PVC is opted out.
    fn partners(&self, request: &RestoreRequest<'_>, source: &DataCopy) -> Result<Vec<&DataCopy>> {
        // Directories have no time, and one that a deleted PVC has left does not go with those in use.
        let is_orphan = |copy: &DataCopy| {
            let volume = request.volume(&copy.origin.claim);
            copy.place == Place::Directory
                && volume.is_none_or(|it| it.handle != copy.origin.handle)
        };

        let mut partners = Vec::new();
        for claim in claims_with(request, source) {
            let partner = self.partner(source, &claim);
            let partner =
                partner.filter(|it| it.id != source.id && is_orphan(it) == is_orphan(source));
            let is_optional = request.volume(&claim).is_some_and(|volume| volume.is_opted_out);

            match partner {
                Some(partner) => partners.push(partner),
                None if is_optional => {}
                None => return Err(Refusal::NoPartner { claim, copy: Box::new(source.clone()) }),
            }
        }

        Ok(partners)
    }

    /// Whether every volume of a pod has its data, so that none needs a failover.
    pub fn has_all_data(&self, unit: &[Volume]) -> bool {
        unit.iter().all(|volume| !self.lacks_data(volume))
    }

    /// Fails if a failover would give up data that is all there.
    pub fn check_failover_needed(&self, unit: &[Volume]) -> Result<()> {
        match unit.first() {
            Some(volume) if self.has_all_data(unit) => Err(Refusal::NodeWorks(volume.node.clone())),
            _ => Ok(()),
        }
    }

    /// Returns a standby for each volume of a pod, all on one node and of one point in time.
    pub fn standby_set(&self, unit: &[Volume]) -> Result<Vec<&DataCopy>> {
        // A change of the standby's node is recorded in the first volume first.
        let node = unit.first().and_then(|volume| volume.standby_node.as_deref());

        let mut set = Vec::<&DataCopy>::new();
        for volume in unit {
            let claim = volume.claim.clone();
            let found = node.and_then(|node| self.find(&volume.handle, &Place::Standby, node));
            let Some(standby) = found else { return Err(Refusal::NoStandby(claim)) };

            if let Some(other) = set.iter().find(|other| !other.is_simultaneous(standby)) {
                return Err(Refusal::StandbysDiffer(other.origin.claim.clone(), claim));
            }
            if self.is_superseded(volume, standby) {
                return Err(Refusal::StandbySuperseded(claim));
            }
            set.push(standby);
        }

        Ok(set)
    }

    fn is_superseded(&self, volume: &Volume, standby: &DataCopy) -> bool {
        let Some(its) = standby.generation() else { return false };

        let copies = self.copies_of(volume);
        let mut known = copies.iter().filter_map(|it| it.generation()).chain(volume.generation());
        known.any(|generation| generation.supersedes(its) && !continues(generation, standby))
    }
}

/// Returns the PVCs whose data belongs with that of `source`.
fn claims_with(request: &RestoreRequest<'_>, source: &DataCopy) -> Vec<String> {
    let spec = request.spec;
    let mut claims = request.companions.to_vec();
    claims.retain(|claim| {
        let is_backed_up = request.volume(claim).is_none_or(|volume| !volume.is_opted_out);
        is_backed_up || !source.is_backup()
    });

    // Without its volume, only the copy knows the PVC's pod.
    let is_own = source.origin.claim == spec.claim;
    if is_own && (spec.all_claims || request.volume(&spec.claim).is_none()) {
        claims.extend_from_slice(source.companions());
    }

    // The files at a path of the host are replaced only for somebody who has named that path.
    claims.retain(|claim| !is_host_path(claim) && !is_host_path(&spec.claim));
    claims.sort_unstable();
    claims.dedup();
    claims
}

/// Leaves out the copies of earlier volumes under the PVC's name, unless they are later than all of this
/// volume's. A volume that has lost its data should get its own data back.
fn drop_earlier_volumes(candidates: &mut Vec<&DataCopy>, volume: &Volume) {
    let own = candidates.iter().filter(|copy| copy.origin.handle == volume.handle);
    let last = own.map(|copy| copy.time).max();

    candidates.retain(|copy| copy.origin.handle == volume.handle || Some(copy.time) > last);
}

/// Returns the newest of the copies under one PVC's name. Fails if a person has to choose between several.
fn only_newest<'a>(
    copies: &[&'a DataCopy],
    volume: Option<&Volume>,
) -> Result<Option<&'a DataCopy>> {
    let mut by_volume = BTreeMap::<&str, Vec<&DataCopy>>::new();
    for copy in copies {
        by_volume.entry(&copy.origin.handle).or_default().push(copy);
    }
    let mut found: Vec<_> = by_volume.values().flat_map(|copies| newest(copies)).collect();

    // A restore has decided between some volumes before.
    let current = volume.filter(|volume| by_volume.contains_key(volume.handle.as_str()));
    let generations = found.iter().filter_map(|it| it.generation());
    let generations: Vec<_> = generations.chain(current.and_then(Volume::generation)).collect();
    let is_open = |copy: &&DataCopy| {
        // An older snapshot may have brought the volume back since.
        let since = copy.generation().map(|its| its.since);
        let mut later = generations.iter().filter(|it| Some(it.since) > since);
        later.all(|it| !it.earlier_volumes.contains(&copy.origin.handle))
    };
    if found.iter().any(is_open) {
        found.retain(is_open);
    }

    match found[..] {
        [] => Ok(None),
        [only] => Ok(Some(only)),
        [first, ..] if found.iter().all(|it| it.origin.handle == first.origin.handle) => {
            Err(ambiguous("the volume's history has forked, so no copy is the newest", found))
        }
        _ => Err(ambiguous("several volumes have had this PVC's name", found)),
    }
}

fn ambiguous(cause: &'static str, mut copies: Vec<&DataCopy>) -> Refusal {
    copies.sort_unstable_by_key(|copy| std::cmp::Reverse(copy.time));
    Refusal::Ambiguous { cause, choices: copies.into_iter().take(CHOICES_MAX).cloned().collect() }
}
