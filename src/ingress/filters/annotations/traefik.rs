//! Reads the annotations of an Ingress that were written for Traefik.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress};

use super::reader::{self, Reader, format_warning, parse_timeout};
use crate::ingress::filters::RouteSettings;
use crate::ingress::table::{
    CHALLENGE_PATH, EntryPoints, Listener, PathMatch, Priority, TraefikMatch,
};
pub(crate) use crate::object::well_known::annotation::STRICT_TRAEFIK;
use crate::object::well_known::annotation::{
    INGRESS_CLASS, TRAEFIK_ENTRY_POINTS, TRAEFIK_MIDDLEWARES,
};
use crate::reconcile::Object;
use crate::stdx::budget::Charge;
use crate::stdx::regex::Error as RegexError;

const PREFIX: &str = "traefik.ingress.kubernetes.io/";
const TLS: &str = "traefik.ingress.kubernetes.io/router.tls";

type Annotations = BTreeMap<String, String>;

/// Returns the list of Middlewares that an Ingress names.
pub(crate) fn middleware_names(annotations: Option<&Annotations>) -> Option<&str> {
    annotations?
        .get(TRAEFIK_MIDDLEWARES)
        .map(|names| names.trim())
        .filter(|names| !names.is_empty())
}

/// Returns Traefik's annotations by name without the prefix. The names are in lower case, which it ignores.
pub(crate) fn traefik_annotations(
    annotations: Option<&Annotations>,
) -> impl Iterator<Item = (String, &str)> {
    annotations.into_iter().flatten().filter_map(|(key, value)| {
        Some((key.strip_prefix(PREFIX)?.to_ascii_lowercase(), value.trim()))
    })
}

/// Accepts what Traefik accepts for a switch.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    reader::parse_bool(text).ok()
}

/// Returns the timeouts of an IngressRoute, which has the annotations of an Ingress for them.
pub(crate) fn traefik_timeouts(
    annotations: Option<&Annotations>,
    warnings: &mut Vec<String>,
) -> RouteSettings {
    let mut reader = Reader::new(annotations);
    let settings = RouteSettings {
        connect_timeout: reader.parse("proxy-connect-timeout", parse_timeout),
        send_timeout: reader.parse("proxy-send-timeout", parse_timeout),
        read_timeout: reader.parse("proxy-read-timeout", parse_timeout),
        ..RouteSettings::default()
    };

    warnings.append(&mut reader.warnings);
    settings.waiting_like_traefik()
}

/// What Traefik makes of the `router.` annotations of an Ingress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TraefikRouter {
    /// Without the class `traefik`, an Ingress also keeps what ingress-nginx would do.
    pub(crate) has_class: bool,
    pub(crate) entry_points: EntryPoints,
    /// Zero stands for the length of the rule.
    priority: i64,
    /// For paths of the type ImplementationSpecific.
    path_matcher: &'static str,
    is_strict: bool,
}

impl TraefikRouter {
    /// `None` unless the Ingress is written for Traefik. One without a class was Traefik's in k3s, and gets
    /// the default class here, so only its annotations can tell.
    pub(crate) fn read(ingress: &Ingress, warnings: &mut Vec<String>) -> Option<Self> {
        let class = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_deref());
        let class = class.or_else(|| ingress.annotation(INGRESS_CLASS));
        let mut settings: BTreeMap<String, &str> =
            traefik_annotations(ingress.metadata.annotations.as_ref()).collect();
        settings.retain(|name, _| name.starts_with("router."));

        let mut router = Self {
            has_class: class == Some("traefik"),
            entry_points: EntryPoints::BOTH,
            priority: 0,
            path_matcher: "PathPrefix",
            is_strict: ingress.annotation(STRICT_TRAEFIK) == Some("true"),
        };
        let is_annotated = !settings.is_empty() && class != Some("nginx");
        if !(router.has_class || router.is_strict || is_annotated) {
            return None;
        }

        for (name, value) in &settings {
            if router.apply(name, value, warnings).is_none() {
                router.entry_points = EntryPoints::default();
                warnings.push(format!(
                    "The Ingress is not served, as in Traefik: correct or remove the annotation \
                     {PREFIX}{name}"
                ));
                return Some(router);
            }
        }

        let has_tls = match settings.get("router.tls") {
            Some(value) => value.is_empty() || value.eq_ignore_ascii_case("true"),
            None => settings.keys().any(|name| name.starts_with("router.tls.")),
        };
        if has_tls && std::mem::take(&mut router.entry_points.web) && !router.entry_points.websecure
        {
            warnings.push("An Ingress with router.tls needs the entry point websecure".to_owned());
        }
        Some(router)
    }

    /// `None` for an annotation for which Traefik skips the Ingress.
    fn apply(&mut self, name: &str, value: &str, warnings: &mut Vec<String>) -> Option<()> {
        match name.strip_prefix("router.")? {
            "entrypoints" => {
                let names = value.split(',').map(str::trim);
                let known: Vec<Listener> = names.filter_map(Listener::of_entry_point).collect();
                self.entry_points = EntryPoints::of(&known);
                if parse_entry_points(value).is_none() {
                    warnings.push(format!(
                        "The annotation {TRAEFIK_ENTRY_POINTS} has an entry point that is not served \
                         ({value:.100}): use web or websecure"
                    ));
                }
            }
            "priority" => self.priority = value.parse().ok()?,
            "pathmatcher" => {
                let mut known = ["Path", "PathPrefix", "PathRegexp"].into_iter();
                self.path_matcher = known.find(|matcher| *matcher == value)?;
            }
            "middlewares" | "tls" | "tls.options" => {}
            other => {
                let ignored = ["observability", "rulesyntax", "tls.certresolver", "tls.domains"];
                ignored.iter().find(|start| other.starts_with(**start))?;
                warnings.push(format_warning(&format!("{PREFIX}{name}"), "it is not supported"));
            }
        }
        Some(())
    }

    /// Returns how Traefik matches a path of a rule, or the error of its regular expression.
    pub(crate) fn for_path(
        self,
        host: &str,
        path: &HTTPIngressPath,
        charge: &mut Charge,
    ) -> Result<TraefikMatch, RegexError> {
        let text = path.path.as_deref().unwrap_or_default();
        let matcher = match path.path_type.as_str() {
            "Exact" => "Path",
            "ImplementationSpecific" if !text.is_empty() => self.path_matcher,
            _ => "PathPrefix",
        };
        let path = match matcher {
            "Path" => PathMatch::Exact(text.into()),
            "PathRegexp" => PathMatch::unanchored_regex(text, false, charge)?,
            _ => PathMatch::StringPrefix(text.into()),
        };

        let parts = [("Host", host), (matcher, text)].into_iter().filter(|(_, it)| !it.is_empty());
        let rule: Vec<String> = parts.map(|(name, value)| format!("{name}({value:?})")).collect();
        let priority = match self.priority {
            // A route that redirects a whole host must not keep it from getting its certificate.
            0 if text.starts_with(CHALLENGE_PATH) => Priority::HIGHEST,
            0 => Priority::of_length(rule.join(" && ").len()),
            priority => Priority(priority),
        };
        Ok(TraefikMatch { priority, path, ..self.for_default_backend(host) })
    }

    pub(crate) fn for_default_backend(self, host: &str) -> TraefikMatch {
        let Self { entry_points, is_strict, .. } = self;
        TraefikMatch {
            priority: Priority::of_default_backend(!host.is_empty()),
            path: PathMatch::Fallback,
            entry_points,
            is_strict,
            reserved_at: None,
        }
    }
}

/// Whether [`TraefikRouter::read`] reports what is wrong with an annotation.
pub(super) fn is_of_router(key: &str) -> bool {
    key.strip_prefix(PREFIX).is_some_and(|name| name.starts_with("router."))
}

/// Whether an annotation with this value takes effect in any class.
pub(super) fn is_supported(key: &str, value: &str) -> bool {
    match key {
        TRAEFIK_MIDDLEWARES => true,
        TRAEFIK_ENTRY_POINTS => parse_entry_points(value).is_some(),
        TLS => matches!(value.trim(), "true" | "false"),
        _ => false,
    }
}

/// Returns the listener to which the annotations restrict an Ingress.
pub(super) fn only_listener(annotations: &Annotations) -> Option<Listener> {
    if annotations.get(TLS).is_some_and(|value| value.trim() == "true") {
        return Some(Listener::HTTPS);
    }

    let listeners = parse_entry_points(annotations.get(TRAEFIK_ENTRY_POINTS)?)?;
    listeners.first().copied().filter(|first| listeners.iter().all(|other| other == first))
}

fn parse_entry_points(text: &str) -> Option<Vec<Listener>> {
    text.split(',').map(|name| Listener::of_entry_point(name.trim())).collect()
}
