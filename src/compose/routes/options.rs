//! The keys of `x-clusterd` that say how a service's sites are served: who may use them, and under what path.
//!
//! A protected path is a path as the service sees it. It covers every path that starts with its letters, in
//! upper or lower case, because many applications take `/Admin` or `/admin.php` for `/admin`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ipnet::IpNet;

use super::address::{Address, ROOT, parse_path};
use super::login::Login;
use super::{Routes, parse_host_name, ports};
use crate::compose::project::model::{Project, Service};
use crate::object::ingress::{HTTP_PORT, HTTPS_PORT};
use crate::object::names;

/// The most entries of one key of a service.
const ENTRIES_MAX: usize = 100;
/// The most passwords that a master hashes for one stack.
const PLAIN_PASSWORDS_MAX: usize = 20;
/// The most rules with options in one stack. Each of them is an object.
const RULES_MAX: usize = 200;

/// The options of one service's sites.
#[derive(Default)]
pub(crate) struct SiteOptions {
    /// By protected path, in lower case.
    pub passwords: BTreeMap<String, Vec<Login>>,
    /// The ranges of the admitted clients, by protected path in lower case.
    allowed: BTreeMap<String, Vec<IpNet>>,
    strips_path: bool,
    /// The namespaces that may add paths to the host names.
    pub shared_with: Vec<String>,
    /// The container's ports that every client reaches without the ingress.
    open_ports: BTreeSet<u16>,
}

/// Some requests of a site, and what is done with them.
pub(crate) struct SiteRule<'a> {
    /// The path as clients write it.
    pub path: String,
    /// Whether it is a protected path, rather than the path of the site.
    pub is_protected_path: bool,
    /// The key of [`SiteOptions::passwords`] that applies.
    pub password: Option<&'a str>,
    pub allowed: Option<&'a [IpNet]>,
    /// The start of the path that the service does not get.
    pub stripped: Option<&'a str>,
}

/// Splits the path from the start of an entry. An entry without one is for the whole site.
fn split_path(entry: &str) -> Result<(String, &str)> {
    let entry = entry.trim_start();
    if !entry.starts_with('/') {
        return Ok((ROOT.to_owned(), entry));
    }

    let (path, rest) = entry.split_once(char::is_whitespace).unwrap_or((entry, ""));
    // Without the space, the path would include the password, which no message may quote.
    let path = parse_path(path).map_err(|_quoting| {
        anyhow!("start with a plain path such as /admin and a space; it covers all paths below it")
    })?;
    Ok((path.to_ascii_lowercase(), rest.trim_start()))
}

fn parse_ranges(text: &str) -> Result<Vec<IpNet>> {
    let mut ranges = Vec::new();
    for word in text.split([',', ' ', '\n']).filter(|word| !word.is_empty()) {
        // `ipnet` alone would accept leading zeros, which other programs read as octal.
        let address = word.split('/').next().and_then(|address| address.parse::<IpAddr>().ok());
        let range = if word.contains('/') { word.parse().ok() } else { address.map(IpNet::from) };
        match address.and(range) {
            Some(range) => ranges.push(range),
            None => bail!("{word:?} is neither an address nor a range such as 198.51.100.0/24"),
        }
    }

    ensure!(!ranges.is_empty(), "an entry has no address; set its variable, or remove the entry");
    Ok(ranges)
}

/// Returns the entry with the longest path that covers `path`.
fn covering<'a, T>(entries: &'a BTreeMap<String, T>, path: &str) -> Option<(&'a String, &'a T)> {
    entries.iter().rev().find(|(protected, _)| path.starts_with(protected.as_str()))
}

impl SiteOptions {
    fn read(project: &Project, name: &str) -> Result<Self> {
        let given = &project.services[name].extension;
        let locate = |key| project.locate(&["services", name, "x-clusterd", key]);
        for (key, entries) in [("password", &given.password), ("allow", &given.allow)] {
            ensure!(entries.len() <= ENTRIES_MAX, "{}: at most {ENTRIES_MAX} entries", locate(key));
        }

        let open_ports = open_ports(project, name);
        let mut options = Self { strips_path: given.strip_path, open_ports, ..Self::default() };
        for entry in &given.password {
            options.add_password(entry).with_context(|| locate("password"))?;
        }
        for entry in &given.allow {
            let (path, ranges) = split_path(entry).with_context(|| locate("allow"))?;
            let ranges = parse_ranges(ranges).with_context(|| locate("allow"))?;
            options.allowed.entry(path).or_default().extend(ranges);
        }

        for stack in &given.shared_with {
            let namespace = stack.trim().replace('_', "-");
            ensure!(
                names::validate_dns_label(&namespace).is_empty(),
                "{}: {stack:?} is not the name of a stack or a namespace",
                locate("shared_with")
            );
            options.shared_with.push(namespace);
        }
        Ok(options)
    }

    fn add_password(&mut self, entry: &str) -> Result<()> {
        let (path, login) = split_path(entry)?;
        let login: Login = login.parse()?;

        // The lists of several files are joined, and the later file is meant to win.
        let logins = self.passwords.entry(path).or_default();
        logins.retain(|earlier| earlier.user != login.user);
        logins.push(login);
        Ok(())
    }

    fn protected_paths(&self) -> BTreeSet<&str> {
        self.passwords.keys().chain(self.allowed.keys()).map(String::as_str).collect()
    }

    /// Returns a published port through which clients would bypass the access control of a site on `port`.
    /// While that port is not known, it may be any of them.
    pub(crate) fn bypass(&self, port: Option<u16>) -> Option<u16> {
        if self.protected_paths().is_empty() {
            return None;
        }
        match port {
            Some(port) => self.open_ports.get(&port).copied(),
            None => ports::for_http(&self.open_ports).first().copied(),
        }
    }

    fn is_empty(&self) -> bool {
        self.protected_paths().is_empty() && !self.strips_path && self.shared_with.is_empty()
    }

    /// Returns the path of a site as the service sees it, in lower case.
    fn base(&self, site: &Address) -> String {
        if self.strips_path { ROOT.to_owned() } else { site.path.to_ascii_lowercase() }
    }

    /// Returns the protected paths that are only a part of a site.
    fn paths_inside(&self, site: &Address) -> impl Iterator<Item = &str> {
        let parent = format!("{}/", self.base(site).trim_end_matches('/'));
        self.protected_paths().into_iter().filter(move |path| {
            path.strip_prefix(parent.as_str()).is_some_and(|rest| !rest.is_empty())
        })
    }

    /// Returns the rule of the whole site, and one for each protected path in it.
    pub(crate) fn rules<'a>(&'a self, site: &'a Address) -> Vec<SiteRule<'a>> {
        let stripped = (self.strips_path && site.path != ROOT).then_some(site.path.as_str());
        let rule = |path: String, seen: &str| SiteRule {
            is_protected_path: path != site.path,
            path,
            password: covering(&self.passwords, seen).map(|(key, _)| key.as_str()),
            allowed: covering(&self.allowed, seen).map(|(_, ranges)| ranges.as_slice()),
            stripped,
        };

        let mut rules = vec![rule(site.path.clone(), &self.base(site))];
        for path in self.paths_inside(site) {
            rules.push(rule(format!("{}{path}", stripped.unwrap_or_default()), path));
        }
        rules
    }

    /// Whether the site needs nothing but a path of the stack's main Ingress.
    pub(crate) fn is_plain(&self, rule: &SiteRule<'_>) -> bool {
        rule.password.is_none()
            && rule.allowed.is_none()
            && rule.stripped.is_none()
            && self.shared_with.is_empty()
    }
}

impl Routes {
    /// Reads the options and the redirects of all services, once their sites are known.
    pub(super) fn add_options(&mut self, project: &Project) -> Result<()> {
        for name in project.services.keys() {
            let options = SiteOptions::read(project, name)?;
            let location = project.locate(&["services", name, "x-clusterd"]);
            self.check_options(project, name, &options).context(location)?;
            self.options.insert(name.clone(), options);

            let location = project.locate(&["services", name, "x-clusterd", "redirect_from"]);
            self.add_redirects(name, &project.services[name]).context(location)?;
        }

        let logins = self.options.values().flat_map(|options| options.passwords.values()).flatten();
        ensure!(
            logins.filter(|login| !login.is_hashed()).count() <= PLAIN_PASSWORDS_MAX,
            "a stack has at most {PLAIN_PASSWORDS_MAX} plain passwords; give the others as hashes \
             from `htpasswd -nB USER`"
        );

        let mut count = self.redirects.len();
        for (site, backend) in &self.sites {
            let options = &self.options[&backend.service];
            count += options.rules(site).iter().filter(|rule| !options.is_plain(rule)).count();
            ensure!(
                count <= RULES_MAX,
                "a stack has at most {RULES_MAX} redirects and protected paths; split it"
            );
        }
        Ok(())
    }

    fn sites_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Address> {
        let own = self.sites.iter().filter(move |(_, backend)| backend.service == service);
        own.map(|(site, _)| site)
    }

    /// Fails if the file asks for protection that some route to the service would not have.
    fn check_options(
        &mut self,
        project: &Project,
        name: &str,
        options: &SiteOptions,
    ) -> Result<()> {
        let protected = options.protected_paths();
        let mut routers = self.proxy.iter().flat_map(|proxy| &proxy.routers);
        ensure!(
            protected.is_empty() || routers.all(|router| router.backend.service != name),
            "`password` and `allow` do not cover the routes from the settings for Traefik or \
             nginx-proxy; replace those settings of {name} with `hosts`"
        );

        let service = &project.services[name];
        let location = project.locate(&["services", name, "x-clusterd"]);
        if self.sites_of(name).next().is_none() {
            if !options.is_empty() || !service.extension.redirect_from.is_empty() {
                self.warnings.push(format!(
                    "{location}: the keys for sites have no effect, because {name} has no site; add \
                     `hosts`, or pass --host"
                ));
            }
            return Ok(());
        }

        for path in &protected {
            let is_reached = |site: &Address| {
                options.base(site).starts_with(path)
                    || options.paths_inside(site).any(|inside| inside == *path)
            };
            ensure!(
                self.sites_of(name).any(is_reached),
                "no site of {name} has the path {path}; write the whole path that the service gets"
            );
        }

        if !protected.is_empty() && service.network_mode.as_deref() == Some("host") {
            self.warnings.push(format!(
                "{location}: with `network_mode: host`, only the host's firewall keeps clients from \
                 getting around `password` and `allow`"
            ));
        }
        Ok(())
    }

    /// Leads the names in `redirect_from` to the service's first site.
    fn add_redirects(&mut self, name: &str, service: &Service) -> Result<()> {
        let in_file = service.extension.hosts.iter().filter_map(|text| text.parse().ok());
        let own = BTreeSet::from_iter(self.sites_of(name).cloned());
        let mut targets = in_file.filter(|site| own.contains(site)).chain(own.iter().cloned());
        let Some(target) = targets.next() else { return Ok(()) };

        for text in &service.extension.redirect_from {
            let host = parse_host_name(text)?;
            ensure!(!target.host.starts_with('*'), "{target} is no target; put a full name first");

            let mut routers = self.proxy.iter().flat_map(|proxy| &proxy.routers);
            let is_site = self.sites.keys().any(|site| site.host == host)
                || routers.any(|router| router.rule.hosts.contains(&host));
            ensure!(
                !is_site,
                "{host} is a site too; remove it from `hosts`, or pass --remove-host {host}"
            );

            let other = self.redirects.insert(host, target.clone());
            ensure!(other.is_none_or(|other| other == target), "two services redirect {text}");
        }
        Ok(())
    }
}

/// Returns the ports of a service's network namespace that the file publishes to all clients.
fn open_ports(project: &Project, name: &str) -> BTreeSet<u16> {
    let joined = |service: &&Service| {
        project.services.get(service.network_mode.as_deref()?.strip_prefix("service:")?)
    };
    let of_ingress = [HTTP_PORT, HTTPS_PORT].map(|port| Some(port.to_string()));

    let mut open = BTreeSet::new();
    let chain = std::iter::successors(project.services.get(name), joined);
    for (index, service) in chain.take(project.services.len()).enumerate() {
        for port in service.ports.iter().filter(|port| port.protocol == "tcp") {
            // A service with a site leaves these two ports to the ingress.
            let is_left =
                index == 0 && port.host_ip.is_none() && of_ingress.contains(&port.published);
            if !is_left && ports::is_any_address(port.host_ip.as_deref().unwrap_or_default()) {
                open.insert(port.target);
            }
        }
    }
    open
}
