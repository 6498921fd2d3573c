// The sections of a claim's Summary tab: its usage and protection, operations, pods and backups.
import type { ReactNode } from "react";
import { useList, useNow, useObject } from "@/api/hooks";
import { PODS, PVS, VOLUME_BACKUPS, useIsServed } from "@/api/resources";
import type { PersistentVolumeClaim } from "@/api/types";
import { formatAge, formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { ClaimUsage } from "@/pages";
import { podStatus } from "@/status";
import { Age, Async, Card, Facts, ObjectLink, Status, Table } from "@/ui";
import { refTo } from "../cells";
import { columnTitle, common, kindTitle } from "../names";
import { Backups } from "./Backups";
import { isLocalPath, lastRestore, usesClaim } from "./claims";
import { Operations } from "./Operations";

const m = defineMessages({
  data: ["Data", "数据"],
  used: ["Used", "已用"],
  backup: ["Backup", "备份"],
  restored: ["Last restore or test", "上次恢复或测试"],
  took: [(seconds: number) => `took ${seconds} s`, (seconds: number) => `耗时 ${seconds} 秒`],
  standby: ["Standby copy", "备用副本"],
  ago: [(age: string) => `${age} ago`, (age: string) => `${age}前`],
  never: ["Never", "从未完成"],
  firstToCome: ["The first is still to come", "等待首次完成"],
  notScheduled: ["Not scheduled", "未设置计划"],
  noPods: ["No pod uses this claim", "没有 Pod 使用此存储声明"],
});

/** With a `title`, the sections are part of another page, which has the pods already. */
export function ClaimSections({
  claim,
  title,
}: {
  claim: PersistentVolumeClaim;
  title?: ReactNode;
}) {
  const volumeName = claim.spec?.volumeName ?? "";
  const volume = useObject(volumeName ? PVS : undefined, undefined, volumeName).data;
  const isServed = useIsServed(VOLUME_BACKUPS);
  const hasBackups = isServed && isLocalPath(claim, volume);
  const node = isLocalPath(claim, volume) && volume?.spec?.csi?.volumeAttributes?.node;

  return (
    <>
      {(volumeName || title) && (
        <Card title={title ?? m.data}>
          <Facts
            items={[
              [m.used, <ClaimUsage claim={claim} />],
              [
                columnTitle("Node"),
                node && <ObjectLink to={{ apiVersion: "v1", kind: "Node", name: node }} />,
              ],
              [m.backup, hasBackups && <CopyAge claim={claim} type="BackedUp" />],
              [m.restored, hasBackups && <LastRestore claim={claim} />],
              [m.standby, hasBackups && <CopyAge claim={claim} type="StandbyReady" />],
            ]}
          />
        </Card>
      )}
      {isServed && <Operations claim={claim} />}
      {!title && <Pods claim={claim} />}
      {hasBackups && <Backups claim={claim} />}
    </>
  );
}

/** Shows a condition whose `lastProbeTime` is the time of the newest copy. */
export function CopyAge({ claim, type }: { claim: PersistentVolumeClaim; type: string }) {
  const now = useNow();
  const condition = claim.status?.conditions?.find((one) => one.type === type);
  if (!condition) return <span className="muted">{m.notScheduled}</span>;

  const { status, lastProbeTime, message } = condition;
  if (status === "Unknown") return <Status tone="muted">{m.firstToCome}</Status>;

  return (
    <div className="row" title={lastProbeTime && formatTime(lastProbeTime)}>
      <Status tone={status === "True" ? "ok" : "warn"}>
        {lastProbeTime ? m.ago(formatAge(lastProbeTime, now)) : m.never}
      </Status>
      <span className="muted">{message}</span>
    </div>
  );
}

/** Shows when a backup was last restored, and the result of the last restore test. */
export function LastRestore({ claim }: { claim: PersistentVolumeClaim }) {
  const now = useNow();
  const last = lastRestore(claim);
  const test = claim.status?.conditions?.find(({ type }) => type === "RestoreTested");
  const hasProblem = test !== undefined && test.status !== "True";
  const usualTone = last ? "ok" : "muted";

  return (
    <div className="row" title={last && formatTime(last.time)}>
      <Status tone={hasProblem ? "warn" : usualTone}>
        {last ? `${m.ago(formatAge(last.time, now))}, ${m.took(last.seconds)}` : m.never}
      </Status>
      <span className="muted">{test?.message}</span>
    </div>
  );
}

function Pods({ claim }: { claim: PersistentVolumeClaim }) {
  const { namespace, name } = claim.metadata;
  const state = useList(PODS, { namespace });

  return (
    <Card flush title={kindTitle(PODS)}>
      <Async state={state}>
        {(pods) => (
          <Table
            label={kindTitle(PODS)}
            rows={pods.filter((pod) => usesClaim(pod, name))}
            rowKey={({ metadata }) => metadata.uid}
            empty={m.noPods}
            columns={[
              { title: common.name, cell: (pod) => <ObjectLink to={refTo(pod)} /> },
              {
                title: common.status,
                cell: (pod) => <Status tone={podStatus(pod).tone}>{podStatus(pod).text}</Status>,
              },
              { title: columnTitle("Node"), cell: ({ spec }) => spec?.nodeName ?? "–" },
              {
                title: common.age,
                cell: ({ metadata }) => <Age time={metadata.creationTimestamp} />,
                align: "right",
              },
            ]}
          />
        )}
      </Async>
    </Card>
  );
}
