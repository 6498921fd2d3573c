//! Grants, lists and revokes access to a namespace, for `ctl access` and the dashboard.
//!
//! This is a service and not an object with a controller, because a grant's token must never be stored. Each
//! step is an in-process request of the caller, so it passes authorization, admission and audit, and the
//! service gives nobody a right. A change runs to its end even if its client is lost.
//!
//! | module | contents |
//! |---|---|
//! | `operations` | the checks and steps of granting, listing and revoking |
//! | `objects` | the objects of one grant, and how a failed change to them is taken back |
//! | `kubeconfig` | the file that the grantee gets |

mod kubeconfig;
mod objects;
mod operations;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use async_trait::async_trait;
use http::{Method, Response, StatusCode, header};
use serde::Serialize;
use tokio::sync::oneshot;

use super::changes::IMPERSONATOR;
use super::local::LocalClient;
use super::state::Api;
use crate::client::User;
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::{HttpService, ServiceRequest, json_response};
use crate::object::grants::{GrantRequest, PATH, WITHOUT_ROLES};
use crate::object::status::{Result, Status};
use crate::stdx::budget::{KIB, Tenant, Turns};
use objects::Grantee;
use operations::Detail;

/// Leaves room for a bundle of CA certificates.
const REQUEST_BYTES_MAX: usize = 512 * KIB;

pub(crate) struct GrantService {
    api: Arc<Api>,
    /// Lets one change run at a time, which also bounds the tasks that outlive their requests.
    turns: Turns,
}

impl GrantService {
    pub(crate) fn new(api: Arc<Api>) -> Self {
        Self { api, turns: Turns::new(1) }
    }

    /// Runs a change in a task of its own, because the handler of a request is dropped with its connection.
    async fn run_to_end<T: Send + 'static>(
        &self,
        user: &User,
        change: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let turn = self.turns.acquire(&Tenant::caller(&user.name, &user.groups)).await;
        let impersonator = IMPERSONATOR.try_with(Clone::clone).ok().flatten();

        let (sender, receiver) = oneshot::channel();
        self.api.tasks.spawn_once("change of a grant", async move {
            let _turn = turn;
            sender.send(IMPERSONATOR.scope(impersonator, change).await).ok();
        });
        receiver.await.map_err(|_| Status::unavailable("the master is stopping; try again"))?
    }
}

#[async_trait]
impl HttpService for GrantService {
    fn prefix(&self) -> &'static str {
        PATH
    }

    async fn handle(&self, request: ServiceRequest) -> Result<Response<NodeBody>> {
        let ServiceRequest { method, parameters, headers, body, caller, source, .. } = request;
        // A form would override the URL's parameters, by which a federation's hub has authorized a list.
        if method != Method::POST && !body.is_empty() {
            return Err(Status::bad_request(format!("a {method} of grants takes no body")));
        }

        let agent = headers.get(header::USER_AGENT).and_then(|value| value.to_str().ok());
        let user = User::clone(&caller.user);
        let client =
            LocalClient::new(self.api.clone(), user, agent.unwrap_or("")).on_behalf_of(source);

        match method {
            Method::GET => {
                let detail = match parameters.get(WITHOUT_ROLES) {
                    "true" => Detail::WithoutRoles,
                    _ => Detail::WithRoles,
                };
                respond(&operations::list(&client, parameters.get("namespace"), detail).await?)
            }
            Method::POST => {
                let request = parse(&body)?;
                let store = self.api.data.clone();
                let change = async move { operations::grant(&client, &store, &request).await };
                respond(&self.run_to_end(&caller.user, change).await?)
            }
            Method::DELETE => {
                let grantee = Grantee::new(parameters.get("namespace"), parameters.get("name"))?;
                let uid = parameters.all("uid").next().map(str::to_owned);
                let change =
                    async move { operations::revoke(&client, &grantee, uid.as_deref()).await };
                respond(&self.run_to_end(&caller.user, change).await?)
            }
            _ => Err(Status::failure(405, "MethodNotAllowed", "use GET, POST or DELETE")),
        }
    }
}

fn parse(body: &[u8]) -> Result<GrantRequest> {
    if body.len() > REQUEST_BYTES_MAX {
        let message = format!("the request for a grant exceeds {REQUEST_BYTES_MAX} bytes");
        return Err(Status::too_large(message));
    }

    serde_json::from_slice(body)
        .map_err(|error| Status::bad_request(format!("invalid request for a grant: {error}")))
}

fn respond(answer: &impl Serialize) -> Result<Response<NodeBody>> {
    Ok(json_response(StatusCode::OK, serde_json::to_vec(answer).map_err(Status::internal)?))
}
