//! Combines the candidates of all of a pod's requests on one node, by backtracking.
//!
//! Claims, requests, alternatives and devices are tried in upstream's order, so the first solution is the
//! same. Counting the remaining candidates ends most hopeless searches at once.

use std::collections::BTreeMap;

use k8s_openapi::api::resource::v1::{Device, DeviceConstraint, ResourceSliceSpec};

use super::budget::Steps;
use super::candidates::{Candidate, Candidates, NodeDevices};
use super::error::DeviceError;
use super::requests::ClaimRequests;
use super::selectors::Matches;
use crate::object::quantity::Quantity;

/// The API's limit.
const CLAIM_DEVICES_MAX: usize = 32;
/// Bounds the depth of the recursion.
const POD_DEVICES_MAX: usize = 512;

/// The devices that a request gets.
pub(super) struct Grant<'a> {
    /// The index of the alternative that is satisfied.
    pub(super) alternative: usize,
    pub(super) devices: Vec<GrantedDevice<'a>>,
}

pub(super) struct GrantedDevice<'a> {
    pub(super) slice: &'a ResourceSliceSpec,
    pub(super) spec: &'a Device,
}

struct Request<'a> {
    claim: usize,
    constraints: &'a [DeviceConstraint],
    has_admin_access: bool,
    alternatives: Vec<Candidates<'a>>,
}

struct Pick<'a> {
    request: usize,
    candidate: &'a Candidate<'a>,
}

/// Returns a grant for each request of each claim.
pub(super) fn allocate<'a>(
    claims: &[&ClaimRequests],
    node: &NodeDevices<'a>,
    matches: &Matches,
    steps: &Steps,
) -> Result<Vec<Vec<Grant<'a>>>, DeviceError> {
    let mut requests = Vec::new();
    for (index, claim) in claims.iter().enumerate() {
        let constraints = claim.constraints();
        steps.spend(1)?;
        for request in &claim.requests {
            let lists = request.iter().map(|it| node.candidates(it, constraints, matches, steps));
            requests.push(Request {
                claim: index,
                constraints,
                has_admin_access: request.iter().any(|it| it.has_admin_access),
                alternatives: lists.collect::<Result<_, _>>()?,
            });
        }
    }
    check_claim_sizes(&requests)?;

    let mut search = Search {
        requests: &requests,
        node,
        steps,
        supplies: node.supplies.clone(),
        uses: vec![0; node.devices.len()],
        alternatives: vec![0; requests.len()],
        picks: Vec::new(),
    };
    if has_too_few_candidates(&requests, node) || !search.satisfy_from(0)? {
        let is_invalid = node.has_invalid_pool;
        return Err(if is_invalid { DeviceError::InvalidPool } else { DeviceError::NoDevices });
    }

    let mut grants: Vec<Vec<Grant<'a>>> = claims.iter().map(|_| Vec::new()).collect();
    for picks in search.picks.chunk_by(|one, next| one.request == next.request) {
        let request = picks[0].request;
        let devices = picks.iter().map(|pick| &node.devices[pick.candidate.device]);
        grants[requests[request].claim].push(Grant {
            alternative: search.alternatives[request],
            devices: devices.map(|it| GrantedDevice { slice: it.slice, spec: it.spec }).collect(),
        });
    }
    Ok(grants)
}

fn check_claim_sizes(requests: &[Request]) -> Result<(), DeviceError> {
    for claim in requests.chunk_by(|one, next| one.claim == next.claim) {
        let least = claim.iter().filter_map(|it| it.alternatives.iter().map(|it| it.count).min());
        if least.fold(0, usize::saturating_add) > CLAIM_DEVICES_MAX {
            return Err(DeviceError::TooManyDevices(CLAIM_DEVICES_MAX));
        }
    }
    Ok(())
}

/// Whether requests with the same candidates need more than there are. The search would try every order.
fn has_too_few_candidates(requests: &[Request], node: &NodeDevices) -> bool {
    let mut needed: BTreeMap<Vec<usize>, usize> = BTreeMap::new();
    for request in requests {
        if request.alternatives.iter().any(|it| it.error.is_some()) {
            break;
        }

        let candidates = request.alternatives.iter().flat_map(|it| &it.list);
        let mut devices: Vec<usize> = candidates.map(|candidate| candidate.device).collect();
        devices.sort_unstable();
        devices.dedup();

        if !request.has_admin_access && devices.iter().all(|at| !node.devices[*at].is_shared) {
            let least = request.alternatives.iter().map(|it| it.count).min();
            *needed.entry(devices).or_default() += least.unwrap_or(1);
        }
    }
    needed.iter().any(|(devices, needed)| *needed > devices.len())
}

struct Search<'a> {
    requests: &'a [Request<'a>],
    node: &'a NodeDevices<'a>,
    steps: &'a Steps,
    /// What the picks have left of the node's supplies.
    supplies: Vec<Quantity>,
    /// For each device: the number of its picks.
    uses: Vec<usize>,
    /// For each request: the alternative being tried.
    alternatives: Vec<usize>,
    picks: Vec<Pick<'a>>,
}

impl<'a> Search<'a> {
    /// Picks devices for a request and all later ones. If it returns false, the picks are unchanged.
    fn satisfy_from(&mut self, request: usize) -> Result<bool, DeviceError> {
        let requests = self.requests;
        let Some(Request { alternatives, .. }) = requests.get(request) else { return Ok(true) };
        let room = CLAIM_DEVICES_MAX - self.picks_of_claim(request).len();

        for (index, candidates) in alternatives.iter().enumerate() {
            self.steps.spend(1)?;
            if candidates.count > room {
                continue;
            }
            if self.picks.len() + candidates.count > POD_DEVICES_MAX {
                return Err(DeviceError::TooManyDevices(POD_DEVICES_MAX));
            }

            self.alternatives[request] = index;
            if self.pick(request, &candidates.list, candidates.count)? {
                return Ok(true);
            }
            if let Some(error) = &candidates.error {
                return Err(error.clone());
            }
        }
        Ok(false)
    }

    /// Picks `count` of the candidates, and goes on with the next request.
    fn pick(
        &mut self,
        request: usize,
        candidates: &'a [Candidate<'a>],
        count: usize,
    ) -> Result<bool, DeviceError> {
        if count == 0 {
            return self.satisfy_from(request + 1);
        }
        if !self.admits_at_least(request, candidates, count)? {
            return Ok(false);
        }

        for (index, candidate) in candidates.iter().enumerate() {
            if !self.admits(request, candidate)? {
                continue;
            }

            self.draw(candidate, Quantity::minus);
            self.uses[candidate.device] += 1;
            self.picks.push(Pick { request, candidate });
            if self.pick(request, &candidates[index + 1..], count - 1)? {
                return Ok(true);
            }

            self.picks.pop();
            self.uses[candidate.device] -= 1;
            self.draw(candidate, Quantity::plus);
        }
        Ok(false)
    }

    fn draw(&mut self, candidate: &Candidate, apply: fn(&Quantity, &Quantity) -> Quantity) {
        let is_first_use = self.uses[candidate.device] == 0;
        let counters = self.node.devices[candidate.device].counters.iter().filter(|_| is_first_use);
        for draw in counters.chain(&candidate.capacities) {
            self.supplies[draw.supply] = apply(&self.supplies[draw.supply], &draw.amount);
        }
    }

    /// The picks so far for the claim that has `request`.
    fn picks_of_claim(&self, request: usize) -> &[Pick<'a>] {
        let claim = self.requests[request].claim;
        let first = self.picks.partition_point(|pick| self.requests[pick.request].claim < claim);
        &self.picks[first..]
    }

    fn admits_at_least(
        &self,
        request: usize,
        candidates: &[Candidate],
        count: usize,
    ) -> Result<bool, DeviceError> {
        let mut admitted = 0;
        for candidate in candidates {
            admitted += usize::from(self.admits(request, candidate)?);
            if admitted == count {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the candidate agrees with the picks so far.
    fn admits(&self, request: usize, candidate: &Candidate) -> Result<bool, DeviceError> {
        let earlier = self.picks_of_claim(request);
        let Request { constraints, has_admin_access, .. } = &self.requests[request];
        let device = &self.node.devices[candidate.device];

        let draws = device.counters.len() + candidate.capacities.len();
        self.steps.spend(1 + draws + constraints.len() * earlier.len())?;

        let is_first_use = self.uses[candidate.device] == 0;
        let is_free = is_first_use
            || device.is_shared
            || (*has_admin_access
                && earlier.iter().all(|pick| pick.candidate.device != candidate.device));

        let counters = device.counters.iter().filter(|_| is_first_use);
        let mut draws = counters.chain(&candidate.capacities);

        Ok(is_free
            && draws.all(|draw| draw.amount <= self.supplies[draw.supply])
            && earlier.iter().all(|pick| are_compatible(constraints, pick.candidate, candidate)))
    }
}

fn are_compatible(constraints: &[DeviceConstraint], one: &Candidate, other: &Candidate) -> bool {
    constraints.iter().enumerate().all(|(index, constraint)| {
        let must_match = constraint.match_attribute.is_some();
        let both = one.attributes[index].zip(other.attributes[index]);
        both.is_none_or(|(one, other)| (one == other) == must_match)
    })
}
