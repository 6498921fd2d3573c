//! RBAC policy rules: matching, coverage and formatting.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::{Deserialize, Serialize};

use crate::api::context::Attributes;
use crate::object::{Value, meta};
use crate::stdx::budget::{Charge, Exceeded, KIB, Resource};

/// The limit of the work to compare a role with what its author holds. A step is about one comparison of
/// two names.
const STEPS_MAX: usize = 100_000_000;
const STEPS_PER_ATOM: usize = 200;
const BYTES_PER_STEP: usize = 8;
/// The limit of the missing permissions that a refusal lists.
const REPORTED_BYTES_MAX: usize = 64 * KIB;

/// `rbac.authorization.k8s.io/v1` PolicyRule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Rule {
    /// The API groups that the rule covers: "" for core, "*" for all.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "deserialize_null_as_empty")]
    pub api_groups: Vec<String>,
    /// Non-resource paths, which may end with `*`.
    #[serde(
        rename = "nonResourceURLs",
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "deserialize_null_as_empty"
    )]
    pub non_resource_urls: Vec<String>,
    /// Object names. An empty list allows all names.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "deserialize_null_as_empty")]
    pub resource_names: Vec<String>,
    /// Resources, such as `pods`, `pods/log`, `*/scale` or `*`.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "deserialize_null_as_empty")]
    pub resources: Vec<String>,
    /// The verbs that the rule allows, or "*" for all.
    #[serde(deserialize_with = "deserialize_null_as_empty")]
    pub verbs: Vec<String>,
}

fn deserialize_null_as_empty<'de, D: serde::Deserializer<'de>>(
    from: D,
) -> Result<Vec<String>, D::Error> {
    Ok(Option::<Vec<String>>::deserialize(from)?.unwrap_or_default())
}

/// Returns the rules of a role, skipping malformed ones.
pub fn rules_of(role: &Value) -> Vec<Rule> {
    let list = meta::at(role, &["rules"]).and_then(Value::as_array);
    list.into_iter().flatten().filter_map(|rule| Rule::deserialize(rule).ok()).collect()
}

fn contains_exact(list: &[String], text: &str) -> bool {
    list.iter().any(|item| item == text)
}

fn has_or_star(list: &[String], text: &str) -> bool {
    list.iter().any(|item| item == "*" || item == text)
}

/// Returns whether `pattern` (`*`, `pods`, `pods/log`, `*/log`) matches `resource/subresource`.
fn resource_matches(pattern: &str, resource: &str, subresource: &str) -> bool {
    if pattern == "*" {
        return true;
    }
    if subresource.is_empty() {
        // A SubjectAccessReview may put `resource/subresource` in its `resource` field, as
        // prometheus-operator does.
        return pattern == resource;
    }
    let parts = pattern.split_once('/');
    parts.is_some_and(|(head, tail)| tail == subresource && (head == "*" || head == resource))
}

fn url_matches(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(_) => path.starts_with(pattern.trim_end_matches('*')),
        None => pattern == path,
    }
}

impl Rule {
    /// Whether the rule allows a request.
    pub(crate) fn allows(&self, attrs: &Attributes) -> bool {
        if !has_or_star(&self.verbs, &attrs.verb) {
            return false;
        }
        let Some(gvr) = &attrs.gvr else {
            return self.non_resource_urls.iter().any(|url| url_matches(url, &attrs.path));
        };

        has_or_star(&self.api_groups, &gvr.group)
            && self
                .resources
                .iter()
                .any(|pattern| resource_matches(pattern, &gvr.resource, &attrs.subresource))
            && (self.resource_names.is_empty() || contains_exact(&self.resource_names, &attrs.name))
    }

    /// Splits the rule into rules with one verb, one resource or path, and at most one name. Their number is
    /// the product of the lists' lengths, so they are made one at a time.
    fn split_into_atomic_rules(&self) -> impl Iterator<Item = Self> {
        // Without resources, the loop over verbs and groups would run and yield nothing to charge for.
        let groups = if self.resources.is_empty() { &[][..] } else { &self.api_groups[..] };

        self.verbs.iter().flat_map(move |verb| {
            let of_resources =
                groups.iter().flat_map(move |group| self.atoms_in_group(verb, group));
            let of_urls = self.non_resource_urls.iter().map(move |url| Self {
                verbs: vec![verb.clone()],
                non_resource_urls: vec![url.clone()],
                ..Self::default()
            });
            of_resources.chain(of_urls)
        })
    }

    fn atoms_in_group(&self, verb: &str, group: &str) -> impl Iterator<Item = Self> {
        self.resources.iter().flat_map(move |resource| {
            (0..self.resource_names.len().max(1)).map(move |index| Self {
                verbs: vec![verb.to_owned()],
                api_groups: vec![group.to_owned()],
                resources: vec![resource.clone()],
                resource_names: Vec::from_iter(self.resource_names.get(index).cloned()),
                non_resource_urls: Vec::new(),
            })
        })
    }

    /// Returns the length of all lists' texts, with a byte for each text's separator.
    fn text_bytes(&self) -> usize {
        self.lists().into_iter().flatten().map(|text| text.len() + 1).sum()
    }

    fn lists(&self) -> [&Vec<String>; 5] {
        let Self { api_groups, non_resource_urls, resource_names, resources, verbs } = self;
        [api_groups, non_resource_urls, resource_names, resources, verbs]
    }

    fn covers(&self, atom: &Self) -> bool {
        let all = |own: &[String], other: &[String]| {
            contains_exact(own, "*") || other.iter().all(|text| contains_exact(own, text))
        };

        let resources = atom.resources.iter().all(|resource| {
            has_or_star(&self.resources, resource)
                || resource.split_once('/').is_some_and(|(_, subresource)| {
                    self.resources.iter().any(|own| own.strip_prefix("*/") == Some(subresource))
                })
        });

        let names = self.resource_names.is_empty()
            || (!atom.resource_names.is_empty()
                && atom
                    .resource_names
                    .iter()
                    .all(|name| contains_exact(&self.resource_names, name)));

        let urls = atom.non_resource_urls.iter().all(|url| {
            self.non_resource_urls.iter().any(|own| {
                own == url || (own.ends_with('*') && url.starts_with(own.trim_end_matches('*')))
            })
        });

        all(&self.verbs, &atom.verbs)
            && all(&self.api_groups, &atom.api_groups)
            && resources
            && names
            && urls
    }
}

/// Formats a rule as in upstream's escalation errors.
impl std::fmt::Display for Rule {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parts: Vec<String> = [
            ("APIGroups", &self.api_groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.non_resource_urls),
            ("ResourceNames", &self.resource_names),
            ("Verbs", &self.verbs),
        ]
        .into_iter()
        .filter(|(_, list)| !list.is_empty())
        .map(|(name, list)| format!("{name}:{}", quoted(list)))
        .collect();
        write!(out, "{{{}}}", parts.join(", "))
    }
}

/// Formats a list of strings like Go's `%q`.
pub fn quoted(list: &[String]) -> String {
    let texts: Vec<String> = list.iter().map(|text| format!("{text:?}")).collect();
    format!("[{}]", texts.join(" "))
}

/// Returns the requested permissions that the held rules do not cover, grouped by resource.
pub fn missing(held: &[Rule], requested: &[Rule]) -> Vec<Rule> {
    let atoms = requested.iter().flat_map(Rule::split_into_atomic_rules);
    group_by_resource(atoms.filter(|atom| !held.iter().any(|rule| rule.covers(atom))))
}

/// Like [`missing`], for rules that any user wrote. It returns only the first permissions of very many.
pub(super) fn first_missing(held: &[Rule], requested: &[Rule]) -> Result<Vec<Rule>, Exceeded> {
    let mut steps = Charge::standalone(Resource::Count("steps to check"), STEPS_MAX);
    let held_whole: HashSet<_> = held.iter().map(Rule::lists).collect();
    let costs = Vec::from_iter(held.iter().map(|rule| 1 + rule.text_bytes() / BYTES_PER_STEP));
    let mut found = Vec::new();
    let mut found_bytes = 0;

    // Whoever binds a role that they hold has each of its rules as it is, however large the role is.
    let requested = requested.iter().filter(|rule| !held_whole.contains(&rule.lists()));
    'atoms: for atom in requested.flat_map(Rule::split_into_atomic_rules) {
        steps.add(STEPS_PER_ATOM + atom.text_bytes() / BYTES_PER_STEP)?;
        for (rule, cost) in held.iter().zip(&costs) {
            steps.add(*cost)?;
            if rule.covers(&atom) {
                continue 'atoms;
            }
        }

        found_bytes += atom.text_bytes();
        found.push(atom);
        if found_bytes > REPORTED_BYTES_MAX {
            break;
        }
    }

    Ok(group_by_resource(found.into_iter()))
}

fn group_by_resource(atoms: impl Iterator<Item = Rule>) -> Vec<Rule> {
    let mut joined: BTreeMap<(String, String, String), BTreeSet<String>> = BTreeMap::new();
    let mut rest = Vec::new();
    for atom in atoms {
        match (atom.api_groups.first(), atom.resources.first()) {
            (Some(group), Some(resource)) => {
                let name = atom.resource_names.first().cloned().unwrap_or_default();
                let verbs = joined.entry((group.clone(), resource.clone(), name)).or_default();
                verbs.extend(atom.verbs);
            }
            _ => rest.push(atom),
        }
    }

    let joined = joined.into_iter().map(|((group, resource, name), verbs)| Rule {
        api_groups: vec![group],
        resources: vec![resource],
        resource_names: if name.is_empty() { Vec::new() } else { vec![name] },
        verbs: verbs.into_iter().collect(),
        ..Rule::default()
    });
    joined.chain(rest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_review_may_name_the_subresource_in_the_resource() {
        assert!(resource_matches("pods/status", "pods/status", ""));
        assert!(!resource_matches("pods", "pods/status", ""));
        assert!(!resource_matches("pods/", "pods", ""));
    }

    fn parse_rule(value: Value) -> Rule {
        Rule::deserialize(value).unwrap()
    }

    #[test]
    fn resources_and_paths_match_as_upstream() {
        for (pattern, resource, subresource, expected) in [
            ("pods", "pods", "", true),
            ("pods", "pods", "log", false),
            ("pods/log", "pods", "log", true),
            ("*/log", "pods", "log", true),
            ("*/log", "pods", "", false),
            ("pods/*", "pods", "log", false),
            ("*", "pods", "log", true),
            ("*/scale", "deployments", "scaled", false),
        ] {
            let matches = resource_matches(pattern, resource, subresource);
            assert_eq!(matches, expected, "{pattern} {resource}/{subresource}");
        }
        assert!(url_matches("*", "/x"));
        assert!(url_matches("/api/*", "/api/v1"));
        assert!(!url_matches("/api/*", "/api"));
        assert!(!url_matches("/api", "/api/v1"));
    }

    #[test]
    fn missing_rules_are_grouped_by_resource() {
        let requested =
            [parse_rule(json!({"apiGroups": ["", "apps"], "resources": ["pods", "pods/log"],
            "verbs": ["get", "create"]}))];
        let held = [
            parse_rule(json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["*"]})),
            parse_rule(json!({"apiGroups": [""], "resources": ["*/log"], "verbs": ["get"]})),
            parse_rule(json!({"apiGroups": ["apps"], "resources": ["*"], "resourceNames": ["a"],
                "verbs": ["*"]})),
        ];
        let texts: Vec<String> =
            missing(&held, &requested).iter().map(ToString::to_string).collect();
        assert_eq!(
            texts,
            [
                "{APIGroups:[\"\"], Resources:[\"pods/log\"], Verbs:[\"create\"]}",
                "{APIGroups:[\"apps\"], Resources:[\"pods\"], Verbs:[\"create\" \"get\"]}",
                "{APIGroups:[\"apps\"], Resources:[\"pods/log\"], Verbs:[\"create\" \"get\"]}",
            ]
        );
        let all = [
            parse_rule(json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]})),
            parse_rule(json!({"nonResourceURLs": ["/a/*"], "verbs": ["get"]})),
        ];
        assert!(missing(&all, &requested).is_empty());
        let urls = [parse_rule(json!({"nonResourceURLs": ["/a/b", "/c"], "verbs": ["get"]}))];
        assert_eq!(missing(&all, &urls).len(), 1);
    }

    #[test]
    fn a_rule_with_a_trillion_permissions_is_not_expanded() {
        let names = Vec::from_iter((0..1000).map(|number| number.to_string()));
        let huge = [parse_rule(
            json!({"verbs": names, "apiGroups": names, "resources": names, "resourceNames": names}),
        )];
        let all = [parse_rule(json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}))];

        assert!((1..10_000).contains(&first_missing(&[], &huge).unwrap().len()));
        assert!(first_missing(&all, &huge).is_err());
        assert_eq!(first_missing(&huge, &huge), Ok(Vec::new()));
    }
}
