//! Tests of HTTP/1.1 messages: headers, bodies, upgrades and refused requests.

use super::*;

#[tokio::test]
async fn requests_share_one_backend_connection_and_are_counted() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    assert_eq!(fixture.metrics(), "");
    let mut client =
        fixture.send("GET /a//b/../c?q=/../%20 HTTP/1.1\r\nHost: WEB:80\r\n\r\n").await;
    let mut backend = server.accept().await;
    let request = backend.answer(OK).await;
    assert!(
        request.starts_with("GET /a//b/../c?q=/../%20 HTTP/1.1\r\nhost: WEB:80\r\n"),
        "{request}"
    );
    assert_eq!(header(&request, "content-length"), None);
    let response = client.read_message().await;
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with("\r\n\r\nok"));
    assert!(header(&response, "date").is_some() && header(&response, "server") == Some("clusterd"));

    client.send(&format!("{POST}HEAD / HTTP/1.1\r\nHost: web\r\n\r\n")).await;
    let interim = "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n";
    assert!(
        backend.answer(&format!("{interim}{OK}")).await.ends_with("content-length: 2\r\n\r\nhi")
    );
    assert_eq!(client.read_status().await, 200);
    backend.answer("HTTP/1.1 404 Not Found\r\nContent-Length: 9\r\n\r\n").await;
    assert_eq!(header(&client.read_head().await, "content-length"), Some("9"));
    client.send("GET / HTTP/1.1\r\nHost: other\r\n\r\n").await;
    assert_eq!(client.read_status().await, 404);

    assert!(!server.has_pending_connection());
    let metrics = fixture.metrics();
    let labels = r#"kind="Ingress",namespace="shop",name="web",host="web",path="/""#;
    for line in [
        format!(r#"requests_total{{{labels},code="2xx"}} 2"#),
        format!(r#"requests_total{{{labels},code="4xx"}} 1"#),
        format!("response_bytes_total{{{labels}}} 4"),
        format!(r#"request_duration_seconds_bucket{{{labels},le="+Inf"}} 3"#),
        r#"requests_total{kind="",namespace="",name="",host="",path="",code="4xx"} 1"#.to_owned(),
    ] {
        assert!(metrics.contains(&format!("clusterd_ingress_{line}\n")), "{line} in {metrics}");
    }
    let nginx =
        metrics.lines().filter(|line| line.starts_with("nginx_ingress_controller_requests{"));
    let ends: Vec<_> = nginx.filter_map(|line| Some(line.split_once(",status=")?.1)).collect();
    assert_eq!(ends, [r#""200"} 2"#, r#""404"} 1"#]);
}

const CLAIMS: &str = "GET / HTTP/1.1\r\nHost: web\r\nX-Forwarded-For: 198.51.100.1, 192.0.2.7, 127.0.0.9\r\n\
    X-Forwarded-Proto: https\r\nX_Real_IP: 198.51.100.1\r\nForwarded: for=192.0.2.7\r\n\
    Connection: secret, x-real-ip\r\nSecret: 1\r\nKeep-Alive: 5\r\nX-Kept: 1\r\n\r\n";

#[tokio::test]
async fn a_client_cannot_claim_another_address() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let mut client = fixture.send(CLAIMS).await;
    let response =
        "HTTP/1.1 204 No Content\r\nConnection: secret\r\nSecret: 1\r\nServer: app\r\n\r\n";
    let request = server.accept().await.answer(response).await;
    let mut lines: Vec<&str> = request.trim_end().lines().skip(1).collect();
    lines.sort_unstable();
    let port = format!("x-forwarded-port: {}", fixture.address(Listener::HTTP).await.port());
    assert_eq!(lines.pop().unwrap().strip_prefix("x-request-id: ").unwrap().len(), 32);
    let expected = [
        "host: web",
        "x-forwarded-for: 127.0.0.1",
        "x-forwarded-host: web",
        &port,
        "x-forwarded-proto: http",
        "x-forwarded-scheme: http",
        "x-kept: 1",
        "x-real-ip: 127.0.0.1",
    ];
    assert_eq!(lines, expected);
    let response = client.read_head().await;
    assert_eq!((header(&response, "secret"), header(&response, "server")), (None, Some("app")));
}

#[tokio::test]
async fn a_trusted_proxy_names_the_client() {
    let server = Server::new().await;
    let ingress_trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    let options = IngressOptions { ingress_trusted_proxies, ..Fixture::options() };
    let fixture = Fixture::with(&[&server], options, RouteSettings::default());
    let _client = fixture.send(CLAIMS).await;
    let request = server.accept().await.answer(OK).await;
    for (name, value) in [
        ("x-forwarded-for", Some("198.51.100.1, 192.0.2.7, 127.0.0.9, 127.0.0.1")),
        ("x-real-ip", Some("192.0.2.7")),
        ("x-forwarded-proto", Some("https")),
        ("x-forwarded-port", Some("443")),
        ("forwarded", Some("for=192.0.2.7")),
        ("x_real_ip", None),
    ] {
        assert_eq!(header(&request, name), value, "{name}");
    }
}

#[tokio::test]
async fn bodies_stream_in_both_directions_at_once() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let head = "POST / HTTP/1.1\r\nHost: web\r\nTransfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n";
    let mut client = fixture.send(head).await;
    let mut backend = server.accept().await;
    assert_eq!(header(&backend.read_head().await, "transfer-encoding"), Some("chunked"));
    assert_eq!(client.read_status().await, 100);
    backend.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").await;
    assert_eq!(client.read_status().await, 200);
    for chunk in ["3\r\none\r\n", "3\r\ntwo\r\n", "0\r\n\r\n"] {
        client.send(chunk).await;
        assert_eq!(backend.read_until(chunk).await, chunk);
        backend.send(chunk).await;
        assert_eq!(client.read_until(chunk).await, chunk);
    }
    client.send(GET).await;
    backend.answer("HTTP/1.0 200 OK\r\n\r\nuntil close").await;
    drop(backend);
    assert!(client.read_until("\r\n0\r\n\r\n").await.contains("\r\nuntil close\r\n"));
}

#[tokio::test]
async fn large_bodies_arrive_unchanged() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let body: String = (0..8_000).map(|number| format!("{number:01000}")).collect();
    let rest = format!("Content-Length: {}\r\n\r\n{body}", body.len());
    let client = async {
        let request = format!("PUT / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n{rest}");
        fixture.send(&request).await.read_rest().await
    };
    let backend =
        async { server.accept().await.answer(&format!("HTTP/1.1 200 OK\r\n{rest}")).await };
    let (response, request) = tokio::join!(client, backend);
    for message in [request, response] {
        assert!(message.split_once("\r\n\r\n").unwrap().1 == body);
    }
}

#[tokio::test]
async fn an_upgraded_connection_carries_bytes_until_it_is_closed() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let upgrade = |protocol: &str| {
        format!(
            "GET / HTTP/1.1\r\nHost: web\r\nConnection: keep-alive, Upgrade\r\nUpgrade: {protocol}\r\n\r\n"
        )
    };
    let mut client = fixture.send(&upgrade("h2c")).await;
    let mut backend = server.accept().await;
    assert_eq!(header(&backend.answer(OK).await, "upgrade"), None);
    assert_eq!(client.read_status().await, 200);

    client.send(&(upgrade("websocket") + "early ")).await;
    let switch = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nhello";
    let request = backend.answer(switch).await;
    for head in [request, client.read_head().await] {
        assert_eq!(header(&head, "connection"), Some("upgrade"), "{head}");
        assert_eq!(header(&head, "upgrade"), Some("websocket"), "{head}");
    }
    assert_eq!(client.read_until("hello").await, "hello");
    client.send("late").await;
    client.0.shutdown().await.unwrap();
    assert_eq!(backend.read_rest().await, "early late");
    backend.send("bye").await;
    drop(backend);
    assert_eq!(client.read_rest().await, "bye");
}

#[tokio::test]
async fn malformed_and_oversized_requests_never_reach_the_backend() {
    let server = Server::new().await;
    let settings = RouteSettings { body_bytes_max: Some(10), ..RouteSettings::default() };
    let fixture = Fixture::with(&[&server], Fixture::options(), settings);
    let post =
        |headers: &str| format!("POST / HTTP/1.1\r\nHost: web\r\n{headers}\r\n\r\n0\r\n\r\n");
    for (request, status) in [
        (post("Content-Length: 5\r\nTransfer-Encoding: chunked"), 400),
        (post("Transfer-Encoding: chunked\r\nContent-Length: 5"), 400),
        (post("Content-Length: 5\r\nContent-Length: 6"), 400),
        (post("Content-Length: +5"), 400),
        (post("Transfer-Encoding: gzip, chunked"), 400),
        (post("Transfer-Encoding : chunked"), 400),
        (post("Host: other"), 400),
        (post("Content-Length: 11"), 413),
        (post(&format!("Cookie: {}", "x".repeat(40_000))), 431),
        (GET.replace("Host: web", "Accept: */*"), 400),
        (GET.replacen('/', "/../x", 1), 400),
        (GET.replacen('/', &"/x".repeat(9_000), 1), 414),
        ("CONNECT web:80 HTTP/1.1\r\nHost: web\r\n\r\n".to_owned(), 405),
        ("nonsense\r\n\r\n".to_owned(), 400),
    ] {
        assert_eq!(fixture.send(&request).await.read_status().await, status, "{request:.100}");
    }
    assert!(!server.has_pending_connection());
}

#[tokio::test]
async fn a_streamed_body_is_cut_off_at_the_limit() {
    let server = Server::new().await;
    let settings = RouteSettings { body_bytes_max: Some(4), ..RouteSettings::default() };
    let fixture = Fixture::with(&[&server], Fixture::options(), settings);
    let head = "POST / HTTP/1.1\r\nHost: web\r\nTransfer-Encoding: chunked\r\n\r\n";
    let mut client = fixture.send(&format!("{head}4\r\nfour\r\n")).await;
    let mut backend = server.accept().await;
    backend.read_until("four\r\n").await;
    client.send("1\r\n!\r\n0\r\n\r\n").await;
    assert_eq!(client.read_status().await, 413);
    assert_eq!(backend.read_rest().await, "");
}

#[tokio::test]
async fn a_request_that_stays_incomplete_gets_a_408() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let mut head = fixture.send("GET / HTTP/1.1\r\nHost: web\r\n").await;
    let mut body = fixture.send(POST.trim_end_matches('i')).await;
    assert_eq!((head.read_status().await, body.read_status().await), (408, 408));
    assert_eq!(head.read_rest().await + &body.read_rest().await, "");
    assert!(!server.has_pending_connection());
}

#[tokio::test]
async fn an_invalid_or_truncated_response_is_not_passed_on_as_valid() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let mut client = fixture.send("").await;
    for response in [
        "nonsense\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-",
    ] {
        client.send(GET).await;
        server.accept().await.answer(response).await;
        assert_eq!(client.read_status().await, 502, "{response}");
    }
    client.send(GET).await;
    let mut backend = server.accept().await;
    backend.answer("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n").await;
    client.read_until("half\r\n").await;
    drop(backend);
    assert_eq!(client.read_rest().await, "");
}

#[tokio::test]
async fn trailers_and_responses_without_a_body_keep_the_connection_usable() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let mut client = fixture.send(&GET.repeat(4)).await;
    let mut backend = server.accept().await;
    backend.read_message().await;
    let chunked =
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1;a=b\r\nx\r\n0\r\nSum: 1\r\n\r\n";
    for byte in format!("HTTP/1.1 100 Continue\r\n\r\n{chunked}").chars() {
        backend.send(&byte.to_string()).await;
        tokio::task::yield_now().await;
    }
    assert!(client.read_until("\r\n0\r\n\r\n").await.ends_with("\r\n\r\n1\r\nx\r\n0\r\n\r\n"));
    for (response, status) in [
        ("HTTP/1.1 304 Not Modified\r\nContent-Length: 7\r\n\r\n", 304),
        ("HTTP/1.1 204 No Content\r\n\r\n", 204),
        (OK, 200),
    ] {
        backend.answer(response).await;
        assert_eq!(client.read_status().await, status);
    }
    assert!(!server.has_pending_connection());
}

#[tokio::test]
async fn a_response_before_the_end_of_the_request_is_passed_on_and_ends_the_connection() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let mut client =
        fixture.send("PUT / HTTP/1.1\r\nHost: web\r\nContent-Length: 1000000\r\n\r\nstart").await;
    let mut backend = server.accept().await;
    backend.read_until("start").await;
    backend.send("HTTP/1.1 403 Forbidden\r\nContent-Length: 2\r\n\r\nno").await;
    assert_eq!(client.read_status().await, 403);
    assert_eq!(backend.read_rest().await, "");
}

#[tokio::test]
async fn subrequests_reuse_their_connection() {
    let (server, client) =
        (Server::new().await, crate::ingress::proxy::SubrequestClient::new(None));
    let send_two = async {
        for _ in 0..2 {
            let request = http::Request::get("http://auth:81/check?x").body(()).unwrap();
            let response = client
                .send(request, &[server.address], None, None, Duration::from_secs(60))
                .await
                .unwrap();
            assert!(response.status() == 401 && response.headers()["x-user"] == "none");
        }
    };
    let answer_two = async {
        let mut backend = server.accept().await;
        let response = "HTTP/1.1 401 No\r\nX-User: none\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n";
        for _ in 0..2 {
            assert_eq!(
                backend.answer(response).await,
                "GET /check?x HTTP/1.1\r\nhost: auth:81\r\n\r\n"
            );
        }
    };
    tokio::join!(send_two, answer_two);
}

#[tokio::test]
async fn a_client_that_leaves_ends_its_request_to_the_backend() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    for request in [GET, POST] {
        let client = fixture.send(request).await;
        let mut backend = server.accept().await;
        backend.read_message().await;
        drop(client);
        assert_eq!(backend.read_rest().await, "");
    }
    let mut client = fixture.send(GET).await;
    let mut backend = server.accept().await;
    backend.answer("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nstart").await;
    client.read_until("start").await;
    drop(client);
    assert_eq!(backend.read_rest().await, "");
}

#[tokio::test]
async fn bytes_that_arrive_while_a_request_waits_are_kept() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let mut client = fixture.send(GET).await;
    let mut backend = server.accept().await;
    backend.read_message().await;
    client
        .send("GET /ws HTTP/1.1\r\nHost: web\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
        .await;
    backend.send(OK).await;
    assert_eq!(client.read_status().await, 200);
    assert!(backend.read_message().await.starts_with("GET /ws HTTP/1.1\r\n"));
    client.send("early.").await;
    backend.send("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n").await;
    assert_eq!(backend.read_until(".").await, "early.");
}
