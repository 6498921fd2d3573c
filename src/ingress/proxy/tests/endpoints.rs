//! Tests of balancing, retries, timeouts and the connection pool.

use tokio::net::TcpSocket;

use super::*;

#[tokio::test]
async fn endpoints_take_turns() {
    let (first, second) = (Server::new().await, Server::new().await);
    let fixture = Fixture::new(&[&first, &second]);
    let mut client = fixture.send(&GET.repeat(6)).await;
    let answer_three = async |server: &Server| {
        let mut backend = server.accept().await;
        for _ in 0..3 {
            backend.answer(OK).await;
        }
    };
    tokio::join!(answer_three(&first), answer_three(&second));
    for _ in 0..6 {
        assert_eq!(client.read_status().await, 200);
    }
}

#[tokio::test]
async fn any_request_is_retried_after_a_refused_connection() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[]);
    let mut client = fixture.send(POST).await;
    assert_eq!(client.read_status().await, 503);
    // Bound, so that no other test gets the ports, but not listening.
    let closed = [(); 5].map(|()| TcpSocket::new_v4().unwrap());
    let mut addresses = Vec::new();
    for socket in &closed {
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        addresses.push(socket.local_addr().unwrap());
    }
    addresses.push(server.address);
    fixture.set_endpoints(addresses.clone());
    client.send(&POST.repeat(6)).await;
    let mut backend = server.accept().await;
    for _ in 0..6 {
        assert!(backend.answer(OK).await.ends_with("hi"));
        assert_eq!(client.read_status().await, 200);
    }
    addresses.pop();
    fixture.set_endpoints(addresses);
    client.send(GET).await;
    assert_eq!(client.read_status().await, 502);
}

#[tokio::test]
async fn only_an_idempotent_request_is_repeated_after_the_backend_closed() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let mut client = fixture.send(GET).await;
    let mut backend = server.accept().await;
    backend.answer(OK).await;
    assert_eq!(client.read_status().await, 200);

    client
        .send(
            "PUT / HTTP/1.1\r\nHost: web\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
        )
        .await;
    let first_attempt = backend.read_until("\r\n0\r\n\r\n").await;
    drop(backend);
    let mut backend = server.accept().await;
    assert_eq!(backend.read_until("\r\n0\r\n\r\n").await, first_attempt);
    backend.send(OK).await;
    assert_eq!(client.read_status().await, 200);

    client.send(POST).await;
    backend.read_message().await;
    drop(backend);
    assert_eq!(client.read_status().await, 502);
    assert!(!server.has_pending_connection());
}

#[tokio::test]
async fn a_connection_that_was_closed_or_has_extra_bytes_is_not_reused() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let mut client = fixture.send("").await;
    let mut kept_open = Vec::new();
    for response in [
        OK.replace("OK\r\n", "OK\r\nConnection: close\r\n"),
        OK.repeat(2),
        OK.to_owned(),
        OK.to_owned(),
    ] {
        client.send(POST).await;
        let mut backend = server.accept().await;
        backend.answer(&response).await;
        assert_eq!(client.read_status().await, 200);
        if response == OK {
            backend.0.shutdown().await.unwrap();
        }
        kept_open.push(backend);
    }
}

#[tokio::test]
async fn a_removed_endpoint_finishes_its_request_and_is_then_disconnected() {
    let (old, new) = (Server::new().await, Server::new().await);
    let fixture = Fixture::new(&[&old]);
    let mut client = fixture.send(GET).await;
    let mut backend = old.accept().await;
    fixture.set_endpoints(vec![new.address]);
    backend.answer(OK).await;
    assert_eq!(client.read_status().await, 200);
    client.send(GET).await;
    new.accept().await.answer(OK).await;
    assert_eq!(client.read_status().await, 200);
    assert_eq!(backend.read_rest().await, "");
}

#[tokio::test]
async fn a_silent_backend_gives_a_504() {
    let timeout = Some(Duration::from_millis(300));
    let default = RouteSettings::default();
    for settings in [
        RouteSettings { read_timeout: timeout, ..default },
        RouteSettings { request_timeout: timeout, ..default },
    ] {
        let server = Server::new().await;
        let fixture = Fixture::with(&[&server], Fixture::options(), settings);
        assert_eq!(fixture.send(GET).await.read_status().await, 504);
        assert!(server.accept().await.read_rest().await.starts_with("GET / "));
        assert!(!server.has_pending_connection());
    }
}

#[tokio::test]
async fn a_client_that_leaves_cancels_its_request() {
    let server = Server::new().await;
    let settings = RouteSettings { read_timeout: Some(Duration::MAX), ..RouteSettings::default() };
    let fixture = Fixture::with(&[&server], Fixture::options(), settings);
    let client = fixture.send(GET).await;
    let mut backend = server.accept().await;
    backend.read_message().await;
    drop(client);
    assert_eq!(backend.read_rest().await, "");
}
