//! Reads and validates the spec of a ServiceMonitor or PodMonitor.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::de::DeserializeOwned;

use super::ScrapeConfig;
use super::credentials::{Authorization, CredentialsSpec, KeyReference};
use super::custom::TooManyValues;
use super::duration::parse_duration;
use super::fetch::BODY_BYTES_MAX;
use super::ingest::IngestRules;
use super::relabel::{Rule, RuleError};
use crate::object::quantity::Quantity;
use crate::object::selector::Selector;
use crate::object::{Map, Value};
use crate::observability::monitoring::compiler::{Compiler, RegexError, shorten};
use crate::reconcile::ObjectKey;
use crate::stdx::budget::{Exceeded, KIB};

const ENDPOINTS_MAX: usize = 64;
const RULES_MAX: usize = 256;
/// Each warning becomes an event.
const WARNINGS_MAX: usize = 20;
/// The memory of an endpoint, without its texts and rules.
const ENDPOINT_BYTES: usize = KIB;

/// Why a monitor is not scraped.
#[derive(Debug, thiserror::Error)]
pub(super) enum MonitorError {
    #[error(transparent)]
    Invalid(#[from] FieldError),
    #[error(transparent)]
    TooManyValues(#[from] TooManyValues),
    #[error("the namespace's other monitors take too long to read; this one is read later")]
    Postponed,
    #[error(transparent)]
    TooLarge(#[from] Exceeded),
}

/// What is wrong with one field of a spec. The message is shortened, because it may quote a long value.
#[derive(Debug, thiserror::Error)]
#[error("{}", shorten(&format!("{}: {}", self.path, self.reason)))]
pub(super) struct FieldError {
    /// Such as `spec.endpoints[0].interval`.
    path: String,
    reason: String,
}

impl FieldError {
    fn new(path: &str, reason: impl Display) -> Self {
        // The error is kept for as long as the monitor exists.
        Self { path: shorten(path), reason: shorten(&reason.to_string()) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MonitorKind {
    Service,
    Pod,
}

pub(super) struct Monitor {
    pub(super) kind: MonitorKind,
    pub(super) key: ObjectKey,
    pub(super) selector: Selector,
    /// The namespaces in which it selects, or `None` for all.
    namespaces: Option<Vec<String>>,
    pub(super) job_label: String,
    pub(super) service_target_labels: Vec<String>,
    pub(super) pod_target_labels: Vec<String>,
    pub(super) endpoints: Vec<Endpoint>,
    /// The parts of the spec that have no effect.
    pub(super) warnings: Vec<String>,
}

/// How the selected pods are scraped.
#[derive(Clone, Default)]
pub(super) struct Endpoint {
    /// The name of a Service's port, or of a container's port in a PodMonitor.
    pub(super) port: String,
    pub(super) port_number: Option<i32>,
    pub(super) target_port: Option<IntOrString>,
    pub(super) scheme: String,
    pub(super) path: String,
    pub(super) parameters: BTreeMap<String, Vec<String>>,
    pub(super) interval: Option<Duration>,
    pub(super) timeout: Option<Duration>,
    pub(super) follows_redirects: bool,
    pub(super) body_bytes_max: usize,
    pub(super) relabelings: Vec<Rule>,
    pub(super) rules: Arc<IngestRules>,
    pub(super) credentials: Arc<CredentialsSpec>,
}

/// The fields of an object that have not been read yet.
struct Fields {
    path: String,
    unread: Map,
}

impl Fields {
    fn new(path: String, value: Value) -> Result<Self, FieldError> {
        let mut unread = match value {
            Value::Object(map) => map,
            Value::Null => Map::new(),
            _ => return Err(FieldError::new(&path, "must be an object")),
        };

        unread.retain(|_, value| !value.is_null());
        Ok(Self { path, unread })
    }

    fn error(&self, name: &str, reason: impl Display) -> FieldError {
        FieldError::new(&format!("{}.{name}", self.path), reason)
    }

    fn take<T: DeserializeOwned + Default>(&mut self, name: &str) -> Result<T, FieldError> {
        let value = self.unread.remove(name).map(serde_json::from_value).transpose();
        value.map(Option::unwrap_or_default).map_err(|error| self.error(name, error))
    }

    fn object(&mut self, name: &str) -> Result<Self, FieldError> {
        Self::new(format!("{}.{name}", self.path), self.take(name)?)
    }

    fn list(&mut self, name: &str, items_max: usize) -> Result<Vec<Self>, FieldError> {
        let items: Vec<Value> = self.take(name)?;
        if items.len() > items_max {
            return Err(self.error(name, format!("may have at most {items_max} items")));
        }

        let item = |(index, item)| Self::new(format!("{}.{name}[{index}]", self.path), item);
        items.into_iter().enumerate().map(item).collect()
    }

    /// Reads a limit, of which 0 means none.
    fn limit(&mut self, name: &str) -> Result<Option<usize>, FieldError> {
        Ok(Some(self.take::<usize>(name)?).filter(|limit| *limit > 0))
    }

    fn duration(&mut self, name: &str) -> Result<Option<Duration>, FieldError> {
        let text: String = self.take(name)?;
        let invalid =
            || self.error(name, format!("invalid duration {text:?}: use a form like 30s"));
        (!text.is_empty()).then(|| parse_duration(&text).ok_or_else(invalid)).transpose()
    }

    fn rules(&mut self, name: &str, compiler: &mut Compiler) -> Result<Vec<Rule>, MonitorError> {
        let mut rules = Vec::new();
        for Self { path, unread } in self.list(name, RULES_MAX)? {
            let spec = serde_json::from_value(unread.into());
            let spec = spec.map_err(|error| FieldError::new(&path, error))?;
            match Rule::new(spec, compiler) {
                Ok(rule) => rules.push(rule),
                Err(RuleError::Regex(RegexError::TooLarge(exceeded))) => {
                    return Err(exceeded.into());
                }
                Err(error) => return Err(FieldError::new(&path, error).into()),
            }
        }
        Ok(rules)
    }

    fn key(
        &mut self,
        name: &str,
        resource: &'static str,
    ) -> Result<Option<KeyReference>, FieldError> {
        let mut fields = self.object(name)?;
        let reference =
            KeyReference { resource, name: fields.take("name")?, key: fields.take("key")? };
        match reference.name.as_str() {
            "" => Ok(None),
            object if crate::object::selector::is_dns_subdomain(object) => Ok(Some(reference)),
            object => Err(fields.error("name", format!("{object:?} is not the name of an object"))),
        }
    }

    fn secret_or_config_map(&mut self, name: &str) -> Result<Option<KeyReference>, FieldError> {
        let mut fields = self.object(name)?;
        Ok(fields.key("secret", "secrets")?.or(fields.key("configMap", "configmaps")?))
    }

    fn refuse(&self, names: &[&str], reason: &str) -> Result<(), FieldError> {
        let is_set = |name: &str| self.unread.get(name).is_some_and(has_effect);
        names.iter().find(|name| is_set(name)).map_or(Ok(()), |name| Err(self.error(name, reason)))
    }

    fn warn_about_unread(&self, warnings: &mut Vec<String>) {
        let set = self.unread.iter().filter(|(_, value)| has_effect(value));
        for (name, _) in set.take(WARNINGS_MAX.saturating_sub(warnings.len())) {
            warnings.push(self.error(name, "not supported and has no effect").to_string());
        }
    }
}

/// Whether a value differs from the zero value that charts write for an unused field.
fn has_effect(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(is_set) => *is_set,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => map.values().any(has_effect),
    }
}

impl Monitor {
    pub(super) fn new(
        kind: MonitorKind,
        key: ObjectKey,
        spec: Value,
        config: &ScrapeConfig,
        compiler: &mut Compiler,
    ) -> Result<Self, MonitorError> {
        let mut spec = Fields::new("spec".to_owned(), spec)?;
        let is_trusted = config.trusts(&key.namespace);
        let selector = spec.unread.remove("selector");
        let selector = selector.ok_or_else(|| spec.error("selector", "is required"))?;
        let selector = Selector::from_label_selector(&selector);

        let mut monitor = Self {
            selector: selector.map_err(|error| spec.error("selector", error))?,
            namespaces: Some(vec![key.namespace.clone()]),
            job_label: spec.take("jobLabel")?,
            service_target_labels: Vec::new(),
            pod_target_labels: spec.take("podTargetLabels")?,
            endpoints: Vec::new(),
            warnings: Vec::new(),
            kind,
            key,
        };
        monitor.read_namespaces(spec.object("namespaceSelector")?, is_trusted)?;

        let rules = IngestRules {
            enforces_namespace: !is_trusted,
            is_series_limited: true,
            sample_limit: Some(
                spec.limit("sampleLimit")?.unwrap_or(usize::MAX).min(config.sample_limit),
            ),
            label_limit: spec.limit("labelLimit")?,
            label_name_length_limit: spec.limit("labelNameLengthLimit")?,
            label_value_length_limit: spec.limit("labelValueLengthLimit")?,
            ..IngestRules::default()
        };
        let body_bytes_max = read_body_size_limit(&mut spec)?;
        if kind == MonitorKind::Service {
            monitor.service_target_labels = spec.take("targetLabels")?;
        }

        let field = if kind == MonitorKind::Service { "endpoints" } else { "podMetricsEndpoints" };
        for mut fields in spec.list(field, ENDPOINTS_MAX)? {
            compiler.charge.add(ENDPOINT_BYTES)?;
            let endpoint = monitor.read_endpoint(&mut fields, &rules, compiler)?;
            monitor.endpoints.push(Endpoint { body_bytes_max, ..endpoint });
            fields.warn_about_unread(&mut monitor.warnings);
        }

        if monitor.endpoints.is_empty() {
            return Err(spec.error(field, "needs at least one item").into());
        }
        spec.warn_about_unread(&mut monitor.warnings);
        Ok(monitor)
    }

    pub(super) fn selects_namespace(&self, namespace: &str) -> bool {
        self.namespaces.as_ref().is_none_or(|names| names.iter().any(|name| name == namespace))
    }

    /// The namespace in which the monitor selects, or "" unless there is exactly one.
    pub(super) fn only_namespace(&self) -> &str {
        match self.namespaces.as_deref() {
            Some([only]) => only,
            _ => "",
        }
    }

    fn read_namespaces(&mut self, mut fields: Fields, is_trusted: bool) -> Result<(), FieldError> {
        let any: bool = fields.take("any")?;
        let names: Vec<String> = fields.take("matchNames")?;

        let own = self.key.namespace.clone();
        if !is_trusted && (any || names.iter().any(|name| *name != own)) {
            self.warnings.push(format!("{}: other namespaces are not scraped, because {own} is not in --monitoring-trusted-namespaces", fields.path));
            if !any && !names.contains(&own) {
                self.namespaces = Some(Vec::new());
            }
        } else if any || !names.is_empty() {
            self.namespaces = (!any).then_some(names);
        }
        Ok(())
    }

    fn read_endpoint(
        &mut self,
        fields: &mut Fields,
        rules: &IngestRules,
        compiler: &mut Compiler,
    ) -> Result<Endpoint, MonitorError> {
        fields.refuse(&["oauth2", "proxyUrl", "proxyFromEnvironment"], "not supported")?;

        let rules = IngestRules {
            honor_labels: fields.take("honorLabels")?,
            honor_timestamps: fields.take::<Option<bool>>("honorTimestamps")?.unwrap_or(true),
            metric_relabelings: fields.rules("metricRelabelings", compiler)?,
            ..rules.clone()
        };
        if fields.take::<Option<bool>>("filterRunning")? == Some(false) {
            let warning = fields.error("filterRunning", "pods that have ended are never scraped");
            self.warnings.push(warning.to_string());
        }

        let endpoint = Endpoint {
            port: fields.take("port")?,
            port_number: if self.kind == MonitorKind::Pod {
                fields.take("portNumber")?
            } else {
                None
            },
            target_port: fields.take("targetPort")?,
            scheme: fields.take::<String>("scheme")?.to_ascii_lowercase(),
            path: fields.take("path")?,
            parameters: fields.take("params")?,
            interval: fields.duration("interval")?,
            timeout: fields.duration("scrapeTimeout")?,
            follows_redirects: fields.take::<Option<bool>>("followRedirects")?.unwrap_or(true),
            body_bytes_max: BODY_BYTES_MAX,
            relabelings: fields.rules("relabelings", compiler)?,
            rules: Arc::new(rules),
            credentials: Arc::new(self.read_credentials(fields)?),
        };

        if !matches!(endpoint.scheme.as_str(), "" | "http" | "https") {
            return Err(fields.error("scheme", "must be http or https").into());
        }
        if endpoint.timeout.is_some_and(|timeout| timeout > super::TIMEOUT_MAX) {
            self.warnings.push(fields.error("scrapeTimeout", "is limited to 2m").to_string());
        }
        if endpoint.interval.is_some_and(|interval| interval < super::INTERVAL_MIN) {
            return Err(fields.error("interval", "must be at least 1s").into());
        }
        if endpoint
            .timeout
            .zip(endpoint.interval)
            .is_some_and(|(timeout, interval)| timeout > interval)
        {
            return Err(fields
                .error("scrapeTimeout", "must not be longer than the interval")
                .into());
        }
        Ok(endpoint)
    }

    fn read_credentials(&mut self, fields: &mut Fields) -> Result<CredentialsSpec, FieldError> {
        let no_files = |instead: &str| format!("files of the node are not read: use {instead}");
        fields.refuse(&["bearerTokenFile"], &no_files("authorization.credentials"))?;

        let mut tls = fields.object("tlsConfig")?;
        tls.refuse(&["caFile", "certFile", "keyFile"], &no_files("ca, cert and keySecret"))?;

        let identity = match (tls.secret_or_config_map("cert")?, tls.key("keySecret", "secrets")?) {
            (Some(chain), Some(key)) => Some((chain, key)),
            (None, None) => None,
            _ => return Err(tls.error("cert", "must be set together with keySecret")),
        };

        let spec = CredentialsSpec {
            namespace: self.key.namespace.clone(),
            authorization: read_authorization(fields)?,
            ca: tls.secret_or_config_map("ca")?,
            identity,
            server_name: tls.take("serverName")?,
            skips_verification: tls.take("insecureSkipVerify")?,
        };
        tls.warn_about_unread(&mut self.warnings);
        Ok(spec)
    }
}

fn read_authorization(fields: &mut Fields) -> Result<Option<Authorization>, FieldError> {
    let mut basic = fields.object("basicAuth")?;
    let mut custom = fields.object("authorization")?;
    let username = basic.key("username", "secrets")?;
    let password = basic.key("password", "secrets")?;
    let scheme = Some(custom.take::<String>("type")?).filter(|scheme| !scheme.is_empty());

    let mut all = Vec::new();
    if username.is_some() || password.is_some() {
        all.push(Authorization::Basic { username, password });
    }
    for (scheme, token) in [
        (scheme, custom.key("credentials", "secrets")?),
        (None, fields.key("bearerTokenSecret", "secrets")?),
    ] {
        let scheme = scheme.unwrap_or_else(|| "Bearer".to_owned());
        all.extend(token.map(|token| Authorization::Token { scheme, token }));
    }

    if all.len() > 1 {
        let reason = "set only one of basicAuth, authorization and bearerTokenSecret";
        return Err(FieldError::new(&fields.path, reason));
    }
    Ok(all.pop())
}

/// Reads a size such as `10MB` or `10MiB`. As in Prometheus, both are powers of two.
fn read_body_size_limit(spec: &mut Fields) -> Result<usize, FieldError> {
    let text: String = spec.take("bodySizeLimit")?;
    let number = text.trim_end_matches('B').trim_end_matches('i');
    let suffix = if number.ends_with(char::is_alphabetic) { "i" } else { "" };
    match Quantity::parse(&format!("{number}{suffix}")).map(|size| usize::try_from(size.units())) {
        Ok(Ok(0)) => Ok(BODY_BYTES_MAX),
        Ok(Ok(size)) => Ok(size.min(BODY_BYTES_MAX)),
        _ if text.is_empty() => Ok(BODY_BYTES_MAX),
        _ => {
            Err(spec.error("bodySizeLimit", format!("invalid size {text:?}: use a form like 10MB")))
        }
    }
}
