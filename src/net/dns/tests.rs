//! Tests of the whole DNS server. Responses are decoded with hickory, an independent implementation.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use super::answer::{Transport, answer};
use super::forward::Forwarder;
use super::overrides::Overrides;
use super::records::{of_service, tests::service};
use super::server::{Server, listen};
use super::zone::Zone;
use crate::object::dns_config::DnsConfig;
use crate::object::dns_config::custom::CustomConfig;
use crate::reconcile::ObjectKey;
use crate::stdx::clock::SystemClock;
use crate::stdx::net::ip::DualStack;
use crate::stdx::tasks::Tasks;

const OWN: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);

fn test_zone() -> Zone {
    let ranges = vec!["10.42.0.0/16".parse().unwrap(), "10.43.0.0/16".parse().unwrap()];
    let mut zone = Zone::for_cluster(
        "cluster.local",
        crate::stdx::net::ip::DualStack::single(OWN.into()),
        ranges,
    )
    .unwrap();
    let endpoints: Vec<_> =
        (2..62).map(|n| json!({"addresses": [format!("10.42.0.{n}")]})).collect();
    let named = |name: &str, state| (ObjectKey::new("default", name), state);
    let ports = json!([{"name": "http", "port": 80}]);
    let cluster_ip = json!({"clusterIP": "10.43.1.1", "ports": ports});
    let alias = |to: &str| json!({"type": "ExternalName", "externalName": to});
    for (key, mut state) in [
        named("web", service(cluster_ip, json!([]))),
        named("many", service(json!({"clusterIP": "None"}), json!(endpoints))),
        named("inside", service(alias("web.default.svc.cluster.local"), json!([]))),
        named("outside", service(alias("alias.example.org"), json!([]))),
        named("loop", service(alias("loop.default.svc.cluster.local"), json!([]))),
    ] {
        Arc::make_mut(&mut state.service).metadata.name = Some(key.name.clone());
        zone.replace(key, of_service(&state, "cluster.local"));
    }
    zone
}

fn test_server(resolv: PathBuf) -> Arc<Server> {
    let mut zone = test_zone();
    zone.complete();
    let snapshot = ArcSwap::from_pointee(zone.snapshot());
    let forwarder = Forwarder::new(resolv, DualStack::single(OWN.into()), SystemClock::shared());
    Arc::new(Server { snapshot, forwarder })
}

fn encode_query(name: &str, kind: RecordType, size: Option<u16>) -> Vec<u8> {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.queries.push(Query::query(Name::from_ascii(name).unwrap(), kind));
    if let Some(size) = size {
        let mut edns = Edns::new();
        edns.set_max_payload(size);
        message.edns = Some(edns);
    }
    message.to_vec().unwrap()
}

async fn resolve(name: &str, kind: RecordType) -> Message {
    let server = test_server(PathBuf::from("/nowhere"));
    let response =
        respond(&server, &encode_query(name, kind, Some(1232)), Transport::Udp).await.unwrap();
    Message::from_vec(&response).unwrap()
}

/// Formats each answer record as "owner data".
fn answer_lines(message: &Message) -> Vec<String> {
    message.answers.iter().map(|record| format!("{} {}", record.name, record.data)).collect()
}

async fn respond(server: &Server, request: &[u8], transport: Transport) -> Option<Vec<u8>> {
    let outcome = answer(request, &server.snapshot.load(), transport);
    server.response_for_outcome(request, transport, outcome, None).await
}

#[tokio::test]
async fn resolves_a_srv_ptr_and_txt_records() {
    let web = "web.default.svc.cluster.local.";
    let message = resolve("WEB.default.svc.Cluster.local.", RecordType::A).await;
    assert!(message.metadata.authoritative && message.metadata.recursion_available);
    assert_eq!(answer_lines(&message), ["WEB.default.svc.Cluster.local. 10.43.1.1"]);
    let message = resolve(&format!("_http._tcp.{web}"), RecordType::SRV).await;
    assert_eq!(answer_lines(&message), [format!("_http._tcp.{web} 0 100 80 {web}")]);
    assert_eq!(message.additionals[0].data, RData::A(Ipv4Addr::new(10, 43, 1, 1).into()));
    let message = resolve("1.1.43.10.in-addr.arpa.", RecordType::PTR).await;
    assert_eq!(answer_lines(&message), [format!("1.1.43.10.in-addr.arpa. {web}")]);
    let message = resolve("10-42-0-7.default.pod.cluster.local.", RecordType::A).await;
    assert_eq!(answer_lines(&message), ["10-42-0-7.default.pod.cluster.local. 10.42.0.7"]);
    let message = resolve("dns-version.cluster.local.", RecordType::TXT).await;
    assert_eq!(answer_lines(&message), ["dns-version.cluster.local. 1.1.0"]);
}

#[tokio::test]
async fn distinguishes_nxdomain_from_nodata() {
    for (name, kind, code) in [
        ("none.default.svc.cluster.local.", RecordType::A, ResponseCode::NXDomain),
        ("web.default.svc.cluster.local.", RecordType::AAAA, ResponseCode::NoError),
        ("default.svc.cluster.local.", RecordType::A, ResponseCode::NoError),
        ("example.org.default.svc.cluster.local.", RecordType::A, ResponseCode::NXDomain),
        ("7.0.43.10.in-addr.arpa.", RecordType::PTR, ResponseCode::NXDomain),
    ] {
        let message = resolve(name, kind).await;
        assert_eq!(message.metadata.response_code, code, "{name}");
        assert!(message.answers.is_empty(), "{name}");
        let soa = &message.authorities[0];
        assert_eq!(soa.record_type(), RecordType::SOA);
        assert!(soa.name.zone_of(&Name::from_str(name).unwrap()), "{} {name}", soa.name);
    }
    let soa = resolve("cluster.local.", RecordType::SOA).await;
    assert_eq!(soa.answers.len(), 1);
}

#[tokio::test]
async fn follows_cnames_and_fails_on_a_loop() {
    let message = resolve("inside.default.svc.cluster.local.", RecordType::A).await;
    assert_eq!(
        answer_lines(&message),
        [
            "inside.default.svc.cluster.local. web.default.svc.cluster.local.",
            "web.default.svc.cluster.local. 10.43.1.1"
        ]
    );
    let message = resolve("loop.default.svc.cluster.local.", RecordType::A).await;
    assert_eq!(message.metadata.response_code, ResponseCode::ServFail);
    let message = resolve("outside.default.svc.cluster.local.", RecordType::A).await;
    assert_eq!(message.metadata.response_code, ResponseCode::ServFail, "no name server");
    let message = resolve("outside.default.svc.cluster.local.", RecordType::CNAME).await;
    assert_eq!(message.answers.len(), 1);
}

#[tokio::test]
async fn unknown_names_get_servfail_before_the_first_sync() {
    let server = test_server(PathBuf::from("/nowhere"));
    let mut unsynced = Arc::unwrap_or_clone(server.snapshot.load_full());
    unsynced.complete = false;
    server.snapshot.store(Arc::new(unsynced));
    for name in ["none.default.svc.cluster.local.", "9.0.43.10.in-addr.arpa."] {
        let request = encode_query(name, RecordType::A, None);
        let response = respond(&server, &request, Transport::Udp).await.unwrap();
        let code = Message::from_vec(&response).unwrap().metadata.response_code;
        assert_eq!(code, ResponseCode::ServFail);
    }
}

#[tokio::test]
async fn malformed_requests_get_an_error_code() {
    let server = test_server(PathBuf::from("/nowhere"));
    let valid = encode_query("web.default.svc.cluster.local.", RecordType::A, Some(1232));
    let code = async |bytes: Vec<u8>| {
        let response = respond(&server, &bytes, Transport::Udp).await?;
        Some(Message::from_vec(&response).unwrap().metadata.response_code)
    };
    for end in 0..valid.len() {
        code(valid[..end].to_vec()).await;
    }
    let mut status = valid.clone();
    status[2] = 0x10;
    assert_eq!(code(status).await, Some(ResponseCode::NotImp));
    let mut chaos = valid.clone();
    let class = valid.len() - 11 - 1;
    chaos[class] = 3;
    assert_eq!(code(chaos).await, Some(ResponseCode::Refused));
    let mut version = valid.clone();
    let at = valid.len() - 11 + 6;
    version[at] = 1;
    assert_eq!(code(version).await.map(u16::from), Some(16), "BADVERS");
    assert_eq!(code(vec![0x80; 40]).await, None);
}

#[tokio::test]
async fn long_response_is_truncated_over_udp_and_complete_over_tcp() {
    let tasks = Tasks::new();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let bound = listen(test_server(PathBuf::from("/nowhere")), address, &tasks).unwrap();
    let many = "many.default.svc.cluster.local.";
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut buffer = vec![0; 4096];
    let mut sizes = Vec::new();
    for size in [None, Some(1232)] {
        socket.send_to(&encode_query(many, RecordType::A, size), bound).await.unwrap();
        let (length, _) = socket.recv_from(&mut buffer).await.unwrap();
        let message = Message::from_vec(&buffer[..length]).unwrap();
        sizes.push((length, message.metadata.truncation, message.answers.len()));
    }
    assert!(sizes[0].0 <= 512 && sizes[0].1 && sizes[0].2 > 20, "{sizes:?}");
    assert!(sizes[1].0 <= 1232 && !sizes[1].1 && sizes[1].2 == 60, "{sizes:?}");
    let mut stream = TcpStream::connect(bound).await.unwrap();
    for _ in 0..2 {
        let request = encode_query(many, RecordType::A, None);
        stream.write_u16(request.len() as u16).await.unwrap();
        stream.write_all(&request).await.unwrap();
        let length = stream.read_u16().await.unwrap();
        let mut response = vec![0; usize::from(length)];
        stream.read_exact(&mut response).await.unwrap();
        assert_eq!(Message::from_vec(&response).unwrap().answers.len(), 60);
    }
    tasks.shutdown().await;
}

/// Starts a mock upstream server that returns a CNAME and an A record, and counts queries.
async fn mock_upstream(tasks: &Tasks) -> (SocketAddr, Arc<std::sync::atomic::AtomicUsize>) {
    let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let address = socket.local_addr().unwrap();
    let query_count = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let count = query_count.clone();
    tasks.spawn_once("a name server", async move {
        let mut buffer = vec![0; 4096];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            count.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
            let mut message = Message::from_vec(&buffer[..length]).unwrap();
            message.metadata.message_type = MessageType::Response;
            let query_name = message.queries[0].name().clone();
            let real = Name::from_str("real.example.org.").unwrap();
            let alias = RData::CNAME(hickory_proto::rr::rdata::CNAME(real.clone()));
            let address = RData::A(Ipv4Addr::new(192, 0, 2, 7).into());
            message.answers = vec![
                hickory_proto::rr::Record::from_rdata(query_name, 60, alias),
                hickory_proto::rr::Record::from_rdata(real, 60, address),
            ];
            socket.send_to(&message.to_vec().unwrap(), client).await.unwrap();
        }
    });
    (address, query_count)
}

#[tokio::test]
async fn caches_upstream_responses_and_resolves_external_cnames() {
    let tasks = Tasks::new();
    let (address, query_count) = mock_upstream(&tasks).await;
    let resolv = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(resolv.path(), format!("nameserver {address}\n")).unwrap();
    let server = test_server(resolv.path().to_owned());
    for _ in 0..3 {
        let request = encode_query("Alias.example.org.", RecordType::A, None);
        let response = respond(&server, &request, Transport::Udp).await.unwrap();
        let message = Message::from_vec(&response).unwrap();
        assert_eq!(message.metadata.id, 4711);
        assert_eq!(message.answers.len(), 2);
        assert!(!message.metadata.authoritative);
    }
    assert_eq!(query_count.load(std::sync::atomic::Ordering::SeqCst), 1);
    let request = encode_query("outside.default.svc.cluster.local.", RecordType::A, Some(1232));
    let response = respond(&server, &request, Transport::Udp).await.unwrap();
    assert_eq!(
        answer_lines(&Message::from_vec(&response).unwrap()),
        [
            "outside.default.svc.cluster.local. alias.example.org.",
            "alias.example.org. real.example.org.",
            "real.example.org. 192.0.2.7"
        ]
    );
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn a_silent_name_server_is_skipped_until_it_answers_a_later_check() {
    let tasks = Tasks::new();
    let first = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (second, second_count) = mock_upstream(&tasks).await;
    let resolv = tempfile::NamedTempFile::new().unwrap();
    let text = format!("nameserver {}\nnameserver {second}\n", first.local_addr().unwrap());
    std::fs::write(resolv.path(), text).unwrap();

    let clock = crate::stdx::clock::ManualClock::at(jiff::Timestamp::UNIX_EPOCH);
    let forwarder = super::forward::Forwarder::new(
        resolv.path().to_owned(),
        DualStack::single(OWN.into()),
        clock.clone(),
    );
    let ask = async |name: &str| {
        let request = encode_query(name, RecordType::A, None);
        let Ok(question) = super::wire::question(&request) else { panic!("{name}") };
        forwarder.forward(&request, &question, Transport::Udp).await;
    };

    for name in ["a.example.", "b.example.", "c.example."] {
        ask(name).await;
    }
    let mut buffer = [0; 512];
    assert_eq!(
        std::iter::from_fn(|| first.try_recv(&mut buffer).ok()).count(),
        2,
        "a query and a check"
    );

    clock.advance(super::upstreams::RECHECK_INTERVAL);
    let answer = async {
        while let Ok((length, client)) = first.recv_from(&mut buffer).await {
            buffer[2] |= 0x80;
            first.send_to(&buffer[..length], client).await.unwrap();
        }
    };
    tokio::select! {
        () = answer => panic!("the socket has failed"),
        () = ask("d.example.") => {}
    }
    assert_eq!(second_count.load(std::sync::atomic::Ordering::SeqCst), 3);
    tasks.stop_token().cancel();
}

fn set_overrides(server: &Server, data: &[(&str, &str)]) {
    let mut config = DnsConfig::default();
    data.iter().for_each(|(key, text)| config.set(key, text).unwrap());
    let custom = CustomConfig::parse(data.iter().copied());
    let nodes = Arc::new(parking_lot::RwLock::new(super::node_names::NodeNames::default()));
    for (name, host) in [("node-1", 1), ("node-2", 2), ("web.default.svc.cluster.local", 3)] {
        nodes.write().set(name, format!("192.168.7.{host}").parse().ok());
    }
    nodes.write().set("dual", "192.168.7.4,fd00:7::4".parse().ok());

    let own = DualStack::single(OWN.into());
    server.forwarder.set_overrides(Overrides::new(&config, &custom, nodes, own));
}

/// Returns the data of the answer records, or the response code of an error.
async fn answer_data(server: &Server, name: &str, kind: RecordType) -> String {
    let response = respond(server, &encode_query(name, kind, None), Transport::Udp).await.unwrap();
    let message = Message::from_vec(&response).unwrap();
    let data: Vec<String> = message.answers.iter().map(|record| record.data.to_string()).collect();
    match message.metadata.response_code {
        ResponseCode::NoError => data.join(" "),
        code => format!("{code:?}"),
    }
}

#[tokio::test]
async fn rewritten_names_are_answered_under_the_name_that_was_asked_for() {
    let tasks = Tasks::new();
    let (address, _) = mock_upstream(&tasks).await;
    let resolv = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(resolv.path(), format!("nameserver {address}\n")).unwrap();
    let server = test_server(resolv.path().to_owned());

    let rules = r"
        rewrite name regex (.*)\.apps\.test {1}.default.svc.cluster.local
        rewrite name far.test alias.example.org
        rewrite name a.test b.test
        rewrite name b.test a.test
        rewrite name invalid.test a..b
        hosts {
            10.0.0.1 a.test
            10.0.0.2 b.test
        }";
    set_overrides(&server, &[("a.override", rules), ("hosts", "10.0.0.3 a.test")]);

    for (name, expected) in [
        ("web.apps.test.", &["web.apps.test. 10.43.1.1"][..]),
        ("far.test.", &["far.test. real.example.org.", "real.example.org. 192.0.2.7"]),
        ("a.test.", &["a.test. 10.0.0.2"]),
        ("b.test.", &["b.test. 10.0.0.3"]),
    ] {
        let request = encode_query(name, RecordType::A, None);
        let response = respond(&server, &request, Transport::Udp).await.unwrap();
        assert_eq!(answer_lines(&Message::from_vec(&response).unwrap()), expected);
    }
    assert_eq!(answer_data(&server, "web.apps.test.", RecordType::AAAA).await, "");
    assert_eq!(answer_data(&server, "none.apps.test.", RecordType::A).await, "NXDomain");
    assert_eq!(answer_data(&server, "invalid.test.", RecordType::A).await, "ServFail");
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn resolves_node_names_and_custom_hosts() {
    let server = test_server(PathBuf::from("/nowhere"));
    let hosts = "10.0.0.5 alias.example.org node-2 *.apps.test\nfd00::5 alias.example.org\n\
        10.0.0.6 admin.apps.test";
    set_overrides(&server, &[("hosts", hosts)]);
    for (name, kind, expected) in [
        ("Node-1.", RecordType::A, "192.168.7.1"),
        ("node-1.", RecordType::AAAA, ""),
        ("1.7.168.192.in-addr.arpa.", RecordType::PTR, "node-1."),
        ("node-2.", RecordType::A, "10.0.0.5"),
        ("web.default.svc.cluster.local.", RecordType::A, "10.43.1.1"),
        ("alias.example.org.", RecordType::AAAA, "fd00::5"),
        ("5.0.0.10.in-addr.arpa.", RecordType::PTR, "alias.example.org."),
        ("outside.default.svc.cluster.local.", RecordType::A, "alias.example.org. 10.0.0.5"),
        ("a.b.apps.test.", RecordType::A, "10.0.0.5"),
        ("admin.apps.test.", RecordType::A, "10.0.0.6"),
        // These go to the host's name servers, of which there are none.
        ("apps.test.", RecordType::A, "ServFail"),
        ("alias.example.org.", RecordType::TXT, "ServFail"),
    ] {
        assert_eq!(answer_data(&server, name, kind).await, expected, "{name} {kind}");
    }
}

#[tokio::test]
async fn the_most_specific_stub_domain_selects_the_name_server() {
    let tasks = Tasks::new();
    let mocks =
        [mock_upstream(&tasks).await, mock_upstream(&tasks).await, mock_upstream(&tasks).await];
    let [upstream, corp, lab] = [0, 1, 2].map(|index| mocks[index].0.to_string());
    let server = test_server(PathBuf::from("/nowhere"));
    let counts_after = async |name: &str| {
        answer_data(&server, name, RecordType::A).await;
        [0, 1, 2].map(|index| mocks[index].1.load(std::sync::atomic::Ordering::SeqCst))
    };
    let stubs =
        json!({"corp.test": [corp], "lab.corp.test": [lab], "loop.test": [OWN]}).to_string();
    set_overrides(&server, &[("stubDomains", &stubs), ("upstreamNameservers", &upstream)]);
    assert_eq!(counts_after("notcorp.test.").await, [1, 0, 0]);
    assert_eq!(counts_after("corp.test.").await, [1, 1, 0]);
    assert_eq!(counts_after("a.lab.corp.test.").await, [1, 1, 1]);
    assert_eq!(counts_after("a.lab.corp.test.").await, [1, 1, 1], "cached");
    assert_eq!(answer_data(&server, "loop.test.", RecordType::A).await, "ServFail");
    set_overrides(&server, &[("upstreamNameservers", &upstream)]);
    assert_eq!(counts_after("a.lab.corp.test.").await, [2, 1, 1], "a change empties the cache");
    tasks.stop_token().cancel();
}

#[tokio::test]
async fn queries_wait_for_the_first_overrides() {
    let server = test_server(PathBuf::from("/nowhere"));
    server.forwarder.wait_for_overrides();
    let mut query = Box::pin(answer_data(&server, "node-1.", RecordType::A));
    assert!(futures::poll!(&mut query).is_pending());
    set_overrides(&server, &[]);
    assert_eq!(query.await, "192.168.7.1");
}

#[tokio::test]
async fn a_burst_of_local_and_forwarded_queries_is_answered_completely() {
    let (tasks, server) = (Tasks::new(), test_server(PathBuf::from("/nowhere")));
    set_overrides(&server, &[]);
    let bound = listen(server, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), &tasks).unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for id in 0..100_u8 {
        let name = if id % 3 == 0 { "node-1." } else { "web.default.svc.cluster.local." };
        let mut query = encode_query(name, RecordType::A, None);
        query[0] = id;
        socket.send_to(&query, bound).await.unwrap();
    }
    let (mut buffer, mut answered) = ([0; 512], std::collections::BTreeSet::new());
    while answered.len() < 100 {
        let length = socket.recv(&mut buffer).await.unwrap();
        assert_eq!(Message::from_vec(&buffer[..length]).unwrap().answers.len(), 1);
        assert!(answered.insert(buffer[0]), "a query was answered twice");
    }
    tasks.shutdown().await;
}

/// Has the dual-stack Services `web` and `db`, which is headless, and the IPv6 Service `six`.
fn dual_stack_server() -> Arc<Server> {
    let addresses = "10.43.0.10,fd00:43::a".parse().unwrap();
    let ranges = vec!["fd00:42::/56".parse().unwrap()];
    let mut zone = Zone::for_cluster("cluster.local", addresses, ranges).unwrap();

    let ports = json!([{"name": "http", "port": 80}]);
    let ipv6_slice = json!({"addressType": "IPv6", "ports": [{"name": "http", "port": 8080}],
        "endpoints": [{"addresses": ["fd00:42::2"], "hostname": "db-0"},
            {"addresses": ["fd00:42:0:1::"]}]});
    for (name, spec) in [
        ("web", json!({"clusterIPs": ["10.43.1.1", "fd00:43::101"], "ports": ports})),
        ("six", json!({"clusterIP": "fd00:43::6"})),
        ("db", json!({"clusterIP": "None"})),
    ] {
        let mut state = service(spec, json!([{"addresses": ["10.42.0.2"], "hostname": "db-0"}]));
        state.slices.push(Arc::new(serde_json::from_value(ipv6_slice.clone()).unwrap()));
        Arc::make_mut(&mut state.service).metadata.name = Some(name.to_owned());
        zone.replace(ObjectKey::new("default", name), of_service(&state, "cluster.local"));
    }
    zone.complete();

    let server = test_server(PathBuf::from("/nowhere"));
    server.snapshot.store(Arc::new(zone.snapshot()));
    set_overrides(&server, &[("hosts", "fd00::5 alias.example.org")]);
    server
}

#[tokio::test]
async fn names_have_the_addresses_of_each_family_and_no_data_for_a_missing_one() {
    let server = dual_stack_server();

    for (name, ipv4, ipv6) in [
        ("web.default.svc.cluster.local.", "10.43.1.1", "fd00:43::101"),
        ("six.default.svc.cluster.local.", "", "fd00:43::6"),
        ("db-0.db.default.svc.cluster.local.", "10.42.0.2", "fd00:42::2"),
        ("fd00-42-0-1--0.db.default.svc.cluster.local.", "", "fd00:42:0:1::"),
        ("fd00-42--7.default.pod.cluster.local.", "", "fd00:42::7"),
        ("10-42-0-7.default.pod.cluster.local.", "10.42.0.7", ""),
        ("ns.dns.cluster.local.", "10.43.0.10", "fd00:43::a"),
        ("dual.", "192.168.7.4", "fd00:7::4"),
    ] {
        assert_eq!(answer_data(&server, name, RecordType::A).await, ipv4, "{name}");
        assert_eq!(answer_data(&server, name, RecordType::AAAA).await, ipv6, "{name}");
    }
}

#[tokio::test]
async fn resolves_the_reverse_names_of_ipv6_addresses() {
    let server = dual_stack_server();

    for (address, expected) in [
        ("fd00:43::101", "web.default.svc.cluster.local."),
        ("fd00:42::2", "db-0.db.default.svc.cluster.local."),
        ("fd00:7::4", "dual."),
        ("fd00::5", "alias.example.org."),
        ("fd00:42::99", "NXDomain"),
        // This goes to the host's name servers, of which there are none.
        ("2001:db8::1", "ServFail"),
    ] {
        let name = Name::from(address.parse::<IpAddr>().unwrap()).to_string();
        assert_eq!(answer_data(&server, &name, RecordType::PTR).await, expected, "{address}");
    }
}

#[tokio::test]
async fn a_dual_stack_target_has_one_srv_record_and_both_addresses() {
    let server = dual_stack_server();

    for (service, targets, addresses) in [("web", 1, 2), ("db", 2, 3)] {
        let name = format!("_http._tcp.{service}.default.svc.cluster.local.");
        let request = encode_query(&name, RecordType::SRV, None);
        let response = respond(&server, &request, Transport::Tcp).await.unwrap();
        let message = Message::from_vec(&response).unwrap();

        assert_eq!(message.answers.len(), targets, "{service}");
        assert_eq!(message.additionals.len(), addresses, "{service}");
        assert!(message.answers[0].data.to_string().starts_with(&format!("0 {} ", 100 / targets)));
    }
}
