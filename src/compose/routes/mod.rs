//! Decides which host names lead to the services of a stack.
//!
//! A route comes from `--host`, from the key `x-clusterd`, or on request from the settings that the file has
//! for a reverse proxy. The stack's objects record what flags have asked for, so a later deployment without
//! the flags keeps those routes, and a rollback restores them.
//!
//! | module | purpose |
//! |---|---|
//! | `address` | the host name and the path of a site |
//! | `caddy` | recognizes access control in the labels of caddy-docker-proxy |
//! | `host_flag` | the value of `--host` |
//! | `login` | a user of a site, and the hash of the password |
//! | `options` | the passwords, allow lists and redirects in `x-clusterd` |
//! | `ports` | finds the port of a service whose route names none |
//! | `proxy` | turns the settings for Traefik and nginx-proxy into routes |
//! | `staging` | the sites of a copy |

mod address;
mod caddy;
mod host_flag;
mod login;
mod options;
pub(crate) mod ports;
pub(crate) mod proxy;
mod staging;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};

pub(crate) use self::address::{Address, ROOT};
pub(crate) use self::host_flag::{HostFlag, parse_host_name};
pub(crate) use self::options::{SiteOptions, SiteRule};
use self::proxy::{ProxyRoutes, ReadFiles};
use super::names::label_value;
use crate::compose::project::model::Project;
use crate::object::annotations::SERVICE_LABEL;
use crate::object::{Value, meta};

/// On the Ingress of the sites: the values of `--host` that are in force, separated by commas.
pub(crate) const HOST_FLAGS: &str = "stack.clusterd.io/host-flags";
/// The end of the name of the Ingress that has all host names and certificates.
pub(crate) const MAIN_INGRESS_SUFFIX: &str = "-sites";
/// On each service's own Service, "true": the stack was deployed with `--proxy-routes`.
pub(crate) const PROXY_ROUTES: &str = "stack.clusterd.io/proxy-routes";
/// On each service's own Service, "true": the user has accepted routes whose proxy could not be read.
pub(crate) const PUBLIC_ROUTES: &str = "stack.clusterd.io/public-routes";
/// On a service's own Service: the port on which the service was found to listen.
pub(crate) const FOUND_PORT: &str = "stack.clusterd.io/found-port";

/// The service and port to which a route leads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Backend {
    /// The name in the Compose file.
    pub service: String,
    /// The port, or `None` until it has been found.
    pub port: Option<u16>,
}

/// A host name that the stack serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Site {
    pub service: String,
    pub host: String,
    /// A path that the route takes, such as `/`.
    pub path: String,
    /// Whether the route has TLS, now or once its certificate is there.
    pub has_tls: bool,
    /// Whether the route serves HTTP, at least while it has no certificate.
    pub has_http: bool,
}

/// What the flags of one command ask for.
#[derive(Default)]
pub(crate) struct Request {
    pub added: Vec<HostFlag>,
    pub removed: Vec<String>,
    /// Whether to use `--proxy-routes`. `None` keeps the choice of the previous deployment.
    pub uses_proxy_routes: Option<bool>,
    /// Whether to publish routes although the proxy's configuration cannot be read.
    pub are_routes_public: bool,
}

/// The sites that a client has compared with the settings for a reverse proxy.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CheckedSites {
    /// The service of each site, by its address.
    services: BTreeMap<String, String>,
    /// The values of `--host`. After the stack's removal, they return with its variables.
    pub flags: Vec<String>,
    /// Whether the user has accepted a site although its proxy's configuration could not be read.
    pub are_public: bool,
}

/// The routes of a stack.
#[derive(Default)]
pub(crate) struct Routes {
    /// The sites from `--host` and `x-clusterd`.
    pub sites: BTreeMap<Address, Backend>,
    /// The options of each service's sites.
    pub options: BTreeMap<String, SiteOptions>,
    /// The site to which each host name of `redirect_from` leads.
    pub redirects: BTreeMap<String, Address>,
    /// The values of `--host` to remember.
    pub flags: Vec<HostFlag>,
    /// The routes that replace a reverse proxy, if they were asked for.
    pub proxy: Option<ProxyRoutes>,
    /// The ports on which services were found to listen, by service.
    pub found_ports: BTreeMap<String, u16>,
    /// The ports to which a route leads only if the user names them, by service.
    pub private_ports: BTreeMap<String, BTreeSet<u16>>,
    pub checked: CheckedSites,
    pub warnings: Vec<String>,
}

impl Routes {
    /// Collects the routes, and removes the services of a reverse proxy that they replace from the project.
    /// `deployed` has the Ingresses and Services that the stack has now.
    pub(crate) fn collect(
        project: &mut Project,
        request: &Request,
        deployed: &[Value],
        read: ReadFiles,
    ) -> Result<Self> {
        let mut routes = Self::default();

        let is_public = request.are_routes_public
            || deployed.iter().any(|object| annotation(object, PUBLIC_ROUTES) == "true");
        let used_proxy_routes = deployed.iter().any(|it| annotation(it, PROXY_ROUTES) == "true");
        if request.uses_proxy_routes.unwrap_or(used_proxy_routes) {
            let replaced = proxy::replace(project, read)?;
            ensure!(
                replaced.unread.is_empty() || is_public,
                "--proxy-routes: the routes may lack some of the proxy's access control, \
                 because {}; add the proxy's service and its files to the project, or pass \
                 --public-routes if the routes need only the access control that the project shows",
                replaced.unread.join(", and ")
            );
            routes.proxy = Some(replaced);
        } else if request.uses_proxy_routes.is_none() {
            routes.warnings.extend(proxy::offer(project));
        }

        routes.add_sites_of_file(project)?;
        routes.add_sites_of_flags(project, request, deployed)?;
        routes.add_options(project)?;
        if routes.sites.is_empty() {
            return Ok(routes);
        }

        let described = routes.proxy.clone().unwrap_or_else(|| proxy::describe(project, read));
        routes.check_sites_bypass_nothing(project, &described)?;
        routes.check_unread_settings(project, &described, is_public)?;

        let sites = routes.sites.iter();
        routes.checked.services =
            sites.map(|(site, backend)| (site.to_string(), backend.service.clone())).collect();
        routes.checked.flags = routes.flags.iter().map(ToString::to_string).collect();
        Ok(routes)
    }

    /// Returns the routes that a client has collected, with the ports that the project or `deployed` tell.
    pub(crate) fn submitted(
        project: &mut Project,
        flags: &[String],
        proxy: Option<ProxyRoutes>,
        checked: CheckedSites,
        deployed: &[Value],
    ) -> Result<Self> {
        if let Some(proxy) = &proxy {
            proxy.remove_from(project);
        }
        let parse = |text: &String| text.parse().with_context(|| format!("spec.sites: {text:?}"));
        let request = Request {
            added: flags.iter().map(parse).collect::<Result<_>>()?,
            ..Request::default()
        };

        let mut routes = Self { proxy, checked, ..Self::default() };
        routes.add_sites_of_file(project)?;
        routes.add_sites_of_flags(project, &request, &[])?;
        routes.add_options(project)?;
        let no_routes = ProxyRoutes::default();
        routes.check_sites_bypass_nothing(project, routes.proxy.as_ref().unwrap_or(&no_routes))?;
        routes.refuse_unchecked_sites(project)?;
        routes.fill_in_ports(project, deployed);
        Ok(routes)
    }

    fn add_sites_of_file(&mut self, project: &Project) -> Result<()> {
        for (name, service) in &project.services {
            let location = project.locate(&["services", name, "x-clusterd", "hosts"]);
            for text in &service.extension.hosts {
                let site = match text.parse() {
                    Ok(site) => site,
                    Err(error) => bail!("{location}: {error}"),
                };

                let backend = Backend { service: name.clone(), port: None };
                if let Some(other) = self.sites.insert(site, backend) {
                    let other = other.service;
                    ensure!(other == *name, "{location}: {other} has {text} too; keep one of them");
                }
            }
        }
        Ok(())
    }

    /// Adds the sites that `--host` asks for, in this command or in an earlier one.
    ///
    /// For the same host name, a flag of this command wins over the file, and the file wins over an earlier
    /// flag. Otherwise moving a site into the file would have no effect.
    fn add_sites_of_flags(
        &mut self,
        project: &Project,
        request: &Request,
        deployed: &[Value],
    ) -> Result<()> {
        let earlier =
            deployed.iter().flat_map(|it| annotation(it, HOST_FLAGS).split_terminator(','));
        let earlier = earlier.filter_map(|text| text.parse::<HostFlag>().ok());
        let mut flags: BTreeMap<String, HostFlag> = earlier
            .filter(|flag| !self.sites.contains_key(&Address::root_of(&flag.host)))
            .map(|flag| (flag.host.clone(), flag))
            .collect();

        for host in &request.removed {
            let is_in_file = self.sites.contains_key(&Address::root_of(host));
            ensure!(
                !is_in_file,
                "--remove-host: the file names {host}; remove it from `x-clusterd`"
            );
            if flags.remove(host).is_none() {
                self.warnings.push(format!("--remove-host: the stack has no site {host}"));
            }
        }
        for flag in &request.added {
            flags.insert(flag.host.clone(), flag.clone());
        }

        for flag in flags.into_values() {
            let HostFlag { host, backend } = &flag;
            let service = &backend.service;
            if !project.services.contains_key(service) {
                let names = Vec::from_iter(project.services.keys().map(String::as_str)).join(", ");
                let is_new = request.added.contains(&flag);
                ensure!(
                    !is_new,
                    "--host {flag}: there is no service {service}; the file has {names}"
                );
                bail!(
                    "the site {host} leads to {service}, which is no longer in the file; pass \
                     --host SERVICE={host} to move the site, or --remove-host {host}"
                );
            }

            self.sites.insert(Address::root_of(host), backend.clone());
            self.flags.push(flag);
        }
        Ok(())
    }

    /// Fails if a site would serve a host name or a service that the settings for a proxy protect.
    fn check_sites_bypass_nothing(&self, project: &Project, proxy: &ProxyRoutes) -> Result<()> {
        for (Address { host, .. }, Backend { service, .. }) in &self.sites {
            ensure!(
                !caddy::protects(project, host, service),
                "the site {host} would bypass the access control in the labels for Caddy. If the \
                 site is public, remove those labels. Otherwise protect it with an Ingress of your \
                 own, and remove it from --host or `x-clusterd`, or pass --remove-host {host}"
            );

            let subject = if proxy.protects_host(host) {
                "that name"
            } else if proxy.protects_service(service) {
                service.as_str()
            } else {
                continue;
            };
            bail!(
                "the site {host} would bypass the access control that the settings for Traefik \
                 or nginx-proxy have for {subject}. If the site is public, remove those settings. \
                 Otherwise use --proxy-routes, and remove the site from --host or `x-clusterd`, \
                 or pass --remove-host {host}"
            );
        }
        Ok(())
    }

    /// Fails if a proxy served a site with settings that could not be read, unless the site `is_public`.
    fn check_unread_settings(
        &mut self,
        project: &Project,
        proxy: &ProxyRoutes,
        is_public: bool,
    ) -> Result<()> {
        for (Address { host, .. }, Backend { service, .. }) in &self.sites {
            let reason = if !proxy.unread.is_empty() && proxy.serves(host, service) {
                proxy.unread.join(", and ")
            } else if caddy::imports(project, host, service) {
                "its labels import a snippet of Caddy".to_owned()
            } else {
                continue;
            };
            ensure!(
                is_public,
                "the site {host} may lack some of its proxy's access control, because {reason}; if \
                 the site is public, deploy with --public-routes"
            );
            self.checked.are_public = true;
        }
        Ok(())
    }

    /// Fails if a site that no client has checked has settings for a proxy, as in a Stack that was written
    /// by hand. No master interprets those settings, so it cannot tell whether they protect the site.
    fn refuse_unchecked_sites(&self, project: &Project) -> Result<()> {
        for (site, Backend { service, .. }) in &self.sites {
            let host = &site.host;
            if self.checked.services.get(&site.to_string()) == Some(service) {
                continue;
            }

            let is_unread =
                |proxy: &ProxyRoutes| !proxy.unread.is_empty() && proxy.serves(host, service);
            let has_settings = proxy::has_settings_for(project, host, service)
                || caddy::imports(project, host, service)
                || self.proxy.as_ref().is_some_and(is_unread);
            ensure!(
                !has_settings,
                "the site {host} would bypass the project's settings for a reverse proxy, which may \
                 have access control; remove those settings, or deploy the files with `ctl stack deploy`"
            );
        }
        Ok(())
    }

    /// Gives each route that has no port the port from the Compose file, or else the port that an earlier
    /// deployment has found.
    fn fill_in_ports(&mut self, project: &Project, deployed: &[Value]) {
        for name in self.services_without_port() {
            let Some(service) = project.services.get(&name) else { continue };
            let private = ports::private(service);
            self.private_ports.insert(name.clone(), private.clone());

            let declared = self.choose_port(&name, &ports::declared(service));
            if let Some(port) = service.extension.port.or(declared) {
                self.set_port(&name, port);
                continue;
            }

            let own_label = label_value(&name);
            let own = deployed.iter().filter(|object| {
                meta::text(object, &["metadata", "labels", SERVICE_LABEL]) == own_label
            });
            let mut found = own.filter_map(|own| annotation(own, FOUND_PORT).parse::<u16>().ok());
            if let Some(port) = found.find(|port| !private.contains(port)) {
                self.set_found_port(&name, port);
            }
        }
    }

    /// Chooses among the ports of a service. If no port is the obvious one, a route that was converted from a
    /// proxy's settings takes the lowest, as Traefik does.
    pub(crate) fn choose_port(&self, service: &str, candidates: &BTreeSet<u16>) -> Option<u16> {
        let mut routers = self.proxy.iter().flat_map(|proxy| &proxy.routers);
        let takes_lowest = routers.any(|router| router.backend.service == service);

        let candidates = match self.private_ports.get(service) {
            Some(private) => candidates - private,
            None => candidates.clone(),
        };
        let lowest = ports::for_http(&candidates).first().copied().filter(|_| takes_lowest);
        ports::obvious(&candidates).or(lowest)
    }

    pub(crate) fn set_found_port(&mut self, service: &str, port: u16) {
        self.set_port(service, port);
        self.found_ports.insert(service.to_owned(), port);
    }

    fn set_port(&mut self, service: &str, port: u16) {
        let routers = self.proxy.iter_mut().flat_map(|proxy| &mut proxy.routers);
        let backends = self.sites.values_mut().chain(routers.map(|router| &mut router.backend));
        for backend in backends.filter(|backend| backend.service == service) {
            backend.port.get_or_insert(port);
        }
    }

    /// Returns the backends of all routes, and those that authenticate their requests.
    pub(crate) fn backends(&self) -> impl Iterator<Item = &Backend> {
        self.sites.values().chain(self.proxy.iter().flat_map(ProxyRoutes::backends))
    }

    /// Returns the services that have a route whose port is not known yet.
    pub(crate) fn services_without_port(&self) -> BTreeSet<String> {
        let open = self.backends().filter(|backend| backend.port.is_none());
        open.map(|backend| backend.service.clone()).collect()
    }
}

fn annotation<'a>(object: &'a Value, key: &str) -> &'a str {
    meta::text(object, &["metadata", "annotations", key])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::compose::project::from_text;

    const FILE: &str = "services:
      web: {image: web, ports: ['2222:22', '3000:3000']}
      api: {image: api, x-clusterd: {hosts: api.example.com}}";

    fn collect(added: &[&str], removed: &[&str], earlier: &str) -> Result<Routes> {
        let request = Request {
            added: added.iter().map(|text| text.parse().unwrap()).collect(),
            removed: removed.iter().map(|&host| host.to_owned()).collect(),
            ..Request::default()
        };
        let ingress = json!({"metadata": {"annotations": {HOST_FLAGS: earlier}}});
        let project = &mut from_text(FILE).unwrap();
        let flags = Routes::collect(project, &request, &[ingress], &|_| Ok(Vec::new()))?.flags;
        Routes::submitted(
            project,
            &Vec::from_iter(flags.iter().map(ToString::to_string)),
            None,
            CheckedSites::default(),
            &[],
        )
    }

    #[test]
    fn a_flag_is_kept_until_it_is_replaced_or_removed() {
        let site = |routes: Result<Routes>| {
            routes.unwrap().sites.remove(&Address::root_of("shop.example.com"))
        };
        let backend = |service: &str, port| Some(Backend { service: service.to_owned(), port });
        let earlier = "web=shop.example.com";

        assert_eq!(site(collect(&[], &[], earlier)), backend("web", Some(3000)));
        assert_eq!(
            site(collect(&["api:81=Shop.example.com"], &[], earlier)),
            backend("api", Some(81))
        );
        assert_eq!(site(collect(&[], &["shop.example.com"], earlier)), None);
    }

    #[test]
    fn a_site_is_never_dropped_silently() {
        let error = collect(&[], &[], "gone=shop.example.com").err().unwrap().to_string();
        assert!(error.contains("--remove-host shop.example.com"), "{error}");

        let error = collect(&["wbe=shop.example.com"], &[], "").err().unwrap().to_string();
        assert!(error.ends_with("the file has api, web"), "{error}");
    }

    const PROTECTED: &str = "services:
      blog: {image: blog}
      admin:
        image: admin
        labels:
          traefik.http.routers.admin.rule: Host(`admin.test`)
          traefik.http.routers.admin.middlewares: login
          traefik.http.middlewares.login.basicauth.users: 'ada:x'";

    fn collect_protected(request: &Request, deployed: &[Value]) -> Result<Routes> {
        Routes::collect(&mut from_text(PROTECTED).unwrap(), request, deployed, &|_| Ok(Vec::new()))
    }

    #[test]
    fn a_site_bypasses_no_access_control_of_the_labels() {
        for (flag, is_allowed) in
            [("blog=blog.test", true), ("blog=admin.test", false), ("admin=other.test", false)]
        {
            let request = Request { added: vec![flag.parse().unwrap()], ..Request::default() };
            assert_eq!(collect_protected(&request, &[]).is_ok(), is_allowed, "{flag}");
        }
    }

    #[test]
    fn a_stack_that_was_written_by_hand_bypasses_no_labels() {
        for (flag, is_allowed) in
            [("blog=blog.test", true), ("blog=admin.test", false), ("admin=other.test", false)]
        {
            let project = &mut from_text(PROTECTED).unwrap();
            let routes =
                Routes::submitted(project, &[flag.to_owned()], None, CheckedSites::default(), &[]);
            assert_eq!(routes.is_ok(), is_allowed, "{flag}");
        }
    }

    #[test]
    fn a_site_needs_consent_if_its_proxy_cannot_be_read() {
        for (labels, results) in [
            ("traefik.http.routers.web.rule: 'Host(`shop.test`)'", [false, true]),
            ("caddy: shop.test, caddy.import: common", [false, true]),
            ("caddy: shop.test, caddy.basicauth.ada: hash", [false, false]),
            ("caddy_1.forward_auth: 'sso:9091'", [false, false]),
            ("caddy: shop.test, caddy.reverse_proxy: web", [true, true]),
        ] {
            let text = format!("services: {{web: {{image: web, labels: {{{labels}}}}}}}");
            let is_deployed = |are_routes_public| {
                let flag = "web=shop.test".to_owned();
                let added = vec![flag.parse().unwrap()];
                let request = Request { added, are_routes_public, ..Request::default() };

                let project = &mut from_text(&text).unwrap();
                let routes = Routes::collect(project, &request, &[], &|_| Ok(Vec::new()));
                routes
                    .and_then(|routes| {
                        Routes::submitted(project, &[flag], None, routes.checked, &[])
                    })
                    .is_ok()
            };
            assert_eq!([false, true].map(is_deployed), results, "{labels}");
        }
    }

    #[test]
    fn the_routes_of_a_proxy_in_another_project_need_consent_once() {
        let mut request = Request { uses_proxy_routes: Some(true), ..Request::default() };
        let error = collect_protected(&request, &[]).err().unwrap().to_string();
        assert!(error.contains("--public-routes"), "{error}");

        let service = json!({"metadata": {"annotations": {PUBLIC_ROUTES: "true"}}});
        assert!(collect_protected(&request, &[service]).is_ok());
        request.are_routes_public = true;
        assert!(collect_protected(&request, &[]).is_ok());
    }

    #[test]
    fn a_port_on_one_address_is_routed_only_if_it_is_named() {
        let routes = |flag: &str| {
            let text = "services: {web: {image: web, ports: ['127.0.0.1:9090:9090']}}";
            let project = &mut from_text(text).unwrap();
            Routes::submitted(project, &[flag.to_owned()], None, CheckedSites::default(), &[])
                .unwrap()
        };
        assert_eq!(
            routes("web:9090=shop.test").sites[&Address::root_of("shop.test")].port,
            Some(9090)
        );

        let unnamed = routes("web=shop.test");
        assert_eq!(unnamed.sites[&Address::root_of("shop.test")].port, None);
        assert_eq!(unnamed.choose_port("web", &[9090].into()), None);
        assert_eq!(unnamed.choose_port("web", &[8000, 9090].into()), Some(8000));
    }

    #[test]
    fn a_port_that_was_found_is_remembered() {
        let routes = collect(&[], &[], "").unwrap();
        assert_eq!(routes.services_without_port(), ["api".to_owned()].into());

        let service = json!({"metadata":
            {"labels": {SERVICE_LABEL: "api"}, "annotations": {FOUND_PORT: "8000"}}});
        let project = &mut from_text(FILE).unwrap();
        let routes =
            Routes::submitted(project, &[], None, CheckedSites::default(), &[service]).unwrap();
        assert_eq!(routes.sites[&Address::root_of("api.example.com")].port, Some(8000));
    }
}
