//! Requests that the server refuses before it has read them.

use clusterd::certificates::{self, ClientTlsOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;

use super::{MAPS, Master};

/// Sends raw HTTP/1.1 without credentials and returns the status code of each response.
async fn exchange(master: &Master, requests: &str) -> Vec<String> {
    let access = master.access();
    let pinned =
        ClientTlsOptions { ca_pem: String::from_utf8(access.authority).unwrap(), identity: None };
    let tls =
        TlsConnector::from(std::sync::Arc::new(certificates::client_config(&pinned, &[]).unwrap()));
    let address = access.server.trim_start_matches("https://");
    let stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let mut stream = tls.connect("127.0.0.1".try_into().unwrap(), stream).await.unwrap();
    stream.write_all(requests.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut received = Vec::new();
    // The server may close the connection without a TLS close_notify.
    let _ = stream.read_to_end(&mut received).await;
    let text = String::from_utf8_lossy(&received);
    text.split("HTTP/1.1 ").skip(1).map(|response| response[..3].to_owned()).collect()
}

#[tokio::test]
async fn an_early_error_reaches_the_client_and_keeps_the_connection() {
    let master = Master::start().await;
    let body = "x".repeat(300_000);
    let post = |header: &str| {
        format!("POST {MAPS} HTTP/1.1\r\nhost: a\r\n{header}content-length: 300000\r\n\r\n{body}")
    };
    let get = |path: &str| format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    let requests = post("") + &post("authorization: Bearer wrong\r\n") + &get("/version");
    assert_eq!(exchange(&master, &requests).await, ["403", "401", "200"]);
    for path in ["/", "/api", "/apis", "/metrics", "/openapi/v3", "/openid/v1/jwks"] {
        assert_eq!(exchange(&master, &get(path)).await, ["403"], "{path}");
    }
    assert_eq!(exchange(&master, &get(&format!("{MAPS}?labelSelector={body}"))).await, ["414"]);
}
