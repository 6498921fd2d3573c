//! The middlewares rateLimit and inFlightReq. The routes of one object count together, on each node.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderName, HeaderValue, StatusCode};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;

use super::error::{MiddlewareError, OtherFields, refuse_other_fields};
use crate::ingress::filters::RequestInfo;
use crate::ingress::filters::access::AddressRanges;
use crate::ingress::filters::headers::parse_name;
use crate::ingress::filters::rate_limit::{
    ClientCounters, ConnectionPermit, LimitId, Rate, RateLimit,
};
use crate::ingress::table::ObjectName;
use crate::object::Value;
use crate::stdx::encoding::duration;

const DEFAULT_PERIOD: Duration = Duration::from_secs(1);
const PERIOD_MAX: Duration = Duration::from_secs(24 * 3600);
const BURST_MAX: u32 = 100_000;
/// The hasher for the keys of limits. It has no random seed, so that counts survive a change of the route.
const HASHER: BuildHasherDefault<DefaultHasher> = BuildHasherDefault::new();

/// The settings of both middlewares.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LimitSpec {
    average: u32,
    period: Option<IntOrString>,
    burst: u32,
    amount: u32,
    source_criterion: CriterionSpec,
    #[serde(flatten)]
    other: OtherFields,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CriterionSpec {
    ip_strategy: Option<OtherFields>,
    request_header_name: String,
    request_host: bool,
    #[serde(flatten)]
    other: OtherFields,
}

/// What requests have in common if they count together.
#[derive(Debug)]
enum Criterion {
    Client,
    Host,
    Header(HeaderName),
}

/// The limits that have already counted a request. The request can meet the same limit again, in a chain or
/// at its Service.
#[derive(Clone, Default)]
struct PassedLimits(Vec<LimitId>);

#[derive(Debug)]
pub(crate) struct Limit {
    counted: RateLimit,
    criterion: Criterion,
}

impl Limit {
    /// Parses the settings of rateLimit or inFlightReq. `user` is the Ingress or IngressRoute that names the
    /// Middleware.
    pub(super) fn parse(
        kind: &str,
        settings: &Value,
        name: &ObjectName,
        user: &ObjectName,
    ) -> Result<Self, MiddlewareError> {
        let spec = LimitSpec::deserialize(settings)?;
        refuse_other_fields(&spec.other, &[])?;

        let connections_max = (kind == "inFlightReq").then_some(spec.amount);
        let default = if connections_max.is_some() { Criterion::Host } else { Criterion::Client };
        let criterion = spec.source_criterion.parse()?.unwrap_or(default);

        let rate = Rate::with_burst(spec.average, spec.period()?, spec.burst.min(BURST_MAX));
        let id = LimitId {
            namespace: HASHER.hash_one(&user.namespace),
            limit: HASHER.hash_one((&user.name, name, rate)),
        };

        let exempt = AddressRanges::default();
        let counted = RateLimit { id, rates: [rate, None], connections_max, exempt };
        Ok(Self { counted, criterion })
    }

    pub(super) fn admit(
        &self,
        counters: &Arc<ClientCounters>,
        request: &mut Parts,
        info: &RequestInfo<'_>,
    ) -> Result<Option<ConnectionPermit>, StatusCode> {
        let passed = &mut request.extensions.get_or_insert_default::<PassedLimits>().0;
        if passed.contains(&self.counted.id) {
            return Ok(None);
        }
        passed.push(self.counted.id);

        let value = match &self.criterion {
            Criterion::Client => None,
            Criterion::Host => Some(info.host.as_bytes()),
            Criterion::Header(name) => {
                Some(request.headers.get(name).map(HeaderValue::as_bytes).unwrap_or_default())
            }
        };

        // Each value has a limit of its own, which all clients share.
        let limit = HASHER.hash_one((self.counted.id.limit, value));
        let client = if value.is_some() { Ipv4Addr::UNSPECIFIED.into() } else { info.client };

        let admitted =
            self.counted.admit_as(LimitId { limit, ..self.counted.id }, counters, client);
        admitted.map_err(|_| StatusCode::TOO_MANY_REQUESTS)
    }
}

impl LimitSpec {
    fn period(&self) -> Result<Duration, MiddlewareError> {
        let period = match &self.period {
            None => Some(DEFAULT_PERIOD),
            Some(IntOrString::Int(count)) => u64::try_from(*count).ok().map(Duration::from_secs),
            Some(IntOrString::String(text)) => duration::parse_flag(text).ok(),
        };

        match period {
            Some(period) if period.is_zero() => Ok(DEFAULT_PERIOD),
            Some(period) if period <= PERIOD_MAX => Ok(period),
            _ => Err(MiddlewareError::invalid("period", "is not 24h or less")),
        }
    }
}

impl CriterionSpec {
    fn parse(&self) -> Result<Option<Criterion>, MiddlewareError> {
        refuse_other_fields(&self.other, &[])?;

        match (&self.ip_strategy, self.request_header_name.as_str(), self.request_host) {
            (None, "", false) => Ok(None),
            (None, "", true) => Ok(Some(Criterion::Host)),
            (None, name, false) => Ok(Some(Criterion::Header(parse_name(name)?))),
            (Some(strategy), "", false) if strategy.is_empty() => Ok(Some(Criterion::Client)),
            (Some(_), "", false) => {
                let problem = "must be empty: set --ingress-trusted-proxies instead";
                Err(MiddlewareError::invalid("sourceCriterion.ipStrategy", problem))
            }
            _ => Err(MiddlewareError::invalid("sourceCriterion", "has more than one criterion")),
        }
    }
}
