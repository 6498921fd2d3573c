//! Tests of how long a route's counters last.

use super::*;

/// Replaces the fixture's route with one that answers by itself.
fn edit_route(fixture: &Fixture, path: &str) {
    let listeners = vec![Listener::HTTP, Listener::HTTPS];
    let host = HostMatch::ingress("web");
    let path = PathMatch::prefix(path);
    let action = Action::Respond { status: http::StatusCode::OK, body: "ok".into() };
    let route = Route::new(Fixture::source(), 0, 0, listeners.clone(), host, path, action);

    let routes = RouteSet { listeners, routes: vec![Arc::new(route)], ..RouteSet::default() };
    fixture.router.update(vec![(Fixture::source(), Some(routes))]);
}

async fn request(fixture: &Fixture) {
    let mut client = fixture.send("GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n").await;
    assert!(client.read_rest().await.ends_with("ok"));
}

fn scrape_request_count(fixture: &Fixture) -> Option<u64> {
    let text = fixture.metrics();
    let name = "clusterd_ingress_request_duration_seconds_count";
    let line = text.lines().find(|line| line.starts_with(name))?;
    Some(line.rsplit(' ').next().unwrap().parse().unwrap())
}

#[tokio::test]
async fn a_quiet_route_keeps_its_counters_through_an_edit_until_its_path_is_removed() {
    let fixture = Fixture::new(&[]);
    edit_route(&fixture, "/");
    request(&fixture).await;

    edit_route(&fixture, "/");
    assert_eq!(scrape_request_count(&fixture), Some(1));
    assert_eq!(scrape_request_count(&fixture), Some(1));
    request(&fixture).await;

    edit_route(&fixture, "/other");
    assert_eq!(scrape_request_count(&fixture), Some(2));
    assert_eq!(scrape_request_count(&fixture), None);
}

#[tokio::test]
async fn the_series_of_another_service_do_not_repeat_earlier_requests() {
    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let mut client = fixture.send("GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n").await;
    server.accept().await.answer("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await;
    assert!(client.read_rest().await.ends_with("ok"));

    edit_route(&fixture, "/");
    request(&fixture).await;

    let text = fixture.metrics();
    assert!(text.contains(r#"service="",host="web",path="/",status="200"} 1"#), "{text}");
    assert!(text.contains("\nclusterd_ingress_uptime_seconds "), "{text}");
    assert_eq!(scrape_request_count(&fixture), Some(2));
}

#[tokio::test]
async fn a_redirect_loop_is_reported_through_an_edit_until_a_request_succeeds() {
    use crate::interfaces::service::Namespaces;

    let server = Server::new().await;
    let fixture = Fixture::new(&[&server]);
    let loops = || fixture.proxy.state.metrics.looping_rules(&Namespaces::All);

    for _ in 0..4 {
        assert!(loops().is_empty());
        let mut client =
            fixture.send("GET /a HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n").await;
        let redirect = "HTTP/1.1 301 Moved\r\nLocation: http://web/a\r\nContent-Length: 0\r\n\
                        Connection: close\r\n\r\n";
        server.accept().await.answer(redirect).await;
        assert!(client.read_rest().await.starts_with("HTTP/1.1 301"));
    }
    assert_eq!(loops()[0].percent, 100);

    edit_route(&fixture, "/");
    assert_eq!(loops()[0].endpoint, Some(server.address));
    request(&fixture).await;
    assert!(loops().is_empty());
}
