//! Rewrites the labels of Traefik 1, such as `traefik.frontend.rule`, as those of Traefik 2.

use super::rule::Rule;
use super::settings::Settings;

/// The labels that have no effect on which requests a route admits.
const SKIPPED: [&str; 8] = [
    "enable",
    "docker",
    "backend",
    "weight",
    "tags",
    "domain",
    "frontend.passhostheader",
    "frontend.redirect.permanent",
];

/// The labels of one route. Traefik 1 calls the parts of a service with several routes segments.
struct Segment<'a> {
    name: String,
    given: Settings,
    translated: &'a mut Settings,
    middlewares: Vec<String>,
}

/// Returns the labels of Traefik 2 for those of a service. The error says why they cannot be translated.
pub(super) fn translate(service: &str, labels: Settings) -> Result<Settings, String> {
    // A file for Traefik 2 often has leftovers of Traefik 1, which Traefik 2 ignores.
    if labels.has_section("http.routers") {
        return Ok(labels);
    }

    let mut translated = labels.clone();
    for (name, given) in segments(service, &labels) {
        Segment { name, given, translated: &mut translated, middlewares: Vec::new() }
            .translate()?;
    }
    Ok(translated)
}

/// Returns a rule that covers all routes of a service whose labels cannot be translated.
pub(super) fn protected_rule(labels: &Settings) -> Option<Rule> {
    let segments = segments("", labels);
    let rules = segments.iter().filter_map(|(_, given)| given.get("frontend.rule"));
    let hosts =
        rules.map(|rule| match rule.split(';').find_map(|it| it.trim().strip_prefix("Host:")) {
            Some(hosts) => matcher("Host", hosts),
            None => matcher("PathPrefix", "/"),
        });

    let text = Vec::from_iter(hosts).join(" || ");
    (!text.is_empty()).then(|| Rule::parse(&text))
}

/// Returns the names and labels of the segments that have a rule. The service's own labels are their
/// defaults.
fn segments(service: &str, labels: &Settings) -> Vec<(String, Settings)> {
    let shared =
        labels.only(|key| key.starts_with("frontend.") || ["port", "protocol"].contains(&key));

    let mut found = Vec::new();
    for name in labels.names() {
        let own = labels.below(name);
        if own.get("frontend.rule").is_some() {
            let mut given = shared.clone();
            given.extend(own);
            found.push((format!("{service}-{name}").to_lowercase().replace('.', "-"), given));
        }
    }
    if found.is_empty() && shared.get("frontend.rule").is_some() {
        found.push((service.to_lowercase().replace('.', "-"), shared));
    }
    found
}

/// Returns an expression such as ``(Host(`a`) || Host(`b`))`` for the values `a,b`.
pub(super) fn matcher(name: &str, values: &str) -> String {
    let each = Vec::from_iter(values.split(',').map(|value| format!("{name}(`{}`)", value.trim())));
    match &each[..] {
        [only] => only.clone(),
        several => format!("({})", several.join(" || ")),
    }
}

impl Segment<'_> {
    fn translate(mut self) -> Result<(), String> {
        let given = std::mem::take(&mut self.given);
        for (key, value) in given.entries() {
            if !SKIPPED.iter().any(|skipped| key.starts_with(skipped)) {
                self.translate_label(key, value)?;
                given.get(key);
            }
        }
        // The path is rewritten last, after access control and redirects.
        self.translate_rule(given.get("frontend.rule").unwrap_or_default())?;

        let name = self.name.clone();
        self.set_in_router("middlewares", &self.middlewares.join(","));
        self.set_in_router("service", &name);
        self.set_in_backend(
            "passhostheader",
            given.get("frontend.passhostheader").unwrap_or("true"),
        );
        Ok(())
    }

    fn translate_label(&mut self, key: &str, value: &str) -> Result<(), String> {
        match key {
            "frontend.rule" => {}
            "port" => self.set_in_backend("server.port", value),
            "protocol" => self.set_in_backend("server.scheme", value),
            "frontend.entrypoints" => self.set_in_router("entrypoints", value),
            "frontend.priority" => self.set_in_router("priority", value),
            "frontend.auth.basic" => self.add("auth", "basicauth.users", value),
            "frontend.whitelist.sourcerange" | "frontend.whitelistsourcerange" => {
                self.add("allow", "ipallowlist.sourcerange", value);
            }
            "frontend.redirect.entrypoint" => self.add("https", "redirectscheme.scheme", "https"),
            "frontend.redirect.regex" => self.add("redirect", "redirectregex.regex", value),
            "frontend.redirect.replacement" => {
                self.add("redirect", "redirectregex.replacement", value)
            }
            _ => {
                if let Some(field) = key.strip_prefix("frontend.auth.basic.") {
                    self.add("auth", &format!("basicauth.{field}"), value);
                } else if let Some(field) = key.strip_prefix("frontend.auth.forward.") {
                    self.add("forward", &format!("forwardauth.{field}"), value);
                } else if let Some(field) = key.strip_prefix("frontend.headers.") {
                    self.translate_header(field, value);
                } else {
                    return Err(format!("its label {key} of Traefik 1 cannot be applied"));
                }
            }
        }
        Ok(())
    }

    /// Translates one of the `headers` labels. Traefik 1 lists several headers in one label, as
    /// `NAME:VALUE||NAME:VALUE`.
    fn translate_header(&mut self, field: &str, value: &str) {
        if !["customrequestheaders", "customresponseheaders", "sslproxyheaders"].contains(&field) {
            return self.add("headers", &format!("headers.{field}"), value);
        }

        for (name, value) in value.split("||").filter_map(|header| header.split_once(':')) {
            self.add("headers", &format!("headers.{field}.{}", name.trim()), value.trim());
        }
    }

    fn translate_rule(&mut self, rule: &str) -> Result<(), String> {
        let mut matchers = Vec::new();
        for part in rule.split(';').filter(|part| !part.trim().is_empty()) {
            let (name, values) = part.split_once(':').unwrap_or((part, ""));
            match name.trim() {
                name @ ("Host" | "Path" | "PathPrefix" | "Method") => {
                    matchers.push(matcher(name, values))
                }
                name @ ("PathStrip" | "PathPrefixStrip") => {
                    matchers.push(matcher(name.trim_end_matches("Strip"), values));
                    self.add("strip", "stripprefix.prefixes", values);
                }
                "AddPrefix" => self.add("prefix", "addprefix.prefix", values),
                "ReplacePath" => self.add("path", "replacepath.path", values),
                other => return Err(format!("its rule has {other} of Traefik 1")),
            }
        }

        self.set_in_router("rule", &matchers.join(" && "));
        Ok(())
    }

    fn set_in_router(&mut self, key: &str, value: &str) {
        self.translated.set(&format!("http.routers.{}.{key}", self.name), value);
    }

    fn set_in_backend(&mut self, key: &str, value: &str) {
        self.translated.set(&format!("http.services.{}.loadbalancer.{key}", self.name), value);
    }

    /// Sets a field of the segment's middleware for a purpose, and adds that middleware to the router.
    fn add(&mut self, purpose: &str, key: &str, value: &str) {
        let name = format!("{}-{purpose}", self.name);
        self.translated.set(&format!("http.middlewares.{name}.{key}"), value);

        // Nobody is asked for a password before the redirect to HTTPS.
        let position = if purpose == "https" { 0 } else { self.middlewares.len() };
        if !self.middlewares.contains(&name) {
            self.middlewares.insert(position, name);
        }
    }
}
