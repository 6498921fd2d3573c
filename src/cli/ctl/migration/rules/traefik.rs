//! Finds what refers to the pods or the Service of k3s's Traefik, which do not move.

use std::collections::{BTreeMap, BTreeSet};

use base64::prelude::{BASE64_STANDARD, Engine};
use k8s_openapi::api::networking::v1::NetworkPolicy;

use super::decode::decode;
use crate::cli::ctl::migration::entry::pod_template_path;
use crate::model::migration::Verdict::NeedsStep;
use crate::model::migration::{Finding, Inventory, ObjectId};
use crate::model::network_policy::{
    Direction, INGRESS_COMPONENT, PodPeer, Policy, ROUTES_COMPONENT,
};
use crate::model::view;
use crate::object::selector::Selector;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::annotation::LAST_APPLIED;
use crate::object::well_known::label::{APP_INSTANCE, APP_NAME};
use crate::object::{Value, meta};

const NAME: &str = "traefik";
const HOST: &str = "traefik.kube-system";
const LABELS: [(&str, &str); 2] = [(APP_NAME, NAME), (APP_INSTANCE, "traefik-kube-system")];

const USE_SERVICE: &str = "Use the Service clusterd-ingress in kube-system, with its ports 80 and \
                           443 (docs/reference/ingress.md#reach-the-ingress-from-a-pod).";
const ADMIT_ROUTES: &str = "Add a peer with the label `k8s-app: clusterd-routes` in kube-system \
                            (docs/reference/network-policy.md#admit-the-ingress).";
const ALLOW_EGRESS: &str = "Allow the endpoints of the Service clusterd-ingress with an ipBlock \
                            (docs/reference/ingress.md#reach-the-ingress-from-a-pod).";
const REMOVE_SELECTOR: &str = "The ingress is part of each node. Remove the selector, and see \
                               docs/reference/ingress-proxy.md for its metrics.";
const RESTRICT_ROUTES: &str = "No policy applies to the built-in ingress. Restrict its clients with \
                            an ipAllowList or the hosts' firewall.";

pub(super) struct Traefik<'a> {
    /// Whether Traefik's pods, or else its Service, stay behind. Users may bring their own.
    loses_pods: bool,
    loses_service: bool,
    system_labels: BTreeMap<String, String>,
    routed_namespaces: BTreeSet<&'a str>,
}

impl<'a> Traefik<'a> {
    pub(super) fn new(moved: &'a Inventory) -> Self {
        let runs_traefik = |id: &ObjectId| {
            let template = pod_template_path(id).and_then(|path| meta::at(moved.get(id)?, path));
            template.is_some_and(|it| meta::text(it, &["metadata", "labels", APP_NAME]) == NAME)
        };
        let system = moved.find("", "Namespace", "", SYSTEM_NAMESPACE).unwrap_or(&Value::Null);
        let routes = moved.ids().filter(|id| id.kind == "Ingress" || id.kind.ends_with("Route"));

        Self {
            loses_pods: !moved.ids().any(runs_traefik),
            loses_service: moved.find("", "Service", SYSTEM_NAMESPACE, NAME).is_none(),
            system_labels: view::read(&system["metadata"]["labels"]),
            routed_namespaces: routes.map(|id| id.namespace.as_str()).collect(),
        }
    }

    pub(super) fn check(&self, id: &ObjectId, object: &Value) -> Vec<Finding> {
        let mut findings = Vec::new();
        if self.loses_service
            && let Some(path) = find(object, &|_, value| names_service(id, value))
        {
            let reason = format!("{path} names Traefik's Service");
            findings.push(NeedsStep.because(reason, USE_SERVICE));
        }
        if !self.loses_pods {
            return findings;
        }

        if id.group_kind() == ("networking.k8s.io", "NetworkPolicy") {
            match decode::<NetworkPolicy>(object) {
                Ok(policy) => findings.extend(self.check_policy(id, &Policy::parse(&policy))),
                Err(finding) => findings.push(finding),
            }
        } else if let Some(path) = find(object, &is_selector_of_traefik) {
            let step = if id.kind == "Service" { USE_SERVICE } else { REMOVE_SELECTOR };
            findings.push(NeedsStep.because(format!("{path} selects Traefik"), step));
        }
        findings
    }

    fn check_policy(&self, id: &ObjectId, policy: &Policy) -> Vec<Finding> {
        let mut findings = Vec::new();
        if id.namespace == SYSTEM_NAMESPACE && names_pods(&policy.pods) {
            findings.push(NeedsStep.because("it restricts Traefik's pods", RESTRICT_ROUTES));
        }

        // A peer for all of kube-system admitted Traefik too, which matters where there are routes.
        let has_routes = self.routed_namespaces.contains(id.namespace.as_str());
        let admits_traefik = |peer: &&PodPeer| {
            let system = peer.selects_namespace(SYSTEM_NAMESPACE, Some(&self.system_labels));
            names_pods(&peer.pods) || (has_routes && system && selects_pods(&peer.pods))
        };
        let admits_ingress =
            |peer: &&PodPeer| peer.names(ROUTES_COMPONENT) || peer.names(INGRESS_COMPONENT);

        for (direction, rules) in &policy.rules {
            let of_rules = rules.iter().flat_map(|rule| &rule.peers);
            let peers: Vec<&PodPeer> = of_rules.flat_map(|peers| &peers.pods).collect();

            match direction {
                Direction::Ingress if peers.iter().any(admits_ingress) => {}
                Direction::Ingress if peers.iter().any(admits_traefik) => {
                    let reason = "it admits Traefik's pods, but not the built-in ingress";
                    findings.push(NeedsStep.because(reason, ADMIT_ROUTES));
                }
                Direction::Egress if peers.iter().any(|peer| names_pods(&peer.pods)) => {
                    findings.push(NeedsStep.because("it lets pods reach Traefik", ALLOW_EGRESS));
                }
                _ => {}
            }
        }
        findings
    }
}

fn selects_pods(selector: &Selector) -> bool {
    selector.matches_by(|key| LABELS.iter().find(|(own, _)| *own == key).map(|(_, value)| *value))
}

/// Whether a selector asks for one of Traefik's labels.
fn names_pods(selector: &Selector) -> bool {
    selects_pods(selector) && !selector.matches_labels(None)
}

fn is_selector_of_traefik(field: &str, value: &Value) -> bool {
    if field != "selector" && !field.ends_with("Selector") {
        return false;
    }

    // The selector of a Service is a plain map.
    LABELS.iter().any(|(key, label)| value[*key] == *label)
        || Selector::from_label_selector(value).is_ok_and(|selector| names_pods(&selector))
}

fn names_service(id: &ObjectId, value: &Value) -> bool {
    let Some(text) = value.as_str() else {
        let is_service = value.get("kind").is_some_and(|kind| kind == "Service");
        return (is_service || value.get("port").is_some())
            && value["name"] == NAME
            && value["namespace"] == SYSTEM_NAMESPACE;
    };

    let secret = (id.kind == "Secret").then(|| BASE64_STANDARD.decode(text).ok()).flatten();
    let text = secret.as_deref().map_or(text.into(), String::from_utf8_lossy);

    has_host(&text, HOST)
        || (id.namespace == SYSTEM_NAMESPACE
            && ["http", "https"].iter().any(|it| has_host(&text, &format!("{it}://{NAME}"))))
}

/// Whether `text` contains the host name `host`, by itself or followed by `.svc`. A part of a longer name
/// does not count.
fn has_host(text: &str, host: &str) -> bool {
    let is_of_name = |letter: char| letter.is_ascii_alphanumeric() || "-.".contains(letter);

    text.match_indices(host).any(|(start, _)| {
        let rest = &text[start + host.len()..];
        !text[..start].ends_with(is_of_name)
            && (rest.starts_with(".svc") || !rest.starts_with(is_of_name))
    })
}

/// Returns the path of the first value that passes a test, which also gets the name of its field.
fn find(parent: &Value, test: &dyn Fn(&str, &Value) -> bool) -> Option<String> {
    let search = |field: &str, value: &Value| match test(field, value) {
        true => Some(String::new()),
        false => find(value, test),
    };

    match parent {
        Value::Array(items) => {
            let mut items = items.iter().enumerate();
            items.find_map(|(index, item)| Some(format!("[{index}]{}", search("", item)?)))
        }
        Value::Object(fields) => {
            let mut fields = fields.iter().filter(|(field, _)| *field != LAST_APPLIED);
            fields.find_map(|(field, value)| Some(format!(".{field}{}", search(field, value)?)))
        }
        _ => None,
    }
}
