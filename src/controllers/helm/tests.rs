//! Tests of the parts that need no helm. `tests/it/controllers/helm.rs` runs the real one.

use std::process::Command;
use std::time::Duration;

use jiff::Timestamp;

use super::error::Error;
use super::inputs::set_argument;
use super::kinds::ChartSpec;
use super::process::{self, Limits};
use super::session::find_program;
use super::slots::Slots;
use super::source::Source;
use super::status::{ChartStatus, Due};
use crate::reconcile::ObjectKey;

fn source(repo: &str, chart: &str) -> Result<Source, Error> {
    Source::of(&ChartSpec { repo: repo.to_owned(), chart: chart.to_owned(), ..Default::default() })
}

#[test]
fn paths_flags_and_other_schemes_are_not_charts() {
    let repo = "https://charts.example";

    for chart in ["", "/chart", "./chart", "..", "a/../b", "--post-renderer=x", "file:///chart"] {
        assert!(matches!(source(repo, chart), Err(Error::Invalid(_))), "{chart}");
        assert!(matches!(source("", chart), Err(Error::Invalid(_))), "{chart}");
    }
    for repo in ["", "file:///charts", "s3://charts", "--debug", "oci:charts"] {
        assert!(matches!(source(repo, "app"), Err(Error::Invalid(_))), "{repo}");
    }
    assert!(source("", "https://user:password@charts.example/app.tgz").is_err());

    assert!(matches!(source(repo, "app"), Ok(Source::Repository { .. })));
    assert_eq!(
        source("oci://registry.example/charts/", "app").unwrap(),
        source("", "oci://registry.example/charts/app").unwrap()
    );
}

#[test]
fn set_keeps_types_and_commas_and_passes_strings_as_files() {
    let in_brackets = &mut |text: &[u8]| -> Result<String, Error> {
        Ok(format!("<{}>", String::from_utf8_lossy(text)))
    };
    assert_eq!(set_argument("a.b", &3.into(), in_brackets).unwrap(), "--set=a.b=3");

    for (value, expected) in [
        ("True", "--set=a=True"),
        ("3", "--set-file=a=<3>"),
        (r"x,y\,z\\,", r"--set-file=a=<x,y,z\,>"),
        ("{x}", "--set-file=a={<x>}"),
    ] {
        assert_eq!(set_argument("a", &value.into(), in_brackets).unwrap(), expected);
    }

    assert!(set_argument("a=/file,b", &"x".into(), in_brackets).is_err());
    assert!(set_argument(r"a\=b", &"x".into(), in_brackets).is_ok());
}

#[test]
fn helm_is_due_after_a_change_an_interruption_or_the_backoff() {
    let now = Timestamp::UNIX_EPOCH;
    let mut status = ChartStatus::default();

    status.begin(Some(1), "a");
    status.set_applying();
    assert_eq!(status.due("a", now), Due::Now);

    status.set_failed("HelmFailed", "");
    assert_eq!(status.due("a", now), Due::OnChange);

    let first = status.schedule_retry(now);
    assert!(matches!(status.due("a", now), Due::After(_)));
    assert_eq!(status.due("a", now + first), Due::Now);
    assert_eq!(status.due("b", now), Due::Now);

    status.begin(Some(1), "a");
    status.set_failed("HelmFailed", "");
    assert!(status.schedule_retry(now) > first);

    status.begin(Some(1), "a");
    status.set_deployed(1, "");
    assert_eq!(status.due("a", now), Due::OnChange);
}

#[test]
fn a_release_runs_once_and_a_namespace_leaves_a_worker() {
    let slots = Slots::default();
    let first = slots.take("a", ObjectKey::new("x", "1"));
    assert!(slots.take("b", ObjectKey::new("x", "1")).is_none());

    let _second = slots.take("a", ObjectKey::new("x", "2")).unwrap();
    assert!(slots.take("a", ObjectKey::new("x", "3")).is_none());
    assert!(slots.take("b", ObjectKey::new("x", "3")).is_some());

    drop(first);
    assert!(slots.take("a", ObjectKey::new("x", "1")).is_some());
}

#[test]
fn a_file_that_is_not_executable_is_not_helm() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("helm"), "").unwrap();

    assert!(matches!(find_program(directory.path().as_os_str()), Err(Error::NotInstalled)));
}

#[tokio::test]
async fn a_process_has_a_memory_limit_and_a_deadline() {
    let limits = Limits { memory_bytes: 256 << 20, time: Duration::from_secs(600) };
    let mut shell = Command::new("sh");
    shell.args(["-c", "ulimit -d"]);
    assert_eq!(process::run(shell, Vec::new(), limits).await.unwrap().stdout, "262144\n");

    let mut sleep = Command::new("sleep");
    sleep.arg("600");
    let result = process::run(sleep, Vec::new(), Limits { time: Duration::ZERO, ..limits }).await;
    assert!(matches!(result, Err(Error::TimedOut(_))));
}
