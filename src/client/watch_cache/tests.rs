//! Tests of the watch cache with an unreachable server and with damaged files.

use super::journal::{Changes, Journal};
use super::*;
use crate::client::fake::FakeServer;
use crate::client::fake::flaky::FlakyClient;
use crate::object::{Gvr, meta};
use crate::stdx::clock::SystemClock;
use serde_json::json;

fn parse_object_key(object: &[u8]) -> Option<String> {
    let object: Value = serde_json::from_slice(object).ok()?;
    Some(format!("{}/{}", meta::namespace(&object), meta::name(&object)))
}

fn config_maps_gvr() -> Gvr {
    Gvr::new("", "v1", "configmaps")
}

async fn create_config_map(client: &SharedClient, name: &str) {
    let body = json!({"metadata": {"name": name}});
    let target = Target::all(&config_maps_gvr(), "default");
    client.create(&target, body, &WriteOptions::default()).await.unwrap();
}

/// Starts a watch and returns the keys of its initial objects, their revision and the watch.
async fn start_watch(client: &dyn Client) -> (Vec<String>, u64, Watch) {
    let options = ListOptions { send_initial_events: true, ..ListOptions::default() };
    let mut watch = client.watch(&Target::all(&config_maps_gvr(), ""), &options).await.unwrap();
    let mut names = Vec::new();
    while let Some(event) = watch.next().await {
        match event.unwrap() {
            WatchEvent::Added(bytes) => names.push(parse_object_key(&bytes).unwrap()),
            WatchEvent::Bookmark { resource_version, initial_events_end: true } => {
                return (names, resource_version, watch);
            }
            other => panic!("{other:?}"),
        }
    }
    panic!("the watch ended before the initial-events-end bookmark");
}

#[tokio::test]
async fn offline_start_replays_the_cache_and_resumes_from_its_revision() {
    let dir = tempfile::tempdir().unwrap();
    let server = FakeServer::new(SystemClock::shared());
    let network = FlakyClient::new(server.client());
    let tasks = Tasks::new();
    let open = || CachingClient::open(network.clone(), dir.path(), &tasks).unwrap();
    create_config_map(&server.client(), "one").await;
    let client = open();
    let (names, _, mut watch) = start_watch(&client).await;
    assert_eq!(names, ["default/one"]);
    create_config_map(&server.client(), "two").await;
    let one = Target::object(&config_maps_gvr(), "default", "one");
    server.client().delete(&one, &DeleteOptions::default()).await.unwrap();
    for _ in 0..2 {
        watch.next().await.unwrap().unwrap();
    }
    drop(watch);
    client.cache.writer.flush().await;
    network.set_offline(true);

    let client = open();
    let (names, revision, mut watch) = start_watch(&client).await;
    assert_eq!(names, ["default/two"]);
    assert!(watch.next().await.is_none());
    network.set_offline(false);
    create_config_map(&server.client(), "three").await;
    let options = ListOptions { resource_version: revision.to_string(), ..ListOptions::default() };
    let mut watch = client.watch(&Target::all(&config_maps_gvr(), ""), &options).await.unwrap();
    let event = watch.next().await.unwrap().unwrap();
    assert!(
        matches!(event, WatchEvent::Added(bytes) if parse_object_key(&bytes).unwrap() == "default/three")
    );
    tasks.shutdown().await;
}

#[tokio::test]
async fn watches_go_on_while_the_disk_hangs_and_the_cache_catches_up() {
    let dir = tempfile::tempdir().unwrap();
    let server = FakeServer::new(SystemClock::shared());
    let network = FlakyClient::new(server.client());
    let tasks = Tasks::new();
    let client = CachingClient::open(network.clone(), dir.path(), &tasks).unwrap();
    let hung_disk = client.cache.writer.hang().await;

    let (_, _, mut watch) = start_watch(&client).await;
    create_config_map(&server.client(), "one").await;
    watch.next().await.unwrap().unwrap();
    drop(watch);

    let options =
        ListOptions { resource_version: server.revision().to_string(), ..ListOptions::default() };
    let mut resumed = client.watch(&Target::all(&config_maps_gvr(), ""), &options).await.unwrap();
    create_config_map(&server.client(), "two").await;
    resumed.next().await.unwrap().unwrap();
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

    drop(hung_disk);
    network.set_offline(true);
    assert_eq!(start_watch(&client).await.0, ["default/one", "default/two"]);
    tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_established_watch_ends_the_backoff_of_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let server = FakeServer::new(SystemClock::shared());
    let (network, tasks) = (FlakyClient::new(server.client()), Tasks::new());
    let client = CachingClient::open(network.clone(), dir.path(), &tasks).unwrap();
    create_config_map(&server.client(), "one").await;
    let target = Target::all(&config_maps_gvr(), "default");
    let options =
        ListOptions { resource_version: server.revision().to_string(), ..ListOptions::default() };
    network.set_offline(true);
    let resume = || client.watch(&target, &options);
    let mut resumed = std::pin::pin!(futures::future::try_join(resume(), resume()));
    assert!(tokio::time::timeout(Duration::from_secs(15), &mut resumed).await.is_err());
    network.set_offline(false);
    let _established = start_watch(&client).await;
    // In simulated time, the next retry is still more than 1 s away.
    assert!(matches!(tokio::time::timeout(Duration::from_secs(1), resumed).await, Ok(Ok(_))));
    tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn refused_watches_do_not_delay_each_other_after_an_outage() {
    let dir = tempfile::tempdir().unwrap();
    let network = FlakyClient::new(FakeServer::new(SystemClock::shared()).client());
    let tasks = Tasks::new();
    let client = CachingClient::open(network.clone(), dir.path(), &tasks).unwrap();
    let target = Target::all(&config_maps_gvr(), "default");
    let refused = ListOptions { resource_version: "invalid".to_owned(), ..ListOptions::default() };

    network.set_offline(true);
    let mut watches = futures::future::join_all((0..100).map(|_| client.watch(&target, &refused)));
    assert!(tokio::time::timeout(Duration::from_secs(70), &mut watches).await.is_err());

    // The time is simulated.
    network.set_offline(false);
    assert!(tokio::time::timeout(Duration::from_secs(6), watches).await.is_ok());
    tasks.shutdown().await;
}

#[tokio::test]
async fn only_cached_tokens_are_served_offline() {
    let dir = tempfile::tempdir().unwrap();
    let server = FakeServer::new(SystemClock::shared());
    let network = FlakyClient::new(server.client());
    let tasks = Tasks::new();
    let client = CachingClient::open(network.clone(), dir.path(), &tasks).unwrap();
    let accounts = Gvr::new("", "v1", "serviceaccounts");
    let target = Target::object(&accounts, "default", "default").sub("token");
    let request_token = |uid: &str| {
        let body = json!({"spec": {"boundObjectRef": {"uid": uid}}});
        let (client, target) = (client.clone(), target.clone());
        async move { client.create(&target, body, &WriteOptions::default()).await }
    };
    let first = request_token("a").await.unwrap();
    network.set_offline(true);
    assert_eq!(request_token("a").await.unwrap(), first);
    assert_eq!(request_token("b").await.unwrap_err().code, 503);
    tasks.shutdown().await;
}

/// Returns the objects that a new watch of Secrets starts with, as text, and the watch.
async fn watch_secrets(client: &dyn Client) -> Result<(String, Watch)> {
    watch_as_text(client, &secrets_target()).await
}

async fn watch_as_text(client: &dyn Client, target: &Target) -> Result<(String, Watch)> {
    let options = ListOptions { send_initial_events: true, ..ListOptions::default() };
    let mut watch = client.watch(target, &options).await?;
    let mut text = String::new();
    while let Some(Ok(WatchEvent::Added(object))) = watch.next().await {
        text.push_str(std::str::from_utf8(&object).unwrap());
    }
    Ok((text, watch))
}

fn secrets_target() -> Target {
    Target::all(&Gvr::new("", "v1", "secrets"), "default")
}

fn has_file_with(dir: &Path, text: &str) -> bool {
    let mut files = std::fs::read_dir(dir).unwrap().map(|it| std::fs::read(it.unwrap().path()));
    files.any(|content| String::from_utf8_lossy(&content.unwrap()).contains(text))
}

#[tokio::test]
async fn secrets_are_replayed_offline_but_not_stored_in_clear_text() {
    let dir = tempfile::tempdir().unwrap();
    let server = FakeServer::new(SystemClock::shared());
    let (network, tasks) = (FlakyClient::new(server.client()), Tasks::new());
    let open = || CachingClient::open(network.clone(), dir.path(), &tasks).unwrap();
    let create = async |name: &str, key: &str| {
        let body = json!({"metadata": {"name": name}, "data": {"tls.key": key}});
        server.client().create(&secrets_target(), body, &WriteOptions::default()).await.unwrap();
    };
    create("listed", "Zmlyc3Qga2V5").await;
    let client = open();
    let (_, mut watch) = watch_secrets(&client).await.unwrap();
    create("watched", "c2Vjb25kIGtleQ==").await;
    watch.next().await.unwrap().unwrap();
    drop(watch);
    client.cache.writer.flush().await;
    network.set_offline(true);
    let (replayed, _) = watch_secrets(&open()).await.unwrap();
    for key in ["Zmlyc3Qga2V5", "c2Vjb25kIGtleQ=="] {
        assert!(replayed.contains(key) && !has_file_with(dir.path(), key), "{key}");
    }
    std::fs::remove_file(dir.path().join(KEY_FILE)).unwrap();
    assert_eq!(watch_secrets(&open()).await.err().map(|status| status.code), Some(503));
    tasks.shutdown().await;
}

#[tokio::test]
async fn clear_text_secrets_of_an_older_release_are_used_and_encrypted() {
    let middlewares = Target::all(&Gvr::new("traefik.io", "v1alpha1", "middlewares"), "");

    for target in [secrets_target(), middlewares] {
        assert_old_file_is_used_and_encrypted(&target).await;
    }
}

async fn assert_old_file_is_used_and_encrypted(target: &Target) {
    let dir = tempfile::tempdir().unwrap();
    let network = FlakyClient::new(FakeServer::new(SystemClock::shared()).client());
    network.set_offline(true);
    let secret = json!({"metadata": {"name": "a"}, "data": {"key": "b2xkIGtleQ=="}}).to_string();
    let name = format!("watch-{}", names::watch_digest(target, &ListOptions::default()));
    std::fs::write(dir.path().join(name), format!("+/a {secret}\n=7\n")).unwrap();
    let tasks = Tasks::new();
    for _ in 0..2 {
        let client = CachingClient::open(network.clone(), dir.path(), &tasks).unwrap();
        assert_eq!(watch_as_text(&client, target).await.unwrap().0, secret);
        assert!(!has_file_with(dir.path(), "b2xkIGtleQ=="));
    }
    tasks.shutdown().await;
}

#[test]
fn journal_survives_truncation_at_any_byte() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal");
    let object = |name: &str, revision: u64| {
        let version = revision.to_string();
        let object = json!({"metadata": {"name": name, "resourceVersion": version}});
        Bytes::from(object.to_string())
    };
    let mut journal = Journal::replace(&path, 5, &[object("a", 3), object("b", 5)]).unwrap();
    let snapshot_len = std::fs::metadata(&path).unwrap().len() as usize;
    let mut changes = Changes::default();
    changes.put(&object("c", 6));
    changes.remove(&object("a", 7));
    journal.append(changes).unwrap();
    drop(journal);
    let text = std::fs::read(&path).unwrap();
    for end in snapshot_len..=text.len() {
        std::fs::write(&path, &text[..end]).unwrap();
        let (revision, objects) = journal::load(&path).unwrap();
        let keys: Vec<&str> = objects.keys().map(String::as_str).collect();
        match end == text.len() {
            true => assert_eq!((revision, keys), (7, vec!["/b", "/c"])),
            false => assert_eq!((revision, keys), (5, vec!["/a", "/b"]), "cut at {end}"),
        }

        let mut resumed = Journal::resume(&path, 5).unwrap();
        resumed.append(Changes::at(9)).unwrap();

        let committed = if end == text.len() { end } else { snapshot_len };
        let expected = [&text[..committed], b"=9\n"].concat();
        assert_eq!(std::fs::read(&path).unwrap(), expected, "resuming only appends");
    }
}

#[test]
fn cleanup_keeps_locked_files() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Arc::new(CacheDir {
        writer: Writer::new(),
        dir: dir.path().to_owned(),
        opened: Instant::now().checked_sub(2 * UNUSED_AGE_MAX).unwrap(),
        files: Mutex::default(),
        last_event: Mutex::default(),
        retries: WatchRetries::default(),
    });
    let _lock = cache.try_lock("watch-a").unwrap();
    for name in ["watch-a", "watch-a.new", "watch-b", "watch-b.new", KEY_FILE] {
        std::fs::write(dir.path().join(name), "").unwrap();
    }
    // Like a file that is renamed during the cleanup, it is listed but cannot be opened.
    std::os::unix::fs::symlink("missing", dir.path().join("token-a.new")).unwrap();
    cache.remove_unused().unwrap();
    let remaining = ["watch-a", "watch-a.new", "watch-b", "watch-b.new", KEY_FILE];
    let remaining = remaining.map(|name| dir.path().join(name).exists());
    assert_eq!(remaining, [true, true, false, false, true]);
}

#[test]
fn failed_journal_removes_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal");
    Journal::replace(&path, 5, &[]).unwrap();
    assert!(Journal::resume(&path, 5).is_ok());
    assert!(Journal::resume(&path, 6).is_err(), "a change is missing");
    assert!(!path.exists());

    let mut journal = Journal::replace(&path, 5, &[]).unwrap();
    // Put a directory at the temporary file's path, so that compacting the cache file fails.
    std::fs::create_dir(path.with_extension("new")).unwrap();
    let metadata = json!({"name": "a", "resourceVersion": "6"});
    let large = json!({"metadata": metadata, "data": {"text": "x".repeat(1024 * 1024)}});
    let mut changes = Changes::default();
    changes.put(&Bytes::from(large.to_string()));
    assert!(journal.append(changes).is_err());
    drop(journal);
    assert!(!path.exists());

    std::fs::write(&path, "=5\n").unwrap();
    assert!(Journal::replace(&path, 7, &[]).is_err());
    assert!(!path.exists());
}
