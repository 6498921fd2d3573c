//! Translates ingress-nginx's annotations into the filters of an Ingress's paths.
//!
//! An annotation that is unsupported or invalid is ignored with a warning. If it may restrict access, the
//! Ingress answers all requests with 503 instead, as ingress-nginx does for a location that it denies.

mod access;
mod backend;
mod error;
mod messages;
mod reader;
mod snippets;
mod traefik;
mod unsupported;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use http::{HeaderName, StatusCode};
use k8s_openapi::api::networking::v1::Ingress;

use self::error::AnnotationError;
pub(super) use self::messages::is_absolute_url;
pub(crate) use self::reader::{AUTH_URL_CA, is_host_wide};
use self::reader::{PREFIX, Reader};
pub(super) use self::reader::{parse_size, parse_timeout};
use self::snippets::Snippets;
pub(crate) use self::traefik::{
    STRICT_TRAEFIK, TraefikRouter, middleware_names, parse_bool, traefik_annotations,
    traefik_timeouts,
};
use super::access::AccessControl;
use super::affinity::CookieAffinity;
use super::basic_auth::BasicAuth;
use super::redirect::{Redirect, TemplateRedirect};
use super::rewrite::{Target, TemplateRewrite};
use super::snippet::{self, Snippet};
use super::variables::Template;
use super::{Chain, Cors, FilterRule, Filters, HttpsRedirect, RouteSettings};
use crate::ingress::table::budget::SECRET_BYTES;
use crate::ingress::table::{
    HostMatch, Listener, ObjectName, PathMatch, REGEX_OPERATORS, References, SecretData,
    literal_start,
};
use crate::object::ingress::STRIP_PATH_ANNOTATION;
use crate::stdx::budget::{Charge, Exceeded};
use crate::stdx::regex::Error as RegexError;

/// Each warning becomes an event.
const WARNINGS_MAX: usize = 20;
/// How much of a path a warning quotes.
const QUOTED_CHARACTERS_MAX: usize = 300;

/// Paths below it need neither HTTPS nor authentication, so that an ACME client such as cert-manager works.
const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge";

/// The memory of an annotation's parsed form, for each byte of its value. Short list entries cost the most.
const PARSED_BYTES_PER_BYTE: usize = 16;

/// The filters that all Ingresses without annotations share.
static PLAIN_FILTERS: LazyLock<Arc<Filters>> = LazyLock::new(|| {
    let https_redirect = HttpsRedirect::IfCertificate;
    Arc::new(Filters::new(RouteSettings { https_redirect, ..RouteSettings::default() }, Vec::new()))
});

/// The annotations of one Ingress.
#[derive(Debug, Default)]
pub(crate) struct ParsedAnnotations {
    /// Further hosts for every rule that has a host.
    pub(crate) server_aliases: Vec<String>,
    /// [`Self::for_path`] may add to them.
    pub(crate) warnings: Vec<String>,
    /// Whether the Ingress takes no requests with TLS.
    pub(crate) is_http_only: bool,
    /// Whether TLS connections go to the backend without being decrypted.
    pub(crate) passes_tls: bool,
    /// If the Ingress is written for Traefik.
    pub(crate) traefik: Option<TraefikRouter>,
    is_denied: bool,
    /// The rules of Traefik's Middlewares. They refuse all requests until [`Self::set_middlewares`].
    middlewares: Vec<FilterRule>,
    has_middlewares: bool,
    /// The filters of all paths, if this is a canary Ingress.
    canary: Option<Arc<Filters>>,
    settings: RouteSettings,
    uses_regex: bool,
    cors: Option<Cors>,
    redirect: Option<(Target, StatusCode)>,
    app_root: Option<Target>,
    redirects_www: bool,
    rate_limit: Option<FilterRule>,
    access: Option<Arc<AccessControl>>,
    cookie_affinity: Option<CookieAffinity>,
    hash_by: Option<Template>,
    response_rewrite: Option<FilterRule>,
    /// The annotation's text, and its parsed form.
    rewrite_target: Option<(String, Target)>,
    stripped_path: Option<FilterRule>,
    request_headers: Vec<(HeaderName, Template)>,
    snippets: Vec<Arc<Snippet>>,
    /// The access control that ingress-nginx applies to all Ingresses of a host.
    host_wide: Option<FilterRule>,
}

/// The Secret that an Ingress names for basic authentication.
pub(crate) fn auth_secret_name(ingress: &Ingress) -> Option<ObjectName> {
    let mut reader = Reader::new(ingress.metadata.annotations.as_ref());
    if reader.flag("canary") {
        return None;
    }
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    access::read_basic_auth_secret(&mut reader, namespace).map(|(secret, _)| secret)
}

/// Returns the further hosts of an Ingress's rules.
pub(crate) fn server_aliases(ingress: &Ingress) -> Vec<String> {
    messages::read_server_aliases(&mut Reader::new(ingress.metadata.annotations.as_ref()))
}

/// Estimates the memory of what [`parse_annotations`] returns.
fn annotation_cost(ingress: &Ingress) -> usize {
    let mut cost = 0;
    for (key, value) in ingress.metadata.annotations.iter().flatten() {
        let own = [AUTH_URL_CA, STRIP_PATH_ANNOTATION].into_iter().find(|own| key == own);
        let Some(name) = key.strip_prefix(PREFIX).or(own) else { continue };
        cost += value.len() * PARSED_BYTES_PER_BYTE;
        cost += match name {
            "auth-secret" => SECRET_BYTES,
            backend::HEADER_PATTERN => backend::HEADER_PATTERN_BYTES,
            "server-snippet" | "configuration-snippet" => snippet::expression_cost(value),
            _ => 0,
        };
    }

    cost
}

/// Compiles the annotations of an Ingress, after adding the most that they can cost to `charge`.
pub(crate) fn parse_annotations(
    ingress: &Ingress,
    references: &References,
    charge: &mut Charge,
) -> Result<ParsedAnnotations, Exceeded> {
    charge.add(annotation_cost(ingress))?;

    let metadata = &ingress.metadata;
    let none = BTreeMap::new();
    let annotations = metadata.annotations.as_ref().unwrap_or(&none);

    let mut reader = Reader::new(Some(annotations));
    let mut parsed = read_canary_ingress(&mut reader).unwrap_or_else(|| {
        let namespace = metadata.namespace.as_deref().unwrap_or_default();
        let name = ObjectName::new(namespace, metadata.name.as_deref().unwrap_or_default());
        let mut parsed = read_main_ingress(&mut reader, &name, references);
        parsed.settings = parsed.settings.for_object(metadata);
        parsed.stripped_path = messages::read_stripped_path(annotations);
        parsed.read_for_traefik(annotations);
        if let Some(router) = TraefikRouter::read(ingress, &mut reader.warnings) {
            reader.is_for_traefik = true;
            reader.warnings.extend(parsed.follow_traefik(router, ingress));
        }
        unsupported::report_unread(&mut reader, annotations);
        parsed
    });

    parsed.is_denied = !reader.denials.is_empty();
    if reader.closes_host {
        parsed.host_wide = Some(FilterRule::Respond(StatusCode::SERVICE_UNAVAILABLE));
    }
    parsed.warnings =
        reader.denials.into_iter().chain(reader.warnings).take(WARNINGS_MAX).collect();
    Ok(parsed)
}

/// A canary's requests pass the filters of the main Ingress. Tools copy that Ingress's annotations to the
/// canary, so only those that a user could rely on for protection get a warning.
fn read_canary_ingress(reader: &mut Reader<'_>) -> Option<ParsedAnnotations> {
    let canary = Some(Arc::new(backend::read_canary(reader)?));
    for (name, _) in std::mem::take(&mut reader.unread) {
        if name.starts_with("canary") {
            reader.warn(name, "it is not supported, or it needs canary-by-header");
        } else if unsupported::may_restrict_access(name) {
            reader.warn(name, "a canary has the access control of the main Ingress");
        }
    }

    let filters = Filters { canary, ..Filters::default() };
    Some(ParsedAnnotations { canary: Some(Arc::new(filters)), ..Default::default() })
}

fn read_main_ingress(
    reader: &mut Reader<'_>,
    name: &ObjectName,
    references: &References,
) -> ParsedAnnotations {
    let access = access::read_access_control(reader, name, references);
    let cookie_affinity = backend::read_cookie_affinity(reader);
    let hash_by = reader.parse("upstream-hash-by", |key| match cookie_affinity {
        Some(_) => Err(AnnotationError::OverriddenBy("affinity")),
        None => Ok(Template::parse(key)?),
    });
    let parse_rewrite = |text: &str| Target::parse_rewrite(text).map(|it| (text.to_owned(), it));

    let mut settings = backend::read_settings(reader);
    let passes_tls = read_passthrough(reader);
    if passes_tls && settings.https_redirect == HttpsRedirect::IfCertificate {
        // The backend has the certificate.
        settings.https_redirect = HttpsRedirect::Always;
    }

    let snippets = Snippets::for_requests(reader, &mut settings);
    let mut request_headers = messages::read_request_headers(reader);
    request_headers.extend(snippets.request_headers);

    ParsedAnnotations {
        server_aliases: messages::read_server_aliases(reader),
        settings,
        passes_tls,
        uses_regex: reader.flag("use-regex"),
        cors: messages::read_cors(reader),
        redirect: messages::read_redirect(reader),
        app_root: messages::read_app_root(reader),
        redirects_www: reader.flag("from-to-www-redirect"),
        rate_limit: access::read_rate_limit(reader, name).map(Arc::new).map(FilterRule::RateLimit),
        access: (!access.is_empty()).then(|| Arc::new(access)),
        cookie_affinity,
        hash_by,
        response_rewrite: messages::read_response_rewrite(reader)
            .map(|rewrite| FilterRule::ResponseRewrite(Arc::new(rewrite))),
        rewrite_target: reader.parse("rewrite-target", parse_rewrite),
        request_headers,
        snippets: snippets.filters,
        host_wide: snippets
            .of_host
            .map(|snippet| FilterRule::Snippet(snippet, PathMatch::prefix("/"))),
        ..Default::default()
    }
}

/// A backend that ends TLS itself may check client certificates, so an invalid value refuses all requests.
fn read_passthrough(reader: &mut Reader<'_>) -> bool {
    reader.unread.retain(|name, value| *name != "ssl-passthrough" || !value.is_empty());
    reader.parse_or_deny("ssl-passthrough", reader::parse_bool).unwrap_or(false)
}

fn answering_filters(rule: FilterRule) -> Arc<Filters> {
    Arc::new(Filters::new(RouteSettings::default(), vec![rule]))
}

fn redirect_rule(path: &PathMatch, url: &Target, status: StatusCode) -> FilterRule {
    let redirect = TemplateRedirect { path: path.clone(), url: url.clone(), status };
    FilterRule::TemplateRedirect(Arc::new(redirect))
}

impl ParsedAnnotations {
    fn read_for_traefik(&mut self, annotations: &BTreeMap<String, String>) {
        self.has_middlewares = middleware_names(Some(annotations)).is_some();
        if self.has_middlewares {
            self.middlewares = vec![FilterRule::Respond(StatusCode::SERVICE_UNAVAILABLE)];
        }

        let Some(only) = traefik::only_listener(annotations) else { return };
        self.is_http_only = only == Listener::HTTP;
        self.settings.https_redirect =
            if self.is_http_only { HttpsRedirect::Never } else { HttpsRedirect::Always };
    }

    pub(crate) fn set_middlewares(&mut self, chain: Chain) {
        self.middlewares = chain.rules;
        let limits = chain.body_bytes_max.into_iter().chain(self.settings.body_bytes_max);
        self.settings.body_bytes_max = limits.min();
    }

    /// Returns the filters of connections that are passed through, on which no rule can run.
    pub(crate) fn passthrough_filters(&self) -> Arc<Filters> {
        Arc::new(Filters::new(self.settings, Vec::new()))
    }

    /// Takes Traefik's defaults, and returns a warning about what remains of ingress-nginx's behaviour.
    fn follow_traefik(&mut self, router: TraefikRouter, ingress: &Ingress) -> Option<String> {
        self.traefik = Some(router);
        self.settings = self.settings.waiting_like_traefik();

        let mut of_nginx = Reader::new(ingress.metadata.annotations.as_ref()).unread;
        let redirects = self.settings.https_redirect == HttpsRedirect::IfCertificate;
        if !router.has_class {
            let has_tls = ingress.spec.iter().flat_map(|spec| &spec.tls).any(|it| !it.is_empty());
            return (redirects && has_tls && !of_nginx.contains_key("ssl-redirect")).then(|| {
                format!(
                    "Unlike in Traefik, HTTP is redirected to HTTPS: set the class traefik to end \
                     that, or {PREFIX}ssl-redirect: \"true\" to confirm it"
                )
            });
        }

        if redirects {
            self.settings.https_redirect = HttpsRedirect::Never;
        }

        // The first has no effect in this class, and `rewrites` reports the second.
        of_nginx.retain(|name, _| !["ssl-redirect", "rewrite-target"].contains(name));
        let names = of_nginx.into_keys().collect::<Vec<_>>().join(", ");
        (!names.is_empty()).then(|| {
            format!(
                "Unlike in Traefik, the annotations of ingress-nginx apply ({names:.300}); remove \
                 those that are not wanted"
            )
        })
    }

    /// Whether `rewrite-target` applies to a path. Traefik ignores it. It stays where it confines requests to
    /// a directory, and for a regular expression, which Traefik would never have matched.
    fn rewrites(&mut self, path: &str) -> bool {
        let Some((target, _)) = &self.rewrite_target else { return false };
        if !self.traefik.is_some_and(|router| router.has_class) {
            return true;
        }

        let stays = path.contains(REGEX_OPERATORS) || !["/", "/$1", "/$2"].contains(&&target[..]);
        let key = format!("{PREFIX}rewrite-target");
        self.warn(if stays {
            format!(
                "Unlike in Traefik, the annotation {key} applies; remove it if it is not wanted"
            )
        } else {
            reader::format_warning(&key, "Traefik does not read it; use a Middleware")
        });
        stays
    }

    /// How to match one path of a rule, and its filters. `host` is empty if the rule has none, and `declared`
    /// is the match for the path's type. `None` if the path cannot be served.
    pub(crate) fn for_path(
        &mut self,
        host: &str,
        path: &str,
        declared: PathMatch,
        charge: &mut Charge,
    ) -> Result<Option<(PathMatch, Arc<Filters>)>, Exceeded> {
        let has_operators = path.contains(REGEX_OPERATORS);
        if let Some(filters) = &self.canary {
            // The text must equal that of the main Ingress, whose path may be a regular expression. A
            // canary's path is only compared with that text, so it is not compiled.
            let matcher =
                if has_operators { PathMatch::StringPrefix(path.into()) } else { declared };
            return Ok(Some((matcher, filters.clone())));
        }

        let is_fallback = matches!(declared, PathMatch::Fallback);
        let rewrites =
            !is_fallback && self.rewrite_target.as_ref().is_some_and(|(to, _)| to != path);
        let is_literal = is_fallback || (matches!(declared, PathMatch::Exact(_)) && !has_operators);
        // In ingress-nginx, another Ingress of the host can make this path a regular expression. Matched
        // literally, a protected path would lose its requests to a shorter, unprotected one.
        let is_protected_pattern = self.is_protected()
            && matches!(declared, PathMatch::StringPrefix(_))
            && path.contains(['*', '(', '[', '|']);

        let matcher = if (self.uses_regex || rewrites || is_protected_pattern) && !is_literal {
            match PathMatch::nginx_regex(path, charge) {
                Ok(regex) => regex,
                Err(RegexError::TooLarge(exceeded)) => return Err(exceeded),
                Err(error) => return Ok(self.for_invalid_regex(path, &error, charge)),
            }
        } else {
            declared
        };
        if self.is_denied || self.lets_client_select_auth_service(host) {
            return Ok(Some((matcher, Filters::denying())));
        }

        let rewrites = rewrites && self.rewrites(path);
        let filters = self.build_filters(path, &matcher, rewrites);
        charge.add(filters.unshared_bytes())?;

        let is_plain = !filters.has_rules() && filters.settings == PLAIN_FILTERS.settings;
        Ok(Some((matcher, if is_plain { PLAIN_FILTERS.clone() } else { Arc::new(filters) })))
    }

    /// Whether an annotation of ingress-nginx makes this path a regular expression that needs to be one.
    pub(crate) fn is_pattern(&self, path: &str) -> bool {
        (self.uses_regex || self.rewrite_target.is_some()) && path.contains(REGEX_OPERATORS)
    }

    /// Whether the Ingress restricts access to its paths.
    pub(crate) fn is_protected(&self) -> bool {
        self.is_denied
            || self.access.is_some()
            || self.has_middlewares
            || self.snippets.iter().any(|it| it.restricts_access())
    }

    pub(crate) fn is_canary(&self) -> bool {
        self.canary.is_some()
    }

    /// A protected path is not dropped, because a shorter path of the same backend would take its requests.
    fn for_invalid_regex(
        &mut self,
        path: &str,
        error: &RegexError,
        charge: &mut Charge,
    ) -> Option<(PathMatch, Arc<Filters>)> {
        let quoted = format!("{path:.QUOTED_CHARACTERS_MAX$}");
        let problem = format!("the path {quoted:?} is not a supported regular expression: {error}");
        if !self.is_protected() {
            self.warn(format!("A path is ignored because {problem}"));
            return None;
        }

        let literal = literal_start(&quoted);
        self.warn(format!("Requests for {literal:?} are refused with 503 because {problem}"));

        let matcher = PathMatch::nginx_regex(&regex::escape(literal), charge);
        let matcher = matcher.unwrap_or_else(|_| PathMatch::string_prefix(literal));
        Some((matcher, Filters::denying()))
    }

    fn lets_client_select_auth_service(&mut self, host: &str) -> bool {
        let external = self.access.as_ref().and_then(|access| access.external.as_ref());
        let selects = host.is_empty() && external.is_some_and(|auth| auth.url.depends_on_host());
        if selects {
            let problem = "with $host in it, every rule needs a host";
            self.warn(reader::format_denial(&format!("{PREFIX}auth-url"), problem));
        }
        selects
    }

    fn warn(&mut self, warning: String) {
        if self.warnings.len() < WARNINGS_MAX && !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// The rules are in the order of nginx's phases: answers, limits, access, and then the upstream request.
    fn build_filters(&self, path: &str, matcher: &PathMatch, rewrites: bool) -> Filters {
        let mut settings = self.settings;
        let mut rules = self.middlewares.clone();
        rules.extend(self.cors.clone().map(FilterRule::Cors));
        rules.extend(self.snippet_rules(matcher));

        let target = self.rewrite_target.as_ref().filter(|_| rewrites);
        let rewrite_url = target.filter(|(text, _)| is_absolute_url(text));
        let redirect = self.redirect.as_ref().map(|(url, status)| (url, *status));
        if let Some((url, status)) =
            redirect.or(rewrite_url.map(|(_, url)| (url, StatusCode::FOUND)))
        {
            settings.https_redirect = HttpsRedirect::Never;
            rules.push(redirect_rule(matcher, url, status));
            return Filters::new(settings, rules);
        }

        let mut access = self.access.clone();
        if path.starts_with(ACME_CHALLENGE_PATH) && !path.contains('|') && !path.contains("..") {
            settings.https_redirect = HttpsRedirect::Never;
            access = access.map(|access| Arc::new(access.without_authentication()));
        }

        rules.extend(self.rate_limit.clone());
        rules.extend(access.map(FilterRule::Access));

        if let Some(mut affinity) = self.cookie_affinity.clone() {
            if affinity.path.is_empty() {
                let is_usable = path.starts_with('/') && !path.contains(REGEX_OPERATORS);
                let rule_path = backend::parse_cookie_attribute(path).ok().filter(|_| is_usable);
                affinity.path = rule_path.unwrap_or_else(|| "/".to_owned());
            }
            rules.push(FilterRule::CookieAffinity(Arc::new(affinity)));
        }

        rules.extend(self.hash_by.clone().map(FilterRule::HashBy));
        rules.extend(self.response_rewrite.clone());
        rules.extend(self.stripped_path.clone());

        if target.is_some() || !self.request_headers.is_empty() {
            rules.push(FilterRule::TemplateRewrite(Arc::new(TemplateRewrite {
                path: matcher.clone(),
                target: target.map(|(_, target)| target.clone()),
                headers: self.request_headers.clone(),
            })));
        }

        if !self.snippets.is_empty() {
            rules.push(FilterRule::SnippetTarget);
        }
        Filters::new(settings, rules)
    }

    fn snippet_rules(&self, path: &PathMatch) -> impl Iterator<Item = FilterRule> {
        self.snippets.iter().map(|snippet| FilterRule::Snippet(snippet.clone(), path.clone()))
    }

    /// The routes that `app-root`, `from-to-www-redirect` and the locations of snippets add for a host.
    /// Their filters always answer.
    pub(crate) fn redirect_routes(&self, host: &str) -> Vec<(HostMatch, PathMatch, Arc<Filters>)> {
        let mut routes = Vec::new();
        if let Some(url) = self.app_root.as_ref().filter(|_| !self.is_denied) {
            let root = PathMatch::exact("/");
            let filters = answering_filters(redirect_rule(&root, url, StatusCode::FOUND));
            routes.push((HostMatch::ingress(host), root, filters));
        }

        // A location also takes requests that are outside the paths of its Ingress.
        let answered = self.snippets.iter().flat_map(|snippet| snippet.answered_paths());
        for path in answered.filter(|_| !self.is_denied) {
            let rules =
                self.snippet_rules(path).chain([FilterRule::Respond(StatusCode::NOT_FOUND)]);
            let filters = Filters::new(self.settings, rules.collect());
            routes.push((HostMatch::ingress(host), path.clone(), Arc::new(filters)));
        }

        if self.redirects_www
            && !host.starts_with('*')
            && let Ok(redirect) = Redirect::new(None, Some(host), None, None, 308)
        {
            let other = host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), From::from);
            let filters = answering_filters(FilterRule::Redirect(redirect));
            routes.push((HostMatch::ingress(&other), PathMatch::Fallback, filters));
        }

        routes
    }

    /// The routes that carry the access control of a whole host, for the host and its aliases. Their empty
    /// path matches no request. The table applies their filters to the requests of other routes.
    pub(crate) fn host_wide_routes(&self, host: &str) -> Vec<(HostMatch, PathMatch, Arc<Filters>)> {
        let Some(rule) = &self.host_wide else { return Vec::new() };
        let mut filters = Filters::new(RouteSettings::default(), vec![rule.clone()]);
        filters.is_host_wide = true;
        let filters = Arc::new(filters);

        let aliases = if host.is_empty() { &[][..] } else { &self.server_aliases[..] };
        let names = [host].into_iter().chain(aliases.iter().map(String::as_str));
        names
            .map(|name| (HostMatch::ingress(name), PathMatch::Exact("".into()), filters.clone()))
            .collect()
    }

    fn basic_auth(&self) -> Option<&BasicAuth> {
        self.access.as_ref()?.basic.as_ref()
    }

    /// The Secret with the users of basic authentication.
    pub(crate) fn auth_secret(&self) -> Option<&ObjectName> {
        self.basic_auth().map(BasicAuth::secret_name)
    }

    /// A warning about the content of [`Self::auth_secret`], which is `None` if the Secret does not exist.
    pub(crate) fn check_auth_secret(&self, data: Option<&SecretData>) -> Option<String> {
        self.basic_auth()?.check_secret(data)
    }
}
