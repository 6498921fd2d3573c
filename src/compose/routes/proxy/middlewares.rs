//! Turns the middlewares that a router names into the settings of Middleware objects.
//!
//! A middleware that only tunes Traefik, such as `retry`, is skipped. Any type or field that is not listed
//! here may be access control, so it refuses the route.

use std::collections::BTreeSet;

use serde_json::json;
use url::Url;

use self::Shape::{Flag, List, Number, Text};
use super::settings::{Settings, split_list};
use super::{Middleware, ProxyRoutes};
use crate::compose::project::model::Project;
use crate::compose::routes::Backend;
use crate::object::{Value, meta};

/// The most middlewares of one route. The ingress allows no more, and the limit also ends a chain that names
/// itself.
const MIDDLEWARES_MAX: usize = 32;
const TUNING_ONLY: [&str; 5] = ["circuitbreaker", "contenttype", "errors", "grpcweb", "retry"];

#[derive(Clone, Copy)]
enum Shape {
    Text,
    Flag,
    Number,
    List,
    /// A section with a key for each header.
    Headers,
    /// A field that has no effect in Traefik 3, or none on what a route admits.
    Skipped,
}

struct MiddlewareType {
    name: &'static str,
    fields: &'static [(&'static str, Shape)],
}

const ALLOW_LIST: &[(&str, Shape)] = &[("sourceRange", List)];
const REGEX: (&str, Shape) = ("regex", Text);
const SOURCE_HEADER: (&str, Shape) = ("sourceCriterion.requestHeaderName", Text);
const SOURCE_HOST: (&str, Shape) = ("sourceCriterion.requestHost", Flag);

const TYPES: &[MiddlewareType] = &[
    MiddlewareType { name: "addPrefix", fields: &[("prefix", Text)] },
    MiddlewareType {
        name: "basicAuth",
        fields: &[
            ("users", Shape::Skipped),
            ("usersFile", Shape::Skipped),
            ("realm", Text),
            ("removeHeader", Flag),
            ("headerField", Text),
        ],
    },
    MiddlewareType {
        name: "buffering",
        fields: &[
            ("maxRequestBodyBytes", Number),
            ("memRequestBodyBytes", Shape::Skipped),
            ("maxResponseBodyBytes", Shape::Skipped),
            ("memResponseBodyBytes", Shape::Skipped),
            ("retryExpression", Shape::Skipped),
        ],
    },
    MiddlewareType {
        name: "forwardAuth",
        fields: &[
            ("address", Text),
            ("trustForwardHeader", Flag),
            ("authResponseHeaders", List),
            ("authResponseHeadersRegex", Text),
            ("authRequestHeaders", List),
            ("addAuthCookiesToResponse", List),
            ("maxResponseBodySize", Number),
            ("tls.insecureSkipVerify", Flag),
        ],
    },
    MiddlewareType { name: "headers", fields: HEADER_FIELDS },
    MiddlewareType {
        name: "inFlightReq",
        fields: &[("amount", Number), SOURCE_HEADER, SOURCE_HOST],
    },
    MiddlewareType { name: "ipAllowList", fields: ALLOW_LIST },
    MiddlewareType { name: "ipWhiteList", fields: ALLOW_LIST },
    MiddlewareType {
        name: "rateLimit",
        fields: &[
            ("average", Number),
            ("burst", Number),
            ("period", Text),
            SOURCE_HEADER,
            SOURCE_HOST,
        ],
    },
    MiddlewareType {
        name: "redirectRegex",
        fields: &[REGEX, ("replacement", Text), ("permanent", Flag)],
    },
    MiddlewareType {
        name: "redirectScheme",
        fields: &[("scheme", Text), ("port", Text), ("permanent", Flag)],
    },
    MiddlewareType { name: "replacePath", fields: &[("path", Text)] },
    MiddlewareType { name: "replacePathRegex", fields: &[REGEX, ("replacement", Text)] },
    MiddlewareType { name: "stripPrefix", fields: &[("prefixes", List), ("forceSlash", Flag)] },
    MiddlewareType { name: "stripPrefixRegex", fields: &[("regex", List)] },
];

const HEADER_FIELDS: &[(&str, Shape)] = &[
    ("customRequestHeaders", Shape::Headers),
    ("customResponseHeaders", Shape::Headers),
    ("sslProxyHeaders", Shape::Headers),
    ("sslRedirect", Flag),
    ("sslTemporaryRedirect", Flag),
    ("sslHost", Shape::Skipped),
    ("sslForceHost", Shape::Skipped),
    ("hostsProxyHeaders", Shape::Skipped),
    ("isDevelopment", Shape::Skipped),
    ("stsSeconds", Number),
    ("stsIncludeSubdomains", Flag),
    ("stsPreload", Flag),
    ("forceSTSHeader", Flag),
    ("frameDeny", Flag),
    ("customFrameOptionsValue", Text),
    ("contentTypeNosniff", Flag),
    ("browserXssFilter", Flag),
    ("customBrowserXSSValue", Text),
    ("contentSecurityPolicy", Text),
    ("contentSecurityPolicyReportOnly", Text),
    ("referrerPolicy", Text),
    ("permissionsPolicy", Text),
    ("featurePolicy", Text),
    ("accessControlAllowCredentials", Flag),
    ("accessControlAllowHeaders", List),
    ("accessControlAllowMethods", List),
    ("accessControlAllowOriginList", List),
    ("accessControlAllowOriginListRegex", List),
    ("accessControlExposeHeaders", List),
    ("accessControlMaxAge", Number),
    ("addVaryHeader", Flag),
];

/// The middlewares that a project defines.
pub(super) struct Definitions<'a> {
    pub project: &'a Project,
    /// The section `http.middlewares` of all labels.
    pub of_labels: Settings,
    /// The names that the labels of two services define differently. Traefik drops such a middleware.
    pub ambiguous: BTreeSet<String>,
    /// The same section of the files that Traefik's file provider reads.
    pub of_files: Settings,
    /// Returns the text of a file in the proxy's container.
    pub read_file: &'a dyn Fn(&str) -> Option<String>,
}

impl Definitions<'_> {
    /// Adds the named middlewares to `routes`, and returns their keys in order. Chains are replaced by their
    /// members. The error says why a route with these middlewares cannot be published.
    pub(super) fn resolve(
        &self,
        names: &[String],
        routes: &mut ProxyRoutes,
    ) -> Result<Vec<String>, String> {
        let mut pending: Vec<String> = names.iter().rev().cloned().collect();
        let mut keys = Vec::new();
        let mut visited = 0;

        while let Some(name) = pending.pop() {
            visited += 1;
            if visited > MIDDLEWARES_MAX {
                return Err(format!("it has more than {MIDDLEWARES_MAX} middlewares"));
            }

            let (key, definition) = self.find(&name)?;
            let failed = |reason: String| format!("its middleware {name} {reason}");
            match Vec::from_iter(definition.names())[..] {
                ["chain"] => {
                    // A member without a provider is of the chain's provider.
                    let provider = if key.ends_with("@file") { "@file" } else { "" };
                    let members = definition.list("chain.middlewares").into_iter().rev();
                    pending.extend(members.map(|it| match it.contains('@') {
                        true => it.to_owned(),
                        false => format!("{it}{provider}"),
                    }));
                }
                // The ingress compresses the text of every site.
                ["compress"] => _ = definition.get("compress"),
                [kind] if TUNING_ONLY.contains(&kind) => {
                    definition.accept_all();
                    let warning =
                        format!("the middleware {name} is skipped: the ingress has no {kind}");
                    if !routes.warnings.contains(&warning) {
                        routes.warnings.push(warning);
                    }
                }
                [kind] => {
                    let middleware = self.convert(kind, &definition.below(kind)).map_err(failed)?;
                    routes.middlewares.insert(key.clone(), middleware);
                    keys.push(key);
                }
                _ => return Err(failed("has several types".to_owned())),
            }
        }
        Ok(keys)
    }

    /// Returns the key and the settings of a middleware.
    fn find(&self, name: &str) -> Result<(String, Settings), String> {
        let name = name.to_lowercase();
        let (key, definition) = match name.split_once('@').unwrap_or((&name, "docker")) {
            (own, "docker" | "swarm") => (own.to_owned(), self.of_labels.below(own)),
            (own, "file") => (name.clone(), self.of_files.below(own)),
            _ => (name.clone(), Settings::default()),
        };

        if self.ambiguous.contains(&key) {
            return Err(format!(
                "two services define its middleware {name} differently; rename one"
            ));
        }
        if definition.is_empty() {
            return Err(format!(
                "its middleware {name} is not defined in this project, and may be access control; \
                 define it in a label, or remove it from the router"
            ));
        }
        Ok((key, definition))
    }

    fn convert(&self, kind: &str, given: &Settings) -> Result<Middleware, String> {
        let Some(known) = TYPES.iter().find(|known| known.name.eq_ignore_ascii_case(kind)) else {
            return Err(format!("has the type {kind}, which the ingress lacks"));
        };

        let mut settings = json!({});
        for (key, value) in given.entries() {
            if let Some(field) = convert_field(known, key, value)? {
                meta::set(&mut settings, &field.path, field.value);
                given.get(key);
            }
        }

        let mut middleware =
            Middleware { kind: known.name.to_owned(), settings, users: None, authenticator: None };
        match known.name {
            "basicAuth" => middleware.users = Some(self.users(given)?),
            "forwardAuth" => middleware.authenticator = self.authenticator(&middleware.settings)?,
            "ipAllowList" | "ipWhiteList" if given.list("sourcerange").is_empty() => {
                return Err("has no sourceRange".to_owned());
            }
            _ => {}
        }
        Ok(middleware)
    }

    fn users(&self, given: &Settings) -> Result<String, String> {
        let mut users = given.list("users").join("\n");
        if let Some(path) = given.get("usersfile") {
            let text = (self.read_file)(path);
            users += "\n";
            users +=
                &text.ok_or_else(|| format!("has its users in {path}, which was not found"))?;
        }

        let has_user =
            users.lines().any(|line| line.split_once(':').is_some_and(|it| !it.1.is_empty()));
        match has_user {
            true => Ok(users.trim().to_owned() + "\n"),
            false => Err("has no user in the form NAME:HASH".to_owned()),
        }
    }

    /// Returns the service that the address of a `forwardAuth` names, or `None` for a host outside the
    /// cluster.
    fn authenticator(&self, settings: &Value) -> Result<Option<Backend>, String> {
        let address = Url::parse(meta::text(settings, &["address"]));
        let address = address.map_err(|error| format!("has an invalid address: {error}"))?;
        let host = address.host_str().unwrap_or_default();

        let own = self.project.services.iter().find(|(name, service)| {
            let aliases = service.networks.values().flat_map(|network| &network.aliases);
            let others = aliases.chain(&service.container_name).chain(&service.hostname);
            others.chain([*name]).any(|name| name.eq_ignore_ascii_case(host))
        });
        match own {
            Some((name, _)) => {
                Ok(Some(Backend { service: name.clone(), port: address.port_or_known_default() }))
            }
            None if host.contains('.') => Ok(None),
            None => Err(format!(
                "asks {host}, which is not a service of this stack; name it as SERVICE.NAMESPACE.svc"
            )),
        }
    }
}

/// A field of a Middleware object.
struct Field<'a> {
    path: Vec<&'a str>,
    value: Value,
}

/// Returns `None` for a setting that is left out.
fn convert_field<'a>(
    known: &MiddlewareType,
    key: &'a str,
    value: &str,
) -> Result<Option<Field<'a>>, String> {
    // Traefik 2.0 had this name for the list.
    let key = if key == "accesscontrolalloworigin" { "accesscontrolalloworiginlist" } else { key };
    let (section, header) = key.split_once('.').unwrap_or((key, ""));
    let field = known.fields.iter().find(|(name, shape)| match shape {
        Shape::Headers => name.eq_ignore_ascii_case(section),
        _ => name.eq_ignore_ascii_case(key),
    });
    let Some(&(name, shape)) = field else {
        return Err(format!("has the setting {key}, which the ingress lacks"));
    };

    let mut path = Vec::from_iter(name.split('.'));
    let value = match shape {
        Shape::Skipped => return Ok(None),
        Shape::Headers if header.is_empty() => return Ok(None),
        Shape::Headers => {
            path.push(header);
            json!(value)
        }
        Text => json!(value.trim()),
        Flag => json!(matches!(value.trim().to_lowercase().as_str(), "true" | "1" | "t")),
        List => json!(split_list(value)),
        Number => {
            let number = value.trim().parse::<u64>();
            json!(number.map_err(|_| format!("has the {name} {value:?}, which is not a number"))?)
        }
    };
    Ok(Some(Field { path, value }))
}
