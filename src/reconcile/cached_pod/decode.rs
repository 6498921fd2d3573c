//! Reads a [`CachedPod`] from JSON. Only the fields that it keeps are parsed.

use bytes::Bytes;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde_json::{Result, from_slice};

use super::cloud_volumes::CloudVolume;
use super::json::Json;
use super::shared::{Member, SharedPart};
use super::{CachedPod, CachedStatus, Condition, PodClaim, PodMetadata, PvcVolume};
use crate::object::annotations::IMPLIED_CLAIMS;
use crate::object::raw_json::{items, member, members};

fn find<'a>(members: &[Member<'a>], key: &str) -> Option<&'a [u8]> {
    let (_, value) = members.iter().find(|(name, _)| *name == key.as_bytes())?;
    (*value != b"null").then_some(*value)
}

fn split(object: Option<&[u8]>) -> Vec<Member<'_>> {
    let mut all = Vec::with_capacity(24);
    all.extend(members(object.unwrap_or_default()));
    all
}

fn text(value: Option<&[u8]>) -> Result<String> {
    value.map_or(Ok(String::new()), from_slice)
}

fn time(value: Option<&[u8]>) -> Result<Option<Timestamp>> {
    value.map(|value| from_slice(value).map(|Time(time)| time)).transpose()
}

impl CachedPod {
    /// Reads a pod as the API serves it.
    pub(crate) fn from_stored(json: Bytes) -> Result<Self> {
        let top = split(Some(&json[..]));
        if top.is_empty() {
            // Report text that is not an object as an error.
            from_slice::<ObjectMeta>(&json)?;
        }

        let metadata = PodMetadata::from_json(find(&top, "metadata").unwrap_or_default())?;
        let spec = split(find(&top, "spec"));
        let status = split(find(&top, "status"));

        let node_name = text(find(&spec, "nodeName"))?;
        let affinity = find(&spec, "affinity").filter(|_| node_name.is_empty());
        let node_affinity = affinity.and_then(|affinity| member(affinity, "nodeAffinity"));

        let (summary, resize_pending) = read_status(&spec, &status)?;
        let shared = SharedPart::of(&spec, &status, resize_pending)?;

        // Only a pod that has stopped changing is packed, as in the store.
        let is_ready = summary.ready.as_ref().is_some_and(|ready| ready.status == "True");
        let is_settled = is_ready || matches!(summary.phase.as_str(), "Succeeded" | "Failed");
        let json = match is_settled && metadata.deletion_timestamp.is_none() {
            true => shared.value.bases.pack(&json),
            false => Json::Whole(json.clone()),
        };

        Ok(Self {
            node_name,
            hostname: text(find(&spec, "hostname"))?,
            node_affinity: node_affinity.map(from_slice).transpose()?.map(Box::new),
            claims: read_claims(
                &spec,
                metadata.name.as_deref().unwrap_or(""),
                implied_claims(&metadata),
            )?,
            cloud_volumes: CloudVolume::read_all(
                find(&spec, "volumes").unwrap_or_default(),
                metadata.namespace.as_deref().unwrap_or(""),
            ),
            device_claims: read_device_claims(&spec, &status)?,
            status: summary,
            shared,
            metadata,
            json,
        })
    }
}

fn implied_claims(metadata: &PodMetadata) -> Vec<PvcVolume> {
    let list = metadata.annotations.as_ref().and_then(|all| all.get(IMPLIED_CLAIMS));
    let names = list.into_iter().flat_map(|list| list.split(',')).filter(|name| !name.is_empty());
    let claim = |name: &str| PvcVolume {
        volume_name: String::new(),
        claim_name: name.to_owned(),
        is_ephemeral: false,
    };
    names.map(claim).collect()
}

/// Adds the PVCs of the pod's spec to `claims`.
fn read_claims(
    spec: &[Member<'_>],
    pod_name: &str,
    mut claims: Vec<PvcVolume>,
) -> Result<Box<[PvcVolume]>> {
    for volume in items(find(spec, "volumes").unwrap_or_default()) {
        let volume = split(Some(volume));
        let source = find(&volume, "persistentVolumeClaim");
        if source.is_none() && find(&volume, "ephemeral").is_none() {
            continue;
        }

        let volume_name = text(find(&volume, "name"))?;
        let claim_name = match source {
            Some(source) => text(member(source, "claimName"))?,
            None => format!("{pod_name}-{volume_name}"),
        };
        claims.push(PvcVolume { volume_name, claim_name, is_ephemeral: source.is_none() });
    }

    Ok(claims.into())
}

fn read_device_claims(spec: &[Member<'_>], status: &[Member<'_>]) -> Result<Box<[PodClaim]>> {
    let entries = find(spec, "resourceClaims");
    let extended = find(status, "extendedResourceClaimStatus");
    if entries.is_none() && extended.is_none() {
        return Ok(Box::default());
    }

    let entries = entries.map_or(Ok(Vec::new()), from_slice)?;
    let statuses = find(status, "resourceClaimStatuses").map_or(Ok(Vec::new()), from_slice)?;
    let extended = extended.and_then(|it| member(it, "resourceClaimName"));
    Ok(PodClaim::resolve(&entries, &statuses, extended.map(from_slice).transpose()?).into())
}

/// Returns the summary of a status, and the text of its PodResizePending condition.
fn read_status<'a>(
    spec: &[Member<'_>],
    status: &[Member<'a>],
) -> Result<(CachedStatus, Option<&'a [u8]>)> {
    let mut summary = CachedStatus {
        phase: text(find(status, "phase"))?,
        reason: text(find(status, "reason"))?,
        start_time: time(find(status, "startTime"))?,
        ..CachedStatus::default()
    };

    let many = find(status, "podIPs");
    let one = find(status, "podIP").filter(|_| many.is_none());
    let mut addresses = Vec::new();
    for address in items(many.unwrap_or_default()).filter_map(|it| member(it, "ip")).chain(one) {
        addresses.extend(text(Some(address))?.parse::<std::net::IpAddr>());
    }
    summary.addresses = addresses.into();

    let mut resize_pending = None;
    for condition in items(find(status, "conditions").unwrap_or_default()) {
        match member(condition, "type").unwrap_or_default() {
            br#""Ready""# if summary.ready.is_none() => {
                summary.ready = Some(read_condition(condition)?);
            }
            br#""DisruptionTarget""# if summary.disruption_target.is_none() => {
                summary.disruption_target = Some(Box::new(read_condition(condition)?));
            }
            br#""PodResizePending""# => resize_pending = Some(condition),
            _ => {}
        }
    }

    read_container_statuses(spec, status, &mut summary)?;
    Ok((summary, resize_pending))
}

fn read_condition(condition: &[u8]) -> Result<Condition> {
    Ok(Condition {
        status: text(member(condition, "status"))?,
        reason: text(member(condition, "reason"))?,
        since: time(member(condition, "lastTransitionTime"))?,
    })
}

/// Whether the init container with this name, as JSON text, is a sidecar.
fn is_sidecar(spec: &[Member<'_>], name: Option<&[u8]>) -> bool {
    items(find(spec, "initContainers").unwrap_or_default()).any(|container| {
        member(container, "name") == name
            && member(container, "restartPolicy").is_some_and(|it| it == br#""Always""#)
    })
}

fn read_container_statuses(
    spec: &[Member<'_>],
    status: &[Member<'_>],
    summary: &mut CachedStatus,
) -> Result<()> {
    let mut latest_finish = None;
    let mut have_all_finished = true;
    for (key, is_init) in [("containerStatuses", false), ("initContainerStatuses", true)] {
        for container in items(find(status, key).unwrap_or_default()) {
            let container = split(Some(container));

            let restarts: i32 = find(&container, "restartCount").map_or(Ok(0), from_slice)?;
            let (regular, init) = &mut summary.highest_restarts;
            let highest = if is_init { init } else { regular };
            *highest = restarts.max(*highest);
            summary.total_restarts += i64::from(restarts);

            let state = |name| find(&container, "state").and_then(|state| member(state, name));
            let reason = state("waiting").and_then(|waiting| member(waiting, "reason"));
            summary.has_waiting_container |= !is_init && reason.is_some();

            if have_all_finished && (!is_init || is_sidecar(spec, find(&container, "name"))) {
                let finished_at =
                    time(state("terminated").and_then(|end| member(end, "finishedAt")))?;
                have_all_finished = finished_at.is_some();
                latest_finish = latest_finish.max(finished_at);
            }
        }
    }

    summary.containers_finished_at = latest_finish.filter(|_| have_all_finished);
    Ok(())
}
