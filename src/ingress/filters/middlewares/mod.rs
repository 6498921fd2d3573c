//! Builds filters from the settings of Traefik's Middlewares.
//!
//! What only tunes Traefik is ignored with a warning. Anything else that is not supported is an error, for
//! which the caller makes the route refuse all requests.

mod error;
mod guards;
mod messages;
mod step;
mod urls;

use std::sync::Arc;

use http::StatusCode;
use serde::Deserialize;

pub(crate) use self::error::MiddlewareError;
use self::error::OtherFields;
pub(super) use self::step::Step;
use self::urls::UrlStep;
use super::{FilterRule, Filters, RouteSettings};
use crate::ingress::table::{ObjectName, References};
use crate::object::Value;
use crate::stdx::budget::Charge;

/// The memory of a middleware's filter, for each byte of its settings.
const PARSED_BYTES_PER_BYTE: usize = 16;
/// The types without which no more requests are admitted.
const TUNING_ONLY: [&str; 6] =
    ["circuitBreaker", "compress", "contentType", "errors", "grpcWeb", "retry"];

/// A Middleware, as one Ingress or IngressRoute uses it.
pub(crate) struct MiddlewareUse<'a> {
    pub(crate) name: ObjectName,
    pub(crate) user: &'a ObjectName,
    pub(crate) references: &'a References,
}

/// The filters of a route's Middlewares, in order.
#[derive(Debug, Default)]
pub(crate) struct Chain {
    pub(crate) warnings: Vec<String>,
    pub(super) rules: Vec<FilterRule>,
    pub(super) body_bytes_max: Option<u64>,
    is_refusing: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Buffering {
    max_request_body_bytes: Option<u64>,
    #[serde(flatten)]
    other: OtherFields,
}

impl Chain {
    /// Appends a Middleware of the type `kind`.
    pub(crate) fn add(
        &mut self,
        kind: &str,
        settings: &Value,
        usage: &MiddlewareUse<'_>,
        charge: &mut Charge,
    ) -> Result<(), MiddlewareError> {
        charge.add_each(settings.to_string().len(), PARSED_BYTES_PER_BYTE)?;

        match kind {
            "basicAuth" => self.push(Step::Password(guards::basic_auth(settings, usage, charge)?)),
            "forwardAuth" => self.rules.push(guards::forward_auth(settings, usage)?),
            "ipAllowList" | "ipWhiteList" => self.rules.push(guards::allow_list(settings)?),
            "rateLimit" => self.push(Step::RateLimit(guards::rate_limit(settings, usage)?)),
            "headers" => {
                let (headers, cors) = messages::parse(settings)?;
                self.push(Step::Headers(headers));
                self.rules.extend(cors.map(FilterRule::Cors));
            }
            "buffering" => {
                let buffering = Buffering::deserialize(settings)?;
                self.body_bytes_max = buffering.max_request_body_bytes.filter(|bytes| *bytes > 0);
                if let Some(field) = buffering.other.keys().next() {
                    self.ignore(&format!("field {field:.100} of the Middleware {}", usage.name));
                }
            }
            _ if TUNING_ONLY.contains(&kind) => {
                self.ignore(&format!("{kind} Middleware {}", usage.name));
            }
            _ => self.push(Step::Url(UrlStep::parse(kind, settings, charge)?)),
        }

        Ok(())
    }

    fn push(&mut self, step: Step) {
        self.rules.push(FilterRule::Middleware(Arc::new(step)));
    }

    fn ignore(&mut self, what: &str) {
        self.warnings.push(format!("The {what} is ignored: it is not supported"));
    }

    /// Makes the route answer all requests with 503.
    pub(crate) fn refuse(&mut self, problem: &str) {
        self.warnings.insert(0, format!("Requests are refused with 503 because {problem:.600}"));
        self.rules = vec![FilterRule::Respond(StatusCode::SERVICE_UNAVAILABLE)];
        self.is_refusing = true;
    }

    pub(crate) fn is_refusing(&self) -> bool {
        self.is_refusing
    }

    pub(crate) fn into_filters(self, settings: RouteSettings) -> Filters {
        Filters::new(RouteSettings { body_bytes_max: self.body_bytes_max, ..settings }, self.rules)
    }
}
