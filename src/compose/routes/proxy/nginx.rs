//! Rewrites the variables of nginx-proxy, such as `VIRTUAL_HOST`, as labels of Traefik.
//!
//! nginx-proxy takes access control from files that are named after a host. Password files are applied. If
//! any other mounted configuration has access control, no route is published.

use std::collections::BTreeMap;

use super::legacy::matcher;
use super::routers::Labels;
use super::rule::Rule;
use super::server::Server;
use super::settings::Settings;
use super::{LocalFile, ProxyRoutes, ReadFiles, program, read_mounted};
use crate::compose::project::model::{Project, Service};
use crate::compose::routes::ports::is_any_address;

const HOSTS: &str = "VIRTUAL_HOST";
const PASSWORD_DIRECTORY: &str = "/etc/nginx/htpasswd";
const CERTIFICATE_DIRECTORY: &str = "/etc/nginx/certs";
const CONFIGURATION_PATHS: [&str; 4] = [
    "/etc/nginx/vhost.d",
    "/etc/nginx/conf.d",
    "/etc/nginx/proxy.conf",
    "/etc/nginx/network_internal.conf",
];
/// The directives that can refuse a request. An included file may have any of them.
const ACCESS_DIRECTIVES: [&str; 8] = [
    "auth_basic",
    "auth_jwt",
    "auth_request",
    "deny",
    "include",
    "internal",
    "limit_except",
    "ssl_verify_client",
];
/// The clients that `NETWORK_ACCESS=internal` admits.
const PRIVATE_RANGES: &str = "127.0.0.0/8,10.0.0.0/8,172.16.0.0/12,192.168.0.0/16,fc00::/7";

pub(super) fn is_proxy(service: &Service) -> bool {
    let has_label = service.labels.keys().any(|key| {
        key.ends_with("nginx-proxy.nginx") || key.ends_with("proxy_companion.nginx_proxy")
    });
    program(service) == "nginx-proxy" || has_label
}

pub(super) fn has_variables(service: &Service) -> bool {
    variable(service, HOSTS).or(variable(service, "VIRTUAL_HOST_MULTIPORTS")).is_some()
}

fn variable<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    service.environment.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
}

/// What the proxy's own service adds to the routes.
#[derive(Default)]
struct Proxy {
    /// The htpasswd files, which are named after their hosts.
    passwords: Vec<LocalFile>,
    /// Whether it has certificates of its own, and so serves HTTPS without being asked.
    has_certificates: bool,
    /// The paths of the container at which something is mounted that could not be read, such as a named
    /// volume.
    unread_paths: Vec<&'static str>,
}

/// Adds the routes of all services that have `VIRTUAL_HOST`.
pub(super) fn add(project: &Project, read: ReadFiles, routes: &mut ProxyRoutes) {
    let proxy_service = project.services.values().find(|service| is_proxy(service));
    let proxy = proxy_service.map_or(Ok(Proxy::default()), |it| Proxy::of(project, it, read));

    let mut labels = BTreeMap::new();
    for (name, service) in project.services.iter().filter(|(_, service)| has_variables(service)) {
        if routes.left_out.contains(name) {
            continue;
        }

        match proxy.as_ref().map_err(String::clone).and_then(|proxy| proxy.translate(name, service))
        {
            Ok(own) => drop(labels.insert(name.as_str(), own)),
            Err(reason) => {
                let hosts = matcher("Host", variable(service, HOSTS).unwrap_or_default());
                routes.refuse(name, name, reason, Some(Rule::parse(&hosts)));
            }
        }
    }

    if proxy_service.is_none() && !labels.is_empty() {
        routes.unread.push("nginx-proxy's service is not in this project".to_owned());
    }
    if let Some(proxy) = proxy.ok().filter(|it| !it.unread_paths.is_empty() && !labels.is_empty()) {
        let paths = proxy.unread_paths.join(" and ");
        routes.unread.push(format!("nginx-proxy's {paths} cannot be read here"));
    }
    Labels::new(project, &Server::default(), labels, &|_| None).add_routers(routes);
}

impl Proxy {
    fn of(project: &Project, service: &Service, read: ReadFiles) -> Result<Self, String> {
        let mut addresses =
            service.ports.iter().map(|it| it.host_ip.as_deref().unwrap_or_default());
        if !addresses.any(is_any_address) && service.network_mode.as_deref() != Some("host") {
            return Err("nginx-proxy's service publishes no port to all clients".to_owned());
        }

        let is_mounted = |path: &str| service.volumes.iter().any(|it| it.target.starts_with(path));
        let mut unread_paths = Vec::new();
        for path in CONFIGURATION_PATHS.into_iter().chain([CERTIFICATE_DIRECTORY]) {
            match read_mounted(project, service, path, read) {
                Some(Ok(files)) => {
                    if let Some(file) = files.iter().find(|file| has_access_control(file)) {
                        return Err(format!("nginx-proxy's file {} has access control", file.name));
                    }
                }
                _ => unread_paths.extend(is_mounted(path).then_some(path)),
            }
        }

        let passwords = match read_mounted(project, service, PASSWORD_DIRECTORY, read) {
            Some(Ok(files)) => files,
            _ if is_mounted(PASSWORD_DIRECTORY) => {
                return Err(format!(
                    "nginx-proxy has passwords in {PASSWORD_DIRECTORY}, which cannot be read"
                ));
            }
            _ => Vec::new(),
        };
        Ok(Self { passwords, has_certificates: is_mounted(CERTIFICATE_DIRECTORY), unread_paths })
    }

    /// Returns the labels for the routes of a service.
    fn translate(&self, name: &str, service: &Service) -> Result<Settings, String> {
        let protocol = variable(service, "VIRTUAL_PROTO").unwrap_or("http");
        if !["http", "https"].contains(&protocol) {
            return Err(format!("the ingress does not speak VIRTUAL_PROTO={protocol}"));
        }
        if variable(service, "VIRTUAL_HOST_MULTIPORTS").is_some() {
            return Err(
                "VIRTUAL_HOST_MULTIPORTS is not converted; use --host for each port".to_owned()
            );
        }

        let name = name.to_lowercase().replace('.', "-");
        let mut labels = Settings::default();
        let backend = format!("http.services.{name}.loadbalancer.server");
        labels.set(&format!("{backend}.scheme"), protocol);
        labels
            .set(&format!("{backend}.port"), variable(service, "VIRTUAL_PORT").unwrap_or_default());

        let hosts = variable(service, HOSTS).unwrap_or_default().split(',').map(str::trim);
        for (number, host) in (1..).zip(hosts.filter(|host| !host.is_empty())) {
            let router = if number == 1 { name.clone() } else { format!("{name}-{number}") };
            self.add_router(&router, host, service, &mut labels)?;
        }
        Ok(labels)
    }

    fn add_router(
        &self,
        router: &str,
        host: &str,
        service: &Service,
        labels: &mut Settings,
    ) -> Result<(), String> {
        if host.contains(['*', '~']) {
            return Err(format!("{HOSTS} has the pattern {host}; list the names instead"));
        }
        let path = variable(service, "VIRTUAL_PATH").unwrap_or("/");
        if !path.starts_with('/') || path.contains([',', '`']) {
            return Err(format!("VIRTUAL_PATH={path} is not a plain path"));
        }

        let mut middlewares = Vec::new();
        let mut add = |purpose: &str, key: &str, value: &str| {
            labels.set(&format!("http.middlewares.{router}-{purpose}.{key}"), value);
            middlewares.push(format!("{router}-{purpose}"));
        };
        if variable(service, "NETWORK_ACCESS") == Some("internal") {
            add("allow", "ipallowlist.sourcerange", PRIVATE_RANGES);
        }
        // The file of a path is named after the host and a hash of that path.
        if self.passwords.iter().any(|file| file.name.starts_with(&format!("{host}_"))) {
            return Err(format!("nginx-proxy has a password file for a path of {host}"));
        }
        if let Some(file) = self.passwords.iter().find(|file| file.name.eq_ignore_ascii_case(host))
        {
            add("auth", "basicauth.users", &format!("{}\n", file.text));
        }
        if let Some(destination) = variable(service, "VIRTUAL_DEST") {
            add("strip", "stripprefix.prefixes", path.trim_end_matches('/'));
            if destination != "/" {
                add("prefix", "addprefix.prefix", destination.trim_end_matches('/'));
            }
        }

        let mut rule = matcher("Host", host);
        if path != "/" {
            rule += &format!(" && {}", matcher("PathPrefix", path));
        }
        let mut set =
            |key: &str, value: &str| labels.set(&format!("http.routers.{router}.{key}"), value);
        set("rule", &rule);
        set("middlewares", &middlewares.join(","));
        set("entrypoints", self.entry_points(service));
        Ok(())
    }

    fn entry_points(&self, service: &Service) -> &'static str {
        let asks_for_certificate = ["LETSENCRYPT_HOST", "ACME_HOST", "CERT_NAME"]
            .iter()
            .any(|it| variable(service, it).is_some());

        match variable(service, "HTTPS_METHOD") {
            Some("nohttps") => "web",
            _ if !asks_for_certificate && !self.has_certificates => "web",
            Some("noredirect") => "web,websecure",
            _ => "websecure",
        }
    }
}

fn has_access_control(file: &LocalFile) -> bool {
    // nginx-proxy asks for client certificates if it has a CA for them.
    if file.name == "ca.crt" || file.name.ends_with(".ca.crt") {
        return true;
    }

    let statements = file.text.lines().filter_map(|line| line.split('#').next());
    let statements = statements.flat_map(|line| line.split([';', '{', '}']));

    // The ACME companion adds `auth_basic off` for its challenges.
    statements.map(|it| Vec::from_iter(it.split_whitespace())).any(|words| match words[..] {
        [_, "off"] => false,
        ["return", status, ..] => status.starts_with('4'),
        [directive, ..] => ACCESS_DIRECTIVES.contains(&directive),
        [] => false,
    })
}
