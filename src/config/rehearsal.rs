//! Turns off the flags through which a rehearsed restore would affect anything outside its own cluster.
//!
//! A rehearsal runs with the configuration of the original cluster. Before it starts any component, every
//! host learns from the cluster settings whether the cluster is a rehearsal, and that never changes.
//! Components that need no flag are left out in `roles::server::components`, and `net::rehearsal` confines
//! the pods.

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
