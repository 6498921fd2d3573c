//! Starts VolumeOperations, waits for them, and tells the user about those that outlive the command.

use k8s_openapi::Resource;
use parking_lot::Mutex;
use serde_json::json;

use super::follow::{self, Followed, Observer};
use super::progress::Progress;
use super::{claims, objects};
use crate::cli::ctl::output::notice;
use crate::client::{Client, Target, WriteOptions};
use crate::model::volume_operations::{OperationKind, OperationSpec, Phase, VolumeOperation};
use crate::reconcile::{Object, ObjectKey};

/// What a shell reports for a command that SIGINT ended.
pub(crate) const EXIT_INTERRUPTED: i32 = 130;

#[derive(Debug, thiserror::Error)]
#[error("{} of {subject} failed: {message}", kind_name(*.kind))]
pub(crate) struct OperationFailed {
    kind: OperationKind,
    subject: String,
    message: String,
}

/// The operations of one command.
pub(crate) struct Operations<'a> {
    pub client: &'a dyn Client,
    /// Those that the command has created, and has not seen finish.
    unfinished: Mutex<Vec<ObjectKey>>,
}

impl<'a> Operations<'a> {
    pub(crate) fn new(client: &'a dyn Client) -> Self {
        Self { client, unfinished: Mutex::default() }
    }

    /// Runs a command until it ends or the user presses Ctrl-C, and then says which operations go on.
    ///
    /// It must be the whole command, because a signal handler cannot be removed.
    pub(crate) async fn run_command(
        &self,
        command: impl Future<Output = anyhow::Result<i32>>,
    ) -> anyhow::Result<i32> {
        let result = tokio::select! {
            result = command => result,
            Ok(()) = tokio::signal::ctrl_c() => Ok(EXIT_INTERRUPTED),
        };

        // A command that succeeds with unfinished operations was told not to wait.
        if !matches!(result, Ok(0))
            && let Some(advice) = self.cancel_advice()
        {
            notice!("\n{advice}");
        }
        result
    }

    pub(crate) fn cancel_advice(&self) -> Option<String> {
        let unfinished = self.unfinished.lock();
        if unfinished.is_empty() {
            return None;
        }

        let mut lines = vec!["The work goes on in the cluster. To cancel it, run:".to_owned()];
        for ObjectKey { namespace, name } in unfinished.iter() {
            lines.push(format!("  clusterd ctl delete volumeoperation {name} -n {namespace}"));
        }
        Some(lines.join("\n"))
    }

    pub(crate) async fn create(
        &self,
        namespace: &str,
        spec: &OperationSpec,
        options: &WriteOptions,
    ) -> anyhow::Result<VolumeOperation> {
        // The PVC is not part of the name, for which it may be too long.
        let body = json!({
            "apiVersion": VolumeOperation::API_VERSION,
            "kind": VolumeOperation::KIND,
            "metadata": {"generateName": format!("{}-", kind_name(spec.kind))},
            "spec": spec,
        });
        let target = Target::all(&VolumeOperation::gvr(), namespace);

        let created = self.client.create(&target, body, options).await;
        let operation =
            VolumeOperation::from_value(created.map_err(objects::explain_missing_kind)?)?;

        if !options.dry_run {
            self.unfinished.lock().push(operation.key());
        }
        Ok(operation)
    }

    /// Updates `operations` until each has succeeded or failed.
    pub(crate) async fn wait(&self, operations: &mut [VolumeOperation]) -> anyhow::Result<()> {
        let mut observer = Waiting { operations: self, progress: Progress::default() };
        Ok(follow::follow(self.client, operations, &mut observer).await?)
    }

    fn forget(&self, operation: &VolumeOperation) {
        let finished = operation.key();
        self.unfinished.lock().retain(|key| *key != finished);
    }
}

impl Followed for VolumeOperation {
    fn is_finished(&self) -> bool {
        self.status.phase.is_finished()
    }

    fn fail(&mut self, message: String) {
        self.status.phase = Phase::Failed;
        self.status.message = message;
    }
}

struct Waiting<'a> {
    operations: &'a Operations<'a>,
    progress: Progress,
}

impl Observer<VolumeOperation> for Waiting<'_> {
    fn show(&mut self, all: &[VolumeOperation]) {
        for finished in all.iter().filter(|operation| operation.is_finished()) {
            self.operations.forget(finished);
        }
        self.progress.show(all);
    }

    fn print_line(&self, line: &str) {
        self.progress.print_line(line);
    }
}

fn kind_name(kind: OperationKind) -> &'static str {
    match kind {
        OperationKind::Backup => "backup",
        OperationKind::Restore => "restore",
        OperationKind::Undelete => "undelete",
        OperationKind::Move => "move",
        OperationKind::Failover => "failover",
        OperationKind::RestoreImages => "restore-images",
        OperationKind::Checkpoint => "checkpoint",
        OperationKind::Clone => "clone",
    }
}

/// Returns the line that tells people what has become of an operation.
pub(crate) fn outcome(operation: &VolumeOperation) -> Result<String, OperationFailed> {
    let name = claims::subject_of(operation);
    let message = operation.status.message.clone();

    match operation.status.phase {
        Phase::Succeeded => Ok(format!("{name}: {message}\n")),
        Phase::Failed => {
            let noun = if operation.spec.claim.is_empty() { "namespace" } else { "PVC" };
            let subject = format!("{noun} {name}");
            Err(OperationFailed { kind: operation.spec.kind, subject, message })
        }
        Phase::Pending | Phase::Running => {
            Ok(format!("{} created\n", objects::display_name(operation)))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::cli::ctl::volumes::testing;
    use crate::client::DeleteOptions;
    use crate::client::fake::flaky::FlakyClient;

    async fn start_backup(operations: &Operations<'_>) -> VolumeOperation {
        let spec = OperationSpec { claim: "db".to_owned(), ..Default::default() };
        operations.create("shop", &spec, &WriteOptions::default()).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_result_from_during_an_outage_is_found() {
        let server = testing::server();
        let client = FlakyClient::new(server.client());
        let operations = Operations::new(&*client);
        let created = start_backup(&operations).await;
        let mut followed = [created.clone()];

        client.set_offline(true);
        let reboot = async {
            tokio::time::sleep(Duration::from_secs(180)).await;
            testing::set_status(&server, created, testing::status(Phase::Succeeded, "saved"));
            server.compact();
            client.set_offline(false);
        };
        let (result, ()) = tokio::join!(operations.wait(&mut followed), reboot);

        result.unwrap();
        assert_eq!(outcome(&followed[0]).unwrap(), "shop/db: saved\n");
        assert_eq!(operations.cancel_advice(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_endless_outage_leaves_advice_on_cancelling() {
        let client = FlakyClient::new(testing::server().client());
        let operations = Operations::new(&*client);
        let mut followed = [start_backup(&operations).await];

        client.set_offline(true);
        assert!(operations.wait(&mut followed).await.is_err());

        let command = format!("delete volumeoperation {} -n shop", followed[0].name());
        assert!(operations.cancel_advice().unwrap().ends_with(&command));
    }

    #[tokio::test(start_paused = true)]
    async fn a_deleted_operation_fails_even_if_the_watch_misses_it() {
        for misses_event in [false, true] {
            let server = testing::server();
            let client = server.client();
            let operations = Operations::new(&*client);
            let mut followed = [start_backup(&operations).await];
            let target = followed[0].target();

            let cancel = async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                client.delete(&target, &DeleteOptions::default()).await.unwrap();
                if misses_event {
                    server.compact();
                }
            };
            let (result, ()) = tokio::join!(operations.wait(&mut followed), cancel);

            result.unwrap();
            let error = outcome(&followed[0]).unwrap_err().to_string();
            assert!(error.starts_with("backup of PVC shop/db failed: cancelled"), "{error}");
        }
    }
}
