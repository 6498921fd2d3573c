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
use super::{COMPANIONS, LocalFile, ProxyRoutes, ReadFiles, program, read_mounted, unused};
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
/// The starts of the names of those variables and labels of an application that are meant for the proxy.
const SETTING_STARTS: [&str; 14] = [
    "acme_",
    "acmesh_",
    "cert_name",
    "com.github.nginx-proxy.",
    "enable_http_on_missing_cert",
    "external_http",
    "hsts",
    "https_method",
    "letsencrypt_",
    "network_access",
    "server_tokens",
    "ssl_policy",
    "virtual_",
    "zerossl_",
];
/// The variables that only connect the proxy, its companions and Docker.
const PLUMBING: [&str; 4] =
    ["docker_host", "nginx_docker_gen_container", "nginx_proxy_container", "tz"];
/// The clients that `NETWORK_ACCESS=internal` admits.
const PRIVATE_RANGES: &str = "127.0.0.0/8,10.0.0.0/8,172.16.0.0/12,192.168.0.0/16,fc00::/7";

pub(super) fn is_proxy(service: &Service) -> bool {
    let has_label = service.labels.keys().any(|key| {
        key.ends_with("nginx-proxy.nginx") || key.ends_with("proxy_companion.nginx_proxy")
    });
    program(service) == "nginx-proxy" || has_label
}

pub(super) fn has_variables(service: &Service) -> bool {
    let is_set = |name| service.environment.get(name).is_some_and(|value| !value.trim().is_empty());
    is_set(HOSTS) || is_set("VIRTUAL_HOST_MULTIPORTS")
}

fn variable<'a>(settings: &'a Settings, name: &str) -> Option<&'a str> {
    settings.get(&name.to_lowercase())
}

/// Returns the variables and labels that an application has for the proxy.
fn settings_of(service: &Service) -> Settings {
    let variables =
        service.environment.iter().filter(|(name, _)| !name.contains(char::is_lowercase));
    let mut all = Settings::default();
    for (name, value) in variables.chain(service.labels.iter().filter(|(key, _)| key.contains('.')))
    {
        all.set(name, value);
    }
    all.only(|key| SETTING_STARTS.iter().any(|start| key.starts_with(start)))
}

/// Returns the variables of the proxy or of a companion, and the files of the project that it mounts. None of
/// them is converted, apart from the passwords.
fn own_settings(project: &Project, service: &Service, read: ReadFiles) -> Settings {
    let mut all = Settings::default();
    for (name, value) in &service.environment {
        all.set(name, value);
    }
    PLUMBING.iter().for_each(|name| all.accept(name));

    let binds = service.volumes.iter().filter(|mount| mount.kind == "bind");
    let data = service.secrets.iter().chain(&service.configs).map(|mount| &mount.target);
    for target in binds.map(|mount| &mount.target).chain(data) {
        let is_replaced = target.ends_with(".sock") || target.starts_with("/etc/acme.sh");
        if is_replaced || target.starts_with(PASSWORD_DIRECTORY) || target == "/etc/localtime" {
            continue;
        }

        // Only these directories have been read, and each file in them is a setting of its own.
        let has_settings = CONFIGURATION_PATHS.contains(&target.trim_end_matches('/'));
        let files = if has_settings { read_mounted(project, service, target, read) } else { None };
        match files {
            Some(Ok(files)) if !target.ends_with(".conf") => {
                for file in files.iter().filter(|file| !file.text.trim().is_empty()) {
                    all.set(&format!("{}/{}", target.trim_end_matches('/'), file.name), "file");
                }
            }
            _ => all.set(target, "file"),
        }
    }
    all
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
    let mut sources = Vec::new();
    for (name, service) in &project.services {
        if is_proxy(service) || COMPANIONS.contains(&program(service)) {
            let own = own_settings(project, service, read);
            routes.warnings.extend(unused::describe(name, &[&own]));
        }
        if !has_variables(service) || routes.left_out.contains(name) {
            continue;
        }

        let given = settings_of(service);
        match proxy.as_ref().map_err(String::clone).and_then(|proxy| proxy.translate(name, &given))
        {
            Ok(own) => {
                labels.insert(name.as_str(), own);
                sources.push(given);
            }
            Err(reason) => {
                let hosts = matcher("Host", variable(&given, HOSTS).unwrap_or_default());
                routes.refuse(name, name, reason, Some(Rule::parse(&hosts)));
            }
        }
    }
    routes.warnings.extend(unused::describe("nginx-proxy", &Vec::from_iter(&sources)));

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
    fn translate(&self, name: &str, given: &Settings) -> Result<Settings, String> {
        let protocol = variable(given, "VIRTUAL_PROTO").unwrap_or("http");
        if !["http", "https"].contains(&protocol) {
            return Err(format!("the ingress does not speak VIRTUAL_PROTO={protocol}"));
        }
        if variable(given, "VIRTUAL_HOST_MULTIPORTS").is_some() {
            return Err(
                "VIRTUAL_HOST_MULTIPORTS is not converted; use --host for each port".to_owned()
            );
        }

        let name = name.to_lowercase().replace('.', "-");
        let mut labels = Settings::default();
        let backend = format!("http.services.{name}.loadbalancer.server");
        labels.set(&format!("{backend}.scheme"), protocol);
        labels.set(&format!("{backend}.port"), variable(given, "VIRTUAL_PORT").unwrap_or_default());

        let hosts = variable(given, HOSTS).unwrap_or_default().split(',').map(str::trim);
        for (number, host) in (1..).zip(hosts.filter(|host| !host.is_empty())) {
            let router = if number == 1 { name.clone() } else { format!("{name}-{number}") };
            self.add_router(&router, host, given, &mut labels)?;
        }
        Ok(labels)
    }

    fn add_router(
        &self,
        router: &str,
        host: &str,
        given: &Settings,
        labels: &mut Settings,
    ) -> Result<(), String> {
        if host.contains(['*', '~']) {
            return Err(format!("{HOSTS} has the pattern {host}; list the names instead"));
        }
        let path = variable(given, "VIRTUAL_PATH").unwrap_or("/");
        if !path.starts_with('/') || path.contains([',', '`']) {
            return Err(format!("VIRTUAL_PATH={path} is not a plain path"));
        }

        let mut middlewares = Vec::new();
        let mut add = |purpose: &str, key: &str, value: &str| {
            labels.set(&format!("http.middlewares.{router}-{purpose}.{key}"), value);
            middlewares.push(format!("{router}-{purpose}"));
        };
        if variable(given, "NETWORK_ACCESS") == Some("internal") {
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
        if let Some(destination) = variable(given, "VIRTUAL_DEST") {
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
        set("entrypoints", self.entry_points(given));
        Ok(())
    }

    fn entry_points(&self, given: &Settings) -> &'static str {
        let names = ["LETSENCRYPT_HOST", "ACME_HOST", "CERT_NAME"];
        let asks_for_certificate =
            names.map(|name| variable(given, name)).iter().any(Option::is_some);
        // The site gets a new certificate, and not the named one.
        given.reject("cert_name");

        match variable(given, "HTTPS_METHOD") {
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
