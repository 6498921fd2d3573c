//! What the proxy tells the diagnosis.

use http_body_util::BodyExt;
use serde_json::json;

use super::*;
use crate::ingress::table::HostCertificate;
use crate::interfaces::fan_out::NodeService;
use crate::model::request_path::{CertificateFault, TABLE_PATH, Table};

async fn look_up(fixture: &Fixture, host: &str) -> Table {
    let url = json!({"is_https": false, "host": host, "port": 80, "path": "/a/../b"});
    let query = json!({"namespaces": "All", "url": url}).to_string();

    let body = fixture.proxy.handle(TABLE_PATH, query.into()).await.unwrap();
    serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap()
}

#[tokio::test]
async fn a_url_gets_its_backend_and_the_fault_of_its_certificate() {
    let fixture = Fixture::new(&[]);
    let secret = fixture.router.references().secret(ObjectName::new("shop", "tls"));
    let host = HostMatch::ingress("web");
    let offer = HostCertificate {
        listener: Listener::HTTPS,
        host,
        secret: secret.clone(),
        since: 0,
        allows_http_meanwhile: false,
    };
    let set = RouteSet { certificates: vec![offer], ..RouteSet::default() };
    fixture.router.update(vec![(Source::new("Gateway", "shop", "web"), Some(set))]);
    fixture.router.set_loaded();

    assert!(look_up(&fixture, "other").await.matched.is_none());
    let table = look_up(&fixture, "web").await;
    assert_eq!(table.matched.unwrap().served.backends.first().unwrap().service, "web");
    assert_eq!(table.objects[0].certificates[0].fault, Some(CertificateFault::Missing));

    let mismatch = CertificateFault::OtherNames(vec!["other".to_owned()]);
    for (name, fault) in [("other", Some(mismatch)), ("web", None)] {
        let key = rcgen::KeyPair::generate().unwrap();
        let parameters = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        let chain = parameters.self_signed(&key).unwrap().pem();
        let data = [("tls.crt", chain), ("tls.key", key.serialize_pem())];
        secret.set_data(Some(data.map(|(key, pem)| (key.to_owned(), pem.into_bytes())).into()));

        assert_eq!(look_up(&fixture, "web").await.objects[0].certificates[0].fault, fault);
    }
}
