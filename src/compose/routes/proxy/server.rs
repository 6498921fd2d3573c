//! The configuration of the Traefik service itself: its entry points, and the files that it reads.
//!
//! It can protect routes whose labels do not show that, for example with a middleware on an entry point, or
//! with a port that is published only on 127.0.0.1.

use std::io;
use std::path::Path;

use super::settings::Settings;
use super::{ReadFiles, program, read_mounted};
use crate::compose::project::model::{Project, Service};
use crate::compose::routes::ports::is_any_address;

/// Where Traefik looks for its configuration, unless `--configFile` names a file.
const CONFIG_FILES: [&str; 6] = [
    "/etc/traefik/traefik.yml",
    "/etc/traefik/traefik.yaml",
    "/etc/traefik/traefik.toml",
    "/traefik.yml",
    "/traefik.yaml",
    "/traefik.toml",
];
/// The settings that only tell Traefik how to find containers. The cluster knows its own.
const DISCOVERY_KEYS: [&str; 6] =
    ["endpoint", "exposedbydefault", "network", "refreshseconds", "swarmmode", "watch"];
const HTTP_NAMES: [&str; 5] = ["web", "http", "insecure", "web-insecure", "webinsecure"];
const HTTPS_NAMES: [&str; 7] =
    ["websecure", "https", "web-secure", "web_secure", "websecured", "web-secured", "secure"];

/// A port of Traefik that the cluster's ingress stands in for.
#[derive(Debug, Default)]
pub(super) struct EntryPoint {
    /// Whether it is the port for HTTPS.
    pub is_secure: bool,
    /// Whether it has TLS also for routers that do not ask for it.
    pub has_tls: bool,
    /// Whether it redirects every request to another entry point.
    pub redirects: bool,
    /// The middlewares that all its routers get first.
    pub middlewares: Vec<String>,
    /// The name of the TLS options of its routers.
    pub tls_options: Option<String>,
}

/// What is known about Traefik.
#[derive(Default)]
pub(super) struct Server<'a> {
    /// The Traefik service, or `None` if Traefik runs in another stack.
    pub service: Option<&'a Service>,
    /// The flags, variables and configuration file.
    pub settings: Settings,
    /// The files of the file provider, which define middlewares and TLS options.
    pub files: Settings,
    /// Why no route can be published.
    pub fault: Option<String>,
    /// The configuration files that are mounted, but are not on this machine.
    pub missing_files: Vec<String>,
}

pub(super) fn is_traefik(service: &Service) -> bool {
    let mut words = service.command.iter().flatten();
    program(service) == "traefik" || words.any(|word| word.starts_with("--providers.docker"))
}

impl<'a> Server<'a> {
    pub(super) fn of(project: &'a Project, read: ReadFiles) -> Self {
        let mut services = project.services.values().filter(|service| is_traefik(service));
        let Some(service) = services.next() else { return Self::default() };

        let mut server = Self { service: Some(service), ..Self::default() };
        if services.next().is_some() {
            server.fault =
                Some("the file has several Traefik services; keep the public one".into());
        }
        server.add_flags(service);

        // Traefik 1 has the short flag -c, which a shell has too.
        let short = server.settings.get("c").filter(|path| path.ends_with(".toml"));
        let named = server.settings.get("configfile").or(short).map(str::to_owned);
        for path in named.iter().map(String::as_str).chain(CONFIG_FILES) {
            let is_expected = named.as_deref() == Some(path)
                || service.volumes.iter().any(|mount| mount.target == path);
            let found = server.read(project, path, is_expected, read);
            server.settings.extend(found);
        }

        for key in ["providers.file.filename", "providers.file.directory"] {
            if let Some(path) = server.settings.get(key).map(str::to_owned) {
                let found = server.read(project, &path, true, read);
                server.files.extend(found);
            }
        }
        server
    }

    fn add_flags(&mut self, service: &Service) {
        for (name, value) in &service.environment {
            if let Some(key) = name.strip_prefix("TRAEFIK_") {
                self.settings.set(&key.replace('_', "."), value);
            }
        }

        let words = service.entrypoint.iter().chain(&service.command).flatten();
        // A word with several flags is the script of a shell that starts Traefik.
        let words = words.flat_map(|word| match word.contains(" --") {
            true => Vec::from_iter(word.split_whitespace().map(|it| it.trim_matches(['"', '\'']))),
            false => vec![word.as_str()],
        });

        let mut words = words.peekable();
        while let Some(word) = words.next() {
            let Some(flag) = word.strip_prefix("--").or(word.strip_prefix('-')) else { continue };
            let (key, value) = match flag.split_once('=') {
                Some(pair) => pair,
                None => (flag, words.next_if(|it| !it.starts_with('-')).unwrap_or("true")),
            };

            if key.eq_ignore_ascii_case("entrypoints") {
                self.add_version_1_entry_point(value);
            } else {
                self.settings.set(key, value);
            }
        }
    }

    /// Reads a flag of Traefik 1, such as `--entrypoints=Name:https Address::443 TLS`.
    fn add_version_1_entry_point(&mut self, text: &str) {
        let fields = text.trim_matches(['\'', '"']).split_whitespace();
        let fields: Vec<_> = fields.map(|it| it.split_once(':').unwrap_or((it, "true"))).collect();
        let Some((_, name)) = fields.iter().find(|(key, _)| key.eq_ignore_ascii_case("name"))
        else {
            return;
        };

        for (key, value) in &fields {
            let value = if key.eq_ignore_ascii_case("tls") { "true" } else { value };
            self.settings.set(&format!("entrypoints.{name}.{key}"), value);
        }
    }

    /// Returns the settings in the files at a path of the container.
    fn read(
        &mut self,
        project: &Project,
        path: &str,
        is_expected: bool,
        read: ReadFiles,
    ) -> Settings {
        let mut settings = Settings::default();
        let mounted = self.service.and_then(|service| read_mounted(project, service, path, read));

        match mounted.unwrap_or_else(|| Err(io::ErrorKind::NotFound.into())) {
            Ok(files) => {
                // Traefik skips the files of a directory that have another ending.
                let is_only = files.len() == 1;
                let has_settings =
                    |name: &str| [".yml", ".yaml", ".toml"].iter().any(|it| name.ends_with(it));
                for file in files.iter().filter(|file| is_only || has_settings(&file.name)) {
                    if let Err(error) = settings.add_file(file) {
                        self.fault = Some(format!("Traefik's {error}"));
                    }
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.missing_files.extend(is_expected.then(|| path.to_owned()));
            }
            Err(error) => self.fault = Some(format!("Traefik's {path} cannot be read: {error}")),
        }
        settings
    }

    /// Returns the settings of the provider that reads labels.
    pub(super) fn provider(&self) -> Settings {
        let mut settings = Settings::default();
        for section in ["docker", "providers.docker", "providers.swarm"] {
            settings.extend(self.settings.below(section));
        }
        settings
    }

    /// Marks the settings whose work the cluster does anyway. Call it after all routers have been converted.
    pub(super) fn accept_replaced_settings(&self) {
        for provider in ["docker", "providers.docker", "providers.swarm"] {
            self.settings.get(provider);
            DISCOVERY_KEYS
                .iter()
                .for_each(|key| self.settings.accept(&format!("{provider}.{key}")));
        }

        let resolvers = self.settings.below("certificatesresolvers");
        for name in resolvers.names() {
            for key in ["httpchallenge", "storage", "tlschallenge"] {
                resolvers.accept(&format!("{name}.acme.{key}"));
            }
        }

        let entry_points = self.settings.below("entrypoints");
        for name in entry_points.names() {
            let own = entry_points.below(name);
            if self.entry_point(name).is_err() {
                own.reject("address");
                continue;
            }
            for key in ["asdefault", "http.redirections", "http.tls.certresolver", "redirect"] {
                own.accept(key);
            }
        }
    }

    /// Whether Traefik is known to read no labels.
    pub(super) fn ignores_labels(&self) -> bool {
        let providers = self.settings.below("providers");
        let reads_labels = providers.has_section("docker") || providers.has_section("swarm");
        !providers.is_empty() && !reads_labels && self.missing_files.is_empty()
    }

    /// Whether the configuration that has the entry points is known.
    pub(super) fn is_known(&self) -> bool {
        !self.settings.below("entrypoints").is_empty()
    }

    /// Describes the settings that may protect the routes, but could not be read.
    pub(super) fn what_was_not_read(&self) -> Option<String> {
        if !self.missing_files.is_empty() {
            let files = self.missing_files.join(" and ");
            return Some(format!("Traefik's {files} was not found on this machine"));
        }

        // The stock image has no configuration, unless something is mounted where Traefik looks for one.
        let has_defaults = self.service.is_some_and(|service| {
            let hides_file =
                |target: &str| CONFIG_FILES.iter().any(|file| Path::new(file).starts_with(target));
            program(service) == "traefik"
                && service.build.is_none()
                && !service.volumes.iter().any(|mount| hides_file(&mount.target))
        });
        let text = "the settings of Traefik's entry points are not in this project";
        (!self.is_known() && !has_defaults).then(|| text.to_owned())
    }

    /// Returns the entry points of a router that names none.
    pub(super) fn default_entry_points(&self) -> Vec<String> {
        let all = self.settings.below("entrypoints");
        let mut names = self.settings.list("defaultentrypoints");
        if names.is_empty() {
            names.extend(all.names());
            let is_default = |name: &&str| all.flag(&format!("{name}.asdefault")) == Some(true);
            if names.iter().any(is_default) {
                names.retain(is_default);
            }
        }
        if names.is_empty() {
            names = vec!["web", "websecure"];
        }
        names.into_iter().map(str::to_lowercase).collect()
    }

    /// Returns an entry point, or why the public ports 80 and 443 cannot stand in for it.
    pub(super) fn entry_point(&self, name: &str) -> Result<EntryPoint, String> {
        let own = self.settings.below(&format!("entrypoints.{name}"));
        let port = match own.get("address") {
            Some(address) => Some(self.public_port(name, address)?),
            None => self.check_default_ports().map(|()| None)?,
        };

        let is_secure = match port {
            Some(80) => false,
            Some(443) => true,
            _ if HTTP_NAMES.contains(&name) => false,
            _ if HTTPS_NAMES.contains(&name) => true,
            _ => {
                return Err(format!(
                    "its entry point {name} is not known to be the public port 80 or 443; name web \
                     or websecure if the route is public"
                ));
            }
        };

        let is_access_control = |key: &str| {
            ["auth", "whitelist", "ca", "tls.clientca"].iter().any(|start| key.starts_with(start))
        };
        if let Some((key, _)) = own.entries().find(|(key, _)| is_access_control(key)) {
            return Err(format!("its entry point {name} has the setting {key} of Traefik 1"));
        }

        Ok(EntryPoint {
            is_secure,
            has_tls: own.has_section("http.tls") || own.has_section("tls"),
            redirects: own.has_section("http.redirections") || own.has_section("redirect"),
            middlewares: own.list("http.middlewares").into_iter().map(str::to_owned).collect(),
            tls_options: own.get("http.tls.options").map(str::to_owned),
        })
    }

    /// Returns the host's port for an entry point's address, if it is open to every client.
    fn public_port(&self, name: &str, address: &str) -> Result<u16, String> {
        let (ip, port) = address.trim_end_matches("/tcp").rsplit_once(':').unwrap_or((address, ""));
        let port: u16 =
            port.parse().map_err(|_| format!("its entry point {name} has no TCP port"))?;
        if !is_any_address(ip) {
            return Err(format!("Traefik served its entry point {name} only on {ip}"));
        }

        let Some(service) = self.service.filter(|it| it.network_mode.as_deref() != Some("host"))
        else {
            return Ok(port);
        };
        let mut published =
            service.ports.iter().filter(|it| it.target == port && it.protocol == "tcp");
        match published.clone().find(|it| is_any_address(it.host_ip.as_deref().unwrap_or_default()))
        {
            Some(open) => Ok(open.published.as_deref().and_then(|it| it.parse().ok()).unwrap_or(0)),
            None => Err(match published.next().and_then(|it| it.host_ip.as_deref()) {
                Some(ip) => format!("Traefik served its entry point {name} only on {ip}"),
                None => format!("Traefik's service does not publish its entry point {name}"),
            }),
        }
    }

    /// Fails if Traefik publishes no port that every client can reach. This check is for an entry point whose
    /// address is not known.
    fn check_default_ports(&self) -> Result<(), String> {
        let Some(service) = self.service.filter(|it| it.network_mode.as_deref() != Some("host"))
        else {
            return Ok(());
        };

        let for_sites = service.ports.iter().filter(|port| port.target != 8080);
        let mut addresses = for_sites.map(|port| port.host_ip.as_deref().unwrap_or_default());
        match addresses.any(is_any_address) {
            true => Ok(()),
            false => Err("Traefik's service publishes no port to all clients".to_owned()),
        }
    }

    /// Fails if the TLS options of a name may turn away clients that the ingress would admit.
    pub(super) fn check_tls_options(&self, name: Option<&str>) -> Result<(), String> {
        let name = name.and_then(|it| it.split('@').next()).unwrap_or("default").to_lowercase();
        let options = self.files.below(&format!("tls.options.{name}"));

        if options.has_section("clientauth") {
            Err(format!("its TLS options {name} ask for client certificates"))
        } else if options.get("minversion") == Some("VersionTLS13") {
            Err(format!(
                "its TLS options {name} ask for TLS 1.3, and the ingress also accepts 1.2; remove \
                 minVersion to allow that"
            ))
        } else if options.is_empty() && name != "default" {
            Err(format!(
                "its TLS options {name} were not found, and may ask for client certificates"
            ))
        } else {
            Ok(())
        }
    }
}
