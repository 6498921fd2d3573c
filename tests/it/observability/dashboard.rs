//! The dashboard's files, login links and sessions, on real masters. `embedded/dashboard/e2e` tests the
//! application itself in a browser.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use clusterd::object::Value;
use serde_json::json;

use crate::support::lan::{Lan, Master};
use crate::support::post;
use crate::support::wait::eventually;

const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";

struct Response {
    code: u16,
    /// In lower case.
    head: String,
    body: String,
}

impl Response {
    fn header(&self, name: &str) -> &str {
        let prefix = format!("{name}: ");
        self.head.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or("")
    }

    fn token(&self) -> String {
        let body: Value = serde_json::from_str(&self.body).unwrap();
        body["token"].as_str().expect(&self.body).to_owned()
    }
}

fn curl(master: &Master, path: &str, options: &[&str]) -> Response {
    let mut command = Command::new("curl");
    command.args(["--silent", "--insecure", "--include", "--noproxy", "*", "--max-time", "60"]);
    command.args(options).arg(format!("{}{path}", master.url()));
    let output = master.space.run(move || command.output().unwrap());
    let text = String::from_utf8_lossy(&output.stdout);
    let (head, body) = text.split_once("\r\n\r\n").expect("curl got no response");
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    Response { code, head: head.to_lowercase(), body: body.to_owned() }
}

fn send(master: &Master, method: &str, path: &str, token: &str) -> Response {
    curl(
        master,
        path,
        &["--request", method, "--header", &format!("Authorization: Bearer {token}")],
    )
}

fn redeem(master: &Master, link: &str, header: &str) -> Response {
    let body = json!({"code": link.trim().split_once("#login=").unwrap().1}).to_string();
    curl(master, "/ui/auth/redeem", &["--json", &body, "--header", header])
}

#[test]
fn files_are_public_and_have_a_strict_policy() {
    let Some(lan) = Lan::start(1) else { return };
    let master = &lan.masters[0];
    let mut nonces = Vec::new();
    for path in ["/ui", "/ui/", "/ui/resources/pods/default/app.js"] {
        let page = curl(master, path, &[]);
        assert_eq!((page.code, page.header("content-type")), (200, "text/html; charset=utf-8"));
        let policy = page.header("content-security-policy");
        assert!(policy.starts_with("default-src 'none'; script-src 'self'; "), "{policy}");
        assert!(!page.head.contains("unsafe") && !page.head.contains("sandbox"), "{}", page.head);
        let nonce = &policy.split_once("'nonce-").unwrap().1[..32];
        assert!(page.body.contains(nonce) && !nonces.contains(&nonce.to_owned()));
        nonces.push(nonce.to_owned());
    }
    for path in ["/ui/app.js", "/ui/app.css", "/ui/licenses.txt"] {
        let (plain, compressed) = (curl(master, path, &[]), curl(master, path, &["--compressed"]));
        assert_eq!((plain.code, plain.header("content-encoding")), (200, ""));
        assert_eq!(compressed.header("content-encoding"), "gzip");
        assert!(plain.body.len() > 10_000 && plain.body == compressed.body, "{path}");
        let condition = format!("If-None-Match: {}", plain.header("etag").replace("w/", "W/"));
        assert_eq!(curl(master, path, &["--header", &condition]).code, 304);
    }
    assert_eq!(curl(master, "/ui/", &["--data", "x"]).code, 405);
    for path in ["/ui/auth/links", "/ui/auth/session", "/ui/editor/read"] {
        assert_eq!(curl(master, path, &["--request", "POST"]).code, 401);
    }
    // A page that a pod serves through the API must not share the dashboard's origin.
    let proxied = curl(master, "/api/v1/namespaces/default/pods/web/proxy/", &[]);
    assert_eq!(proxied.header("content-security-policy"), "sandbox");
}

#[test]
fn a_link_works_once_and_its_session_works_on_every_master() {
    let Some(lan) = Lan::start(2) else { return };
    let (first, second) = (&lan.masters[0], &lan.masters[1]);
    let link = first.must("ctl dashboard -n shop");
    assert!(
        link.starts_with("https://") && link.contains(":6443/ui/?namespace=shop#login="),
        "{link}"
    );
    for header in ["Origin: https://other.example", "Sec-Fetch-Site: same-site"] {
        assert_eq!(redeem(second, &link, header).code, 403, "{header}");
    }
    let origin = format!("Origin: {}", second.url());
    let redeemed = redeem(second, &link, &origin);
    assert_eq!(redeemed.header("set-cookie"), "");
    let token = redeemed.token();
    assert_eq!(redeem(first, &link, "Sec-Fetch-Site: same-origin").code, 401);
    assert_eq!(send(second, "GET", SECRETS, &token).code, 200);
    let secrets = send(first, "GET", SECRETS, &token);
    assert!(secrets.body.contains("dashboard-session-") && !secrets.body.contains(&token));
    assert_eq!(send(first, "POST", "/ui/auth/links", &token).code, 403);
    assert_eq!(send(first, "DELETE", "/ui/auth/session", &token).code, 200);
    assert_eq!(send(first, "GET", SECRETS, &token).code, 401);
    eventually("the other master ends the session", || {
        (send(second, "GET", SECRETS, &token).code == 401).then_some(())
    });

    let token = redeem(second, &first.must("ctl dashboard --as ann"), &origin).token();
    let refused = send(first, "GET", SECRETS, &token);
    assert!(refused.code == 403 && refused.body.contains("ann"), "{}", refused.body);
}

#[test]
fn a_session_has_the_rights_of_its_token_and_ends_with_it() {
    let Some(lan) = Lan::start(1) else { return };
    let master = &lan.masters[0];
    let create = |path: &'static str, body: Value| {
        let access = master.access();
        master.space.run(move || post(&access, path, &body))
    };
    create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "dev"}}));
    let bind = |role: &str| {
        create(
            "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings",
            json!({"metadata": {"name": role},
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
                "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "dev"}]}),
        );
    };
    bind("view");
    let issued =
        create("/api/v1/namespaces/default/serviceaccounts/dev/token", json!({"spec": {}}));
    let original = issued["status"]["token"].as_str().unwrap();
    assert_eq!(send(master, "POST", "/ui/auth/session", "wrong").code, 401);
    let token = send(master, "POST", "/ui/auth/session", original).token();
    let status = |path: &str| send(master, "GET", path, &token).code;
    let pods = "/api/v1/namespaces/default/pods";
    eventually("the binding takes effect", || (status(pods) == 200).then_some(()));
    assert_eq!((status("/api/v1/pods"), status(SECRETS)), (403, 403));

    // The role `edit` may impersonate the namespace's service accounts.
    bind("edit");
    let bearer = format!("Authorization: Bearer {original}");
    let as_other = "Impersonate-User: system:serviceaccount:default:other";
    let options = ["--request", "POST", "--header", &bearer, "--header", as_other];
    let sign_in = || Some(curl(master, "/ui/auth/session", &options)).filter(|it| it.code == 200);
    let other = eventually("dev may impersonate", sign_in).token();
    assert_eq!(send(master, "GET", "/api", &other).code, 200);
    master.must("ctl delete rolebinding edit");
    eventually("the impersonation ends", || {
        (send(master, "GET", "/api", &other).code == 401).then_some(())
    });

    master.must("ctl delete serviceaccount dev");
    eventually("the session ends", || (status(pods) == 401).then_some(()));
}

#[test]
fn signing_out_ends_an_open_watch() {
    let Some(lan) = Lan::start(1) else { return };
    let master = &lan.masters[0];
    let link = master.must("ctl dashboard");
    let token = redeem(master, &link, "Sec-Fetch-Site: same-origin").token();

    let mut command = Command::new("curl");
    command.args(["--silent", "--insecure", "--no-buffer", "--noproxy", "*", "--max-time", "600"]);
    command.args(["--oauth2-bearer", &token]).stdout(Stdio::piped());
    command.arg(format!("{}/api/v1/namespaces?watch=true", master.url()));
    let mut watch = master.space.run(move || command.spawn()).unwrap();

    let mut event = String::new();
    BufReader::new(watch.stdout.as_mut().unwrap()).read_line(&mut event).unwrap();
    assert!(event.contains("ADDED"), "{event}");

    assert_eq!(send(master, "DELETE", "/ui/auth/session", &token).code, 200);
    eventually("the watch ends", || watch.try_wait().unwrap());
}

#[test]
fn a_disabled_dashboard_is_not_served() {
    let Some(mut lan) = Lan::new(1) else { return };
    let master = &mut lan.masters[0];
    master.start("--disable dashboard");
    master.ready();
    assert_ne!(curl(master, "/ui/", &[]).code, 200);
    let output = master.run("ctl dashboard");
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && message.contains("--disable dashboard"), "{message}");
}

#[test]
fn component_statuses_have_a_row_each() {
    let Some(lan) = Lan::start(1) else { return };
    for line in ["ctl get componentstatuses", "ctl get componentstatuses store"] {
        let table = lan.masters[0].must(line);
        let words: Vec<&str> = table.split_whitespace().collect();
        assert!(words.windows(3).any(|row| row == ["store", "Healthy", "ok"]), "{table}");
    }
}
