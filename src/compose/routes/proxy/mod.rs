//! Turns the settings that a Compose file has for a reverse proxy into routes, and leaves the proxy out.
//!
//! No route is less protected than it was behind the proxy. If a route's access control cannot be applied,
//! the route is not published. Neither is any other route for its host names, because that route would then
//! get the protected requests.
//!
//! The result has the terms of Traefik, whose IngressRoute and Middleware the built-in ingress serves.
//!
//! | module | purpose |
//! |---|---|
//! | `files` | the files that the proxy mounts |
//! | `settings` | labels, flags and configuration files as flat keys |
//! | `server` | the configuration of Traefik itself, such as its entry points |
//! | `routers` | the routers in the labels of Traefik 2 and 3 |
//! | `legacy` | the labels of Traefik 1, as those of Traefik 2 |
//! | `nginx` | the variables of nginx-proxy, as labels of Traefik |
//! | `middlewares` | the middlewares that a router names |
//! | `rule` | the host names and the path in a router's rule |
//! | `unused` | warns about every setting that nothing has used |

mod files;
mod legacy;
mod middlewares;
mod nginx;
mod routers;
pub(crate) mod rule;
mod server;
mod settings;
#[cfg(test)]
mod tests;
mod unused;

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use self::files::read_mounted;
pub(crate) use self::files::{LocalFile, ReadFiles, file_name};
pub(crate) use self::routers::is_label as is_label_of_proxy;
use self::rule::Rule;
use super::Backend;
use crate::compose::project::model::{Project, Service};
use crate::object::Value;

/// The API version of IngressRoute and Middleware.
pub(crate) const API_VERSION: &str = "traefik.io/v1alpha1";
/// The last parts of the image names of the programs that work beside nginx-proxy.
const COMPANIONS: [&str; 4] =
    ["acme-companion", "letsencrypt-nginx-proxy-companion", "docker-gen", "nginx-proxy-acme"];

/// A route, as Traefik describes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Router {
    pub name: String,
    pub rule: Rule,
    pub priority: Option<i64>,
    pub serves_http: bool,
    pub serves_https: bool,
    /// Keys of [`ProxyRoutes::middlewares`], in the order in which requests pass them.
    pub middlewares: Vec<String>,
    pub backend: Backend,
    /// The other fields of the IngressRoute's entry in `services`, such as `scheme`.
    pub backend_settings: Value,
}

/// A step that the requests of a route pass, such as authentication.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Middleware {
    /// The type, such as `basicAuth`.
    pub kind: String,
    pub settings: Value,
    /// Of `basicAuth`: the lines of the htpasswd file, which belong in a Secret.
    pub users: Option<String>,
    /// Of `forwardAuth`: the service of this stack that its address names.
    pub authenticator: Option<Backend>,
}

/// A route that is not published.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Refusal {
    pub service: String,
    pub router: String,
    pub reason: String,
    /// The rule, if the route has access control for requests that another route could take instead.
    protected_rule: Option<Rule>,
    /// Whether the route had no HTTPS, so that the routes for HTTPS never competed with it.
    was_only_http: bool,
    /// Whether the proxy may have kept the service from the public, although no other route competes.
    #[serde(default)]
    is_restricted: bool,
}

impl Refusal {
    pub(crate) fn describe(&self) -> String {
        let Self { service, router, reason, .. } = self;
        format!("{service}: the route {router} is not published, because {reason}")
    }
}

/// What replaces a reverse proxy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ProxyRoutes {
    pub routers: Vec<Router>,
    /// The middlewares, by their names in the labels.
    pub middlewares: BTreeMap<String, Middleware>,
    pub refusals: Vec<Refusal>,
    /// The services that were the proxy and its companions.
    pub left_out: Vec<String>,
    pub warnings: Vec<String>,
    /// Why the routes may lack some of the proxy's access control. A deployment then needs `--public-routes`.
    pub unread: Vec<String>,
}

impl ProxyRoutes {
    /// Returns the services that get the routes' requests, or authenticate them.
    pub(crate) fn backends(&self) -> impl Iterator<Item = &Backend> {
        let authenticators = self.middlewares.values().flat_map(|it| &it.authenticator);
        self.routers.iter().map(|router| &router.backend).chain(authenticators)
    }

    /// Whether any of the named middlewares decides which requests are admitted.
    pub(crate) fn has_access_control(&self, middlewares: &[String]) -> bool {
        let mut found = middlewares.iter().filter_map(|key| self.middlewares.get(key));
        found.any(|it| {
            matches!(it.kind.as_str(), "basicAuth" | "forwardAuth" | "ipAllowList" | "ipWhiteList")
        })
    }

    /// Removes the proxy and its labels from a project.
    pub(super) fn remove_from(&self, project: &mut Project) {
        for name in &self.left_out {
            project.remove_service(name);
        }
        // Viewers can read labels, and these may hold password hashes. Changing a route also restarts no pod.
        // A service without a route keeps its labels, because removing `traefik.enable=false` would restart a
        // database.
        for service in
            project.services.values_mut().filter(|service| routers::describes_route(service))
        {
            service.labels.retain(|key, _| !routers::is_label(key));
            service.deploy.labels.retain(|key, _| !routers::is_label(key));
        }
    }

    fn refuse(
        &mut self,
        service: &str,
        router: &str,
        reason: String,
        protected_rule: Option<Rule>,
    ) -> &mut Refusal {
        let service = service.to_owned();
        let router = router.to_owned();
        self.refusals.push(Refusal {
            service,
            router,
            reason,
            protected_rule,
            was_only_http: false,
            is_restricted: false,
        });

        let last = self.refusals.len() - 1;
        &mut self.refusals[last]
    }

    /// Whether a route with access control may take the requests for a host, even if the route is not
    /// published.
    pub(crate) fn protects_host(&self, host: &str) -> bool {
        let published = self.routers.iter().filter(|it| self.has_access_control(&it.middlewares));
        let refused = self.refusals.iter().flat_map(|refusal| &refusal.protected_rule);
        published
            .map(|router| &router.rule)
            .chain(refused)
            .any(|rule| rule.takes_other_hosts || rule.hosts.contains(host))
    }

    /// Whether a route to a service has access control, even if the route is not published.
    pub(crate) fn protects_service(&self, service: &str) -> bool {
        let mut published = self.routers.iter().filter(|router| router.backend.service == service);
        let mut refused = self.refusals.iter().filter(|refusal| refusal.service == service);
        published.any(|router| self.has_access_control(&router.middlewares))
            || refused.any(|refusal| refusal.is_restricted || refusal.protected_rule.is_some())
    }

    /// Whether a router that can be published names a host, or leads to a service.
    pub(super) fn serves(&self, host: &str, service: &str) -> bool {
        let mut routers = self.routers.iter();
        routers.any(|router| router.backend.service == service || router.rule.hosts.contains(host))
    }

    /// Keeps one of the routers that share a name. As in Traefik, they are all dropped unless they agree.
    fn merge_routers_of_one_name(&mut self) {
        let mut by_name: BTreeMap<String, Vec<Router>> = BTreeMap::new();
        for router in std::mem::take(&mut self.routers) {
            by_name.entry(router.name.clone()).or_default().push(router);
        }

        for (name, mut routers) in by_name {
            let first = &routers[0];
            if routers
                .iter()
                .any(|it| it.rule.text != first.rule.text || it.middlewares != first.middlewares)
            {
                for Router { backend, rule, .. } in routers {
                    let reason = "another service has a different router of that name".to_owned();
                    self.refuse(&backend.service, &name, reason, Some(rule));
                }
                continue;
            }

            if routers.len() > 1 {
                let service = &first.backend.service;
                self.warnings.push(format!(
                    "several services have the router {name}; it leads only to {service}"
                ));
            }
            self.routers.push(routers.swap_remove(0));
        }
    }

    /// Withholds the routes that would get the requests of a protected route that is not published.
    fn withhold_overlapping_routes(&mut self) {
        let mut checked = 0;
        while let Some(refusal) = self.refusals.get(checked) {
            checked += 1;
            let Some(protected) = refusal.protected_rule.clone() else { continue };
            let reason =
                format!("it would get the requests of the route {} unchecked", refusal.router);

            let keeps_https = refusal.was_only_http;
            let overlapping = self.routers.extract_if(.., |router| {
                let overlaps = router.rule.may_overlap(&protected);
                router.serves_http &= !overlaps;
                overlaps && !(keeps_https && router.serves_https)
            });
            for router in Vec::from_iter(overlapping) {
                let own = (!router.middlewares.is_empty()).then_some(router.rule);
                self.refuse(&router.backend.service, &router.name, reason.clone(), own)
                    .was_only_http = !router.serves_https;
            }
        }

        let routers = &self.routers;
        self.middlewares.retain(|name, _| routers.iter().any(|it| it.middlewares.contains(name)));
    }
}

/// Returns the last part of the name of a service's image, such as `traefik`.
fn program(service: &Service) -> &str {
    let image = service.image.as_deref().unwrap_or_default();
    let name = image.split('@').next().and_then(|name| name.rsplit('/').next()).unwrap_or_default();
    name.split(':').next().unwrap_or_default()
}

/// Returns the warning for a file whose settings for a reverse proxy are not used.
pub(super) fn offer(project: &Project) -> Option<String> {
    let has_proxy =
        project.services.values().any(|it| server::is_traefik(it) || nginx::is_proxy(it));
    let (name, _) = project
        .services
        .iter()
        .find(|(_, service)| routers::has_labels(service) || nginx::has_variables(service))?;

    let consequence = match has_proxy {
        true => "The file's proxy does not find the pods of a cluster. ",
        false => "",
    };
    Some(format!(
        "{}: the settings for Traefik or nginx-proxy have no effect. {consequence}Pass \
         --proxy-routes to turn them into routes, and to leave out the proxy",
        project.locate(&["services", name])
    ))
}

/// Whether the service `own` has settings for a proxy, or another service's settings mention a host name.
pub(super) fn has_settings_for(project: &Project, host: &str, own: &str) -> bool {
    project.services.iter().any(|(name, service)| {
        let labels = service.labels.iter().chain(&service.deploy.labels);
        let variables =
            service.environment.iter().filter(|(key, _)| key.starts_with("VIRTUAL_HOST"));
        let mut settings = labels.filter(|(key, _)| routers::is_label(key)).chain(variables);

        (routers::has_labels(service) || nginx::has_variables(service))
            && (name == own || settings.any(|(_, value)| value.to_lowercase().contains(host)))
    })
}

/// Returns the routes that the settings describe.
pub(super) fn describe(project: &Project, read: ReadFiles) -> ProxyRoutes {
    let mut routes = ProxyRoutes::default();
    let is_left_out = |service: &Service| {
        server::is_traefik(service)
            || nginx::is_proxy(service)
            || COMPANIONS.contains(&program(service))
    };
    let left_out = project.services.iter().filter(|(_, service)| is_left_out(service));
    routes.left_out = left_out.map(|(name, _)| name.clone()).collect();

    routers::add(project, read, &mut routes);
    nginx::add(project, read, &mut routes);
    routes.merge_routers_of_one_name();
    routes.withhold_overlapping_routes();
    routes
}

/// Returns the routes that the settings describe, and removes the proxy and its labels from the project.
pub(super) fn replace(project: &mut Project, read: ReadFiles) -> Result<ProxyRoutes> {
    let routes = describe(project, read);
    ensure!(
        routes.left_out.len() < project.services.len(),
        "--proxy-routes: the file has only the proxy, which the cluster does not need; deploy the \
         files of the applications instead"
    );

    routes.remove_from(project);
    Ok(routes)
}
