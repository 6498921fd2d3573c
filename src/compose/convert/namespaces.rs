//! Converts `network_mode`, `ipc` and `pid` where they name the host or another service.
//!
//! Each service keeps a pod of its own, which its node puts into the namespaces of the other service's pod.

use super::{Converter, label_value};
use crate::compose::project::model::{Project, Service};
use crate::object::container_settings::{Join, SharedNamespace};

const KINDS: [SharedNamespace; 3] =
    [SharedNamespace::Network, SharedNamespace::Ipc, SharedNamespace::Pid];
/// The most services that can each join the next one. It also ends a circle.
const CHAIN_MAX: usize = 16;

/// Whose namespace a service has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source<'a> {
    Own,
    Host,
    /// A service that has a namespace of its own. `when_healthy` tells whether the file waits for its health.
    Service {
        name: &'a str,
        when_healthy: bool,
    },
    /// A container or a mode that is not of this project.
    Unknown,
}

fn key(kind: SharedNamespace) -> &'static str {
    match kind {
        SharedNamespace::Network => "network_mode",
        SharedNamespace::Ipc => "ipc",
        SharedNamespace::Pid => "pid",
    }
}

fn mode(service: &Service, kind: SharedNamespace) -> &str {
    let mode = match kind {
        SharedNamespace::Network => &service.network_mode,
        SharedNamespace::Ipc => &service.ipc,
        SharedNamespace::Pid => &service.pid,
    };
    mode.as_deref().unwrap_or("")
}

/// Returns the service that `service:NAME` or `container:NAME` stands for.
fn named_service<'a>(project: &'a Project, mode: &str) -> Option<(&'a String, &'a Service)> {
    match mode.split_once(':')? {
        ("service", name) => project.services.get_key_value(name),
        ("container", name) => {
            project.services.iter().find(|(_, other)| other.container_name.as_deref() == Some(name))
        }
        _ => None,
    }
}

/// Follows a service's mode to its end, because the service that it names may have joined another.
pub(super) fn source<'a>(
    project: &'a Project,
    service: &'a Service,
    kind: SharedNamespace,
) -> Source<'a> {
    let is_network = kind == SharedNamespace::Network;
    let mut source = Source::Own;
    let mut current = service;

    for _ in 0..CHAIN_MAX {
        let named = match mode(current, kind) {
            "" => return source,
            "bridge" | "default" | "none" if is_network => return source,
            "private" | "shareable" if !is_network => return source,
            "host" => return Source::Host,
            other => named_service(project, other),
        };
        let Some((name, next)) = named else { break };

        let mut dependencies =
            [service, current].into_iter().filter_map(|one| one.depends_on.get(name));
        let when_healthy = dependencies.any(|dependency| dependency.condition == "service_healthy");
        source = Source::Service { name, when_healthy };
        current = next;
    }
    Source::Unknown
}

/// Returns the namespaces that a service takes from other services, each with the name of that service.
pub(super) fn joined<'a>(
    project: &'a Project,
    service: &'a Service,
) -> impl Iterator<Item = (SharedNamespace, &'a str)> {
    KINDS.into_iter().filter_map(move |kind| match source(project, service, kind) {
        Source::Service { name, .. } => Some((kind, name)),
        _ => None,
    })
}

fn is_global(service: &Service) -> bool {
    service.deploy.mode.as_deref() == Some("global")
}

impl<'a> Converter<'a> {
    pub(super) fn source(&self, kind: SharedNamespace) -> Source<'a> {
        source(self.project, self.service, kind)
    }

    pub(super) fn convert_namespaces(&mut self) {
        for kind in KINDS {
            match self.source(kind) {
                Source::Own | Source::Host => {}
                Source::Service { name, when_healthy } => self.join(kind, name, when_healthy),
                Source::Unknown => {
                    let text = "a service can have its own namespace, that of the host, or that of \
                                another service of this stack; write `host` or `service:NAME`";
                    self.refuse(key(kind), text);
                }
            }
        }

        // Two versions of either service would compete for the same ports or the same shared memory.
        self.settings.shares =
            self.index.shared_namespaces.get(self.name).cloned().unwrap_or_default();
        self.is_exclusive |= !self.settings.shares.is_empty() || !self.settings.joins.is_empty();

        self.pod.host_ipc = (self.source(SharedNamespace::Ipc) == Source::Host).then_some(true);
        match self.source(SharedNamespace::Pid) {
            Source::Host => self.pod.host_pid = Some(true),
            // With `init`, the pod's sandbox is process 1, and reaps orphans.
            Source::Own if !self.service.init => {}
            // A container gets a joined namespace through its sandbox.
            _ => self.pod.share_process_namespace = Some(true),
        }
    }

    fn join(&mut self, kind: SharedNamespace, owner: &str, when_healthy: bool) {
        if is_global(self.service) && !self.project.services.get(owner).is_some_and(is_global) {
            let text = format!(
                "{owner} does not run on every node; make both services global, or neither"
            );
            self.refuse(key(kind), &text);
        }
        self.settings.joins.insert(kind, Join { service: label_value(owner), when_healthy });
    }

    /// Reports the keys that only the owner of a network can have. Docker refuses them all.
    pub(super) fn check_keys_of_network(&mut self, owner: &str) {
        let service = self.service;
        if !service.ports.is_empty() {
            self.refuse(
                "ports",
                &format!("the service has the network of {owner}; publish them there"),
            );
        }

        for (key, is_set) in [
            ("hostname", service.hostname.is_some()),
            ("extra_hosts", !service.extra_hosts.is_empty()),
            ("dns", !service.dns.is_empty()),
            ("dns_search", !service.dns_search.is_empty()),
            ("dns_opt", !service.dns_opt.is_empty()),
        ] {
            if is_set {
                self.warn(key, &format!("has no effect in the network of {owner}; set it there"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::compose::convert::settings::tests::{object, settings, template, try_convert};
    use crate::object::annotations::SERVICE_LABEL;

    #[test]
    fn a_service_joins_the_network_at_the_end_of_the_chain() {
        let manifests = try_convert(
            "vpn: {image: x, container_name: tunnel},
             proxy: {image: x, network_mode: 'container:tunnel',
                     depends_on: {vpn: {condition: service_healthy}}},
             app: {image: x, network_mode: 'service:proxy', pid: 'service:proxy'}",
        );
        let manifests = manifests.unwrap();

        let network = json!({"service": "vpn", "when_healthy": true});
        let joins = json!({"network": network, "pid": {"service": "proxy"}});
        assert_eq!(settings(&manifests, "app"), json!({"joins": joins}));
        assert_eq!(settings(&manifests, "vpn"), json!({"shares": ["network"]}));
        assert_eq!(template(&manifests, "app")["spec"]["shareProcessNamespace"], true);

        assert_eq!(object(&manifests, "Service", "app")["spec"]["selector"][SERVICE_LABEL], "vpn");
        let policy = &object(&manifests, "NetworkPolicy", "app")["spec"];
        assert_eq!(policy["policyTypes"], json!(["Ingress", "Egress"]));
        assert!(policy["ingress"].is_null() && policy["egress"].is_null());
        for name in ["vpn", "app"] {
            assert_eq!(
                object(&manifests, "Deployment", name)["spec"]["strategy"]["type"],
                "Recreate"
            );
        }
    }

    #[test]
    fn joining_a_namespace_of_the_host_is_asking_for_it() {
        let manifests = try_convert(
            "agent: {image: x, network_mode: host, ipc: host},
             app: {image: x, network_mode: 'service:agent', ipc: 'service:agent'}",
        );
        let manifests = manifests.unwrap();

        let pod = &template(&manifests, "app")["spec"];
        assert!(pod["hostNetwork"] == true && pod["hostIPC"] == true);
        assert!(settings(&manifests, "app").is_null());
    }

    #[test]
    fn what_cannot_be_joined_is_refused() {
        for (keys, expected) in [
            ("network_mode: 'container:foreign'", "write `host` or `service:NAME`"),
            ("container_name: a, ipc: 'container:a'", "write `host` or `service:NAME`"),
            ("network_mode: 'service:vpn', ports: ['80:80']", "publish them there"),
            ("ipc: 'service:vpn', deploy: {mode: global}", "make both services global"),
        ] {
            let error = try_convert(&format!("vpn: {{image: x}}, app: {{image: x, {keys}}}")).err();
            assert!(error.unwrap().to_string().contains(expected), "{keys}");
        }
    }
}
