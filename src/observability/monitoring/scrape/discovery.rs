//! Computes the targets of a pod from its annotations, those of its Services, and the monitors.
//!
//! Labels follow the `prometheus` Helm chart for annotations, and prometheus-operator for monitors.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use url::Url;

use super::credentials::CredentialsSpec;
use super::duration::{format_duration, parse_duration};
use super::fetch::{BODY_BYTES_MAX, HttpSource};
use super::ingest::IngestRules;
use super::meta_labels::{self, sanitize_name};
use super::monitor::{Endpoint, Monitor, MonitorKind};
use super::relabel::{LabelMap, relabel, value_of};
use super::target::{Source, TargetSpec};
use super::target_list::{TargetLimit, TargetList};
use super::{INTERVAL_MIN, ScrapeConfig, TIMEOUT_DEFAULT, TIMEOUT_MAX};
use crate::observability::monitoring::compiler::shorten;
use crate::observability::monitoring::deadline::{Deadline, TooSlow};
use crate::observability::monitoring::storage::{Labels, NAMESPACE};
use crate::reconcile::Object;

const ANNOTATION_PREFIX: &str = "prometheus.io/";
const ADDRESS: &str = "__address__";
const SCHEME: &str = "__scheme__";
const PATH: &str = "__metrics_path__";
const INTERVAL: &str = "__scrape_interval__";
const TIMEOUT: &str = "__scrape_timeout__";
const PARAMETER_PREFIX: &str = "__param_";
/// No longer URL can be requested.
const URL_BYTES_MAX: usize = 64 * 1024;

/// One port of a pod, possibly found through a Service.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub(super) pod: &'a Pod,
    pub(super) ip: IpAddr,
    pub(super) port: i32,
    pub(super) service: Option<&'a Service>,
    pub(super) service_port: Option<&'a ServicePort>,
    /// The container that declares the port.
    pub(super) container: Option<(&'a Container, &'a ContainerPort)>,
}

fn annotation<'a>(metadata: &'a ObjectMeta, name: &str) -> &'a str {
    let annotations = metadata.annotations.as_ref();
    annotations.map_or("", |all| value_of(all, &format!("{ANNOTATION_PREFIX}{name}")))
}

pub(super) fn has_scrape_annotation(metadata: &ObjectMeta) -> bool {
    annotation(metadata, "scrape") == "true"
}

/// Returns the address of a pod, unless it has ended: its address may then belong to another pod. A stopped
/// pod has none either, so that it does not count as a target that is down.
pub(super) fn scrape_ip(pod: &Pod) -> Option<IpAddr> {
    let status = pod.status.as_ref()?;
    let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    if has_ended || crate::model::stack::pods::should_be_stopped(pod) {
        return None;
    }
    status.pod_ip.as_ref()?.parse().ok()
}

pub(super) fn service_selects(service: &Service, pod: &impl Object) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|selector| {
        !selector.is_empty()
            && service.namespace() == pod.namespace()
            && selector.iter().all(|(key, value)| pod.label(key) == Some(value.as_str()))
    })
}

impl Monitor {
    /// Whether the monitor selects a Service, or a pod if it is a PodMonitor.
    pub(super) fn selects(&self, metadata: &ObjectMeta) -> bool {
        self.selects_namespace(metadata.namespace.as_deref().unwrap_or(""))
            && self.selector.matches_labels(metadata.labels.as_ref())
    }
}

fn is_tcp(protocol: Option<&str>) -> bool {
    protocol.is_none_or(|protocol| protocol == "TCP")
}

impl<'a> Candidate<'a> {
    /// The TCP ports that the pod's containers and sidecars declare.
    fn container_ports(self) -> impl Iterator<Item = Self> {
        let containers = self.pod.spec.iter().flat_map(|spec| {
            let init = spec.init_containers.iter().flatten();
            spec.containers.iter().chain(init.filter(|it| it.restart_policy.is_some()))
        });
        let ports = containers.flat_map(|container| {
            container.ports.iter().flatten().map(move |port| (container, port))
        });
        ports.filter(|(_, port)| is_tcp(port.protocol.as_deref())).map(move |container| Self {
            port: container.1.container_port,
            container: Some(container),
            ..self
        })
    }

    fn is_container_port(&self, wanted: &IntOrString) -> bool {
        match wanted {
            IntOrString::Int(number) => self.port == *number,
            IntOrString::String(name) => {
                self.container.is_some_and(|(_, port)| port.name.as_ref() == Some(name))
            }
        }
    }

    /// Finds a port by name or number. A number need not be declared.
    fn with_port(self, wanted: &IntOrString) -> Option<Self> {
        self.container_ports().find(|port| port.is_container_port(wanted)).or(match wanted {
            IntOrString::Int(number) => Some(Self { port: *number, ..self }),
            IntOrString::String(_) => None,
        })
    }

    /// The pod's ports behind the TCP ports of the Service.
    fn service_ports(self) -> impl Iterator<Item = Self> {
        let spec = self.service.and_then(|service| service.spec.as_ref());
        let ports = spec.into_iter().flat_map(|spec| spec.ports.iter().flatten());
        ports.filter(|port| is_tcp(port.protocol.as_deref())).filter_map(move |port| {
            let wanted = port.target_port.clone().unwrap_or(IntOrString::Int(port.port));
            Self { service_port: Some(port), ..self }.with_port(&wanted)
        })
    }

    /// The ports that an endpoint of a monitor selects.
    fn selected_ports(self, endpoint: &Endpoint) -> Vec<Self> {
        let number = endpoint.port_number.map(IntOrString::Int);
        let wanted = number.as_ref().or(endpoint.target_port.as_ref());
        match (self.service, endpoint.port.as_str(), wanted) {
            (None, "", None) => self.container_ports().collect(),
            (None, "", Some(wanted)) => self.with_port(wanted).into_iter().collect(),
            (None, name, _) => {
                self.with_port(&IntOrString::String(name.into())).into_iter().collect()
            }
            (Some(_), "", None) => self.service_ports().collect(),
            (Some(_), "", Some(wanted)) => {
                let served = self.service_ports().find(|port| port.is_container_port(wanted));
                served.or_else(|| self.with_port(wanted)).into_iter().collect()
            }
            (Some(_), name, _) => {
                let has_name = |port: &ServicePort| port.name.as_deref() == Some(name);
                self.service_ports().filter(|it| it.service_port.is_some_and(has_name)).collect()
            }
        }
    }
}

/// Computes targets under one configuration.
pub(super) struct Discovery {
    config: ScrapeConfig,
    /// The settings of annotated pods and Services.
    annotated: Endpoint,
}

impl Discovery {
    pub(super) fn new(config: ScrapeConfig) -> Self {
        let rules = IngestRules {
            honor_labels: true,
            honor_timestamps: true,
            enforces_namespace: true,
            is_series_limited: true,
            sample_limit: Some(config.sample_limit),
            ..IngestRules::default()
        };

        let credentials =
            CredentialsSpec { skips_verification: true, ..CredentialsSpec::default() };

        let annotated = Endpoint {
            follows_redirects: true,
            body_bytes_max: BODY_BYTES_MAX,
            rules: Arc::new(rules),
            credentials: Arc::new(credentials),
            ..Endpoint::default()
        };

        Self { config, annotated }
    }

    /// Adds the targets of a pod to `list`. `services` must include those that select it.
    pub(super) fn add_targets(
        &self,
        pod: &Pod,
        services: &[Arc<Service>],
        monitors: &[&Monitor],
        list: &mut TargetList,
    ) -> Result<(), TargetLimit> {
        let Some(ip) = scrape_ip(pod) else { return Ok(()) };
        let direct =
            Candidate { pod, ip, port: 80, service: None, service_port: None, container: None };
        let services = services.iter().filter(|service| service_selects(service, pod));
        let through_services =
            services.map(|service| Candidate { service: Some(&**service), ..direct });

        for candidate in [direct].into_iter().chain(through_services) {
            let (kind, metadata) = match candidate.service {
                Some(service) => (MonitorKind::Service, &service.metadata),
                None => (MonitorKind::Pod, &pod.metadata),
            };
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            if has_scrape_annotation(metadata) && phase != Some("Pending") {
                self.add_annotated(candidate, metadata, list)?;
            }

            for monitor in monitors.iter().filter(|monitor| monitor.kind == kind) {
                list.deadline.check()?;
                if monitor.selects(metadata) {
                    self.add_monitored(candidate, metadata, monitor, list)?;
                }
            }
        }

        Ok(())
    }

    fn add_monitored(
        &self,
        candidate: Candidate<'_>,
        selected: &ObjectMeta,
        monitor: &Monitor,
        list: &mut TargetList,
    ) -> Result<(), TargetLimit> {
        for (index, endpoint) in monitor.endpoints.iter().enumerate() {
            list.deadline.check()?;
            for port in candidate.selected_ports(endpoint) {
                let deadline = &mut list.deadline;
                if let Some(target) =
                    self.monitored_target(port, selected, monitor, index, deadline)?
                {
                    list.push(target)?;
                }
            }
        }
        Ok(())
    }

    fn add_annotated(
        &self,
        candidate: Candidate<'_>,
        metadata: &ObjectMeta,
        list: &mut TargetList,
    ) -> Result<(), TargetLimit> {
        let pool = candidate.service.map_or("kubernetes-pods", |_| "kubernetes-service-endpoints");
        let text = annotation(metadata, "port");
        let wanted =
            text.parse().map_or_else(|_| IntOrString::String(text.into()), IntOrString::Int);
        let target_port = (!text.is_empty()).then_some(wanted);

        let mut ports = candidate.selected_ports(&Endpoint { target_port, ..Endpoint::default() });
        let has_no_port = ports.is_empty();
        ports.extend(has_no_port.then_some(candidate));

        for port in ports {
            let labels = self.annotated_labels(port, metadata, pool);
            let deadline = &mut list.deadline;
            let target =
                self.finish_target(pool.into(), port, &self.annotated, labels, deadline)?;
            let Some(mut target) = target else { continue };

            if has_no_port && !text.is_empty() {
                let reason = format!("{ANNOTATION_PREFIX}port: the pod has no port {text:?}");
                target.source = Source::Invalid(shorten(&reason));
            }
            list.push(target)?;
        }
        Ok(())
    }

    fn annotated_labels(&self, port: Candidate<'_>, metadata: &ObjectMeta, pool: &str) -> LabelMap {
        let own_labels = metadata.labels.iter().flatten();
        let mut labels: LabelMap =
            own_labels.map(|(name, value)| (sanitize_name(name), value.clone())).collect();
        labels.retain(|name, _| !name.starts_with("__"));
        labels.entry("job".to_owned()).or_insert_with(|| pool.to_owned());
        self.add_request_labels(port, &self.annotated, &mut labels);

        for (key, value) in metadata.annotations.iter().flatten() {
            let name = match key.strip_prefix(ANNOTATION_PREFIX).unwrap_or("") {
                "scheme" => SCHEME.to_owned(),
                "path" => PATH.to_owned(),
                name if name.starts_with("param_") => format!("__{}", sanitize_name(name)),
                _ => continue,
            };
            labels.insert(name, value.clone());
        }

        let node = port.pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
        labels.extend(node.map(|node| ("node".to_owned(), node)));
        labels
    }

    fn monitored_target(
        &self,
        port: Candidate<'_>,
        selected: &ObjectMeta,
        monitor: &Monitor,
        index: usize,
        deadline: &mut Deadline,
    ) -> Result<Option<TargetSpec>, TooSlow> {
        let endpoint = &monitor.endpoints[index];
        let mut labels = LabelMap::new();
        let (prefix, default_job) = match port.service {
            Some(service) => ("serviceMonitor", service.name().to_owned()),
            None => ("podMonitor", monitor.key.to_string()),
        };
        let pool = format!("{prefix}/{}/{index}", monitor.key);

        if !endpoint.relabelings.is_empty() {
            meta_labels::add_all(port, &mut labels);
            labels.insert("__tmp_prometheus_job_name".to_owned(), pool.clone());
        }
        self.add_request_labels(port, endpoint, &mut labels);

        labels.extend(port.container.map(|(it, _)| ("container".to_owned(), it.name.clone())));
        for (metadata, names) in [
            (selected, &monitor.service_target_labels),
            (&port.pod.metadata, &monitor.pod_target_labels),
        ] {
            let copy = |name: &String| Some((sanitize_name(name), label_of(metadata, name)?));
            labels.extend(names.iter().filter_map(copy));
        }
        labels.insert(
            "job".to_owned(),
            label_of(selected, &monitor.job_label).unwrap_or(default_job),
        );

        let endpoint_name = match (endpoint.port.as_str(), &endpoint.target_port) {
            ("", Some(IntOrString::Int(number))) => number.to_string(),
            ("", Some(IntOrString::String(name))) => name.clone(),
            (name, _) => name.to_owned(),
        };
        labels.insert("endpoint".to_owned(), endpoint_name);

        self.finish_target(pool, port, endpoint, labels, deadline)
    }

    /// Adds the labels that identify the pod, and those that describe the request.
    fn add_request_labels(&self, port: Candidate<'_>, endpoint: &Endpoint, labels: &mut LabelMap) {
        let host = if port.ip.is_ipv6() { format!("[{}]", port.ip) } else { port.ip.to_string() };
        let pairs = [
            (ADDRESS, format!("{host}:{}", port.port)),
            (SCHEME, or_default(&endpoint.scheme, "http")),
            (PATH, or_default(&endpoint.path, "/metrics")),
            (INTERVAL, format_duration(endpoint.interval.unwrap_or(self.config.interval))),
            (TIMEOUT, format_duration(endpoint.timeout.unwrap_or(TIMEOUT_DEFAULT))),
            (NAMESPACE, port.pod.namespace().to_owned()),
            ("pod", port.pod.name().to_owned()),
        ];

        labels.extend(pairs.map(|(name, value)| (name.to_owned(), value)));
        labels
            .extend(port.service.map(|service| ("service".to_owned(), service.name().to_owned())));
        for (name, values) in &endpoint.parameters {
            labels.extend(
                values.first().map(|first| (format!("{PARAMETER_PREFIX}{name}"), first.clone())),
            );
        }
    }

    /// Applies the relabelings. Returns `None` if they drop the target.
    fn finish_target(
        &self,
        pool: String,
        port: Candidate<'_>,
        endpoint: &Endpoint,
        labels: LabelMap,
        deadline: &mut Deadline,
    ) -> Result<Option<TargetSpec>, TooSlow> {
        deadline.check()?;

        // Other `__meta` labels are left out of the status: they show Services to those who may list pods.
        let discovered = [ADDRESS, SCHEME, PATH].map(|name| (name, value_of(&labels, name)));
        let discovered_labels: Labels = discovered
            .into_iter()
            .chain([
                ("__meta_kubernetes_namespace", port.pod.namespace()),
                ("__meta_kubernetes_pod_name", port.pod.name()),
                ("job", pool.as_str()),
            ])
            .collect();

        let relabeled = relabel(&endpoint.relabelings, labels, deadline)?;
        let Some(mut labels) = relabeled else { return Ok(None) };
        if endpoint.rules.enforces_namespace {
            labels.insert(NAMESPACE.to_owned(), port.pod.namespace().to_owned());
        }
        if value_of(&labels, "instance").is_empty() {
            labels.insert("instance".to_owned(), value_of(&labels, ADDRESS).to_owned());
        }

        let duration =
            |name: &str| parse_duration(value_of(&labels, name)).filter(|it| !it.is_zero());
        let interval = duration(INTERVAL).unwrap_or(self.config.interval).max(INTERVAL_MIN);

        Ok(Some(TargetSpec {
            pool,
            labels: labels.iter().filter(|(name, _)| !name.starts_with("__")).collect(),
            discovered_labels,
            source: http_source(port.ip, endpoint, &labels)
                .map_or_else(|reason| Source::Invalid(shorten(&reason.to_string())), Source::Http),
            interval,
            timeout: duration(TIMEOUT).unwrap_or(TIMEOUT_DEFAULT).min(interval).min(TIMEOUT_MAX),
            rules: endpoint.rules.clone(),
        }))
    }
}

fn label_of(metadata: &ObjectMeta, name: &str) -> Option<String> {
    metadata.labels.as_ref()?.get(name).filter(|value| !value.is_empty()).cloned()
}

fn or_default(text: &str, default: &str) -> String {
    if text.is_empty() { default } else { text }.to_owned()
}

/// Why a target's labels, after relabeling, do not describe a request to its pod.
#[derive(Debug, thiserror::Error)]
enum InvalidSource {
    #[error("the scheme {0:?} is neither http nor https")]
    Scheme(String),
    #[error("the address {address:?} is not a port of the pod's IP {pod_ip}")]
    ForeignAddress { address: String, pod_ip: IpAddr },
    #[error(transparent)]
    Url(#[from] url::ParseError),
    #[error("the URL is longer than {URL_BYTES_MAX} bytes")]
    UrlTooLong,
}

fn http_source(
    pod_ip: IpAddr,
    endpoint: &Endpoint,
    labels: &LabelMap,
) -> Result<HttpSource, InvalidSource> {
    let scheme = value_of(labels, SCHEME);
    let text = value_of(labels, ADDRESS);
    let default_port = match scheme {
        "http" => 80,
        "https" => 443,
        _ => return Err(InvalidSource::Scheme(scheme.to_owned())),
    };

    let address =
        text.parse().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, default_port)));
    let address = address.ok().filter(|address: &SocketAddr| address.ip() == pod_ip);
    let address = address
        .ok_or_else(|| InvalidSource::ForeignAddress { address: text.to_owned(), pod_ip })?;

    let mut url = Url::parse(&format!("{scheme}://{address}"))?;
    url.set_path(value_of(labels, PATH));
    for (label, first) in labels {
        if let Some(name) = label.strip_prefix(PARAMETER_PREFIX) {
            let others = endpoint.parameters.get(name).into_iter().flatten().skip(1);
            for value in [first].into_iter().chain(others) {
                url.query_pairs_mut().append_pair(name, value);
                if url.as_str().len() > URL_BYTES_MAX {
                    return Err(InvalidSource::UrlTooLong);
                }
            }
        }
    }

    Ok(HttpSource {
        address,
        url,
        follows_redirects: endpoint.follows_redirects,
        body_bytes_max: endpoint.body_bytes_max,
        credentials: endpoint.credentials.clone(),
    })
}
