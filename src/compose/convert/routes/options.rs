//! Converts each redirect, and each path that has options such as a password, to an Ingress of its own.
//!
//! Annotations apply to a whole Ingress. Access control uses those of ingress-nginx, which the nodes of every
//! release enforce, and which close the path if they cannot be applied.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, HTTPIngressRuleValue, Ingress, IngressRule, IngressSpec,
};

use super::path_to;
use crate::compose::convert::data::Secrets;
use crate::compose::convert::output::{Manifest, Output};
use crate::compose::convert::{Inputs, annotate};
use crate::compose::names::{object_name, short_hash};
use crate::compose::routes::{Address, Backend, ROOT, SiteOptions, SiteRule};
use crate::model::ownership::sharing::SHARED_WITH;
use crate::object::ingress::STRIP_PATH_ANNOTATION;

const LOCATION: &str = "x-clusterd";
const NGINX: &str = "nginx.ingress.kubernetes.io";

/// The name of the Secret with the users of each protected path of a service.
type UserSecrets<'a> = BTreeMap<&'a str, String>;

pub(super) fn convert(inputs: &Inputs, secrets: &Secrets<'_>, output: &mut Output) {
    let routes = &inputs.routes;
    let mut users = BTreeMap::new();
    for (site, backend) in &routes.sites {
        let service = &backend.service;
        let options = &routes.options[service];
        if let Some(port) = options.bypass(backend.port) {
            let text = format!(
                "its port {port} is in `ports`, where clients get around `password` and `allow`; move \
                 it to `expose`, publish it only on 127.0.0.1, or name the site's own `port`"
            );
            output.refuse(service, &text);
        }

        let users = users
            .entry(service)
            .or_insert_with(|| add_users(inputs, secrets, service, options, output));

        for rule in options.rules(site).iter().filter(|rule| !options.is_plain(rule)) {
            let Some(mut ingress) = ingress_of_rule(inputs, site, backend, rule, users) else {
                continue;
            };
            if !options.shared_with.is_empty() {
                annotate(&mut ingress.metadata, SHARED_WITH, &options.shared_with.join(","));
            }
            output.add(LOCATION, Manifest::Ingress(ingress));
        }
    }

    for (host, target) in &routes.redirects {
        // An Ingress must name a backend, although no request reaches it.
        let Some(path) = path_to(&routes.sites[target], ROOT) else { continue };
        let mut ingress = ingress_of_path(inputs, host, path);
        set(&mut ingress, "permanent-redirect", &format!("$scheme://{target}$request_uri"));
        set(&mut ingress, "permanent-redirect-code", "308");
        output.add(LOCATION, Manifest::Ingress(ingress));
    }
}

fn add_users<'a>(
    inputs: &Inputs,
    secrets: &Secrets<'_>,
    service: &str,
    options: &'a SiteOptions,
    output: &mut Output,
) -> UserSecrets<'a> {
    let place = format!("{}/{}/{service}", inputs.namespace, inputs.stack);
    let mut names = UserSecrets::new();
    for (path, logins) in &options.passwords {
        let lines: Result<String, _> = logins.iter().map(|login| login.to_line(&place)).collect();
        let lines = lines.unwrap_or_else(|error| {
            output.refuse(service, &format!("cannot hash its password: {error}"));
            String::new()
        });

        let content = [("auth".to_owned(), lines.as_bytes())];
        let secret = secrets.build(&format!("{service}-users"), content);
        names.insert(path, output.add(LOCATION, Manifest::Secret(secret)));
    }
    names
}

/// Returns `None` while the service's port is not known.
fn ingress_of_rule(
    inputs: &Inputs,
    site: &Address,
    backend: &Backend,
    rule: &SiteRule<'_>,
    users: &UserSecrets<'_>,
) -> Option<Ingress> {
    let mut path = path_to(backend, &rule.path)?;
    // Such an expression matches the start of a path, and ignores case.
    if rule.is_protected_path {
        path.path = Some(rule.path.replace('.', "\\."));
        "ImplementationSpecific".clone_into(&mut path.path_type);
    }

    let mut ingress = ingress_of_path(inputs, &site.host, path);
    if rule.is_protected_path {
        set(&mut ingress, "use-regex", "true");
    }
    if let Some(key) = rule.password {
        set(&mut ingress, "auth-type", "basic");
        set(&mut ingress, "auth-secret", &users[key]);
        set(&mut ingress, "auth-realm", &format!("{}{key}", backend.service));
    }
    if let Some(ranges) = rule.allowed {
        let ranges = Vec::from_iter(ranges.iter().map(ToString::to_string));
        set(&mut ingress, "allowlist-source-range", &ranges.join(","));
    }
    if let Some(stripped) = rule.stripped {
        annotate(&mut ingress.metadata, STRIP_PATH_ANNOTATION, stripped);
        set(&mut ingress, "x-forwarded-prefix", stripped);
    }
    Some(ingress)
}

/// The name depends only on the requests that the Ingress takes, so that a change of its options or of its
/// service is one write.
fn ingress_of_path(inputs: &Inputs, host: &str, path: HTTPIngressPath) -> Ingress {
    let requests = format!("{host}{} {}", path.path.as_deref().unwrap_or(ROOT), path.path_type);
    let name = format!("{}-site-{}", object_name(&inputs.stack), short_hash(requests.as_bytes()));

    let http = Some(HTTPIngressRuleValue { paths: vec![path] });
    let rules = Some(vec![IngressRule { host: Some(host.to_owned()), http }]);
    let spec = Some(IngressSpec { rules, ..IngressSpec::default() });
    Ingress { metadata: inputs.metadata(&name), spec, status: None }
}

fn set(ingress: &mut Ingress, annotation: &str, value: &str) {
    annotate(&mut ingress.metadata, &format!("{NGINX}/{annotation}"), value);
}
