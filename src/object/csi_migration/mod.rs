//! Translates the in-tree volume types of cloud providers for the CSI drivers that replaced them.
//!
//! Stored objects never change. A driver's sidecars translate them too, so handles and attributes must be
//! exactly upstream's.

mod sources;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, PersistentVolume, Volume};
use serde_json::json;

use self::sources::Origin;
pub(crate) use self::sources::portworx_secret;
use super::Value;

/// The limit of such volumes in one pod's spec. Each gets a VolumeAttachment, which no quota counts.
pub(crate) const INLINE_VOLUMES_MAX: usize = 128;

/// An in-tree volume type.
pub(crate) struct Plugin {
    /// The member of a volume, or of a PersistentVolume's spec.
    pub field: &'static str,
    /// The name in a StorageClass.
    provisioner: &'static str,
    pub driver: &'static str,
    /// The node label in which the driver reports the zone.
    pub zone_label: Option<&'static str>,
    translate: fn(&Value, Origin<'_>, &mut Migrated) -> Result<(), MigrationError>,
}

static PLUGINS: [Plugin; 7] = [
    Plugin {
        field: "awsElasticBlockStore",
        provisioner: "kubernetes.io/aws-ebs",
        driver: "ebs.csi.aws.com",
        zone_label: Some("topology.ebs.csi.aws.com/zone"),
        translate: sources::aws_ebs,
    },
    Plugin {
        field: "azureDisk",
        provisioner: "kubernetes.io/azure-disk",
        driver: "disk.csi.azure.com",
        zone_label: None,
        translate: sources::azure_disk,
    },
    Plugin {
        field: "azureFile",
        provisioner: "kubernetes.io/azure-file",
        driver: "file.csi.azure.com",
        zone_label: None,
        translate: sources::azure_file,
    },
    Plugin {
        field: "cinder",
        provisioner: "kubernetes.io/cinder",
        driver: "cinder.csi.openstack.org",
        zone_label: Some("topology.cinder.csi.openstack.org/zone"),
        translate: sources::cinder,
    },
    Plugin {
        field: "gcePersistentDisk",
        provisioner: "kubernetes.io/gce-pd",
        driver: "pd.csi.storage.gke.io",
        zone_label: Some("topology.gke.io/zone"),
        translate: sources::gce_disk,
    },
    Plugin {
        field: "portworxVolume",
        provisioner: "kubernetes.io/portworx-volume",
        driver: "pxd.portworx.com",
        zone_label: None,
        translate: sources::portworx,
    },
    Plugin {
        field: "vsphereVolume",
        provisioner: "kubernetes.io/vsphere-volume",
        driver: "csi.vsphere.vmware.com",
        zone_label: Some("topology.csi.vmware.com/zone"),
        translate: sources::vsphere,
    },
];

/// Finds the plugin of a `Volume` or a `PersistentVolumeSpec`, which share these fields but no trait.
macro_rules! plugin_in {
    ($spec:expr) => {
        [
            $spec.aws_elastic_block_store.is_some(),
            $spec.azure_disk.is_some(),
            $spec.azure_file.is_some(),
            $spec.cinder.is_some(),
            $spec.gce_persistent_disk.is_some(),
            $spec.portworx_volume.is_some(),
            $spec.vsphere_volume.is_some(),
        ]
        .into_iter()
        .zip(&PLUGINS)
        .find_map(|(is_set, plugin)| is_set.then_some(plugin))
    };
}

impl Plugin {
    pub fn of_field(field: &[u8]) -> Option<&'static Self> {
        PLUGINS.iter().find(|plugin| plugin.field.as_bytes() == field)
    }

    pub fn of_provisioner(provisioner: &str) -> Option<&'static Self> {
        PLUGINS.iter().find(|plugin| plugin.provisioner == provisioner)
    }

    /// Takes a pod's volume, or the spec of a PersistentVolume.
    pub fn of_json(volume: &Value) -> Option<&'static Self> {
        PLUGINS.iter().find(|plugin| volume[plugin.field].is_object())
    }

    pub fn of_inline(volume: &Volume) -> Option<&'static Self> {
        plugin_in!(volume)
    }

    pub fn of_persistent(volume: &PersistentVolume) -> Option<&'static Self> {
        let spec = volume.spec.as_ref()?;
        plugin_in!(spec)
    }

    fn migrate(
        &self,
        volume: &Value,
        origin: Origin<'_>,
        access_modes: Vec<String>,
    ) -> Result<Migrated, MigrationError> {
        let in_tree = &volume[self.field];
        let source = CSIPersistentVolumeSource {
            driver: self.driver.to_owned(),
            fs_type: in_tree["fsType"].as_str().map(str::to_owned),
            read_only: in_tree["readOnly"].as_bool(),
            ..CSIPersistentVolumeSource::default()
        };

        let mut migrated = Migrated { source, access_modes };
        (self.translate)(in_tree, origin, &mut migrated)?;
        Ok(migrated)
    }
}

/// A volume as its CSI driver gets it.
#[derive(Debug)]
pub(crate) struct Migrated {
    pub source: CSIPersistentVolumeSource,
    pub access_modes: Vec<String>,
}

impl Migrated {
    pub fn is_multi_node(&self) -> bool {
        self.access_modes.iter().any(|mode| mode.ends_with("Many"))
    }
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum MigrationError {
    #[error("awsElasticBlockStore.volumeID must be vol-ID or aws://ZONE/vol-ID")]
    EbsVolumeId,
    #[error("azureDisk.kind must be Managed, because the CSI driver has no other disks")]
    UnmanagedDisk,
    #[error("the zone label of a gcePersistentDisk must name zones of one region")]
    Zones,
}

/// Returns the CSI driver that provisions for a StorageClass's `provisioner`.
pub(crate) fn driver_for(provisioner: &str) -> &str {
    Plugin::of_provisioner(provisioner).map_or(provisioner, |plugin| plugin.driver)
}

/// Translates a volume of a pod in `namespace`. Returns `None` if its type needs no translation.
pub(crate) fn inline(volume: &Volume, namespace: &str) -> Option<Result<Migrated, MigrationError>> {
    let plugin = Plugin::of_inline(volume)?;
    let origin = Origin::Inline { name: &volume.name, namespace };

    Some(plugin.migrate(&json!(volume), origin, vec!["ReadWriteOnce".to_owned()]))
}

/// Translates a PersistentVolume. Returns `None` if its type needs no translation.
pub(crate) fn persistent(volume: &PersistentVolume) -> Option<Result<Migrated, MigrationError>> {
    let plugin = Plugin::of_persistent(volume)?;
    let access_modes = volume.spec.as_ref()?.access_modes.clone().unwrap_or_default();

    let volume = json!(volume);
    Some(plugin.migrate(&volume["spec"], Origin::Persistent(&volume), access_modes))
}
