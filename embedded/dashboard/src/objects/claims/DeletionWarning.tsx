// Says what the deletion of PVCs does to their data, and when that was last backed up.
import { useList, useNow } from "@/api/hooks";
import { PVCS, PVS, STORAGE_CLASSES, VOLUME_BACKUPS, useIsServed } from "@/api/resources";
import type { PersistentVolumeClaim, VolumeBackup } from "@/api/types";
import { formatAge, formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { Notice, Spinner } from "@/ui";
import { type Storage, fateOf, lastBackupTime } from "./claims";
import type { ClaimSelection } from "./deletion";

const m = defineMessages({
  title: [(name: string) => `Data of the PVC ${name}`, (name: string) => `存储声明 ${name} 的数据`],
  unbound: ["The PVC has no volume, so no data is lost.", "该存储声明没有存储卷，不会丢失数据。"],
  retained: [
    "The volume and its data stay. An administrator can bind them to a new PVC.",
    "存储卷及其数据将保留，管理员可将其绑定到新的存储声明。",
  ],
  erased: [
    "The volume's settings ask for the data to be erased at once. This cannot be undone.",
    "根据存储卷的设置，数据将被立即清除，且无法撤销。",
  ],
  unknown: [
    "The data may be erased for good. That depends on the volume, which could not be read.",
    "数据可能被永久清除。这取决于存储卷的设置，但无法读取该存储卷。",
  ],
  kept: [
    (time: string) =>
      `The node keeps the data for ${time}, or until its disk needs the space, and then erases it. Until then, this brings it back:`,
    (time: string) =>
      `节点会将数据保留 ${time}（磁盘空间不足时更短），之后清除。在此之前可用以下命令找回：`,
  ],
  keptByDefault: [
    "The data may be erased at once: the volume's settings could not be read. By default, the node keeps it for up to a day, and this brings it back:",
    "无法读取存储卷的设置，数据可能被立即清除。默认情况下节点最多保留一天，可用以下命令找回：",
  ],
  lastBackup: [
    (age: string, time: string) => `The last backup was ${age} ago, at ${time}.`,
    (age: string, time: string) => `最近一次备份在 ${age}前（${time}）。`,
  ],
  noBackup: ["No backup of it is known.", "没有已知的备份。"],
  unlisted: [
    "The PVCs of this namespace could not be listed. If it has any, their data may be erased.",
    "无法列出此命名空间的存储声明。如果存在，其数据可能被清除。",
  ],
});

interface ClaimsAtRisk {
  loading: boolean;
  /** Missing if they could not be listed. */
  claims: PersistentVolumeClaim[] | undefined;
  backups: VolumeBackup[] | undefined;
  storage: Storage;
}

/** Loads what is known about the selected PVCs' data. Loads nothing without a selection. */
export function useClaimsAtRisk(selection: ClaimSelection | undefined): ClaimsAtRisk {
  const { namespace, own, includes = () => false, isExpected } = selection ?? {};
  const listed = useList(selection && !own ? PVCS : undefined, { namespace });
  const claims = own ? [own] : (listed.data?.filter(includes) ?? (isExpected ? undefined : []));

  const hasClaims = Boolean(claims?.length);
  const canUndelete = useIsServed(VOLUME_BACKUPS);
  const volumes = useList(hasClaims ? PVS : undefined);
  const classes = useList(hasClaims ? STORAGE_CLASSES : undefined);
  const backups = useList(hasClaims && canUndelete ? VOLUME_BACKUPS : undefined, { namespace });

  return {
    loading: [listed, volumes, classes, backups].some(({ loading }) => loading),
    claims,
    backups: backups.data,
    storage: { volumes: volumes.data, classes: classes.data, canUndelete },
  };
}

export function DeletionWarning({ loading, claims, backups, storage }: ClaimsAtRisk) {
  const now = useNow();
  if (loading) return <Spinner />;
  if (!claims) return <Notice tone="warn">{m.unlisted}</Notice>;

  return claims.map((claim) => {
    const { namespace, name, uid } = claim.metadata;
    const fate = fateOf(claim, storage);
    const isSafe = fate.outcome === "unbound" || fate.outcome === "retained";
    const hasUndo = fate.outcome === "kept" || fate.outcome === "keptByDefault";
    const time = lastBackupTime(claim, backups);

    return (
      <Notice key={uid} tone={isSafe ? "info" : hasUndo ? "warn" : "error"} title={m.title(name)}>
        <p>{fate.outcome === "kept" ? m.kept(fate.duration) : m[fate.outcome]}</p>
        {hasUndo && <code>{`clusterd ctl volume undelete ${name} -n ${namespace}`}</code>}
        {fate.outcome !== "unbound" && (
          <p>{time ? m.lastBackup(formatAge(time, now), formatTime(time)) : m.noBackup}</p>
        )}
      </Notice>
    );
  });
}
