//! A server that goes away, and a process that starts without it.

use super::*;
use crate::client::fake::FakeServer;
use crate::client::fake::flaky::Cable;
use crate::object::Gvr;
use crate::stdx::clock::SystemClock;
use bytes::Bytes;
use serde_json::json;

fn maps() -> Gvr {
    Gvr::new("", "v1", "configmaps")
}

async fn create(client: &SharedClient, name: &str) {
    let body = json!({"metadata": {"name": name}});
    let target = Target::all(&maps(), "default");
    client.create(&target, body, &WriteOptions::default()).await.unwrap();
}

/// The names that a new watch begins with, the revision behind them, and the watch.
async fn begin(client: &dyn Client) -> (Vec<String>, u64, Watch) {
    let options = ListOptions { send_initial_events: true, ..ListOptions::default() };
    let mut watch = client.watch(&Target::all(&maps(), ""), &options).await.unwrap();
    let mut names = Vec::new();
    while let Some(event) = watch.next().await {
        match event.unwrap() {
            WatchEvent::Added(bytes) => names.push(key_of(&bytes).unwrap()),
            WatchEvent::Bookmark { resource_version, initial_events_end: true } => {
                return (names, resource_version, watch);
            }
            other => panic!("{other:?}"),
        }
    }
    panic!("no end of the present state");
}

#[tokio::test]
async fn a_start_without_a_server_shows_what_was_known_and_resumes_behind_it() {
    let dir = tempfile::tempdir().unwrap();
    let server = FakeServer::new(SystemClock::shared());
    let cable = Cable::to(server.client());
    let tasks = Tasks::new();
    let kept = || Kept::open(cable.clone(), dir.path(), &tasks).unwrap();
    create(&server.client(), "one").await;
    let client = kept();
    let (names, _, mut watch) = begin(&client).await;
    assert_eq!(names, ["default/one"]);
    create(&server.client(), "two").await;
    let one = Target::object(&maps(), "default", "one");
    server.client().delete(&one, &DeleteOptions::default()).await.unwrap();
    for _ in 0..2 {
        watch.next().await.unwrap().unwrap();
    }
    drop(watch);
    cable.cut(true);

    let client = kept();
    let (names, revision, mut watch) = begin(&client).await;
    assert_eq!(names, ["default/two"]);
    assert!(watch.next().await.is_none());
    cable.cut(false);
    create(&server.client(), "three").await;
    let options = ListOptions { resource_version: revision.to_string(), ..ListOptions::default() };
    let mut watch = client.watch(&Target::all(&maps(), ""), &options).await.unwrap();
    let event = watch.next().await.unwrap().unwrap();
    assert!(
        matches!(event, WatchEvent::Added(bytes) if key_of(&bytes).unwrap() == "default/three")
    );
    tasks.shutdown().await;
}

#[tokio::test]
async fn a_pods_token_is_given_again_and_other_writes_fail() {
    let dir = tempfile::tempdir().unwrap();
    let server = FakeServer::new(SystemClock::shared());
    let cable = Cable::to(server.client());
    let tasks = Tasks::new();
    let client = Kept::open(cable.clone(), dir.path(), &tasks).unwrap();
    let accounts = Gvr::new("", "v1", "serviceaccounts");
    let target = Target::object(&accounts, "default", "default").sub("token");
    let ask = |uid: &str| {
        let body = json!({"spec": {"boundObjectRef": {"uid": uid}}});
        let (client, target) = (client.clone(), target.clone());
        async move { client.create(&target, body, &WriteOptions::default()).await }
    };
    let first = ask("a").await.unwrap();
    cable.cut(true);
    assert_eq!(ask("a").await.unwrap(), first);
    assert_eq!(ask("b").await.unwrap_err().code, 503);
    tasks.shutdown().await;
}

#[test]
fn a_journal_survives_a_cut_at_any_byte() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal");
    let object = |name: &str, revision: u64| {
        let version = revision.to_string();
        let object = json!({"metadata": {"name": name, "resourceVersion": version}});
        Bytes::from(object.to_string())
    };
    let mut journal = Journal::replace(&path, 5, &[object("a", 3), object("b", 5)]).unwrap();
    let whole = std::fs::metadata(&path).unwrap().len() as usize;
    journal.put(&object("c", 6));
    journal.remove(&object("a", 7));
    journal.write().unwrap();
    drop(journal);
    let text = std::fs::read(&path).unwrap();
    for end in whole..=text.len() {
        std::fs::write(&path, &text[..end]).unwrap();
        let (revision, objects) = journal::load(&path).unwrap();
        let keys: Vec<&str> = objects.keys().map(String::as_str).collect();
        match end == text.len() {
            true => assert_eq!((revision, keys), (7, vec!["/b", "/c"])),
            false => assert_eq!((revision, keys), (5, vec!["/a", "/b"]), "cut at {end}"),
        }
    }
}

#[test]
fn a_file_that_is_being_written_is_not_swept_away() {
    let dir = tempfile::tempdir().unwrap();
    let shelf = Arc::new(Shelf {
        dir: dir.path().to_owned(),
        opened: Instant::now().checked_sub(2 * UNWANTED_AFTER).unwrap(),
        scopes: Mutex::default(),
        answered: Mutex::default(),
        door: tokio::sync::Mutex::default(),
    });
    let _claim = shelf.take("watch-a").unwrap();
    for name in ["watch-a", "watch-a.new", "watch-b", "watch-b.new"] {
        std::fs::write(dir.path().join(name), "").unwrap();
    }
    shelf.sweep().unwrap();
    let left = ["watch-a", "watch-a.new", "watch-b", "watch-b.new"];
    let left = left.map(|name| dir.path().join(name).exists());
    assert_eq!(left, [true, true, false, false]);
}

#[test]
fn a_journal_that_cannot_go_on_leaves_no_old_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal");
    Journal::replace(&path, 5, &[]).unwrap();
    assert!(Journal::resume(&path, 5).is_ok());
    assert!(Journal::resume(&path, 6).is_err(), "a change is missing");
    assert!(!path.exists());

    let mut journal = Journal::replace(&path, 5, &[]).unwrap();
    // In the way of the next file, which so many changes call for.
    std::fs::create_dir(path.with_extension("new")).unwrap();
    let metadata = json!({"name": "a", "resourceVersion": "6"});
    let large = json!({"metadata": metadata, "data": {"text": "x".repeat(1024 * 1024)}});
    journal.put(&Bytes::from(large.to_string()));
    assert!(journal.write().is_err());
    drop(journal);
    assert!(!path.exists());

    std::fs::write(&path, "=5\n").unwrap();
    assert!(Journal::replace(&path, 7, &[]).is_err());
    assert!(!path.exists());
}
