//! Flow control with a manual clock. Requests are futures that the tests poll.

use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use serde_json::json;

use super::*;
use crate::api::body::{self, Reply};
use crate::api::router::route;
use crate::object::meta;
use crate::stdx::clock::ManualClock;

const PODS: &str = "/api/v1/namespaces/a/pods";
const WAIT_MAX: Duration = Duration::from_secs(15);

struct Server {
    clock: Arc<ManualClock>,
    flow_control: Arc<FlowControl>,
}

/// A request that waits in a queue.
type Waiting = BoxFuture<'static, Result<Permit, Rejected>>;

fn user(name: &str, groups: &[&str]) -> User {
    let groups = groups.iter().chain(&["system:authenticated"]).map(|it| (*it).to_owned());
    User { name: name.to_owned(), groups: groups.collect(), ..User::default() }
}

fn queuing(queues: u32, hand_size: u32, length: u32) -> Value {
    json!({"type": "Queue",
        "queuing": {"queues": queues, "handSize": hand_size, "queueLengthLimit": length}})
}

impl Server {
    fn with_defaults() -> Self {
        let clock = ManualClock::at(jiff::Timestamp::UNIX_EPOCH);
        let flow_control = FlowControl::new(clock.clone());
        flow_control.configure(&defaults::levels(), &defaults::schemas());
        Self { clock, flow_control }
    }

    /// Sends all users to one level with exactly `seats` seats.
    fn with_level(seats: u32, response: Value) -> Self {
        let this = Self::with_defaults();
        this.set_level(seats, response, "ByUser");
        this
    }

    fn set_level(&self, seats: u32, response: Value, distinguisher: &str) {
        let level = |name: &str, shares: u32| {
            json!({"metadata": {"name": name}, "spec": {"type": "Limited", "limited":
                {"nominalConcurrencyShares": shares, "borrowingLimitPercent": 0,
                "limitResponse": response}}})
        };
        let mut schema = defaults::schemas().pop().unwrap();
        schema["spec"]["distinguisherMethod"]["type"] = distinguisher.into();
        let levels = [level("global-default", seats), level("rest", 595 - seats)];
        self.flow_control.configure(&levels, &[schema]);
    }

    fn send_as(&self, user: User, method: &str, path: &str, seats: u32) -> Waiting {
        let route = route(&method.parse().unwrap(), path, false, None);
        let schema = self.flow_control.classify(&user, &route, path);
        let (user, route, uri) = (Arc::new(user), Arc::new(route), path.parse().unwrap());
        let flow_control = self.flow_control.clone();
        let info = RequestInfo { schema, user, route, uri };
        async move { flow_control.admit(info, seats, WAIT_MAX).await }.boxed()
    }

    fn send(&self, name: &str) -> Waiting {
        self.send_as(user(name, &[]), "POST", PODS, 1)
    }

    fn run(&self, name: &str, count: usize) -> Vec<Permit> {
        (0..count).map(|_| started(&mut self.send(name)).unwrap()).collect()
    }

    fn enqueue(&self, name: &str, count: usize) -> Vec<Waiting> {
        (0..count).map(|_| queued(self.send(name))).collect()
    }

    fn pass(&self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds));
        self.flow_control.maintain();
    }

    /// Returns the sum of the samples of a metric whose labels contain `labels`.
    fn metric(&self, name: &str, labels: &str) -> f64 {
        let mut page = String::new();
        self.flow_control.write_metrics(&mut page);
        let prefix = format!("apiserver_flowcontrol_{name}{{");
        let lines = page.lines().filter(|it| it.starts_with(&prefix) && it.contains(labels));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }

    fn dump(&self, table: &str, query: &str) -> String {
        let path = format!("/debug/api_priority_and_fairness/dump_{table}");
        self.flow_control.dump(&path, query).unwrap().replace(' ', "")
    }
}

/// Polls a request, and returns its permit if it may run.
fn started(request: &mut Waiting) -> Option<Permit> {
    tokio::task::unconstrained(request).now_or_never().map(Result::unwrap)
}

fn queued(mut request: Waiting) -> Waiting {
    assert!(started(&mut request).is_none());
    request
}

async fn rejection(request: Waiting) -> Status {
    request.await.err().unwrap().status
}

#[test]
fn the_default_objects_classify_as_upstream() {
    let server = Server::with_defaults();
    let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n";
    let node = user("system:node:n", &["system:nodes"]);
    let system = user("system:serviceaccount:kube-system:a", &["system:serviceaccounts"]);
    for (user, method, path, expected) in [
        (&user("admin", &["system:masters"]), "GET", PODS, "exempt"),
        (&user("alice", &[]), "GET", "/readyz", "exempt"),
        (&user("alice", &[]), "GET", PODS, "global-default"),
        (&node, "PATCH", lease, "node-high"),
        (&node, "PATCH", "/api/v1/nodes/n/status", "node-high"),
        (&node, "GET", PODS, "system"),
        (&system, "PUT", lease, "leader-election"),
        (&system, "GET", PODS, "workload-high"),
        (
            &user("system:serviceaccount:a:b", &["system:serviceaccounts"]),
            "GET",
            PODS,
            "workload-low",
        ),
        (&User::default(), "GET", PODS, "catch-all"),
    ] {
        let route = route(&method.parse().unwrap(), path, false, None);
        let schema = server.flow_control.classify(user, &route, path);
        assert_eq!(schema.level.name, expected, "{} {path}", user.name);
    }
    for (level, seats) in [("global-default", 49.0), ("workload-low", 245.0), ("catch-all", 13.0)] {
        assert_eq!(server.metric("nominal_limit_seats", level), seats);
    }
}

#[test]
fn precedence_then_name_decide_and_dangling_schemas_are_skipped() {
    let server = Server::with_defaults();
    let schemas = [("c", 5, "system"), ("b", 5, "system"), ("a", 6, "system"), ("d", 4, "none")];
    let schemas = schemas.map(|(name, precedence, level)| {
        let mut schema = defaults::schemas().pop().unwrap();
        schema["metadata"] = json!({"name": name, "uid": format!("uid-{name}")});
        schema["spec"]["matchingPrecedence"] = precedence.into();
        meta::set(&mut schema, &["spec", "priorityLevelConfiguration", "name"], level);
        schema
    });
    server.flow_control.configure(&defaults::levels(), &schemas);
    let route = route(&http::Method::GET, PODS, false, None);
    let mut headers = http::HeaderMap::new();
    server.flow_control.classify(&user("alice", &[]), &route, PODS).add_headers(&mut headers);
    assert_eq!(headers["X-Kubernetes-PF-FlowSchema-UID"], "uid-b");
}

#[tokio::test(start_paused = true)]
async fn a_full_level_rejects_while_other_levels_and_exempt_requests_run() {
    let server = Server::with_level(2, json!({"type": "Reject"}));
    let mut running = server.run("alice", 2);
    let status = rejection(server.send("bob")).await;
    assert_eq!((status.code, status.details.unwrap().retry_after_seconds), (429, 1));
    assert_eq!(server.metric("rejected_requests_total", "concurrency-limit"), 1.0);
    let admin = || server.send_as(user("admin", &["system:masters"]), "GET", PODS, 1);
    let _exempt: Vec<_> = (0..1000).map(|_| started(&mut admin()).unwrap()).collect();
    assert!(started(&mut server.send_as(User::default(), "GET", PODS, 1)).is_some());
    running.pop();
    server.run("bob", 1);
}

#[tokio::test(start_paused = true)]
async fn a_flood_fills_only_its_own_queues_and_does_not_delay_others() {
    let server = Server::with_level(16, queuing(128, 6, 50));
    let _running = server.run("flood", 16);
    let _waiting = server.enqueue("flood", 300);
    assert_eq!(rejection(server.send("flood")).await.code, 429);
    assert_eq!(server.metric("rejected_requests_total", "queue-full"), 1.0);
    let _extra = server.run("alice", 2);
    let _bob = server.enqueue("bob", 1);
    assert_eq!(server.metric("current_inqueue_requests", ""), 301.0);
    assert_eq!(server.metric("current_executing_seats", ""), 18.0);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_run_at_once_while_watches_of_nodes_fill_their_level() {
    let server = Server::with_defaults();
    let send = |number: usize, method: &str, path: &str| {
        let node = user(&format!("system:node:{number}"), &["system:nodes"]);
        server.send_as(node, method, path, 1)
    };
    let mut watches: Vec<_> = (0..1000).map(|it| send(it, "GET", "/api/v1/watch/nodes")).collect();
    let _running: Vec<_> = watches.iter_mut().map(started).collect();
    assert!(server.metric("current_inqueue_requests", "node-high") > 500.0);
    let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n";
    let renewals: Vec<_> =
        (0..1000).map(|it| started(&mut send(it, "PATCH", lease)).unwrap()).collect();
    // A node that floods has to queue.
    renewals[0].account.as_ref().unwrap().charge(Duration::from_secs(1));
    drop(queued(send(0, "PATCH", lease)));
}

#[tokio::test(start_paused = true)]
async fn flows_get_equal_time_whatever_their_requests_cost() {
    let server = Server::with_level(1, queuing(1024, 1, 1000));
    let first = server.run("first", 1);
    let mut flows = [(server.enqueue("slow", 500), 50, 0), (server.enqueue("fast", 500), 5, 0)];
    drop(first);
    for _ in 0..220 {
        for (waiting, millis, served) in &mut flows {
            if let Some(_permit) = started(&mut waiting[*served]) {
                server.clock.advance(Duration::from_millis(*millis));
                *served += 1;
                break;
            }
        }
    }
    assert_eq!((flows[0].2, flows[1].2), (20, 200));
}

#[tokio::test(start_paused = true)]
async fn the_distinguisher_defines_the_flow() {
    let server = Server::with_defaults();
    server.set_level(1, queuing(1024, 1, 1), "ByNamespace");
    let _held = (server.run("alice", 1), server.enqueue("alice", 1));
    assert_eq!(rejection(server.send("bob")).await.code, 429);
    let _other = queued(server.send_as(user("alice", &[]), "GET", "/api/v1/namespaces/b/pods", 1));
    assert_eq!(server.metric("rejected_requests_total", "queue-full"), 1.0);
}

#[tokio::test(start_paused = true)]
async fn requests_that_time_out_or_are_cancelled_leave_nothing_behind() {
    let server = Server::with_level(1, queuing(8, 2, 10));
    let (running, cancelled) = (server.run("alice", 1), server.enqueue("alice", 3));
    let before = tokio::time::Instant::now();
    assert_eq!(rejection(server.send("alice")).await.code, 429);
    assert_eq!(before.elapsed(), WAIT_MAX);
    drop(running);
    // The first of these has a seat by now, which it never learns.
    drop(cancelled);
    assert!(!server.flow_control.maintain());
    assert!(server.dump("priority_levels", "").contains("global-default,0,true,false,0,0,"));
    server.run("alice", 1);
}

#[tokio::test(start_paused = true)]
async fn a_wide_request_is_capped_and_not_overtaken() {
    let server = Server::with_level(7, queuing(1, 1, 10));
    let mut running = server.run("alice", 6);
    let mut list = queued(server.send_as(user("alice", &[]), "GET", PODS, 10));
    let mut narrow = queued(server.send("alice"));
    assert_eq!(server.metric("current_inqueue_seats", ""), 3.0);
    running.pop();
    let _list = started(&mut list).unwrap();
    assert!(started(&mut narrow).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_webhook_can_call_back_into_the_level_that_its_callers_fill() {
    let server = Server::with_level(2, queuing(1, 1, 10));
    let _callers = server.run("operator", 2);
    let mut next_caller = queued(server.send("operator"));
    let mut callback = queued(server.send_as(user("operator", &[]), "GET", PODS, 1));
    server.pass(1);
    assert!(started(&mut callback).is_some());
    assert!(started(&mut next_caller).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_busy_level_borrows_seats_and_the_lender_takes_them_back() {
    let server = Server::with_defaults();
    let limit = |level: &str| server.metric("current_limit_seats", level);
    let flood = |name: &str, groups: &[&str]| {
        let mut all: Vec<_> =
            (0..300).map(|_| server.send_as(user(name, groups), "POST", PODS, 1)).collect();
        let permits: Vec<_> = all.iter_mut().map(started).collect();
        (all, permits)
    };
    let _users = flood("alice", &[]);
    server.pass(10);
    assert!(limit("global-default") > 200.0 && limit("workload-low") < 30.0);
    assert!(limit("node-high") >= server.metric("lower_limit_seats", "node-high"));
    let _accounts = flood("system:serviceaccount:a:b", &["system:serviceaccounts"]);
    server.pass(10);
    assert_eq!(limit("workload-low"), 245.0);
}

#[tokio::test(start_paused = true)]
async fn reconfiguration_starts_waiting_requests_and_a_deleted_level_drains() {
    let server = Server::with_level(1, queuing(8, 2, 10));
    let (running, mut waiting) = (server.run("alice", 1), server.enqueue("alice", 2));
    server.set_level(2, queuing(1, 1, 10), "ByUser");
    let _second = started(&mut waiting[0]).or_else(|| started(&mut waiting[1])).unwrap();
    server.flow_control.configure(&[], &[]);
    assert!(server.dump("priority_levels", "").contains("global-default,1,false,true,1,2,"));
    drop(running);
    assert!(server.dump("priority_levels", "").contains("global-default,0,false,true,0,2,"));
}

#[tokio::test(start_paused = true)]
async fn a_watch_holds_its_seat_only_during_its_initial_events() {
    let server = Server::with_level(1, queuing(1, 1, 10));
    let watch = || {
        let initial = futures::stream::iter([Ok(bytes::Bytes::from("event"))]);
        let events = futures::StreamExt::chain(initial, futures::stream::pending());
        server.run("alice", 1).remove(0).finish(Reply::new(body::stream(events))).into_body()
    };
    let mut read = watch();
    assert!(read.frame().now_or_never().is_some());
    assert_eq!(server.metric("current_executing_seats", ""), 1.0);
    assert!(read.frame().now_or_never().is_none());
    assert_eq!(server.metric("current_executing_seats", ""), 0.0);
    let _never_read = watch();
    let mut next = queued(server.send("alice"));
    server.pass(1);
    assert!(started(&mut next).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_large_list_keeps_one_seat_while_it_is_sent() {
    let server = Server::with_level(100, queuing(1, 1, 10));
    let permit = started(&mut server.send_as(user("alice", &[]), "GET", PODS, 10)).unwrap();
    assert_eq!(server.metric("current_executing_seats", ""), 10.0);
    let reply = permit.finish(Reply::new(body::stream(futures::stream::pending())));
    assert_eq!(server.metric("current_executing_seats", ""), 1.0);
    drop(reply);
    server.run("alice", 100);
}

#[tokio::test(start_paused = true)]
async fn a_client_is_paced_unless_it_is_alone() {
    let server = Server::with_defaults();
    let is_paced = |name: &str| server.run(name, 1)[0].account.is_some();
    assert!(!server.flow_control.has_network_clients());
    assert!(!is_paced("alice") && !is_paced("alice"));
    assert!(server.flow_control.has_network_clients());
    assert!(is_paced("bob") && is_paced("alice"));
    server.pass(15);
    assert!(!is_paced("alice"));
    let _peer = server.flow_control.register_peer();
    assert!(is_paced("alice"));
    let reply = server.run("alice", 1).remove(0).finish(Reply::new(body::full("")));
    assert!(reply.extensions().get::<Arc<Account>>().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_rejections_is_slowed_down() {
    let server = Server::with_level(1, json!({"type": "Reject"}));
    let _running = server.run("alice", 1);
    let is_immediate =
        |name: &str| server.send(name).now_or_never().unwrap().err().unwrap().delay.is_none();
    assert_eq!((0..1000).filter(|_| is_immediate("flood")).count(), 100);
    assert!(is_immediate("bob"));
}

#[tokio::test(start_paused = true)]
async fn the_dumps_show_running_and_waiting_requests() {
    let server = Server::with_level(1, queuing(1, 1, 10));
    let _held = (server.run("alice", 1), server.enqueue("bob", 1));
    let epoch = "1970-01-01T00:00:00Z";
    let requests = server.dump("requests", "includeRequestDetails=1");
    assert_eq!(
        requests.lines().skip(1).collect::<Vec<_>>(),
        [
            format!("global-default,global-default,0,-1,alice,{epoch},1,0,0s,{epoch},alice,"),
            format!(
                "global-default,global-default,0,0,bob,{epoch},1,0,0s,0001-01-01T00:00:00Z,bob,"
            ),
        ]
        .map(|start| format!("{start}create,{PODS},a,,v1,pods,"))
    );
    assert!(server.dump("queues", "").contains("global-default,0,1,1,1,0.00300000ss,1,1,"));
}
