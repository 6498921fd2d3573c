//! The list of background jobs. `embedded/alerts.yaml` and docs/reference/alerts.md refer to their names.

/// What a background job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct JobKind {
    /// The value of the label `name`.
    pub(crate) name: &'static str,
    /// The reason of the failure event.
    pub(crate) reason: &'static str,
}

impl JobKind {
    pub(crate) const SNAPSHOT: Self = Self::new("snapshot", "SnapshotFailed");
    pub(crate) const SNAPSHOT_PRUNING: Self =
        Self::new("snapshot-pruning", "SnapshotPruningFailed");
    pub(crate) const SNAPSHOT_VERIFICATION: Self =
        Self::new("snapshot-verification", "SnapshotLost");
    pub(crate) const SNAPSHOT_PASSPHRASE: Self =
        Self::new("snapshot-passphrase", "SnapshotPassphraseMissing");
    pub(crate) const UPGRADE: Self = Self::new("upgrade", "UpgradeFailed");
    pub(crate) const UPGRADE_SNAPSHOT: Self =
        Self::new("upgrade-snapshot", "UpgradeSnapshotFailed");
    pub(crate) const CLOSED_BY_UPGRADE: Self = Self::new("closed-by-upgrade", "ClosedByUpgrade");
    pub(crate) const REMOTE_WRITE: Self = Self::new("remote-write", "RemoteWriteFailed");
    pub(crate) const LOG_EXPORT: Self = Self::new("log-export", "LogExportFailed");
    pub(crate) const ALERT_DELIVERY: Self = Self::new("alert-delivery", "AlertDeliveryFailed");
    pub(crate) const CERTIFICATE_RENEWAL: Self =
        Self::new("certificate-renewal", "CertificateRenewalFailed");
    pub(crate) const CA_ROTATION: Self = Self::new("ca-rotation", "CARotationFailed");
    pub(crate) const ACME: Self = Self::new("acme", "CertificateFailed");
    pub(crate) const KEY_ROTATION: Self = Self::new("key-rotation", "KeyRotationFailed");
    pub(crate) const MANIFESTS: Self = Self::new("manifests", "ManifestSyncFailed");
    pub(crate) const MANIFEST_URL: Self = Self::new("manifest-url", "ManifestDownloadFailed");
    pub(crate) const CONNTRACK: Self = Self::new("conntrack", "ConntrackSettingFailed");
    pub(crate) const HOST_NETWORK: Self = Self::new("host-network", "HostNetworkRepairFailed");
    pub(crate) const PUBLISHED_PORTS: Self = Self::new("published-ports", "PortNotForwarded");
    pub(crate) const IMAGE_GC: Self = Self::new("image-gc", "ImageGCFailed");
    pub(crate) const IMAGE_IMPORT: Self = Self::new("image-import", "ImageImportFailed");
    pub(crate) const IMAGE_COPIES: Self = Self::new("image-copies", "ImageCopyFailed");
    pub(crate) const IMAGE_BACKUPS: Self = Self::new("image-backups", "ImageBackupFailed");
    pub(crate) const PARKED_DATA: Self = Self::new("parked-data", "DataNotInPvc");
    pub(crate) const HELM: Self = Self::new("helm", "HelmChartFailed");
    pub(crate) const STACKS: Self = Self::new("stacks", "StackDeploymentFailed");
    pub(crate) const IMAGE_CHECKS: Self = Self::new("image-checks", "ImageCheckFailed");
    pub(crate) const STACK_GIT: Self = Self::new("stack-git", "CommitNotDeployed");
    pub(crate) const SCHEDULED_RUNS: Self = Self::new("scheduled-runs", "ScheduledRunFailed");
    pub(crate) const ADMISSION_FILES: Self = Self::new("admission-files", "AdmissionFilesFailed");
    pub(crate) const AUDIT_LOG: Self = Self::new("audit-log", "AuditLogFailed");
    pub(crate) const AUDIT_WEBHOOK: Self = Self::new("audit-webhook", "AuditWebhookFailed");
    pub(crate) const AUTHENTICATION_CONFIG: Self =
        Self::new("authentication-config", "AuthenticationConfigFailed");
    pub(crate) const CHANGE_HISTORY: Self = Self::new("change-history", "ChangeHistoryFailed");
    pub(crate) const LOG_STORAGE: Self = Self::new("log-storage", "LogStorageFailed");
    pub(crate) const METRICS_STORAGE: Self = Self::new("metrics-storage", "MetricsStorageFailed");
    pub(crate) const OFFLINE_CACHE: Self = Self::new("offline-cache", "OfflineCacheFailed");
    pub(crate) const FLOATING_ADDRESS: Self =
        Self::new("floating-address", "FloatingAddressFailed");
    pub(crate) const FLOATING_ADDRESS_HOOK: Self =
        Self::new("floating-address-hook", "FloatingAddressHookFailed");
    pub(crate) const FLOATING_ADDRESS_UPKEEP: Self =
        Self::new("floating-address-upkeep", "FloatingAddressRepaired");
    pub(crate) const VOLUME_REPOSITORY: Self =
        Self::new("volume-repository", "VolumeRepositoryFailed");
    pub(crate) const VOLUME_VERIFICATION: Self =
        Self::new("volume-verification", "VolumeVerificationFailed");
    pub(crate) const BACKUP_SETTINGS: Self = Self::new("backup-settings", "BackupSettingsFailed");
    pub(crate) const ACME_SETTINGS: Self = Self::new("acme-settings", "AcmeSettingsFailed");
    pub(crate) const MASTER_PROMOTION: Self = Self::new("master-promotion", "MasterStaysLearner");

    const fn new(name: &'static str, reason: &'static str) -> Self {
        Self { name, reason }
    }
}
