//! `ctl restore namespace`: objects from a snapshot, and volumes from the copies that match it best.
//!
//! The whole plan is shown and checked before the first write. A new volume is held until it is filled, and
//! workloads are created only when all are, so no pod starts on a part of its data. The Namespace records the
//! choices until the end, and every step can be repeated, so the same command finishes an interrupted run.
//!
//! | module | purpose |
//! |---|---|
//! | `request` | the flags, and the reasons to refuse them |
//! | `objects`, `copy`, `helm`, `fields` | pure: which objects come back, and how they change |
//! | `claims`, `sets` | pure: where each PVC's data comes from |
//! | `write`, `fill`, `outside` | the requests that carry the plan out |

mod access;
mod claims;
mod copy;
mod fields;
mod fill;
pub(super) mod helm;
mod objects;
mod outside;
mod request;
mod sets;
#[cfg(test)]
mod tests;
mod write;

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::core::v1::Namespace;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::claims::{Cluster, PvcPlan};
use self::objects::{ObjectPlan, Stage};
pub(crate) use self::request::Request;
use self::write::Writer;
use crate::cli::ctl::output::{self, ColumnWidths, notice};
use crate::cli::ctl::session::Session;
use crate::cli::ctl::volumes::objects::list;
use crate::cli::ctl::volumes::operations::Operations;
use crate::client::http::with_query;
use crate::client::{Client, Target, WriteOptions};
use crate::model::saved_namespace::{PATH, RESTORING, SavedNamespace};
use crate::model::volume_operations::{ORPHANS_NAMESPACE, VolumeBackup};
use crate::object::{meta, time};
use crate::reconcile::{Object, get};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(120);
/// How long after a deletion the list of copies may still lack the nodes' retained data.
const LISTING_DELAY: Duration = Duration::from_secs(10);

/// The value of [`RESTORING`].
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    source: String,
    snapshot: String,
    backups: Vec<String>,
    /// Whether the restore has created the namespace.
    is_new: bool,
}

pub(crate) async fn run(
    request: &Request,
    session: &Session,
    operations: &Operations<'_>,
) -> Result<i32> {
    let target = request.target();
    let existing = existing_namespace(&session.http, target).await?;
    let earlier = earlier_run(request, existing.as_ref())?;

    let snapshot = earlier.as_ref().map(|record| &record.snapshot).or(request.snapshot.as_ref());
    let saved =
        read_snapshot(session, &request.name, &[("snapshot", snapshot.map_or("", String::as_str))])
            .await?;
    let chosen = earlier.as_ref().map(|record| record.backups.as_slice()).unwrap_or_default();

    let is_new = earlier.as_ref().map_or(existing.is_none(), |record| record.is_new);
    let writer = Writer { session, request, is_new };
    let mut objects = objects::plan(request, &saved, session.kinds().await?);
    if existing.is_some() {
        writer.note_existing(&mut objects.items).await?;
    }
    access::restrict(&mut objects, request, is_new);
    let claims = plan_claims(&session.http, request, &saved, chosen).await?;

    output::print(&describe(request, &saved, &objects, &claims))?;
    let problems = objects.problems.iter().chain(&claims.problems);
    let problems: String = problems.map(|problem| format!("\n- {problem}")).collect();
    ensure!(problems.is_empty(), "nothing was changed, because:{problems}");

    let copies = claims.claims.iter().filter_map(|claim| claim.source.copy());
    let mut backups: Vec<String> = copies.map(|copy| copy.spec.id.clone()).collect();
    backups.retain(|id| !chosen.contains(id));
    backups.extend_from_slice(chosen);
    let record =
        Record { source: request.name.clone(), snapshot: saved.snapshot.clone(), backups, is_new };
    if existing.is_none() {
        create_namespace(&session.http, request, &saved, &record).await?;
    }
    if request.dry_run {
        output::print(&format!("namespace/{target} restored (dry run)\n"))?;
        return Ok(0);
    }

    set_record(&session.http, target, Some(&record)).await?;
    let failures = match carry_out(&writer, operations, &saved, &objects, &claims).await {
        Ok(failures) => failures,
        Err(error) => {
            bail!("{error:#}\nThe restore is unfinished. Run the command again to go on.")
        }
    };
    if is_new {
        let namespace = Target::object(&Namespace::gvr(), "", target);
        write::restore_managers(&session.http, &namespace, &saved.namespace).await?;
    }
    set_record(&session.http, target, None).await?;

    let failures = failures.join("\n- ");
    ensure!(failures.is_empty(), "namespace {target} is restored, except for this:\n- {failures}");
    output::print(&format!("namespace/{target} restored\n"))?;
    Ok(0)
}

/// Returns a line about each pushed image and bound path that could not be restored.
async fn carry_out(
    writer: &Writer<'_>,
    operations: &Operations<'_>,
    saved: &SavedNamespace,
    objects: &ObjectPlan,
    claims: &PvcPlan,
) -> Result<Vec<String>> {
    // An existing workload is reset before its data, which a later version of it might migrate. But a
    // StatefulSet that gets its replicas back would create a missing PVC, and start on it.
    let has_all_claims = objects.items.iter().all(|it| it.exists || it.stage != Stage::Claims);
    let others = objects.items.iter().filter(|item| item.stage != Stage::Claims);
    let (early, late): (Vec<_>, Vec<_>) =
        others.partition(|item| item.stage < Stage::Claims || (item.exists && has_all_claims));

    notice!("Restoring the configuration");
    writer.write_all(&early).await?;

    notice!("Restoring the volumes");
    fill::restore_claims(operations, writer.request, &claims.claims).await?;
    let failures = outside::restore(operations, writer.request, saved).await?;

    notice!("Restoring the workloads");
    writer.write_all(&late).await?;
    for item in &objects.items {
        writer.finish(item).await.with_context(|| format!("cannot finish {}", item.name))?;
    }
    Ok(failures)
}

/// Returns the namespace if it exists. If it is being deleted, this waits until it is gone, because a restore
/// often follows a deletion at once.
async fn existing_namespace(client: &dyn Client, name: &str) -> Result<Option<Namespace>> {
    let start = Instant::now();
    let mut found: Option<Namespace> = get(client, "", name).await?;
    if found.as_ref().is_some_and(Object::is_deleting) {
        notice!("Waiting until namespace {name} has terminated");
    }

    while found.as_ref().is_some_and(Object::is_deleting) {
        ensure!(
            start.elapsed() < TERMINATION_TIMEOUT,
            "namespace {name} is still terminating; `ctl describe namespace {name}` says why"
        );
        sleep(POLL_INTERVAL).await;
        found = get(client, "", name).await?;
    }
    Ok(found)
}

/// Returns the record of an interrupted run. Fails if the request may not write to this namespace.
fn earlier_run(request: &Request, existing: Option<&Namespace>) -> Result<Option<Record>> {
    let Some(namespace) = existing else { return Ok(None) };
    let name = namespace.name();
    let Some(text) = namespace.annotation(RESTORING) else {
        ensure!(!request.is_copy(), "--to: namespace {name} exists; name a new one");
        return Ok(None);
    };

    let record = serde_json::from_str::<Record>(text).ok().filter(|record| {
        record.source == request.name
            && request.snapshot.as_ref().is_none_or(|wanted| *wanted == record.snapshot)
            && request.backups.iter().all(|id| record.backups.contains(id))
    });
    ensure!(
        record.is_some(),
        "another restore into namespace {name} is unfinished: {text}; repeat its command, or give it up \
         with `ctl annotate namespace {name} {RESTORING}-`"
    );
    Ok(record)
}

/// Reads a namespace from the snapshot that the parameters in `choice` select.
pub(super) async fn read_snapshot(
    session: &Session,
    namespace: &str,
    choice: &[(&str, &str)],
) -> Result<SavedNamespace> {
    let query = [&[("namespace", namespace)], choice].concat();
    let answer = session.bytes(&with_query(PATH.to_owned(), &query), "application/json").await?;
    serde_json::from_slice(&answer).context("cannot read the master's answer")
}

async fn plan_claims(
    client: &dyn Client,
    request: &Request,
    saved: &SavedNamespace,
    chosen: &[String],
) -> Result<PvcPlan> {
    let start = Instant::now();
    loop {
        let mut copies: Vec<VolumeBackup> = list(client, &request.name, "").await?;
        copies.extend(list::<VolumeBackup>(client, ORPHANS_NAMESPACE, "").await?);
        copies.retain(|it| it.spec.namespace.as_deref().unwrap_or(it.namespace()) == request.name);

        let cluster = Cluster {
            copies,
            claims: list(client, request.target(), "").await?,
            volumes: list(client, "", "").await?,
            classes: list(client, "", "").await?,
            nodes: list(client, "", "").await?,
        };
        let plan = claims::plan(request, saved, &cluster, chosen)?;
        if !plan.may_lack_copies || start.elapsed() > LISTING_DELAY {
            return Ok(plan);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn describe(
    request: &Request,
    saved: &SavedNamespace,
    objects: &ObjectPlan,
    claims: &PvcPlan,
) -> String {
    let SavedNamespace { snapshot, location, taken_at, .. } = saved;
    let mut text = format!("Snapshot {snapshot} of {}, in {location}\n", time::seconds(*taken_at));

    let mut rows = vec![vec!["OBJECT".to_owned(), "ACTION".to_owned()]];
    for item in objects.items.iter().filter(|item| item.stage != Stage::Claims) {
        rows.push(vec![item.name.clone(), item.action(request).to_owned()]);
    }
    text += &format!("\n{}\n", ColumnWidths::default().lines(&rows));

    if !claims.claims.is_empty() {
        let mut rows = vec![vec!["CLAIM".to_owned(), "DATA".to_owned()]];
        for claim in &claims.claims {
            rows.push(vec![claim.saved.name().to_owned(), claim.source.to_string()]);
        }
        text += &format!("{}\n", ColumnWidths::default().lines(&rows));
    }

    for note in &objects.notes {
        text += &format!("Note: {note}\n");
    }
    text
}

async fn create_namespace(
    client: &dyn Client,
    request: &Request,
    saved: &SavedNamespace,
    record: &Record,
) -> Result<()> {
    let mut namespace = objects::manifest(request, &saved.namespace);
    meta::remove(&mut namespace, &["metadata", "namespace"]);
    meta::set(&mut namespace, &["metadata", "name"], request.target());
    meta::set(&mut namespace, &["metadata", "annotations", RESTORING], json!(record).to_string());

    let options = WriteOptions { dry_run: request.dry_run, ..write::options() };
    client.create(&Target::all(&Namespace::gvr(), ""), namespace, &options).await?;
    Ok(())
}

async fn set_record(client: &dyn Client, namespace: &str, record: Option<&Record>) -> Result<()> {
    let text = record.map(|record| json!(record).to_string());
    let patch = json!({"metadata": {"annotations": {RESTORING: text}}});
    write::merge(client, &Target::object(&Namespace::gvr(), "", namespace), patch).await
}
