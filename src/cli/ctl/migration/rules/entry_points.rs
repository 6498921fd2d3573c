//! Carries the middlewares of the entry points of k3s's Traefik over to the routes that they protect.
//!
//! The built-in ingress has no such setting, so the routes would otherwise move without their access control.
//! A route that names a middleware which the ingress cannot apply answers 503.

use std::collections::BTreeMap;

use serde_json::json;

use crate::cli::ctl::migration::entry::{Entry, Handling};
use crate::model::migration::Inventory;
use crate::model::migration::Verdict::NeedsStep;
use crate::object::schema::decode::yaml_documents;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::annotation::{
    INGRESS_CLASS, TRAEFIK_ENTRY_POINTS, TRAEFIK_MIDDLEWARES,
};
use crate::object::{Value, helm, meta};

const NAME: &str = "traefik";
/// The entry points that the built-in ingress serves.
const SERVED: [&str; 2] = ["web", "websecure"];

const ADD_TO_SOURCE: &str = "The export names them in the route. Add them to your own manifests \
                             too (docs/guides/migration.md#traefiks-settings).";
const REPLACE_ROUTE: &str = "Replace the route with an Ingress or an IngressRoute that names them \
                             (docs/guides/migration.md#traefiks-settings).";

/// The middlewares of each entry point, in their order.
#[derive(Default)]
pub(in crate::cli::ctl::migration) struct EntryPoints(BTreeMap<String, Vec<String>>);

impl EntryPoints {
    /// Reads Traefik's workload, and the values of its chart. Manifests usually have only the values.
    pub(in crate::cli::ctl::migration) fn read(all: &Inventory) -> Self {
        let mut found = Self::default();
        for kind in ["Deployment", "DaemonSet"] {
            let Some(workload) = all.find("apps", kind, SYSTEM_NAMESPACE, NAME) else { continue };
            for container in items(&workload["spec"]["template"]["spec"]["containers"]) {
                found.read_settings(&container["args"], &container["env"]);
            }
        }

        for kind in ["HelmChart", "HelmChartConfig"] {
            let Some(chart) = all.find(helm::GROUP, kind, SYSTEM_NAMESPACE, NAME) else { continue };
            // Helm cannot have applied values that cannot be parsed.
            let text = meta::text(chart, &["spec", "valuesContent"]);
            for values in yaml_documents(text.as_bytes()).unwrap_or_default() {
                found.read_values(&values);
            }
        }
        found
    }

    fn read_values(&mut self, values: &Value) {
        self.read_settings(&values["additionalArguments"], &values["env"]);
        self.read_settings(&values["globalArguments"], &Value::Null);

        for name in SERVED {
            let port = &values["ports"][name];
            for list in texts(&port["middlewares"]).chain(texts(&port["http"]["middlewares"])) {
                self.add(name, list);
            }
        }
    }

    /// Reads flags, as `--flag=value` or as two arguments, and environment variables.
    fn read_settings(&mut self, arguments: &Value, variables: &Value) {
        let arguments = Vec::from_iter(texts(arguments));
        for (index, &argument) in arguments.iter().enumerate() {
            let next = arguments.get(index + 1).copied().unwrap_or_default();
            let (flag, value) = argument.split_once('=').unwrap_or((argument, next));
            self.read_setting(flag.trim_start_matches('-'), value);
        }

        for variable in items(variables) {
            let name = meta::text(variable, &["name"]).trim_start_matches("TRAEFIK_");
            self.read_setting(&name.replace('_', "."), meta::text(variable, &["value"]));
        }
    }

    fn read_setting(&mut self, key: &str, value: &str) {
        let key = key.to_ascii_lowercase();
        let parts = key.strip_prefix("entrypoints.").and_then(|rest| rest.split_once('.'));
        if let Some((name, setting)) = parts
            && setting.starts_with("http.middlewares")
        {
            self.add(name, value);
        }
    }

    fn add(&mut self, entry_point: &str, list: &str) {
        add_missing(self.0.entry(entry_point.to_owned()).or_default(), split(list));
    }

    /// Returns the middlewares of a route with these entry points. A route that names none has all.
    fn middlewares_of(&self, named: &[&str]) -> Vec<String> {
        let mut all = Vec::new();
        for name in SERVED.into_iter().filter(|name| named.is_empty() || named.contains(name)) {
            add_missing(&mut all, self.0.get(name).into_iter().flatten().map(String::as_str));
        }
        all
    }

    /// Puts the middlewares of a route's entry points before its own, or holds the route back.
    pub(in crate::cli::ctl::migration) fn protect(&self, entry: &mut Entry) {
        let object = &mut entry.object;
        let (added, step) = match entry.id.group_kind() {
            ("networking.k8s.io", "Ingress") => (self.protect_ingress(object), ADD_TO_SOURCE),
            ("traefik.io", "IngressRoute") => (self.protect_routes(object), ADD_TO_SOURCE),
            ("gateway.networking.k8s.io", "HTTPRoute" | "GRPCRoute") => {
                (self.middlewares_of(&[]), REPLACE_ROUTE)
            }
            _ => return,
        };
        if added.is_empty() {
            return;
        }

        let reason = format!("Traefik's entry point gives it the middlewares {}", added.join(", "));
        entry.findings.push(NeedsStep.because(reason, step));
        if step == REPLACE_ROUTE {
            entry.handling = Handling::HoldBack;
        }
    }

    /// Returns the middlewares that were added.
    fn protect_ingress(&self, ingress: &mut Value) -> Vec<String> {
        let annotations = ingress["metadata"]["annotations"].clone();
        let annotation = |key: &str| annotations[key].as_str().unwrap_or_default();
        let classes =
            [meta::text(ingress, &["spec", "ingressClassName"]), annotation(INGRESS_CLASS)];
        if classes.iter().any(|class| !["", NAME].contains(class)) {
            return Vec::new();
        }

        let own = Vec::from_iter(split(annotation(TRAEFIK_MIDDLEWARES)));
        let mut added =
            self.middlewares_of(&Vec::from_iter(split(annotation(TRAEFIK_ENTRY_POINTS))));
        added.retain(|name| !own.contains(&name.as_str()));
        if !added.is_empty() {
            let all = Vec::from_iter(added.iter().map(String::as_str).chain(own)).join(",");
            meta::set(ingress, &["metadata", "annotations", TRAEFIK_MIDDLEWARES], all.as_str());
        }
        added
    }

    /// Returns the middlewares that were added to any route of an IngressRoute.
    fn protect_routes(&self, object: &mut Value) -> Vec<String> {
        let wanted = self.middlewares_of(&Vec::from_iter(texts(&object["spec"]["entryPoints"])));
        let routes = object.pointer_mut("/spec/routes").and_then(Value::as_array_mut);

        let mut added = Vec::new();
        for route in routes.into_iter().flatten().filter(|route| route.is_object()) {
            let own = Vec::from_iter(items(&route["middlewares"]).cloned());
            let mut missing = Vec::from_iter(wanted.iter().map(String::as_str));
            missing.retain(|name| own.iter().all(|listed| listed["name"] != *name));

            if !missing.is_empty() {
                let references = missing.iter().map(|name| json!({"name": name}));
                route["middlewares"] = Value::from_iter(references.chain(own));
                add_missing(&mut added, missing.into_iter());
            }
        }
        added
    }
}

fn add_missing<'a>(list: &mut Vec<String>, names: impl Iterator<Item = &'a str>) {
    for name in names {
        if list.iter().all(|listed| listed != name) {
            list.push(name.to_owned());
        }
    }
}

fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|name| !name.is_empty())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    items(list).filter_map(Value::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::migration::ObjectId;

    const OFFICE: &str = "kube-system-office@kubernetescrd";

    fn protected(values: &str, route: Value) -> Entry {
        let config = json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig",
            "metadata": {"namespace": "kube-system", "name": "traefik"},
            "spec": {"valuesContent": values}});
        let mut all = Inventory::default();
        all.insert(ObjectId::of(&config), config);

        let mut entry = Entry::new(route, None);
        EntryPoints::read(&all).protect(&mut entry);
        entry
    }

    #[test]
    fn an_ingress_gets_the_middlewares_of_its_entry_points_first() {
        let middlewares = |values: &str, entry_points: &str| {
            let annotations =
                json!({TRAEFIK_MIDDLEWARES: "own@file", TRAEFIK_ENTRY_POINTS: entry_points});
            let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
                "metadata": {"name": "web", "annotations": annotations}});
            protected(values, ingress).object["metadata"]["annotations"][TRAEFIK_MIDDLEWARES]
                .clone()
        };

        for values in [
            format!("ports: {{websecure: {{middlewares: ['{OFFICE}']}}}}"),
            format!("additionalArguments: ['--entryPoints.websecure.http.middlewares={OFFICE}']"),
        ] {
            assert_eq!(middlewares(&values, ""), json!(format!("{OFFICE},own@file")));
            assert_eq!(middlewares(&values, "web"), "own@file");
        }
    }

    #[test]
    fn an_ingress_route_names_them_and_an_http_route_is_held_back() {
        let values = "ports: {web: {http: {middlewares: ['sso@file']}}}";

        let route = json!({"apiVersion": "traefik.io/v1alpha1", "kind": "IngressRoute",
            "metadata": {"name": "web"}, "spec": {"routes": [{"middlewares": [{"name": "own"}]}]}});
        let listed = &protected(values, route).object["spec"]["routes"][0]["middlewares"];
        assert_eq!(*listed, json!([{"name": "sso@file"}, {"name": "own"}]));

        let route = json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute",
            "metadata": {"name": "web"}});
        assert!(protected(values, route).handling == Handling::HoldBack);
    }
}
