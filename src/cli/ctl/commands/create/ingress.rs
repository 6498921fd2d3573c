//! Generates an Ingress from rules of the form `HOST/PATH=SERVICE:PORT[,tls[=SECRET]]`.

use std::collections::BTreeMap;

use anyhow::Context as _;
use clap::Args;
use serde::Serialize;
use serde_json::json;

use super::fields::non_empty;
use crate::cli::ctl::resource::key_values::KeyValue;
use crate::object::Value;

/// Arguments of `ctl create ingress`.
#[derive(Args, Clone, Debug)]
pub(super) struct Ingress {
    /// Name of the Ingress
    name: String,
    /// Route to a Service; a path that ends with * is a prefix (repeatable)
    #[arg(long, value_name = "HOST/PATH=SERVICE:PORT[,tls[=SECRET]]", value_parser = Rule::parse,
          required_unless_present = "default_backend")]
    rule: Vec<Rule>,
    /// Service for the requests that match no rule
    #[arg(long, value_name = "SERVICE:PORT", value_parser = parse_backend)]
    default_backend: Option<Value>,
    /// Name of the IngressClass
    #[arg(long)]
    class: Option<String>,
    /// Annotation of the Ingress (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    annotation: Vec<KeyValue>,
}

#[derive(Clone, Debug)]
struct Rule {
    host: Option<String>,
    /// An `HTTPIngressPath`.
    path: Value,
    has_tls: bool,
    secret: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Tls<'a> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    hosts: Vec<&'a str>,
    secret_name: Option<&'a str>,
}

impl Ingress {
    pub(super) fn manifest(&self) -> Value {
        let annotations: BTreeMap<_, _> =
            self.annotation.iter().map(|pair| (&pair.key, &pair.value)).collect();

        json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "Ingress",
            "metadata": {
                "name": self.name,
                "annotations": (!annotations.is_empty()).then_some(&annotations),
            },
            "spec": {
                "ingressClassName": self.class,
                "defaultBackend": self.default_backend,
                "rules": non_empty(&self.rules_by_host()),
                "tls": non_empty(&self.tls_by_secret()),
            },
        })
    }

    fn rules_by_host(&self) -> Vec<Value> {
        let mut hosts = Vec::new();
        let mut rules = Vec::new();

        for Rule { host, .. } in &self.rule {
            if hosts.contains(&host) {
                continue;
            }
            hosts.push(host);

            let of_host = self.rule.iter().filter(|rule| rule.host == *host);
            let paths: Vec<&Value> = of_host.map(|rule| &rule.path).collect();
            rules.push(json!({"host": host, "http": {"paths": paths}}));
        }
        rules
    }

    /// The first rule of a host that has `tls` chooses the host's Secret.
    fn tls_by_secret(&self) -> Vec<Tls<'_>> {
        let mut hosts = Vec::new();
        let mut entries: Vec<Tls> = Vec::new();

        for rule in self.rule.iter().filter(|rule| rule.has_tls) {
            let host = rule.host.as_deref();
            let secret_name = rule.secret.as_deref();
            if hosts.contains(&host) {
                continue;
            }
            hosts.push(host);

            match entries.iter_mut().find(|entry| entry.secret_name == secret_name) {
                Some(entry) => entry.hosts.extend(host),
                None => entries.push(Tls { hosts: host.into_iter().collect(), secret_name }),
            }
        }

        entries.retain(|entry| !entry.hosts.is_empty() || entry.secret_name.is_some());
        entries
    }
}

impl Rule {
    fn parse(text: &str) -> anyhow::Result<Self> {
        const USAGE: &str = "expected HOST/PATH=SERVICE:PORT[,tls[=SECRET]]";

        let (location, rest) = text.split_once('=').context(USAGE)?;
        let (host, path) = location.split_at(location.find('/').context(USAGE)?);
        let (backend, option) = rest.split_once(',').unwrap_or((rest, ""));
        let (option, secret) = option.split_once('=').unwrap_or((option, ""));
        anyhow::ensure!(option == "tls" || !rest.contains(','), USAGE);

        let path_type = if path.ends_with('*') { "Prefix" } else { "Exact" };
        let path = json!({
            "path": path.strip_suffix('*').unwrap_or(path),
            "pathType": path_type,
            "backend": parse_backend(backend)?,
        });

        Ok(Self {
            host: (!host.is_empty()).then(|| host.to_owned()),
            path,
            has_tls: option == "tls",
            secret: (!secret.is_empty()).then(|| secret.to_owned()),
        })
    }
}

fn parse_backend(text: &str) -> anyhow::Result<Value> {
    let parts = text.split_once(':').filter(|(name, port)| !name.is_empty() && !port.is_empty());
    let (name, port) = parts.context("expected SERVICE:PORT as the backend")?;

    let port = match port.parse::<i32>() {
        Ok(number) => json!({ "number": number }),
        Err(_) => json!({ "name": port }),
    };
    Ok(json!({"service": {"name": name, "port": port}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_rules_are_refused() {
        for rule in ["a.test=web:80", "a.test/", "a.test/=web", "a.test/=:80", "a.test/=web:80,ssl"]
        {
            assert!(Rule::parse(rule).is_err(), "{rule}");
        }
    }
}
