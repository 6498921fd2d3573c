//! Withdraws the flags through which a rehearsed restore would act outside itself.
//!
//! A rehearsal runs with its original's configuration. Every host learns that it is in one from the cluster
//! settings, before it starts any component, and it stays one for life. What needs no flag is left out in
//! `roles::server::components`, and `net::rehearsal` confines the pods.

use crate::config::ServerOptions;
use crate::observability::logging::options::LoggingOptions;
use crate::observability::monitoring::options::MonitoringOptions;

pub(crate) fn hold_back_master(options: &mut ServerOptions) -> anyhow::Result<()> {
    let defaults = ServerOptions::defaults()?;
    options.floating = defaults.floating;
    options.network.floating_address_hook = None;
    options.acme = defaults.acme;
    // Any directory may be a shared mount.
    options.snapshot_dir = None;

    let rules = &mut options.cluster_monitoring.rules;
    rules.is_rehearsal = true;
    rules.alertmanager_url.clear();
    rules.alert_webhook_url = None;
    rules.alert_webhook_url_file = None;

    hold_back_exports(&mut options.monitoring, &mut options.logging);
    Ok(())
}

pub(crate) fn hold_back_exports(monitoring: &mut MonitoringOptions, logging: &mut LoggingOptions) {
    tracing::warn!("this cluster is a rehearsal: it holds back whatever would act outside it");
    monitoring.remote_write.remote_write_url = None;
    logging.disable_export();
}
