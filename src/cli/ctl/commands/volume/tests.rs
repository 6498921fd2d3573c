//! `ctl volume` against the fake server.

use clap::Parser;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim, Secret};
use serde_json::json;

use super::*;
use crate::cli::ctl::output::OutputFormat;
use crate::cli::ctl::volumes::objects::Unsupported;
use crate::cli::ctl::volumes::testing::{self, put_claim, status};
use crate::client::fake::FakeServer;
use crate::model::volume_operations::{OperationStatus, PASSWORD_SECRET, Phase, VolumeBackup};
use crate::object::{Status, Value, meta};
use crate::reconcile::Object;

#[derive(Parser)]
struct CommandLine {
    #[command(subcommand)]
    action: Action,
}

fn parse(arguments: &str) -> Result<Action, clap::Error> {
    let words = ["volume"].into_iter().chain(arguments.split_whitespace());
    CommandLine::try_parse_from(words).map(|parsed| parsed.action)
}

fn perform(spec: &OperationSpec) -> OperationStatus {
    match spec.claim.as_str() {
        "broken" => status(Phase::Failed, "wrong password"),
        "intact" => status(Phase::Succeeded, "it has its data"),
        _ => {
            OperationStatus { backup: Some("0a1b2c3d".into()), ..status(Phase::Succeeded, "done") }
        }
    }
}

async fn run(server: &FakeServer, arguments: &str) -> anyhow::Result<i32> {
    let client = server.client();
    let operations = Operations::new(&*client);
    testing::with_leader(server, parse(arguments)?.run(&operations, "shop"), perform).await
}

#[tokio::test(start_paused = true)]
async fn each_action_creates_its_operation_and_waits() {
    for (arguments, expected) in [
        ("backup pvc/db", json!({"type": "Backup", "claim": "db"})),
        ("backup --all", json!({"type": "Backup", "allClaims": true})),
        ("failover db", json!({"type": "Failover", "claim": "db"})),
        ("move db --node n2", json!({"type": "Move", "claim": "db", "node": "n2"})),
        ("restore db --backup 1f", json!({"type": "Restore", "claim": "db", "backup": "1f"})),
        (
            "undelete db --to old --node n2",
            json!({"type": "Undelete", "claim": "db", "to": "old", "node": "n2"}),
        ),
    ] {
        let server = testing::server();
        assert_eq!(run(&server, arguments).await.unwrap(), 0);

        assert_eq!(json!(testing::requested(&server)), json!([expected]));
        assert_eq!(testing::operations(&server)[0].status.phase, Phase::Succeeded);
    }
}

#[test]
fn contradictory_or_incomplete_arguments_are_refused() {
    for arguments in [
        "restore",
        "restore -A",
        "restore db -A",
        "restore db --missing",
        "restore --missing --to new",
        "restore --missing --backup 1f",
        "restore --missing --only",
        "restore db --all-claims --only",
        "restore db --all-claims --to new",
        "move db",
        "backup shop/db",
        "backup",
        "backup db --all",
    ] {
        assert!(parse(arguments).is_err(), "{arguments}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_has_the_status_message_unless_the_command_does_not_wait() {
    let server = testing::server();
    for arguments in ["backup broken", "backup broken -o name"] {
        let error = run(&server, arguments).await.unwrap_err();
        assert_eq!(error.to_string(), "backup of PVC shop/broken failed: wrong password");
    }

    assert_eq!(run(&server, "backup broken --wait=false").await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn another_server_is_told_from_a_missing_namespace() {
    let server = testing::server();
    server.set_gate(|_, _| Some(Status::no_such_path()));
    assert!(run(&server, "backup db").await.unwrap_err().is::<Unsupported>());

    server.set_gate(|_, _| Some(Status::not_found(&Namespace::gvr(), "shop")));
    assert!(run(&server, "backup db").await.unwrap_err().is::<Status>());
}

#[tokio::test(start_paused = true)]
async fn a_namespace_is_created_if_it_is_gone_but_not_while_it_terminates() {
    for arguments in ["restore db", "undelete db"] {
        let server = testing::server();
        run(&server, arguments).await.unwrap();
        let mut namespace = server.all(&Namespace::gvr()).remove(0);
        assert_eq!(meta::name(&namespace), "shop");

        meta::set(&mut namespace, &["metadata", "deletionTimestamp"], "2026-01-01T00:00:00Z");
        server.put(&Namespace::gvr(), namespace);
        let error = run(&server, arguments).await.unwrap_err().to_string();
        assert!(error.starts_with("namespace shop is still terminating"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn restore_missing_covers_the_bound_local_path_claims() {
    for (arguments, code, expected) in [
        ("restore --missing", 0, "Claims: 1 restored, 1 not missing, 0 failed\n"),
        ("restore --missing -A", 1, "Claims: 1 restored, 1 not missing, 1 failed\n"),
    ] {
        let server = testing::server();
        put_claim(&server, "shop", "db", "n1");
        put_claim(&server, "shop", "intact", "n1");
        put_claim(&server, "blog", "broken", "n2");
        for (name, volume) in [("unbound", ""), ("shared", "nfs")] {
            let claim = json!({"metadata": {"namespace": "shop", "name": name},
                "spec": {"volumeName": volume}});
            server.put(&PersistentVolumeClaim::gvr(), claim);
        }

        assert_eq!(run(&server, arguments).await.unwrap(), code);

        let mut summary = restore::Summary::default();
        for operation in testing::operations(&server) {
            assert!(operation.spec.only_if_missing);
            summary.count(&operation);
        }
        assert_eq!(summary.line(), expected);
    }
}

#[tokio::test]
async fn backups_are_listed_by_time() {
    let server = testing::server();
    for spec in [
        json!({"id": "aa", "claim": "db", "type": "Deleted", "time": "2026-01-01T11:30:00Z",
            "node": "n2", "expires": "2026-01-02T11:30:00Z"}),
        json!({"id": "bb", "claim": "db", "type": "Manual", "time": "2026-01-01T11:00:00Z",
            "node": "n1", "bytes": 2048}),
        json!({"id": "cc", "claim": "other"}),
    ] {
        let backup = json!({"metadata": {"namespace": "shop", "name": spec["id"]}, "spec": spec});
        server.put(&VolumeBackup::gvr(), backup);
    }

    let Ok(Action::Ls(list)) = parse("ls db") else { panic!("expected ls") };
    let backups = list.find(&*server.client(), "shop").await.unwrap();
    assert_eq!(
        list.table(&backups, &Default::default(), "2026-01-01T12:00:00Z".parse().unwrap()),
        "ID    CLAIM   TYPE      TIME                   AGE   SIZE        NODE   EXPIRES\n\
         bb    db      Manual    2026-01-01T11:00:00Z   60m   2.00KiB     n1     <none>\n\
         aa    db      Deleted   2026-01-01T11:30:00Z   30m   <unknown>   n2     2026-01-02T11:30:00Z\n"
    );

    let text = request::format_list(&backups, OutputFormat::Json).unwrap().unwrap();
    let printed: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(printed["items"][0]["kind"], "VolumeBackup");
    assert_eq!(printed["items"][0]["spec"]["id"], "bb");
}

#[tokio::test]
async fn the_password_is_read_or_its_absence_explained() {
    let server = testing::server();
    let error = password::read(&*server.client()).await.unwrap_err();
    assert!(error.to_string().contains("--volume-backup-password-file"));

    let metadata = json!({"namespace": "kube-system", "name": PASSWORD_SECRET});
    server.put(&Secret::gvr(), json!({"metadata": metadata, "data": {"password": "c2VzYW1l"}}));
    assert_eq!(password::read(&*server.client()).await.unwrap(), "sesame");
}
