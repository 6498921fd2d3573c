// Facts about a claim's pods, backups and operations, and about what its deletion does to the data.
import type {
  PersistentVolume,
  PersistentVolumeClaim,
  Pod,
  StorageClass,
  VolumeBackup,
  VolumeOperation,
} from "@/api/types";

const LOCAL_PATH = "local-path.clusterd.io";
const PROVISIONER = "volume.kubernetes.io/storage-provisioner";
const EPHEMERAL = "volume.clusterd.io/ephemeral";
const KEEP_DELETED_DEFAULT = "24h";

/** Without `volume`, which a namespace's users may not read, the claim's annotation decides. */
export function isLocalPath(
  claim: PersistentVolumeClaim,
  volume: PersistentVolume | null | undefined,
): boolean {
  const driver = volume ? volume.spec?.csi?.driver : claim.metadata.annotations?.[PROVISIONER];
  return driver === LOCAL_PATH;
}

export function usesClaim({ metadata, spec }: Pod, claim: string): boolean {
  return (spec?.volumes ?? []).some(({ name, ephemeral, persistentVolumeClaim }) =>
    ephemeral ? `${metadata.name}-${name}` === claim : persistentVolumeClaim?.claimName === claim,
  );
}

/** Returns the backups and kept copies under the claim's name, newest first. */
export function backupsOf(claim: PersistentVolumeClaim, all: VolumeBackup[]): VolumeBackup[] {
  return all
    .filter(({ spec }) => spec.claim === claim.metadata.name)
    .sort((a, b) => Date.parse(b.spec.time) - Date.parse(a.spec.time));
}

export function isInRepository({ spec }: VolumeBackup): boolean {
  return spec.type === "Scheduled" || spec.type === "Manual";
}

export function isOfEarlierClaim({ spec }: VolumeBackup, claim: PersistentVolumeClaim): boolean {
  return spec.volume !== claim.spec?.volumeName;
}

/** Returns when the claim's own data was last saved in the repository. */
export function lastBackupTime(
  claim: PersistentVolumeClaim,
  all: VolumeBackup[] | undefined,
): string | undefined {
  if (!all) return claim.status?.conditions?.find(({ type }) => type === "BackedUp")?.lastProbeTime;

  const saved = backupsOf(claim, all).filter(isInRepository);
  return saved.find((backup) => !isOfEarlierClaim(backup, claim))?.spec.time;
}

export function isFinished({ status }: VolumeOperation): boolean {
  return status?.phase === "Succeeded" || status?.phase === "Failed";
}

/** Returns the operations that read or write a claim: the unfinished ones first, then the newest. */
export function operationsOf(claim: string, all: VolumeOperation[]): VolumeOperation[] {
  return all
    .filter(({ spec, status }) => [spec.claim, spec.to, ...(status?.claims ?? [])].includes(claim))
    .sort((a, b) => Number(isFinished(a)) - Number(isFinished(b)) || createdAt(b) - createdAt(a));
}

function createdAt({ metadata }: VolumeOperation): number {
  return Date.parse(metadata.creationTimestamp ?? "");
}

/** What the deletion of a claim does to its data. */
export type Fate =
  | { outcome: "unbound" | "retained" | "erased" | "unknown" | "keptByDefault" }
  | { outcome: "kept"; duration: string };

/** What is known about the cluster's storage. A list is missing if the user may not read it. */
export interface Storage {
  volumes: PersistentVolume[] | undefined;
  classes: StorageClass[] | undefined;
  /** False for an older member of a federation. */
  canUndelete: boolean;
}

export function fateOf(claim: PersistentVolumeClaim, storage: Storage): Fate {
  const volumeName = claim.spec?.volumeName;
  if (!volumeName) return { outcome: "unbound" };

  const volume = storage.volumes?.find(({ metadata }) => metadata.name === volumeName);
  const isEphemeral = volume
    ? volume.metadata.annotations?.[EPHEMERAL]
    : claim.metadata.ownerReferences?.some(({ kind, controller }) => kind === "Pod" && controller);
  const mayBeKept = storage.canUndelete && isLocalPath(claim, volume) && !isEphemeral;

  if (!volume) return { outcome: mayBeKept ? "keptByDefault" : "unknown" };
  if (volume.spec?.persistentVolumeReclaimPolicy === "Retain") return { outcome: "retained" };
  if (!mayBeKept) return { outcome: "erased" };
  if (!storage.classes) return { outcome: "keptByDefault" };

  const own = storage.classes.find(
    ({ metadata }) => metadata.name === volume.spec?.storageClassName,
  );
  const duration = own?.parameters?.keepDeleted ?? KEEP_DELETED_DEFAULT;
  return /[1-9]/.test(duration) ? { outcome: "kept", duration } : { outcome: "erased" };
}

/** Reads when a backup of the PVC was last restored. Its owner may have written anything there. */
export function lastRestore(
  claim: PersistentVolumeClaim,
): { time: string; seconds: number } | undefined {
  try {
    const text = claim.metadata.annotations?.["volume.clusterd.io/last-restore"] ?? "";
    const { time, seconds } = JSON.parse(text) as Record<string, unknown>;
    const hasTime = typeof time === "string" && !Number.isNaN(Date.parse(time));
    return hasTime && typeof seconds === "number" ? { time, seconds } : undefined;
  } catch {
    return undefined;
  }
}
