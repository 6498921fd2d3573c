//! Creates the PVCs of a copy, and has one VolumeOperation fill them all at one point in time.
//!
//! The operation's name depends on the request and on the original's revision, and each PVC names the
//! operation for which it was made. So a new leader tells the PVCs of this attempt from those of an earlier
//! one, which it deletes, and from all others, which it never touches.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::{Source, find_original, name_is_taken, refuse};
use crate::client::{Propagation, Target, WriteOptions};
use crate::compose::names::{label_value, object_name};
use crate::compose::record::Record;
use crate::compose::staging::{path_of, volume_for};
use crate::model::stack::claims::{anonymous_name, first_name, host_path_name, is_host_path};
use crate::model::stack::staging::{COPY_OF_STACK, PathKind};
use crate::model::volume_operations::{
    OperationKind, OperationSpec, OperationStatus, VolumeOperation,
};
use crate::object::annotations::STACK_LABEL;
use crate::object::{Value, meta};
use crate::reconcile::Object;
use crate::stacks::error::{Error, Result};
use crate::stacks::execute::adapted_to;
use crate::stacks::objects::{PVC, annotation, label};
use crate::stacks::prepare::Preparation;
use crate::stacks::staging::delete_clone_operations;

/// The PVC annotation with the name of the operation that fills the PVC.
const FILLED_BY: &str = "stack.clusterd.io/filled-by";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A PVC of the copy, and the PVC whose data it gets.
struct Pair {
    source: String,
    spec: Value,
}

impl Preparation<'_> {
    fn clone_operation(&self, source: &Source, spec: OperationSpec) -> VolumeOperation {
        let mut operation = self.operation(&format!("copy-{}", source.revision), spec);
        operation.metadata.annotations = None;
        operation
    }

    fn attempt(&self, source: &Source) -> String {
        self.clone_operation(source, OperationSpec::default()).name().to_owned()
    }

    /// Whether a request of this Stack has made a PVC. The copy is pending, so no service has used that.
    fn has_made(&self, claim: &Value) -> bool {
        annotation(claim, FILLED_BY).starts_with(&format!("stack-{:.8}-", self.stack.uid()))
    }

    /// Fails if the namespace has data that the copy would take for its own. Deletes what earlier attempts
    /// have made.
    pub(super) async fn check_leftovers(&self, source: &Source, record: &Record) -> Result<()> {
        let wanted = record.objects.iter().filter(|object| PVC.matches(object)).map(meta::name);
        let mut wanted = BTreeSet::from_iter(wanted.map(str::to_owned));
        wanted.extend(anonymous_names(record));

        for claim in self.claims.iter().filter(|claim| !self.has_made(claim)) {
            let name = meta::name(claim);
            if wanted.contains(first_name(name)) || label(claim, STACK_LABEL) == self.scope().name {
                return Err(name_is_taken(&format!("the PVC {name}")));
            }
        }
        self.discard_all_but(&self.attempt(source)).await
    }

    /// Cancels the other attempts to copy the data, and waits until their PVCs are gone.
    async fn discard_all_but(&self, attempt: &str) -> Result<()> {
        let scope = self.scope();
        delete_clone_operations(scope, attempt).await?;
        loop {
            let mut claims = scope.list(&[PVC]).await?;
            claims.retain(|claim| self.has_made(claim) && annotation(claim, FILLED_BY) != attempt);
            if claims.is_empty() {
                return Ok(());
            }

            // These have at most a copy of data that the original still has.
            for claim in claims.iter().filter(|claim| !meta::is_deleting(claim)) {
                self.author.delete(claim, Propagation::Background, "its copy has failed").await?;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Copies the data, notes in `record` which bound paths are files, and returns a line for the user.
    pub(super) async fn clone_data(&self, source: &Source, record: &mut Record) -> Result<String> {
        let pairs = pair_claims(source, record).await?;
        let status = match self.fill(source, record, pairs).await {
            Err(Error::Refused(reason)) => {
                self.discard_all_but("").await?;
                return refuse(format!("cannot copy the data: {reason}"));
            }
            filled => filled?,
        };

        for (key, kind) in record.copy.iter_mut().flat_map(|copy| &mut copy.paths) {
            if status.single_files.contains(&volume_for(key)) {
                *kind = PathKind::File;
            }
        }
        Ok(status.message)
    }

    async fn fill(
        &self,
        source: &Source,
        record: &Record,
        pairs: BTreeMap<String, Pair>,
    ) -> Result<OperationStatus> {
        let original = &source.author.scope;
        let Some(first) = pairs.keys().next().cloned() else {
            let message = format!("{} has no data to copy", original.name);
            return Ok(OperationStatus { message, ..OperationStatus::default() });
        };

        let attempt = self.attempt(source);
        let target = Target::all(&PVC.gvr(), &self.scope().namespace);
        for (name, Pair { spec, .. }) in &pairs {
            let annotations =
                json!({FILLED_BY: attempt, COPY_OF_STACK: json!(record.copy).to_string()});
            let claim = json!({"apiVersion": PVC.api_version, "kind": PVC.name, "spec": spec,
                "metadata": {"name": name, "labels": {STACK_LABEL: self.scope().name},
                    "annotations": annotations}});

            match self.author.client().create(&target, claim, &WriteOptions::default()).await {
                Err(status) if !status.is_already_exists() => {
                    return Err(Error::of_request(&format!("the PVC {name}"), status));
                }
                _ => {}
            }
        }

        let spec = OperationSpec {
            kind: OperationKind::Clone,
            claim: first,
            source_namespace: Some(original.namespace.clone()),
            sources: pairs.into_iter().map(|(name, pair)| (name, pair.source)).collect(),
            ..OperationSpec::default()
        };
        let operation = self.clone_operation(source, spec);
        (self.report)(format!("copying the data of {}", original.name));
        self.author.start(&operation).await?;
        let status = self.follow(&operation, false).await?;

        // A migration of a newer revision may have changed the data before it was copied.
        let now = find_original(original).await?.status;
        if now.latest_accepted().is_none_or(|latest| latest.number != source.revision) {
            return refuse(format!("{} was deployed meanwhile; copy it again", original.name));
        }
        Ok(status)
    }
}

fn anonymous_names(record: &Record) -> impl Iterator<Item = String> {
    record.services.keys().map(|name| anonymous_name(&label_value(name)))
}

/// Returns the PVCs to fill, by their names in the copy. A volume that no pod has ever had is not among them.
async fn pair_claims(source: &Source, record: &Record) -> Result<BTreeMap<String, Pair>> {
    let original = &source.author.scope;
    let mut theirs = original.select(&[PVC], "").await?;
    theirs.retain(|claim| !meta::is_deleting(claim));
    let like = |claim: &Value| {
        let spec = &claim["spec"];
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": spec["resources"],
            "storageClassName": spec["storageClassName"]});
        Pair { source: meta::name(claim).to_owned(), spec }
    };

    let directory = source.data.source.directory();
    let keys = record.copy.iter().flat_map(|copy| copy.paths.keys());
    let paths = BTreeMap::from_iter(keys.map(|key| (volume_for(key), path_of(key, &directory))));

    let mut pairs = BTreeMap::new();
    for claim in record.objects.iter().filter(|object| PVC.matches(object)) {
        let name = meta::name(claim);
        let Some(path) = paths.get(name) else {
            let mut external = source.record.external.iter().filter(|other| other.kind == PVC.name);
            let external = external.find(|other| object_name(&other.name) == name);
            let wanted = external.map_or(name, |other| other.name.as_str());
            let Some(found) = theirs.iter().find(|other| meta::name(other) == wanted) else {
                return refuse(format!("the PVC {wanted} of {} is gone", original.name));
            };
            // An external PVC may be smaller than the volume that takes its place.
            let mut pair = like(found);
            pair.spec["resources"] = adapted_to(Some(found), claim)["spec"]["resources"].take();
            pairs.insert(name.to_owned(), pair);
            continue;
        };

        let first = host_path_name(&original.name, path);
        let names = theirs.iter().map(meta::name).filter(|other| is_host_path(other));
        let found = Vec::from_iter(names.filter(|other| first_name(other) == first));
        let [only] = found[..] else {
            let cause = match found.len() {
                0 => "it is no plain file or directory, or its service has never started",
                _ => "several nodes have it",
            };
            return refuse(format!(
                "cannot copy {}, because {cause}; leave its service out with --without",
                path.display()
            ));
        };
        pairs
            .insert(name.to_owned(), Pair { source: only.to_owned(), spec: claim["spec"].clone() });
    }

    let anonymous = BTreeSet::from_iter(anonymous_names(record));
    for claim in theirs.iter().filter(|claim| label(claim, STACK_LABEL) == original.name) {
        if anonymous.contains(first_name(meta::name(claim))) {
            pairs.insert(meta::name(claim).to_owned(), like(claim));
        }
    }
    Ok(pairs)
}
