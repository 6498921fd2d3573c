//! An in-process API server on loopback with a temporary store, and a minimal client for it.
//!
//! The bearer token is used as the user name, because these tests are not about authentication.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use clusterd::api::authn::{Authenticator, Credentials};
use clusterd::api::authz::{Authorizer, Decision};
use clusterd::api::context::Attributes;
use clusterd::api::local::LocalClient;
use clusterd::api::object_store::ObjectStore;
use clusterd::api::resources;
use clusterd::api::server::{self, Api, Listener, Parts};
use clusterd::certificates;
use clusterd::client::User;
use clusterd::interfaces::node::SharedNodeStreams;
use clusterd::object::Value;
use clusterd::object::status::Result;
use clusterd::stdx::clock::SystemClock;
use clusterd::stdx::tasks::Tasks;
use clusterd::store::{Config, Store};
use futures::StreamExt;
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use kube::client::Body;
use serde_json::json;

/// Authenticates a bearer token as the user of that name. The user "nobody" has no permissions.
struct TokenAuth;

#[async_trait]
impl Authenticator for TokenAuth {
    async fn authenticate(&self, credentials: &Credentials) -> Result<Option<User>> {
        let user = |name: &String| User { name: name.clone(), ..User::default() };
        Ok(credentials.bearer.as_ref().filter(|token| *token != "unknown").map(user))
    }
}

#[async_trait]
impl Authorizer for TokenAuth {
    async fn authorize(&self, attributes: &Attributes) -> Decision {
        match attributes.user.name.as_str() {
            "nobody" | "system:anonymous" => Decision::NoOpinion(String::new()),
            "no-secrets"
                if attributes
                    .gvr
                    .as_ref()
                    .is_some_and(|gvr| ["*", "secrets"].contains(&&*gvr.resource)) =>
            {
                Decision::NoOpinion(String::new())
            }
            _ => Decision::Allow(String::new()),
        }
    }
}

/// A running test API server.
pub struct Server {
    api: Arc<Api>,
    url: String,
    tasks: Tasks,
    _dir: tempfile::TempDir,
}

/// A fully read HTTP response.
#[derive(Debug)]
pub struct ApiResponse {
    /// The HTTP status code.
    pub code: StatusCode,
    /// The response headers.
    pub headers: http::HeaderMap,
    /// The body parsed as JSON, or null if it is not JSON.
    pub value: Value,
    /// The body as text.
    pub text: String,
}

impl Server {
    /// Starts a server with every kind and the namespace "default".
    pub async fn start() -> Self {
        let tasks = Tasks::new();
        Self::with_nodes(Arc::new(super::node::Echo(tasks.clone())), tasks).await
    }

    /// Like [`Self::start`], with a custom transport to the nodes.
    pub async fn with_nodes(nodes: SharedNodeStreams, tasks: Tasks) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(Config::new(dir.path().join("store")), &tasks).await.unwrap();
        let parts = Parts {
            data: ObjectStore::new(store),
            kinds: resources::all(),
            virtuals: resources::VIRTUAL.to_vec(),
            authenticator: Arc::new(TokenAuth),
            authorizers: vec![Arc::new(TokenAuth)],
            admission: Vec::new(),
            create_only: HashMap::new(),
            post_only: HashMap::new(),
            documents: HashMap::new(),
            endpoints: HashMap::new(),
            nodes: Some(nodes),
            checks: Vec::new(),
            metrics: Vec::new(),
            clock: SystemClock::shared(),
            tasks: tasks.clone(),
        };
        let api = Api::new(parts);
        let generated = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
        let identity = certificates::Identity {
            certificate_pem: generated.cert.pem(),
            key_pem: generated.signing_key.serialize_pem(),
        };
        let certificate = Arc::new(certificates::SwapCertificate::default());
        certificate.set(&identity).unwrap();
        let tls = certificates::server_config(certificate, &[], &[b"h2", b"http/1.1"]).unwrap();
        let socket = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let url = format!("https://{}", socket.local_addr().unwrap());
        server::serve(&api, Listener { socket, tls: Arc::new(tls), protocols: Vec::new() });
        let this = Self { api, url, tasks, _dir: dir };
        let namespace = json!({"metadata": {"name": "default"}});
        assert_eq!(this.post("/api/v1/namespaces", namespace).await.code, 201);
        this
    }

    /// Shuts the server down gracefully.
    pub async fn stop(self) {
        self.tasks.shutdown().await;
    }

    /// Returns an in-process client for the user `name`.
    pub fn local(&self, name: &str) -> LocalClient {
        let user = User { name: name.to_owned(), ..User::default() };
        LocalClient::new(self.api.clone(), user, "test")
    }

    /// Returns a kube-rs client for the user `token`.
    pub fn client(&self, token: &str) -> kube::Client {
        kube::Client::try_from(self.client_config(token)).unwrap()
    }

    fn client_config(&self, token: &str) -> kube::Config {
        let mut config = kube::Config::new(self.url.parse().unwrap());
        config.accept_invalid_certs = true;
        if !token.is_empty() {
            config.auth_info.token = Some(token.to_owned().into());
        }
        config
    }

    /// Like [`Self::send`], without repeating the request after a 429.
    pub async fn send_once(&self, token: &str, request: Request<Vec<u8>>) -> Response<Body> {
        let mut config = self.client_config(token);
        config.default_retry = false;
        kube::Client::try_from(config).unwrap().send(request.map(Body::from)).await.unwrap()
    }

    /// Sends a request as `token` and returns the response without reading its body.
    pub async fn send(&self, token: &str, request: Request<Vec<u8>>) -> Response<Body> {
        self.client(token).send(request.map(Body::from)).await.unwrap()
    }

    /// Sends one request as "admin" with these headers.
    pub async fn call(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Vec<u8>>,
    ) -> ApiResponse {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        read(self.send("admin", request.body(body.into()).unwrap()).await).await
    }

    /// Sends a GET request.
    pub async fn get(&self, path: &str) -> ApiResponse {
        self.call(Method::GET, path, &[], "").await
    }

    /// Sends a POST request with a JSON body.
    pub async fn post(&self, path: &str, body: Value) -> ApiResponse {
        self.call(Method::POST, path, &[JSON], body.to_string()).await
    }

    /// Sends a PUT request with a JSON body.
    pub async fn put(&self, path: &str, body: Value) -> ApiResponse {
        self.call(Method::PUT, path, &[JSON], body.to_string()).await
    }

    /// Sends a PATCH request with the content type `kind`.
    pub async fn patch(&self, path: &str, kind: &str, body: Value) -> ApiResponse {
        self.call(Method::PATCH, path, &[("content-type", kind)], body.to_string()).await
    }

    /// Sends a DELETE request with optional DeleteOptions.
    pub async fn delete(&self, path: &str, options: Value) -> ApiResponse {
        let body = if options.is_null() { String::new() } else { options.to_string() };
        self.call(Method::DELETE, path, &[JSON], body).await
    }

    /// Returns the type and object of the first `count` events of a watch.
    pub async fn watch(&self, path: &str, count: usize) -> Vec<(String, Value)> {
        self.follow(path).await.take(count).collect().await
    }

    /// Starts a watch and returns its event stream.
    pub async fn follow(
        &self,
        path: &str,
    ) -> impl futures::Stream<Item = (String, Value)> + Unpin + use<> {
        let request = Request::builder().uri(path).body(Vec::new()).unwrap();
        let reply = self.send("admin", request).await;
        assert_eq!(reply.status(), 200, "{path}");
        let body = reply.into_body().into_data_stream().boxed();
        let state = (body, Vec::<u8>::new());
        futures::stream::unfold(state, |(mut body, mut buffer)| async move {
            loop {
                if let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                    let line: Vec<u8> = buffer.drain(..=end).collect();
                    let mut event: Value = serde_json::from_slice(&line).unwrap();
                    let kind = event["type"].as_str().unwrap().to_owned();
                    return Some(((kind, event["object"].take()), (body, buffer)));
                }
                buffer.extend_from_slice(&body.next().await?.unwrap());
            }
        })
        .boxed()
    }
}

/// The JSON content type header.
pub const JSON: (&str, &str) = ("content-type", "application/json");

/// Reads a response's body to the end.
pub async fn read(reply: Response<Body>) -> ApiResponse {
    let (parts, body) = reply.into_parts();
    let bytes = body.collect().await.unwrap().to_bytes();
    ApiResponse {
        code: parts.status,
        headers: parts.headers,
        value: serde_json::from_slice(&bytes).unwrap_or_default(),
        text: String::from_utf8_lossy(&bytes).into_owned(),
    }
}
