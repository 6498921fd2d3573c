//! What the user asks for, and the reasons for which it can be refused before anything is written.

use clap::Args;

/// Arguments of `ctl restore namespace`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Request {
    /// Name of the namespace in the snapshot
    pub(super) name: String,
    /// Name from `clusterd snapshot ls`; volumes get the copies closest to its time [default: the newest
    /// snapshot that has the namespace, and the newest copies]
    #[arg(long, value_name = "ID")]
    pub(super) snapshot: Option<String>,
    /// Restore into this new namespace, without the original's routes and addresses
    #[arg(long, value_name = "NEW-NAME")]
    pub(super) to: Option<String>,
    /// Also reset the objects and the data that still exist [default: add only what is missing]
    #[arg(long, conflicts_with = "to")]
    pub(super) overwrite: bool,
    /// Also restore the Roles and RoleBindings of a namespace that still exists. With --to, give the
    /// original's users access to the new namespace
    #[arg(long)]
    pub(super) with_access: bool,
    /// ID from `volume ls` of the backup or other copy from which to restore its PVC (repeatable)
    #[arg(long = "backup", value_name = "ID")]
    pub(super) backups: Vec<String>,
    /// Create this PVC without data, if it is missing (repeatable)
    #[arg(long = "empty-claim", value_name = "CLAIM")]
    pub(super) empty_claims: Vec<String>,
    /// Leave out these objects, named as in the plan (repeatable)
    #[arg(long, value_name = "TYPE[/NAME]")]
    pub(super) exclude: Vec<String>,
    /// Only show the plan
    #[arg(long)]
    pub(super) dry_run: bool,
}

impl Request {
    /// Returns the request for all that a namespace lacks.
    pub(crate) fn for_namespace(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Returns the namespace to which the restore writes.
    pub(super) fn target(&self) -> &str {
        self.to.as_deref().unwrap_or(&self.name)
    }

    pub(super) fn is_copy(&self) -> bool {
        self.target() != self.name
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Problem {
    #[error(
        "the cluster does not serve {kind} in version {version}: install its CustomResourceDefinition, or \
         pass --exclude {kind}"
    )]
    UnknownKind { kind: String, version: String },

    #[error(
        "the snapshot has {kind} in version {version}, but the cluster serves only other versions: serve \
         it again in the CustomResourceDefinition, with its conversion, or choose another --snapshot"
    )]
    RetiredVersion { kind: String, version: String },

    #[error(
        "{object} would write to the original's data in its volume {volume}: pass --exclude {object}"
    )]
    SharedVolume { object: String, volume: String },

    #[error("{0} would reach other systems through its host's network: pass --exclude {0}")]
    HostNetwork(String),

    #[error("cannot adapt the Helm release in {object} ({reason}): pass --exclude {object}")]
    HelmRecord { object: String, reason: String },

    #[error("--exclude {0} matches no object; for a PVC, use --empty-claim")]
    UnknownExclusion(String),

    #[error("--empty-claim {0}: the snapshot has no such PVC")]
    UnknownClaim(String),

    #[error(
        "--backup {0} is no copy of a PVC that gets data; see `ctl volume ls`, and --overwrite for a \
         PVC that exists"
    )]
    UnusedBackup(String),

    #[error("PVC {claim} needs the StorageClass {class:?}: create it as it was")]
    NoClass { claim: String, class: String },

    #[error(
        "there is no copy of the volume of PVC {0}: if the PVC still has its data, run `ctl volume \
         backup {0}` first; otherwise bring back its node or the backup repository, name another \
         volume's copy with --backup, or accept the loss with --empty-claim {0}"
    )]
    NoCopy(String),

    #[error(
        "the PVCs {0} are used together, but have no data of one point in time: accept that by naming a \
         --backup for each that gets data (see `ctl volume ls`)"
    )]
    NoCommonTime(String),

    #[error(
        "the name of PVC {claim} was used again: pass --backup {own} for the snapshot's volume, or \
         --backup {later} for the later one"
    )]
    NameReused { claim: String, own: String, later: String },

    #[error("the history of PVC {claim} has forked: pass --backup with {copies}")]
    Forked { claim: String, copies: String },

    #[error(
        "PVC {claim} is not local-path, and its volume {volume} is gone or belongs to another PVC: \
         create a PersistentVolume with its data and a claimRef to it, or pass --empty-claim {claim}"
    )]
    NotLocalPath { claim: String, volume: String },

    #[error(
        "node {node} has not yet retained the newest data of PVC {claim}: wait for it, or name an older \
         copy with --backup"
    )]
    StillDeleting { claim: String, node: String },

    #[error(
        "PVC {0} exists, but is terminating or has no volume: delete it, and wait until it is gone"
    )]
    UnusableClaim(String),

    #[error("no ready node suits the PVCs {0} and their pods; see `ctl get nodes`")]
    NoNode(String),
}
