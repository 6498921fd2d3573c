//! The risks in the settings with which this process runs. No value is reported, since some hold credentials.

use crate::cli::commands::configuration::RoleOptions;
use crate::config::disable::{LOGGING, MONITORING};
use crate::config::{AgentOptions, ServerOptions};
use crate::model::risk::{Observation, Risk};
use crate::net::options::PodNetworkBackend;
use crate::runtime::options::KubeletOptions;

#[derive(Default)]
struct Checklist(Vec<Observation>);

impl Checklist {
    fn require(&mut self, setting: &str, is_set: bool, risk: Risk) {
        if !is_set {
            self.0.push(risk.seen(format!("it runs without {setting}")));
        }
    }

    fn agent(&mut self, agent: &AgentOptions) {
        self.upgrades(&agent.upgrade.upgrade_public_key);
        self.node(&agent.kubelet);
    }

    fn upgrades(&mut self, keys: &[String]) {
        self.require("upgrade-public-key", !keys.is_empty(), Risk::NoUpgradeKey);
    }

    fn node(&mut self, kubelet: &KubeletOptions) {
        let cgroups = &kubelet.cgroups;
        let reserves = !cgroups.system_reserved.is_empty() || !cgroups.kube_reserved.is_empty();
        self.require("system-reserved or kube-reserved", reserves, Risk::NoReservedResources);
    }

    fn server(&mut self, server: &ServerOptions) {
        self.upgrades(&server.upgrade.upgrade_public_key);
        if !server.disable_agent {
            self.node(&server.kubelet);
        }

        let takes_snapshots = server.effective_snapshot_schedule().is_some();
        self.require("scheduled snapshots", takes_snapshots, Risk::NoSnapshots);

        let backups = &server.volume_backups;
        let has_repository = backups.volume_backup_repository.is_some();
        let is_scheduled = backups.volume_backup_schedule.as_ref().is_none_or(|it| !it.is_off());
        self.require("volume-backup-repository", has_repository, Risk::NoVolumeBackups);
        self.require("scheduled volume backups", is_scheduled, Risk::NoVolumeBackups);

        // Whether a CNI plug-in encrypts is unknown.
        let is_plain =
            matches!(server.pod_network, PodNetworkBackend::Vxlan | PodNetworkBackend::HostGw);
        self.require("WireGuard", !is_plain, Risk::UnencryptedPodTraffic);

        self.require("ingress-vip", server.floating.ingress_vip.is_some(), Risk::NoFloatingAddress);
        self.require(
            "failover-after",
            server.failover.failover_after.is_some(),
            Risk::SlowFailover,
        );
        self.require("audit-policy-file", server.audit.is_enabled(), Risk::NoAuditLog);
        self.telemetry(server);
    }

    fn telemetry(&mut self, server: &ServerOptions) {
        if !server.disable.contains(LOGGING) {
            self.require("log-export-url", server.logging.has_export(), Risk::NoExport);
        }
        if server.disable.contains(MONITORING) {
            self.0.push(Risk::MonitoringOff.seen("it runs with --disable monitoring"));
            return;
        }

        let exports_metrics = server.monitoring.remote_write.remote_write_url.is_some();
        self.require("remote-write-url", exports_metrics, Risk::NoExport);

        // The diagnosis drops these two if it finds such a receiver among the Secrets.
        let rules = &server.cluster_monitoring.rules;
        let delivers = !rules.alertmanager_url.is_empty()
            || rules.alert_webhook_url.is_some()
            || rules.alert_webhook_url_file.is_some();
        self.require("a receiver, a webhook or an Alertmanager", delivers, Risk::NoAlertReceiver);
        self.0.push(Risk::NoHeartbeat.seen("it sends no heartbeat"));
    }
}

pub(super) fn examine(role: &RoleOptions) -> Vec<Observation> {
    let mut checklist = Checklist::default();
    match role {
        RoleOptions::Server(server) => checklist.server(server),
        RoleOptions::Agent(agent) => checklist.agent(agent),
    }
    checklist.0
}
