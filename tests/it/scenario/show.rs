//! Formats objects for scenarios: one line each, without the parts that differ between runs.

use std::collections::BTreeMap;

use clusterd::object::{Value, meta};

/// Turns generated parts of names into stable ones.
#[derive(Default)]
pub struct Names {
    /// Hashes of pod templates in order of appearance.
    hashes: Vec<String>,
}

impl Names {
    /// Records the template hashes of ReplicaSets.
    pub fn record_hashes(&mut self, sets: &[Value]) {
        let mut sets: Vec<&Value> = sets.iter().collect();
        let first_revision = |set: &&Value| {
            let labels = ["metadata", "annotations", "deployment.kubernetes.io/revision"];
            let first = ["metadata", "annotations", "deployment.kubernetes.io/revision-history"];
            let history = meta::text(set, &first).split(',').next().unwrap_or("").to_owned();
            let revision = meta::text(set, &labels).to_owned();
            let text = if history.is_empty() { revision } else { history };
            text.parse::<i64>().unwrap_or(0)
        };
        sets.sort_by_key(first_revision);
        for set in sets {
            let hash = meta::text(set, &["metadata", "labels", "pod-template-hash"]);
            if !hash.is_empty() && !self.hashes.iter().any(|known| known == hash) {
                self.hashes.push(hash.to_owned());
            }
        }
    }

    fn stable(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (at, hash) in self.hashes.iter().enumerate() {
            text = text.replace(hash.as_str(), &format!("<{}>", at + 1));
        }
        text
    }

    /// Formats a list of objects. Pods with the same name prefix and state share a line.
    pub fn table(&self, resource: &str, objects: &[Value]) -> String {
        let mut lines: Vec<(String, usize)> = Vec::new();
        for object in objects {
            let line = self.stable(&format!("{} {}", name(object), state(resource, object)));
            match lines.iter_mut().find(|(known, _)| *known == line) {
                Some((_, count)) => *count += 1,
                None => lines.push((line, 1)),
            }
        }
        lines.sort();
        let show = |(line, count): (String, usize)| match count {
            1 => format!("{}\n", line.trim_end()),
            _ => format!("{} ({count})\n", line.trim_end()),
        };
        lines.into_iter().map(show).collect()
    }

    /// Formats all events with their counts, in order of first occurrence.
    pub fn events(&self, events: &[Value]) -> String {
        let mut sorted: Vec<&Value> = events.iter().collect();
        sorted.sort_by_key(|event| {
            let uid = meta::text(event, &["metadata", "resourceVersion"]);
            (meta::text(event, &["firstTimestamp"]).to_owned(), uid.parse::<u64>().unwrap_or(0))
        });
        let mut counts: BTreeMap<String, i64> = BTreeMap::new();
        let mut order = Vec::new();
        for event in sorted {
            let involved = &event["involvedObject"];
            let text = |path: &[&str]| meta::text(event, path).to_owned();
            let message = mask(&text(&["message"]));
            let line = self.stable(&format!(
                "{} {} {}/{}: {message}",
                text(&["type"]),
                text(&["reason"]),
                meta::text(involved, &["kind"]).to_lowercase(),
                meta::text(involved, &["name"]),
            ));
            if !counts.contains_key(&line) {
                order.push(line.clone());
            }
            *counts.entry(line).or_default() += event["count"].as_i64().unwrap_or(1);
        }
        let show = |line: String| match counts[&line] {
            1 => format!("{line}\n"),
            count => format!("{line} ({count})\n"),
        };
        order.into_iter().map(show).collect()
    }
}

/// Masks uids, and the generated suffix of the name in messages such as "Created pod: NAME".
fn mask(message: &str) -> String {
    if let Some(rest) = message.strip_prefix("Preempted by pod ") {
        let node = rest.split_once(' ').map_or("", |(_, node)| node);
        return format!("Preempted by pod * {node}");
    }
    for start in ["Created pod: ", "Deleted pod: "] {
        if let Some(name) = message.strip_prefix(start) {
            let prefix = name.rsplit_once('-').map_or(name, |(prefix, _)| prefix);
            return format!("{start}{prefix}-*");
        }
    }
    message.to_owned()
}

fn name(object: &Value) -> String {
    let namespace = match meta::namespace(object) {
        "" | "default" => String::new(),
        namespace => format!("{namespace}/"),
    };
    // The suffix is a hash.
    if meta::text(object, &["kind"]) == "ControllerRevision" {
        let prefix = meta::name(object).rsplit_once('-').map_or("", |(prefix, _)| prefix);
        return format!("{namespace}{prefix}-*");
    }
    // A StatefulSet's pods have a `generateName` too, but their names are not generated.
    let is_generated = object["metadata"]["ownerReferences"][0]["kind"] != "StatefulSet";
    match meta::text(object, &["metadata", "generateName"]) {
        prefix if is_generated && !prefix.is_empty() => format!("{namespace}{prefix}*"),
        _ => format!("{namespace}{}", meta::name(object)),
    }
}

fn number(object: &Value, path: &[&str]) -> i64 {
    meta::at(object, path).and_then(Value::as_i64).unwrap_or(0)
}

fn conditions(object: &Value) -> String {
    let list = meta::at(object, &["status", "conditions"]).and_then(Value::as_array);
    let shown = list.into_iter().flatten().map(|condition| {
        let text = |field: &str| meta::text(condition, &[field]).to_owned();
        format!(" {}={}:{}", text("type"), text("status"), text("reason"))
    });
    shown.collect()
}

fn state(resource: &str, object: &Value) -> String {
    let status = |field: &str| number(object, &["status", field]);
    let suffix = if meta::is_deleting(object) { " deleting" } else { "" };
    let text = match resource {
        "pods" => {
            let ready = conditions(object).contains("Ready=True");
            let ready = if ready { " ready" } else { "" };
            // Omit the default node, `node-1`.
            let node = match meta::text(object, &["spec", "nodeName"]) {
                "" | "node-1" => String::new(),
                node => format!(" on {node}"),
            };
            format!("{}{ready}{node}", meta::text(object, &["status", "phase"]))
        }
        "replicasets" | "replicationcontrollers" => {
            let revision = "deployment.kubernetes.io/revision";
            let revision = meta::text(object, &["metadata", "annotations", revision]);
            let wanted = number(object, &["spec", "replicas"]);
            let (have, available) = (status("replicas"), status("availableReplicas"));
            let owned = if meta::owners(object).is_empty() { "" } else { " owned" };
            let revision = match revision {
                "" => String::new(),
                revision => format!(" revision={revision}"),
            };
            format!(
                "{wanted} wanted, {have} there, {available} available{revision}{owned}{}",
                conditions(object)
            )
        }
        "deployments" => format!(
            "{} wanted, {} there, {} updated, {} available{}",
            number(object, &["spec", "replicas"]),
            status("replicas"),
            status("updatedReplicas"),
            status("availableReplicas"),
            conditions(object)
        ),
        "daemonsets" => format!(
            "{} wanted, {} there, {} updated, {} available, {} misplaced",
            status("desiredNumberScheduled"),
            status("currentNumberScheduled"),
            status("updatedNumberScheduled"),
            status("numberAvailable"),
            status("numberMisscheduled"),
        ),
        "statefulsets" => {
            let revision = |field: &str| meta::text(object, &["status", field]).to_owned();
            let rolling = revision("currentRevision") != revision("updateRevision");
            format!(
                "{} wanted, {} there, {} ready, {} current, {} updated{}",
                number(object, &["spec", "replicas"]),
                status("replicas"),
                status("readyReplicas"),
                status("currentReplicas"),
                status("updatedReplicas"),
                if rolling { " rolling" } else { "" }
            )
        }
        "cronjobs" => {
            let active = object["status"]["active"].as_array().map_or(0, Vec::len);
            let last = meta::text(object, &["status", "lastScheduleTime"]);
            format!("{active} active, last at {last}")
        }
        "poddisruptionbudgets" => format!(
            "{} allowed: {} healthy, {} needed, {} expected{}",
            status("disruptionsAllowed"),
            status("currentHealthy"),
            status("desiredHealthy"),
            status("expectedPods"),
            conditions(object)
        ),
        "persistentvolumeclaims" => {
            let owners = meta::owners(object).iter();
            let owners = owners.map(|owner| meta::text(owner, &["kind"]).to_owned());
            owners.collect::<Vec<_>>().join(" ")
        }
        "controllerrevisions" => {
            let images = object["data"]["spec"]["template"]["spec"]["containers"].as_array();
            let images = images.into_iter().flatten().map(|it| meta::text(it, &["image"]));
            format!("{} {}", object["revision"], images.collect::<Vec<_>>().join(" "))
        }
        "jobs" => {
            let indexes = |field: &str| match meta::text(object, &["status", field]) {
                "" => String::new(),
                indexes => format!(" {field}={indexes}"),
            };
            format!(
                "{} active, {} succeeded, {} failed{}{}{}",
                status("active"),
                status("succeeded"),
                status("failed"),
                indexes("completedIndexes"),
                indexes("failedIndexes"),
                conditions(object)
            )
        }
        "namespaces" => {
            let shown = conditions(object);
            let shown: Vec<&str> =
                shown.split_whitespace().filter(|it| it.contains("=True:")).collect();
            format!("{} {}", meta::text(object, &["status", "phase"]), shown.join(" "))
        }
        "services" => {
            let ingress = meta::at(object, &["status", "loadBalancer", "ingress"]);
            let ingress = ingress.and_then(Value::as_array).into_iter().flatten();
            ingress.map(|one| meta::text(one, &["ip"])).collect::<Vec<_>>().join(" ")
        }
        "nodes" => {
            let taints = object["spec"]["taints"].as_array().cloned().unwrap_or_default();
            let taint = |it: &Value| {
                let key = meta::text(it, &["key"]).rsplit('/').next().unwrap_or("").to_owned();
                format!(" {key}:{}", meta::text(it, &["effect"]))
            };
            // Two controllers write the taints, so their order varies.
            let mut taints: Vec<String> = taints.iter().map(taint).collect();
            taints.sort();
            let taints = taints.concat();
            let ready = conditions(object);
            let ready = ready.split_whitespace().find(|it| it.starts_with("Ready="));
            let range = meta::text(object, &["spec", "podCIDR"]);
            format!("{range} {}{taints}", ready.unwrap_or("no status"))
        }
        "endpointslices" => {
            let list = object["endpoints"].as_array().cloned().unwrap_or_default();
            let ready = list.iter().filter(|it| it["conditions"]["ready"] == true).count();
            format!("{} endpoints, {ready} ready", list.len())
        }
        "endpoints" => {
            let subsets = object["subsets"].as_array().cloned().unwrap_or_default();
            let count = |field: &str| -> usize {
                subsets.iter().filter_map(|it| it[field].as_array()).map(Vec::len).sum()
            };
            format!("{} ready, {} not", count("addresses"), count("notReadyAddresses"))
        }
        _ => String::new(),
    };
    text + suffix
}
