//! Gives a staging copy sites of its own, with the access control that the project has for its services.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::proxy::ProxyRoutes;
use super::{Address, CheckedSites, HostFlag, ROOT, Routes};
use crate::compose::project::model::Project;
use crate::model::stack::staging::Original;
use crate::object::Value;

impl Routes {
    /// Like [`Self::submitted`], for a copy. No host name of the project's files gets a route.
    pub(crate) fn of_copy(
        project: &mut Project,
        flags: &[String],
        proxy: Option<ProxyRoutes>,
        mut checked: CheckedSites,
        original: &Original,
        deployed: &[Value],
    ) -> Result<Self> {
        // `submitted` reports a flag that is malformed.
        let parsed = Vec::from_iter(flags.iter().filter_map(|text| text.parse::<HostFlag>().ok()));
        let mut sites = move_sites(project, &parsed, &original.hosts);
        sites.extend(
            parsed.into_iter().map(|flag| (Address::root_of(&flag.host), flag.backend.service)),
        );

        // A client has compared these services with the settings for a proxy, under other host names.
        let compared = BTreeSet::from_iter(checked.services.values().cloned());
        sites.retain(|_, service| proxy.is_some() || compared.contains(service));
        checked
            .services
            .extend(sites.into_iter().map(|(site, service)| (site.to_string(), service)));

        // This fails if a site would lack the access control of a proxy's route, so those routes go last.
        let mut routes = Self::submitted(project, flags, proxy, checked, deployed)?;
        if let Some(proxy) = &mut routes.proxy {
            proxy.routers.clear();
            proxy.middlewares.clear();
            proxy.refusals.clear();
            proxy.warnings.clear();
        }
        Ok(routes)
    }
}

/// Takes the original's host names out of a project, and returns the service of each site that is left.
///
/// A site with a path follows the root of its host name. For example, if `web` has `example.com` and the flag
/// is `web=staging.example.com`, then `example.com/api` becomes `staging.example.com/api`.
fn move_sites(
    project: &mut Project,
    flags: &[HostFlag],
    own_hosts: &BTreeSet<String>,
) -> BTreeMap<Address, String> {
    let mut successors = BTreeMap::new();
    for (name, service) in &project.services {
        let flag = flags.iter().find(|flag| flag.backend.service == *name);
        let roots = addresses(&service.extension.hosts).filter(|site| site.path == ROOT);
        successors.extend(roots.map(|site| (site.host, flag)));
    }
    // The original may have the root of a host name from a flag.
    let only_flag = flags.first().filter(|_flag| flags.len() == 1);

    let mut left = BTreeMap::new();
    for (name, service) in &mut project.services {
        let extension = &mut service.extension;
        let sites = addresses(&extension.hosts).filter_map(|site| {
            if own_hosts.contains(&site.host) {
                return Some(site);
            }
            let flag = successors.get(&site.host).copied().unwrap_or(only_flag)?;
            (site.path != ROOT).then(|| Address { host: flag.host.clone(), path: site.path })
        });
        let sites = BTreeSet::from_iter(sites);

        extension.hosts = sites.iter().map(ToString::to_string).collect();
        extension.redirect_from.clear();
        extension.shared_with.clear();
        left.extend(sites.into_iter().map(|site| (site, name.clone())));
    }
    left
}

fn addresses(hosts: &[String]) -> impl Iterator<Item = Address> {
    hosts.iter().filter_map(|text| text.parse().ok())
}
