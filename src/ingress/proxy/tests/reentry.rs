//! Tests of the connections that a tenant's route leads back into the ingress.

use std::net::IpAddr;

use socket2::SockRef;
use tokio::net::TcpSocket;

use super::*;
use crate::model::network_policy::{self, PodView};
use crate::stdx::net::connector::MARKED_HOP_LIMIT;

const THIS_NODE: &str = "127.0.0.1";
const OTHER_NODE: &str = "127.0.0.2";
const STRANGER: &str = "127.0.0.3";
const POD: &str = "10.42.0.0";
const CLAIMED: &str = "192.0.2.7";

struct Host;

impl PodView for Host {
    fn is_pod_of(&self, _: &str, _: IpAddr) -> bool {
        false
    }

    fn is_open_to_pods(&self, _: SocketAddr) -> bool {
        true
    }

    fn is_udp_open_to_pods(&self, _: SocketAddr) -> bool {
        true
    }

    fn is_of_host(&self, address: IpAddr) -> bool {
        address.to_string() == THIS_NODE
    }

    fn first_pod_address(&self, _: IpAddr) -> IpAddr {
        POD.parse().unwrap()
    }

    fn is_confined(&self, _: &str) -> bool {
        false
    }

    fn confinement_allows(
        &self,
        _: &str,
        _: SocketAddr,
        _: &[SocketAddr],
        _: network_policy::Protocol,
    ) -> bool {
        true
    }
}

fn start(server: &Server, options: IngressOptions) -> Fixture {
    let is_of_node = |address: IpAddr| address.to_string() == OTHER_NODE;
    let guard = AddressGuard::new(Arc::new(Host), Box::new(|_| Vec::new()), Box::new(is_of_node));
    Fixture::guarded(&[server], options, RouteSettings::default(), Some(Arc::new(guard)))
}

async fn connect(fixture: &Fixture, source: &str, hop_limit: u8) -> Peer {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::new(source.parse().unwrap(), 0)).unwrap();
    SockRef::from(&socket).set_ttl_v4(hop_limit.into()).unwrap();

    Peer::new(socket.connect(fixture.address(Listener::HTTP).await).await.unwrap())
}

#[tokio::test]
async fn a_node_that_connects_for_a_tenant_counts_as_a_pod() {
    for (source, hop_limit, trusted, expected) in [
        (THIS_NODE, 64, "10.0.0.0/8", THIS_NODE),
        (THIS_NODE, 128, "127.0.0.0/8", CLAIMED),
        (THIS_NODE, MARKED_HOP_LIMIT, "127.0.0.0/8", POD),
        (OTHER_NODE, MARKED_HOP_LIMIT - 3, "10.0.0.0/8", POD),
        (OTHER_NODE, MARKED_HOP_LIMIT, "0.0.0.0/1", CLAIMED),
        (STRANGER, MARKED_HOP_LIMIT, "10.0.0.0/8", STRANGER),
    ] {
        let server = Server::new().await;
        let ingress_trusted_proxies = vec![trusted.parse().unwrap()];
        let fixture =
            start(&server, IngressOptions { ingress_trusted_proxies, ..Fixture::options() });

        let mut client = connect(&fixture, source, hop_limit).await;
        client.send(&format!("GET / HTTP/1.1\r\nHost: web\r\nX-Real-IP: {CLAIMED}\r\n\r\n")).await;

        let request = server.accept().await.answer(OK).await;
        assert_eq!(header(&request, "x-real-ip"), Some(expected), "{source} {hop_limit}");
    }
}

#[tokio::test]
async fn a_tenant_cannot_use_the_proxy_protocol_of_its_node() {
    let server = Server::new().await;
    let ingress_proxy_protocol_from = vec!["127.0.0.0/8".parse().unwrap()];
    let fixture =
        start(&server, IngressOptions { ingress_proxy_protocol_from, ..Fixture::options() });

    let mut client = connect(&fixture, THIS_NODE, MARKED_HOP_LIMIT).await;
    client.send(&format!("PROXY TCP4 {CLAIMED} {THIS_NODE} 5000 80\r\n{GET}")).await;
    assert_eq!(client.read_status().await, 400);
}
