//! Validating and mutating admission policies, over HTTPS.

use clusterd::object::Value;
use serde_json::json;

use crate::support::api::{ApiResponse, JSON, Server, read};

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const MERGE: &str = "application/merge-patch+json";

fn named(name: &str, spec: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": spec})
}

fn rules(resource: &str) -> Value {
    json!({"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["*"], "resources": [resource]}]})
}

#[track_caller]
fn expect(response: ApiResponse, code: u16, text: &str) -> ApiResponse {
    assert!(
        response.code == code && response.text.contains(text),
        "{}: {}",
        response.code,
        response.text
    );
    response
}

/// Creates a policy and its binding. The policy matches pods unless it has `matchConstraints`.
async fn install(server: &Server, name: &str, mut policy: Value, mut binding: Value) {
    let phase = if policy["mutations"].is_null() { "validating" } else { "mutating" };
    policy.as_object_mut().unwrap().entry("matchConstraints").or_insert(rules("pods"));
    binding["policyName"] = name.into();
    for (resource, spec) in [("policies", policy), ("policybindings", binding)] {
        let path = format!("{GROUP}/{phase}admission{resource}");
        let created = expect(server.post(&path, named(name, spec)).await, 201, "");
        assert_eq!(created.headers.get("warning"), None);
    }
}

async fn change(server: &Server, path: &str, spec: Value) {
    expect(server.patch(&format!("{GROUP}/{path}"), MERGE, json!({"spec": spec})).await, 200, "");
}

async fn try_pod(server: &Server, image: &str) -> ApiResponse {
    let pod = named("web", json!({"containers": [{"name": "app", "image": image}]}));
    server.post(&format!("{PODS}?dryRun=All"), pod).await
}

fn deny() -> Value {
    json!({"validationActions": ["Deny"]})
}

fn apply(expression: &str) -> Value {
    json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}})
}

fn json_patch(expression: &str) -> Value {
    json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}})
}

#[tokio::test]
async fn a_binding_denies_warns_or_only_audits() {
    let server = Server::start().await;
    let policy = json!({
        "matchConditions": [{"name": "a", "expression": "object.spec.containers[0].image != 'exempt'"}],
        "variables": [
            {"name": "unread", "expression": "object.missing"},
            {"name": "image", "expression": "object.spec.containers[0].image"},
        ],
        "validations": [{
            "expression": "variables.image.contains(':')",
            "messageExpression": "request.userInfo.username + ' in ' + namespaceObject.metadata.name",
            "reason": "Forbidden",
        }],
    });
    install(&server, "p", policy, deny()).await;
    expect(try_pod(&server, "web:1").await, 201, "");
    expect(try_pod(&server, "exempt").await, 201, "");
    let text = "ValidatingAdmissionPolicy 'p' with binding 'p' denied request: admin in default";
    expect(try_pod(&server, "web").await, 403, text);
    for (action, warnings) in [("Warn", 1), ("Audit", 0)] {
        change(
            &server,
            "validatingadmissionpolicybindings/p",
            json!({"validationActions": [action]}),
        )
        .await;
        let response = expect(try_pod(&server, "web").await, 201, "");
        assert_eq!(response.headers.get_all("warning").iter().count(), warnings);
    }
    server.stop().await;
}

#[tokio::test]
async fn a_policy_that_fails_on_everything_can_be_changed_and_deleted() {
    let server = Server::start().await;
    let all = json!({"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": ["*/*"]});
    let policy = json!({"matchConstraints": {"resourceRules": [all]}, "validations": [{"expression": "object.x == 1"}]});
    install(&server, "p", policy, deny()).await;
    for (failure_policy, code, text) in
        [("Ignore", 201, ""), ("Fail", 422, "resulted in error: no such key: x")]
    {
        change(&server, "validatingadmissionpolicies/p", json!({"failurePolicy": failure_policy}))
            .await;
        expect(try_pod(&server, "web").await, code, text);
    }
    expect(
        server.delete(&format!("{GROUP}/validatingadmissionpolicies/p"), json!({})).await,
        200,
        "",
    );
    expect(try_pod(&server, "web").await, 201, "");
    server.stop().await;
}

#[tokio::test]
async fn every_selected_parameter_must_pass_in_its_current_revision() {
    let server = Server::start().await;
    let policy = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "validations": [{"expression": "object.spec.containers.all(c, c.image != params.data.banned)"}],
    });
    let mut binding = deny();
    binding["paramRef"] =
        json!({"selector": {"matchLabels": {"on": "yes"}}, "parameterNotFoundAction": "Deny"});
    install(&server, "p", policy, binding).await;
    expect(try_pod(&server, "a").await, 422, "no params found");
    for (name, on, code) in [("a", "yes", 422), ("b", "yes", 422), ("c", "no", 201)] {
        let map =
            json!({"metadata": {"name": name, "labels": {"on": on}}, "data": {"banned": name}});
        expect(server.post(MAPS, map).await, 201, "");
        expect(try_pod(&server, name).await, code, "");
    }
    server.patch(&format!("{MAPS}/a"), MERGE, json!({"data": {"banned": "c"}})).await;
    expect(try_pod(&server, "c").await, 422, "failed expression");
    change(&server, "validatingadmissionpolicies/p", json!({"paramKind": {"kind": "Nothing"}}))
        .await;
    expect(try_pod(&server, "a").await, 422, "failed to find resource referenced by paramKind");
    server.stop().await;
}

#[tokio::test]
async fn an_expression_can_make_two_authorization_checks() {
    let server = Server::start().await;
    let two = "authorizer.requestResource.check('use').allowed() && authorizer.path('/a').check('get').allowed()";
    install(&server, "two", json!({"validations": [{"expression": two}]}), deny()).await;
    expect(try_pod(&server, "web").await, 201, "");
    let three = "['a', 'b', 'c'].all(verb, authorizer.requestResource.check(verb).allowed())";
    install(&server, "three", json!({"validations": [{"expression": three}]}), deny()).await;
    expect(try_pod(&server, "web").await, 422, "actual cost limit exceeded");
    server.stop().await;
}

#[tokio::test]
async fn mutations_merge_get_defaults_and_are_reinvoked() {
    let server = Server::start().await;
    let count = apply(
        "Object{metadata: Object.metadata{labels: {'n': string(size(object.spec.containers))}}}",
    );
    let mutations = [
        apply(
            "Object{spec: Object.spec{containers: [Object.spec.containers{name: 'side', image: 's:1'}]}}",
        ),
        json_patch(
            "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b'), value: 'c'}]",
        ),
        json_patch(
            "[JSONPatch{op: 'test', path: '/kind', value: 'x'}, JSONPatch{op: 'remove', path: '/spec'}]",
        ),
    ];
    install(&server, "a", json!({"reinvocationPolicy": "Never", "mutations": [count]}), json!({}))
        .await;
    install(
        &server,
        "b",
        json!({"reinvocationPolicy": "Never", "mutations": mutations}),
        json!({}),
    )
    .await;
    let pod = expect(try_pod(&server, "web:1").await, 201, "side").value;
    assert_eq!(pod["metadata"]["labels"], json!({"n": "1", "a/b": "c"}));
    assert!((0..2).all(|at| pod["spec"]["containers"][at]["imagePullPolicy"] == "IfNotPresent"));
    change(&server, "mutatingadmissionpolicies/a", json!({"reinvocationPolicy": "IfNeeded"})).await;
    assert_eq!(try_pod(&server, "web").await.value["metadata"]["labels"]["n"], "2");

    for (mutation, text) in [
        (apply("Object{spec: Object.spec{tolerations: []}}"), "may not mutate atomic"),
        (apply("Object{spec: Object.status{}}"), "unexpected type name"),
        (apply("Object{spce: 1}"), "not declared in schema"),
        (json_patch("[JSONPatch{op: 'add', path: '/spce', value: 1}]"), "unknown field"),
        (json_patch("[JSONPatch{op: 'remove', path: '/a/b'}]"), "JSON Patch: "),
    ] {
        for (failure_policy, code, text) in [("Fail", 403, text), ("Ignore", 201, "")] {
            let spec = json!({"failurePolicy": failure_policy, "mutations": [mutation]});
            change(&server, "mutatingadmissionpolicies/b", spec).await;
            expect(try_pod(&server, "web").await, code, text);
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn invalid_expressions_are_rejected_and_type_errors_reported_in_the_status() {
    let server = Server::start().await;
    let path = format!("{GROUP}/validatingadmissionpolicies");
    for (expression, code, text) in [
        ("1 +", 422, "compilation failed"),
        ("params.a == 1", 422, "undeclared reference to 'params'"),
        ("request.user == ''", 422, "undefined field 'user'"),
        ("object.spec.hostPID", 422, "must evaluate to bool but got dyn"),
        ("object.spec.priority > '1'", 201, ""),
    ] {
        let spec =
            json!({"matchConstraints": rules("pods"), "validations": [{"expression": expression}]});
        let response = expect(server.post(&path, named("p", spec)).await, code, text);
        let Some(version) = response.value["metadata"]["resourceVersion"].as_str() else {
            continue;
        };
        let events = server.watch(&format!("{path}?watch=1&resourceVersion={version}"), 1).await;
        let status = &events[0].1["status"];
        assert_eq!(status["observedGeneration"], 1);
        let warning = &status["typeChecking"]["expressionWarnings"][0];
        assert_eq!(warning["fieldRef"], "spec.validations[0].expression");
        assert!(warning["warning"].as_str().unwrap().contains("applied to '(int, string)'"));
    }
    server.stop().await;
}

#[tokio::test]
async fn parameters_and_authorization_checks_use_the_permissions_of_the_user() {
    let server = Server::start().await;
    let post = async |path: &str, body: Value| {
        let request = http::Request::post(path).header(JSON.0, JSON.1);
        read(server.send("no-secrets", request.body(body.to_string().into_bytes()).unwrap()).await)
            .await
    };
    let check = "authorizer.group('').resource('secrets').check('get').allowed()";
    for (name, kind, code, text) in
        [("a", "ConfigMap", 201, ""), ("b", "Secret", 422, "permission")]
    {
        let policy = json!({
            "paramKind": {"apiVersion": "v1", "kind": kind},
            "matchConstraints": rules("configmaps"),
            "validations": [{"expression": check}],
        });
        install(&server, name, policy.clone(), deny()).await;
        let mut binding = deny();
        binding["policyName"] = name.into();
        binding["paramRef"] = json!({"name": "x", "parameterNotFoundAction": "Allow"});
        for (resource, spec) in [("policies", policy), ("policybindings", binding)] {
            let path = format!("{GROUP}/validatingadmission{resource}?dryRun=All");
            expect(post(&path, named("own", spec)).await, code, text);
        }
    }
    let map = json!({"metadata": {"name": "a"}});
    expect(post(MAPS, map.clone()).await, 422, "failed expression");
    expect(server.post(MAPS, map).await, 201, "");
    server.stop().await;
}

#[tokio::test]
async fn custom_resources_are_parameters_and_are_mutated_in_the_matched_version() {
    use futures::StreamExt;
    const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let server = Server::start().await;
    let texts = json!({"type": "object", "additionalProperties": {"type": "string"}});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": texts}}});
    let versions = ["v1", "v2"].map(
        |name| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema}),
    );
    let definition = json!({
        "group": "a.io", "scope": "Cluster", "versions": versions,
        "names": {"plural": "widgets", "kind": "Widget"},
    });
    expect(server.post(DEFINITIONS, named("widgets.a.io", definition)).await, 201, "");
    let events = server.follow(&format!("{DEFINITIONS}?watch=1")).await;
    assert!(
        events.any(|(_, it)| async move { it.to_string().contains("InitialNamesAccepted") }).await
    );
    let create = async |name: &str| {
        let mut widget = named(name, json!({"own": name}));
        (widget["apiVersion"], widget["kind"]) = ("a.io/v1".into(), "Widget".into());
        expect(server.post("/apis/a.io/v1/widgets", widget).await, 201, "").value
    };
    create("param").await;
    let rule = json!({"apiGroups": ["a.io"], "apiVersions": ["v2"], "operations": ["*"], "resources": ["*"]});
    let policy = json!({
        "paramKind": {"apiVersion": "a.io/v2", "kind": "Widget"},
        "matchConstraints": {"resourceRules": [rule]},
        "reinvocationPolicy": "Never",
        "mutations": [apply("Object{spec: {'object': object.apiVersion, 'param': params.apiVersion}}")],
    });
    install(
        &server,
        "p",
        policy,
        json!({"paramRef": {"name": "param", "parameterNotFoundAction": "Deny"}}),
    )
    .await;
    let widget = create("a").await;
    assert_eq!(widget["apiVersion"], "a.io/v1");
    assert_eq!(widget["spec"], json!({"own": "a", "object": "a.io/v2", "param": "a.io/v2"}));
    server.stop().await;
}
