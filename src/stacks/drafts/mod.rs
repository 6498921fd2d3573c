//! The HTTP service through which the dashboard makes, changes and restores a stack. Each master has it.
//!
//! It acts with a client of the calling user, so it gives nobody a right. It keeps nothing between requests,
//! and reads no file and no variable of the master.
//!
//! | Route | Purpose |
//! |---|---|
//! | `GET /source` | the stored Compose files, sites and variables |
//! | `POST /preview`, `POST /submit` | check a draft and describe it; write it into the Stack |
//! | `POST /restore/plan`, `POST /restore/submit` | the same for a restore from backups |
//! | `POST /webhook` | the address and the secret of the webhook of a stack that follows Git |
//!
//! What is wrong with a user's input is a list of `problems` in a successful response. Such a message may
//! quote a password, and the audit log records the messages of failures.

mod answers;
mod draft;
mod git;
mod restore;
mod stored;
mod turns;

use anyhow::anyhow;
use async_trait::async_trait;
use http::{HeaderValue, Method, Response, StatusCode, header};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::runtime::Handle;

use self::turns::Turns;
use super::scope::ClientOf;
use crate::client::Client;
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::{HttpService, ServiceRequest, json_response};
use crate::model::stack::default_namespace;
use crate::model::stack::kind::Stack;
use crate::model::stack::parts::PartsError;
use crate::model::stack::requests::{RequestError, Requests};
use crate::object::{Status, Value, names, status};
use crate::reconcile::Object;
use crate::stdx::budget::KIB;
use crate::stdx::limits::REQUEST_TIMEOUT;
use crate::stdx::tasks::blocking::spawn_blocking;

const BODY_BYTES_MAX: usize = 256 * KIB;

/// Why a request has no result.
enum Failure {
    /// The user can correct it.
    Input(anyhow::Error),
    Api(Status),
}

type Result<T> = std::result::Result<T, Failure>;

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Api(status)
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<PartsError>() {
            Ok(error) => error.into(),
            Err(error) => Self::Input(error),
        }
    }
}

impl From<PartsError> for Failure {
    fn from(error: PartsError) -> Self {
        match error {
            PartsError::Api(status) => Self::Api(status),
            other => Self::Input(other.into()),
        }
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Api(status) | RequestError::Storing(status) => Self::Api(status),
            RequestError::Parts(error) => error.into(),
            other @ RequestError::Restoring => Self::Input(other.into()),
        }
    }
}

fn conflict(text: &str) -> Failure {
    Status::failure(409, "Conflict", text).into()
}

fn changed_meanwhile() -> Failure {
    conflict("somebody has changed the stack since you opened it; load it again")
}

/// The stack that a request is about.
struct Subject {
    name: String,
    namespace: String,
}

impl Subject {
    /// An empty `namespace` stands for the stack's default one.
    fn new(name: &str, namespace: &str) -> Result<Self> {
        let own = default_namespace(name);
        let namespace = if namespace.is_empty() { &own } else { namespace };

        for (what, label) in [("name", own.as_str()), ("namespace", namespace)] {
            if !names::validate_dns_label(label).is_empty() {
                let advice = "use up to 63 lower-case letters and digits, with - between";
                return Err(anyhow!("the stack's {what} is not valid: {advice}").into());
            }
        }
        Ok(Self { name: name.to_owned(), namespace: namespace.to_owned() })
    }

    fn requests<'a>(&'a self, client: &'a dyn Client) -> Requests<'a> {
        Requests { client, name: &self.name, namespace: &self.namespace }
    }
}

/// Returns the answer to a submission, with which the browser follows the deployment.
fn submitted(stack: Option<Stack>) -> Result<Value> {
    let stack = stack.ok_or_else(changed_meanwhile)?;
    Ok(json!({
        "problems": [],
        "namespace": stack.namespace(),
        "name": stack.stack_name(),
        "objectName": stack.name(),
        "generation": stack.generation(),
    }))
}

fn body<T: DeserializeOwned>(request: &ServiceRequest) -> Result<T> {
    // A page of another origin cannot send this type, so it cannot use the browser's client certificate.
    let content_type = request.headers.get(header::CONTENT_TYPE);
    if !content_type.is_some_and(|own| own.as_bytes().starts_with(b"application/json")) {
        return Err(Status::unsupported_media_type("send the request as application/json").into());
    }

    // The parser's own message may quote a value.
    serde_json::from_slice(&request.body).map_err(|error| {
        let column = error.column();
        Status::bad_request(format!("the body has a wrong field or value at column {column}"))
            .into()
    })
}

async fn answer(client: &dyn Client, request: &ServiceRequest) -> Result<Value> {
    let is_post = request.method == Method::POST;
    match request.path.as_str() {
        "/source" if request.method == Method::GET => {
            let [name, namespace] = ["name", "namespace"].map(|key| request.parameters.get(key));
            stored::describe(Subject::new(name, namespace)?.requests(client)).await
        }
        "/preview" if is_post => draft::preview(client, body(request)?).await,
        "/submit" if is_post => draft::submit(client, body(request)?).await,
        "/webhook" if is_post => git::enable_webhook(client, body(request)?).await,
        "/restore/plan" if is_post => restore::plan(client, body(request)?).await,
        "/restore/submit" if is_post => restore::submit(client, body(request)?).await,
        _ => Err(Status::no_such_path().into()),
    }
}

/// Serves `/clusterd/v1/stacks`.
pub(crate) struct DraftService {
    client_of: ClientOf,
    turns: Turns,
}

impl DraftService {
    pub(crate) fn new(client_of: ClientOf) -> Self {
        Self { client_of, turns: Turns::new() }
    }
}

#[async_trait]
impl HttpService for DraftService {
    fn prefix(&self) -> &'static str {
        "/clusterd/v1/stacks"
    }

    fn body_bytes_max(&self, _path: &str) -> usize {
        BODY_BYTES_MAX
    }

    async fn handle(&self, request: ServiceRequest) -> status::Result<Response<NodeBody>> {
        let turn = self.turns.take(&request.caller.user).await?;
        let client = (self.client_of)((*request.caller.user).clone());
        let runtime = Handle::current();

        // Long computations alternate with requests to the API, so all of it runs on one blocking thread.
        // That thread keeps the turn, and finishes a submission, even if the browser disconnects.
        let work = spawn_blocking(move || {
            let _turn = turn;
            let limited =
                async { tokio::time::timeout(REQUEST_TIMEOUT, answer(&*client, &request)).await };
            match runtime.block_on(limited) {
                Ok(Ok(answer)) => Ok(answer.to_string()),
                Ok(Err(Failure::Input(error))) if request.method == Method::POST => {
                    Ok(json!({"problems": answers::problems(&error)}).to_string())
                }
                Ok(Err(Failure::Input(error))) => Err(Status::bad_request(format!("{error:#}"))),
                Ok(Err(Failure::Api(status))) => Err(status),
                Err(_) => Err(Status::timeout("the cluster has not answered in time")),
            }
        });

        let mut response = json_response(StatusCode::OK, work.await.map_err(Status::internal)??);
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Ok(response)
    }
}
