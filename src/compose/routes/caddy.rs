//! Recognizes access control in the labels of caddy-docker-proxy. Those labels never become routes.

use crate::compose::project::model::{Project, Service};

/// The directives and matchers with which Caddy can turn a visitor away.
const ACCESS_WORDS: [&str; 7] = [
    "authorize",
    "basic_auth",
    "basicauth",
    "client_auth",
    "client_ip",
    "forward_auth",
    "remote_ip",
];

/// Returns a service's labels for Caddy, such as `caddy_1.basicauth.ada`.
fn labels(service: &Service) -> impl Iterator<Item = (&String, &String)> {
    let all = service.labels.iter().chain(&service.deploy.labels);
    all.filter(|(key, _)| key.split(['.', '_']).next() == Some("caddy"))
}

fn has_access_control(service: &Service) -> bool {
    labels(service).any(|(key, value)| {
        ACCESS_WORDS.iter().any(|word| key.contains(word) || value.contains(word))
    })
}

/// Returns the services whose labels apply to a site: its own service, and those that name its host.
fn services_of<'a>(project: &'a Project, host: &str, own: &str) -> Vec<&'a Service> {
    let names_host = |service: &Service| {
        let addresses = labels(service).filter(|(key, _)| !key.contains('.'));
        let mut words = addresses.flat_map(|(_, value)| value.split([' ', ',', '/', ':']));
        words.any(|word| word.eq_ignore_ascii_case(host))
    };
    let found =
        project.services.iter().filter(|&(name, service)| name == own || names_host(service));
    found.map(|(_, service)| service).collect()
}

/// Whether the labels have access control for a host name or a service.
pub(super) fn protects(project: &Project, host: &str, service: &str) -> bool {
    services_of(project, host, service).into_iter().any(has_access_control)
}

/// Whether the labels import a snippet for a host name or a service. A snippet may have access control.
pub(super) fn imports(project: &Project, host: &str, service: &str) -> bool {
    let mut all = services_of(project, host, service).into_iter().flat_map(labels);
    all.any(|(key, _)| key.split(['.', '_']).any(|part| part == "import"))
}
