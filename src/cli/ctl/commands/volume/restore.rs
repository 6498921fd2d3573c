//! `ctl volume restore` and `undelete`. They need no confirmation, because the node keeps the data that they
//! replace.

use clap::Args;
use k8s_openapi::api::core::v1::Namespace;

use super::questions;
use super::request::{RequestFlags, conclude, format_list, parse_claim};
use crate::cli::ctl::errors::EXIT_FAILURE;
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::volumes::operations::{self, Operations};
use crate::cli::ctl::volumes::{claims, objects};
use crate::client::{Client, Target, WriteOptions};
use crate::model::volume_operations::{OperationKind, OperationSpec, Phase, VolumeOperation};
use crate::reconcile::{Object, get};

#[derive(Debug, thiserror::Error)]
#[error(
    "namespace {0} is still terminating; wait until it is gone (clusterd ctl wait --for=delete \
     namespace/{0}), and run this command again"
)]
struct NamespaceTerminating(String);

#[derive(Args, Debug)]
pub(super) struct Restore {
    /// Name of the PersistentVolumeClaim; it and its namespace are created if they are gone
    #[arg(value_parser = parse_claim, required_unless_present = "missing")]
    claim: Option<String>,
    /// ID from `volume ls` [default: the newest copy if the data is missing, or else the newest backup]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    #[command(flatten)]
    destination: Destination,
    /// Restore every bound local-path PVC whose data is missing, as on new hosts
    #[arg(long, conflicts_with_all = ["claim", "backup", "to", "only"])]
    missing: bool,
    /// With --missing, look in all namespaces
    #[arg(long, short = 'A', conflicts_with = "claim")]
    all_namespaces: bool,
    /// Start even if the data seems too large for the disk; the restore still stops before the disk is full
    #[arg(long)]
    force: bool,
    /// Restore the named backup even if it has lost a part of its files, as after `restic repair`
    #[arg(long, requires = "backup")]
    allow_damaged: bool,
    #[command(flatten)]
    flags: RequestFlags,
}

#[derive(Args, Debug)]
pub(super) struct Undelete {
    /// Name of the deleted PersistentVolumeClaim; its namespace is created if it is gone
    #[arg(value_parser = parse_claim)]
    claim: String,
    /// ID from `volume ls`, if several PVCs of this name were deleted
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    #[command(flatten)]
    destination: Destination,
    #[command(flatten)]
    flags: RequestFlags,
}

#[derive(Args, Debug)]
struct Destination {
    /// Put the data into a new PVC with this name
    #[arg(long, value_name = "NEW-CLAIM", value_parser = parse_claim)]
    to: Option<String>,
    /// Node that gets the data [default: the cluster chooses]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Also restore the other PVCs that this PVC's pods use, to the same point in time
    #[arg(long, conflicts_with_all = ["to", "only"])]
    all_claims: bool,
    /// Restore this PVC alone without asking, even if its pods have others
    #[arg(long)]
    only: bool,
}

impl Destination {
    fn spec(&self, kind: OperationKind, claim: &str) -> OperationSpec {
        OperationSpec {
            kind,
            claim: claim.to_owned(),
            to: self.to.clone(),
            node: self.node.clone(),
            all_claims: self.all_claims,
            ..Default::default()
        }
    }

    async fn ask_for_scope(
        &self,
        client: &dyn Client,
        namespace: &str,
        spec: &mut OperationSpec,
    ) -> anyhow::Result<()> {
        if !self.all_claims && !self.only && self.to.is_none() {
            spec.all_claims = questions::wants_all_claims(client, namespace, spec).await?;
        }

        Ok(())
    }
}

impl Undelete {
    pub(super) async fn run(
        &self,
        operations: &Operations<'_>,
        namespace: &str,
    ) -> anyhow::Result<i32> {
        ensure_namespace(operations.client, namespace).await?;

        let mut spec = self.destination.spec(OperationKind::Undelete, &self.claim);
        spec.backup.clone_from(&self.backup);
        self.destination.ask_for_scope(operations.client, namespace, &mut spec).await?;
        self.flags.submit(operations, namespace, &spec).await
    }
}

impl Restore {
    pub(super) async fn run(
        &self,
        operations: &Operations<'_>,
        namespace: &str,
    ) -> anyhow::Result<i32> {
        let Some(claim) = &self.claim else {
            let namespace = if self.all_namespaces { "" } else { namespace };
            return self.restore_missing(operations, namespace).await;
        };

        ensure_namespace(operations.client, namespace).await?;

        let mut spec = self.spec(claim);
        self.destination.ask_for_scope(operations.client, namespace, &mut spec).await?;
        self.flags.submit(operations, namespace, &spec).await
    }

    fn spec(&self, claim: &str) -> OperationSpec {
        OperationSpec {
            backup: self.backup.clone(),
            only_if_missing: self.missing,
            force: self.force,
            allow_damaged: self.allow_damaged,
            ..self.destination.spec(OperationKind::Restore, claim)
        }
    }

    async fn restore_missing(
        &self,
        operations: &Operations<'_>,
        namespace: &str,
    ) -> anyhow::Result<i32> {
        objects::check_supported(operations.client, namespace).await?;

        // All are created first, so that the recovery goes on if this command ends.
        let mut summary = Summary::default();
        let mut started = Vec::new();
        for claim in claims::bound_claims(operations.client, namespace).await? {
            let spec = self.spec(&claim.name);
            match operations.create(&claim.namespace, &spec, &WriteOptions::default()).await {
                Ok(operation) => started.push(operation),
                Err(error) => {
                    notice!("error: cannot start the restore of PVC {claim}: {error}");
                    summary.failed += 1;
                }
            }
        }

        if self.flags.wait {
            operations.wait(&mut started).await?;
        }

        for operation in &mut started {
            conclude(operations, operation).await?;
        }
        credit_companions(&mut started);

        let mut report = String::new();
        for operation in &started {
            summary.count(operation);
            match operations::outcome(operation) {
                Ok(line) => report.push_str(&line),
                Err(error) => notice!("error: {error}"),
            }
        }
        if self.flags.wait {
            report.push_str(&summary.line());
        }

        match format_list(&started, self.flags.output)? {
            Some(text) => output::print_data(&text)?,
            None => output::print(&report)?,
        }
        Ok(if summary.failed == 0 { 0 } else { EXIT_FAILURE })
    }
}

/// The first operation for a pod restores all of its PVCs, so the others find nothing missing.
fn credit_companions(operations: &mut [VolumeOperation]) {
    let mut restores = operations.to_vec();
    restores.retain(|it| it.status.phase == Phase::Succeeded && it.status.backup.is_some());

    for operation in operations {
        let covering = restores.iter().find(|restore| {
            restore.namespace() == operation.namespace()
                && restore.status.claims.contains(&operation.spec.claim)
        });
        if let Some(restore) = covering {
            operation.status = restore.status.clone();
        }
    }
}

/// The numbers of PVCs by the result of `restore --missing`.
#[derive(Debug, Default)]
pub(super) struct Summary {
    restored: usize,
    left_alone: usize,
    failed: usize,
}

impl Summary {
    pub(super) fn count(&mut self, operation: &VolumeOperation) {
        match operation.status.phase {
            Phase::Succeeded if operation.status.backup.is_some() => self.restored += 1,
            Phase::Succeeded => self.left_alone += 1,
            Phase::Failed => self.failed += 1,
            Phase::Pending | Phase::Running => {}
        }
    }

    pub(super) fn line(&self) -> String {
        let Self { restored, left_alone, failed } = self;
        format!("Claims: {restored} restored, {left_alone} not missing, {failed} failed\n")
    }
}

/// Creates the namespace if it is gone, since an operation has to be in the namespace of its PVC.
async fn ensure_namespace(client: &dyn Client, name: &str) -> anyhow::Result<()> {
    match get::<Namespace>(client, "", name).await {
        Ok(None) => {}
        Ok(Some(found)) if found.is_deleting() => {
            return Err(NamespaceTerminating(name.to_owned()).into());
        }
        Ok(Some(_)) => return Ok(()),
        // A restore needs no permission to read namespaces.
        Err(status) if status.code == 403 => return Ok(()),
        Err(status) => return Err(status.into()),
    }

    objects::check_supported(client, name).await?;

    let mut namespace = Namespace::default();
    namespace.metadata.name = Some(name.to_owned());
    let target = Target::all(&Namespace::gvr(), "");
    match client.create(&target, namespace.to_value(), &WriteOptions::default()).await {
        Ok(_) => notice!("namespace/{name} created"),
        Err(status) if status.is_already_exists() => {}
        Err(status) => anyhow::bail!("namespace {name} is gone, and creating it failed: {status}"),
    }
    Ok(())
}
