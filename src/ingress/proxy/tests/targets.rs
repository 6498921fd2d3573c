//! Tests of which form of a request's target the backend gets.

use k8s_openapi::api::networking::v1::Ingress;
use serde_json::json;

use super::*;
use crate::ingress::filters::parse_annotations;
use crate::ingress::table::budget::object_charge;

fn get(target: &str) -> String {
    format!("GET {target} HTTP/1.1\r\nHost: web\r\n\r\n")
}

/// Adds the path `/admin` of the same backend, which no client of the test may use.
fn protect_admin(fixture: &Fixture) {
    let annotations = json!({"nginx.ingress.kubernetes.io/allowlist-source-range": "192.0.2.1"});
    let ingress: Ingress =
        serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
    let mut parsed =
        parse_annotations(&ingress, fixture.router.references(), &mut object_charge()).unwrap();
    let matched =
        parsed.for_path("web", "/admin", PathMatch::prefix("/admin"), &mut object_charge());
    let (path, filters) = matched.unwrap().unwrap();

    let source = Source::new("Ingress", "shop", "admin");
    let host = HostMatch::ingress("web");
    let route = Route::new(
        source.clone(),
        0,
        0,
        vec![Listener::HTTP],
        host,
        path,
        Action::Forward(Vec::new()),
    );
    let routes = vec![Arc::new(Route { filters, ..route })];
    fixture.router.update(vec![(source, Some(RouteSet { routes, ..RouteSet::default() }))]);
}

/// Sends all targets at once on one connection, and returns them as they arrive.
async fn forwarded(fixture: &Fixture, server: &Server, targets: &[&str]) -> Vec<String> {
    let mut client = fixture.send(&targets.iter().map(|it| get(it)).collect::<String>()).await;
    let mut backend = server.accept().await;

    let mut arrived = Vec::new();
    for _ in targets {
        let request = backend.answer(OK).await;
        assert_eq!(client.read_status().await, 200);

        // The peer reads each byte as one character.
        let bytes = request.split(' ').nth(1).unwrap().chars().map(|it| it as u8);
        arrived.push(String::from_utf8(bytes.collect()).unwrap());
    }
    arrived
}

#[tokio::test]
async fn targets_arrive_byte_for_byte() {
    let targets = [
        "/bucket//key.txt",
        r#"/x?q={"a":1}"#,
        "/copy/https://site.test/x",
        "/queues/%2f/q",
        "/<a>/`b`/é?<é>",
        "/%7euser/./a/../b?",
        "/plain",
    ];
    for has_protected_path in [false, true] {
        let server = Server::new().await;
        let fixture = Fixture::new(&[&server]);
        if has_protected_path {
            protect_admin(&fixture);
        }

        assert_eq!(forwarded(&fixture, &server, &targets).await, targets);
    }
}

#[tokio::test]
async fn no_spelling_leads_around_an_access_rule() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    protect_admin(&fixture);

    for target in ["//admin", "/x/../admin", "/%61dmin/\"", "/admin%2fx?\"", "/\"/../admin"] {
        assert_eq!(fixture.send(&get(target)).await.read_status().await, 403, "{target}");
    }

    // A backend could take each of these for a path below `/admin`.
    let targets = ["/admin/../y", "/%61dmin/../y", "/x/../admin//../y", "/x/../admin/%2e%2e/y"];
    assert_eq!(forwarded(&fixture, &server, &targets).await, ["/y"; 4]);
}
