//! ingress-nginx's annotations on a real server, with curl as the client.
//!
//! One server runs all scenarios, each on hosts of its own.

use serde_json::{Value, json};

use crate::net::namespace::command;
use crate::support::cluster::{Cluster, NODE_IP};
use crate::support::ingress::{
    Backend, OTHER_IP, Reply, curl, in_namespace, ingress, service, tls_secret, wait_for_backend,
    wait_for_reply,
};

/// An Ingress for the host `NAME.test`.
fn annotated(name: &str, path: &str, service: &str, annotations: &[(&str, &str)]) -> Value {
    let mut object = ingress(name, &format!("{name}.test"), path, service);
    for (key, value) in annotations {
        object["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{key}")] =
            json!(value);
    }
    object
}

fn wait_for_status(url: &str, arguments: &[&str], status: u16) -> Reply {
    wait_for_reply(url, arguments, |reply| reply.status == status)
}

#[test]
fn ingress_nginx_annotations_take_effect() {
    in_namespace(|| {
        let cluster = Cluster::start("annotations", &[]);
        let web = cluster.backend("web");
        rewrites_paths_and_hosts(&cluster);
        redirects(&cluster);
        applies_backend_settings(&cluster);
        checks_passwords(&cluster);
        asks_an_authentication_service(&cluster, &web);
        applies_snippets(&cluster);
        passes_tls_through(&cluster);
        limits_clients(&cluster);
        answers_cors_preflights(&cluster);
        keeps_sessions_on_their_endpoint(&cluster);
        sends_selected_requests_to_a_canary(&cluster);
        fails_closed_without_affecting_other_paths(&cluster, &web);
        keeps_a_host_with_its_first_namespace(&cluster);
        obeys_the_firewall_for_external_names(&cluster, &web);
    });
}

fn rewrites_paths_and_hosts(cluster: &Cluster) {
    let annotations = [
        ("use-regex", "true"),
        ("rewrite-target", "/$2"),
        ("upstream-vhost", "internal.test"),
        ("server-alias", "alias.test"),
        ("app-root", "/app/"),
    ];
    let mut object = annotated("rewrite", "/app(/|$)(.*)", "web", &annotations);
    object["spec"]["rules"][0]["http"]["paths"][0]["pathType"] = json!("ImplementationSpecific");
    cluster.apply(&[object]);
    let echo = wait_for_backend("http://rewrite.test/App/a%2Fb?c=d", "web").json();
    assert_eq!((&echo["uri"], &echo["host"]), (&json!("/a%2Fb?c=d"), &json!("internal.test")));
    assert_eq!(echo["headers"]["x-forwarded-host"], "rewrite.test");
    assert_eq!(curl("http://alias.test/app", &[]).json()["uri"], "/");
    assert_eq!(curl("http://rewrite.test/application", &[]).status, 404);
    let root = curl("http://rewrite.test/", &[]);
    assert_eq!((root.status, root.header("location")), (302, Some("http://rewrite.test/app/")));
}

fn redirects(cluster: &Cluster) {
    let with_tls = |mut object: Value| {
        let host = object["spec"]["rules"][0]["host"].clone();
        object["spec"]["tls"] = json!([{"hosts": [host], "secretName": "tls"}]);
        object
    };
    let moved = [("permanent-redirect", "https://new.test$request_uri")];
    cluster.apply(&[
        tls_secret("tls", &["secure.test", "optional.test"]).0,
        with_tls(annotated("secure", "/", "web", &[])),
        with_tls(annotated("optional", "/", "web", &[("ssl-redirect", "false")])),
        annotated("forced", "/", "web", &[("force-ssl-redirect", "true")]),
        annotated("moved", "/", "missing", &moved),
        annotated("bare", "/", "web", &[("from-to-www-redirect", "true")]),
    ]);
    for (host, status, location) in [
        ("secure", 308, "https://secure.test/a?b"),
        ("forced", 308, "https://forced.test/a?b"),
        ("moved", 301, "https://new.test/a?b"),
        ("www.bare", 308, "http://bare.test/a?b"),
    ] {
        let reply = wait_for_status(&format!("http://{host}.test/a?b"), &[], status);
        assert_eq!(reply.header("location"), Some(location));
    }
    wait_for_backend("https://secure.test/", "web");
    wait_for_backend("http://optional.test/", "web");
}

fn applies_backend_settings(cluster: &Cluster) {
    cluster.apply(&[
        annotated("small", "/", "web", &[("proxy-body-size", "1k")]),
        annotated("impatient", "/", "web", &[("proxy-read-timeout", "1")]),
        annotated("grpc", "/", "web", &[("backend-protocol", "GRPC")]),
    ]);
    assert_eq!(wait_for_backend("http://grpc.test/", "web").json()["version"], "HTTP/2.0");
    wait_for_backend("http://small.test/", "web");
    for encoding in ["Transfer-Encoding:", "Transfer-Encoding: chunked"] {
        let post = |size| curl("http://small.test/", &["-H", encoding, "-d", &"x".repeat(size)]);
        assert_eq!(post(1024).json()["body_bytes"], 1024, "{encoding}");
        assert_eq!(post(1025).status, 413, "{encoding}");
    }
    wait_for_backend("http://impatient.test/", "web");
    assert_eq!(curl("http://impatient.test/", &["-H", "echo-delay-ms: 5000"]).status, 504);
}

fn checks_passwords(cluster: &Cluster) {
    let users = |file: &str| {
        json!({"apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": "users", "namespace": "default"}, "stringData": {"auth": file}})
    };
    let annotations = [("auth-type", "basic"), ("auth-secret", "users"), ("auth-realm", "Staff")];
    cluster.apply(&[annotated("basic", "/", "web", &annotations)]);
    let url = "http://basic.test/";
    wait_for_status(url, &[], 503);
    cluster.wait_for_event("basic", "default/users does not exist");
    cluster.apply(&[users("ann:$apr1$saltsalt$LrttParrLPdxvgutaSXWJ0\n")]);
    let challenge = wait_for_status(url, &[], 401);
    assert_eq!(challenge.header("www-authenticate"), Some("Basic realm=\"Staff\""));
    assert_eq!(curl(url, &["-u", "ann:wrong"]).status, 401);
    assert_eq!(curl(url, &["-u", "ann:secret"]).backend(), "web");
    cluster.apply(&[users("bob:$2y$04$fHYKmkPb6diOvxT.n8mT7OOSfiGFDfdWauWRh.lYmy14Mvvn.w25C\n")]);
    wait_for_status(url, &["-u", "bob:secret"], 200);
    assert_eq!(curl(url, &["-u", "ann:secret"]).status, 401);
}

/// The `echo-` headers of a request also steer the authentication service.
fn asks_an_authentication_service(cluster: &Cluster, web: &Backend) {
    let auth = cluster.backend("auth");
    let annotations = [
        ("auth-url", "http://auth.default.svc.cluster.local/check"),
        ("auth-signin", "https://$host/login"),
        ("auth-response-headers", "X-User, X-Groups"),
    ];
    let by_address = format!("http://{NODE_IP}:{}/", auth.port);
    cluster.apply(&[
        annotated("by-address", "/", "web", &[("auth-url", &by_address)]),
        annotated("external", "/", "web", &annotations),
    ]);
    wait_for_backend("http://by-address.test/", "web");
    let url = "http://external.test/a?b=c";
    wait_for_backend(url, "web");
    let (asked, forwarded) = (auth.requests(), web.requests());
    let arguments = ["-H", "echo-header: X-User: ann", "-H", "X-Groups: admin", "-d", "body"];
    let echo = curl(url, &arguments).json();
    assert_eq!(echo["headers"]["x-user"], "ann");
    assert_eq!((&echo["headers"]["x-groups"], &echo["body_bytes"]), (&Value::Null, &json!(4)));
    let sign_in = curl(url, &["-H", "echo-status: 401", "-H", "echo-header: Set-Cookie: state=1"]);
    let location = "https://external.test/login?rd=http://external.test%2Fa%3Fb%3Dc";
    assert_eq!((sign_in.status, sign_in.header("location")), (302, Some(location)));
    assert_eq!(sign_in.header("set-cookie"), Some("state=1"));
    assert_eq!(curl(url, &["-H", "echo-status: 403"]).status, 403);
    assert_eq!(curl(url, &["-H", "echo-status: 404"]).status, 500);
    assert_eq!((auth.requests() - asked, web.requests() - forwarded), (4, 1));
    drop(auth);
    wait_for_status(url, &[], 500);
}

fn applies_snippets(cluster: &Cluster) {
    let server = r"
        server_tokens off;
        rewrite ^/app/old/(.*) /app/new/$1 last;
        location = /.well-known/dav { return 301 $scheme://$host/app/dav; }
        location ~ ^/app/(?:config|data)/ { deny all; }";
    let annotations = [
        ("server-snippet", server),
        ("configuration-snippet", r#"more_set_headers "X-Frame-Options: DENY";"#),
        ("auth-url", "http://gate.default.svc/"),
        ("auth-response-headers", "X-Seen"),
        ("auth-snippet", r#"proxy_set_header Echo-Header "X-Seen: $http_host$request_uri";"#),
    ];
    let _gate = cluster.backend("gate");
    let output = cluster.apply(&[annotated("snippets", "/app", "web", &annotations)]);
    assert!(!output.contains("Warning"), "{output}");

    let reply = wait_for_backend("http://snippets.test/app/old/a?b", "web");
    assert_eq!(reply.header("x-frame-options"), Some("DENY"));
    assert_eq!(reply.json()["uri"], "/app/new/a?b");
    assert_eq!(reply.json()["headers"]["x-seen"], "snippets.test/app/old/a?b");

    let moved = curl("http://snippets.test/.well-known/dav", &[]);
    assert_eq!(moved.header("location"), Some("http://snippets.test/app/dav"));
    for path in ["/app/data/a", "/app//data/a", "/app/x/../%64ata/a"] {
        let reply = curl(&format!("http://snippets.test{path}"), &["--path-as-is"]);
        assert_eq!(reply.status, 403, "{path}");
    }
}

/// The cluster's API server stands for a backend that ends TLS itself.
fn passes_tls_through(cluster: &Cluster) {
    let open = [("ssl-passthrough", "true")];
    let guarded = [open[0], ("allowlist-source-range", OTHER_IP)];
    cluster.apply(&service("default", "own-tls", &[6443]));
    cluster.apply(&[
        annotated("guarded-tls", "/", "own-tls", &guarded),
        annotated("passed", "/", "own-tls", &open),
    ]);

    let reply = wait_for_status("https://passed.test/api", &["-k"], 403);
    assert_eq!(reply.json()["kind"], "Status");
    assert_eq!(curl("http://passed.test/", &[]).header("location"), Some("https://passed.test/"));

    cluster.wait_for_event("guarded-tls", "TLS connections are closed");
    assert_eq!(curl("https://guarded-tls.test/api", &["-k"]).status, 0);

    let mut later = annotated("snippets", "/", "missing", &open);
    later["metadata"] = json!({"namespace": "kube-public", "name": "later",
        "annotations": later["metadata"]["annotations"]});
    cluster.apply(&[later]);
    cluster.wait_for_event("later", "an Ingress of another namespace was first");
    assert_eq!(curl("https://snippets.test/app/data/", &["-k"]).status, 403);
}

fn limits_clients(cluster: &Cluster) {
    let limits =
        [("limit-rpm", "1"), ("limit-burst-multiplier", "2"), ("limit-whitelist", NODE_IP)];
    cluster.apply(&[
        annotated("private", "/", "web", &[("whitelist-source-range", OTHER_IP)]),
        annotated("limited", "/", "web", &limits),
    ]);
    let forwarded_for = format!("X-Forwarded-For: {OTHER_IP}");
    wait_for_status("http://private.test/", &["-H", &forwarded_for], 403);
    assert_eq!(curl("http://private.test/", &["--interface", OTHER_IP]).backend(), "web");
    wait_for_backend("http://limited.test/", "web");
    let statuses =
        [(); 4].map(|()| curl("http://limited.test/", &["--interface", OTHER_IP]).status);
    assert_eq!(statuses, [200, 200, 200, 503]);
}

fn answers_cors_preflights(cluster: &Cluster) {
    let annotations = [("enable-cors", "true"), ("cors-allow-origin", "https://app.test")];
    cluster.apply(&[annotated("cors", "/", "web", &annotations)]);
    for (method, status) in [("OPTIONS", 204), ("GET", 200)] {
        let arguments = ["-X", method, "-H", "Origin: https://app.test"];
        let reply = wait_for_status("http://cors.test/", &arguments, status);
        assert_eq!(reply.header("access-control-allow-origin"), Some("https://app.test"));
    }
}

fn keeps_sessions_on_their_endpoint(cluster: &Cluster) {
    let endpoints = [Backend::start("first"), Backend::start("second")];
    cluster.apply(&service("default", "pair", &[endpoints[0].port, endpoints[1].port]));
    cluster.apply(&[annotated("sticky", "/", "pair", &[("affinity", "cookie")])]);
    let url = "http://sticky.test/";
    // New clients reach both endpoints.
    wait_for_backend(url, "first");
    wait_for_backend(url, "second");
    let first = curl(url, &[]);
    let cookie = first.header("set-cookie").unwrap().split(';').next().unwrap();
    for _ in 0..8 {
        let later = curl(url, &["-b", cookie]);
        assert_eq!((later.backend(), later.header("set-cookie")), (first.backend(), None));
    }
}

fn sends_selected_requests_to_a_canary(cluster: &Cluster) {
    let _next = cluster.backend("next");
    let canary = |weight| {
        let annotations =
            [("canary", "true"), ("canary-by-header", "Canary"), ("canary-weight", weight)];
        let mut object = annotated("main", "/app", "next", &annotations);
        object["metadata"]["name"] = json!("canary");
        object
    };
    cluster.apply(&[canary("0"), annotated("main", "/app", "web", &[("rewrite-target", "/new")])]);
    let url = "http://main.test/app";
    let reply = wait_for_reply(url, &["-H", "Canary: always"], |reply| reply.backend() == "next");
    assert_eq!(reply.json()["uri"], "/new");
    assert_eq!(curl(url, &[]).backend(), "web");
    cluster.apply(&[canary("100")]);
    wait_for_backend(url, "next");
    assert_eq!(curl(url, &["-H", "Canary: never"]).backend(), "web");
}

fn fails_closed_without_affecting_other_paths(cluster: &Cluster, web: &Backend) {
    let mut admin = annotated("shared", "/admin", "web", &[("configuration-snippet", "internal;")]);
    admin["metadata"]["name"] = json!("admin");
    cluster.apply(&[admin, annotated("shared", "/", "web", &[("proxy-buffer-size", "8k")])]);
    wait_for_backend("http://shared.test/", "web");
    wait_for_status("http://shared.test/admin", &[], 503);
    let forwarded = web.requests();
    for path in ["/admin/users", "//admin", "/x/../admin", "/%61dmin", "/admin%2Fusers"] {
        let reply = curl(&format!("http://shared.test{path}"), &["--path-as-is"]);
        assert_eq!(reply.status, 503, "{path}");
    }
    assert_eq!(web.requests(), forwarded);
    cluster.wait_for_event("admin", "configuration-snippet may restrict access");
    cluster.wait_for_event("shared", "proxy-buffer-size is ignored");
}

fn keeps_a_host_with_its_first_namespace(cluster: &Cluster) {
    let in_other = |host: &str| {
        let mut object = ingress("older", host, "/", "missing");
        object["metadata"]["namespace"] = json!("kube-public");
        object
    };
    cluster.apply(&[in_other("older.test")]);
    cluster.apply(&[annotated("claimed", "/", "web", &[])]);
    wait_for_backend("http://claimed.test/", "web");

    cluster.apply(&[in_other("claimed.test")]);
    cluster.wait_for_event("older", "an Ingress of another namespace was first");
    cluster.ctl("-n kube-public annotate ingress older clusterd.io/claimed-at-");

    let stored = cluster.get("ingress older -n kube-public");
    assert!(stored["metadata"]["annotations"]["clusterd.io/claimed-at"].is_string());
    assert_eq!(curl("http://claimed.test/", &[]).backend(), "web");
}

fn obeys_the_firewall_for_external_names(cluster: &Cluster, web: &Backend) {
    if !crate::support::installed("nft") {
        return;
    }
    command("nft add table inet host");
    command("nft add chain inet host input { type filter hook input priority 0 ; }");
    command(&format!("nft add rule inet host input iifname != lo tcp dport {} drop", web.port));

    let spec = json!({"type": "ExternalName", "externalName": NODE_IP,
        "ports": [{"port": 80, "targetPort": web.port}]});
    let metadata = json!({"namespace": "kube-public", "name": "node"});
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec});
    let mut object = annotated("node", "/", "node", &[]);
    object["metadata"]["namespace"] = json!("kube-public");
    cluster.apply(&[service, object]);

    // Each request needs a new connection until the node has seen the rule.
    wait_for_status("http://node.test/", &["-H", "echo-header: Connection: close"], 502);
    command("nft delete table inet host");
    wait_for_backend("http://node.test/", "web");
}
