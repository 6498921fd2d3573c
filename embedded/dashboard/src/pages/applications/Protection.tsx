// How well an application's volumes are protected: the ages of their oldest backup and restore test.
import { useList, useNow } from "@/api/hooks";
import { VOLUME_BACKUPS, useIsServed } from "@/api/resources";
import type { PersistentVolumeClaim } from "@/api/types";
import { formatAge } from "@/format";
import { defineMessages } from "@/i18n";
import { lastBackupTime, lastRestore } from "@/objects/claims/claims";
import { Status } from "@/ui";

const m = defineMessages({
  noBackup: ["No backup", "没有备份"],
  backup: [(age: string) => `Backed up ${age} ago`, (age: string) => `${age}前已备份`],
  untested: ["restore not tested", "恢复未经测试"],
  testFails: ["the restore test fails", "恢复测试失败"],
  tested: [
    (age: string) => `restored or tested ${age} ago`,
    (age: string) => `${age}前已恢复或测试`,
  ],
});

/** Returns the earliest time, unless one is missing. */
function oldest(times: (string | undefined)[]): number | undefined {
  return Math.min(...times.map((time) => Date.parse(time ?? ""))) || undefined;
}

export function Protection({ claims, scope }: { claims: PersistentVolumeClaim[]; scope: string }) {
  const now = useNow();
  const resource = useIsServed(VOLUME_BACKUPS) ? VOLUME_BACKUPS : undefined;
  const { data, loading } = useList(resource, { namespace: scope });
  if (loading) return "–";

  const backupsIn = ({ metadata }: PersistentVolumeClaim) =>
    data?.filter((backup) => backup.metadata.namespace === metadata.namespace);
  const backedUp = oldest(claims.map((claim) => lastBackupTime(claim, backupsIn(claim))));
  if (!backedUp) return <Status tone="warn">{m.noBackup}</Status>;

  const conditions = claims.flatMap(({ status }) => status?.conditions ?? []);
  const fails = (name: string) =>
    conditions.some((it) => it.type === name && it.status === "False");
  const restored = oldest(claims.map((claim) => lastRestore(claim)?.time));
  const test = restored ? m.tested(formatAge(restored, now)) : m.untested;
  return (
    <Status tone={fails("BackedUp") || fails("RestoreTested") ? "warn" : "ok"}>
      {m.backup(formatAge(backedUp, now))} · {fails("RestoreTested") ? m.testFails : test}
    </Status>
  );
}
