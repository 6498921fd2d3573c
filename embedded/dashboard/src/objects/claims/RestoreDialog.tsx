// The dialog that restores a backup in place, or into a new PVC.
import { useState } from "react";
import { useList, useNow, useTable } from "@/api/hooks";
import { PODS, PVCS } from "@/api/resources";
import type { PersistentVolumeClaim, VolumeBackup } from "@/api/types";
import { formatAge, formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { ClaimUsage } from "@/pages";
import { Facts, Notice, Segmented, TextField } from "@/ui";
import { Confirm } from "../actions/Confirm";
import { usesClaim } from "./claims";
import { startOperation } from "./startOperation";

const NAME = /^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$/;
const NAME_LENGTH_MAX = 253;
const m = defineMessages({
  restore: ["Restore", "恢复"],
  requested: ["restore requested", "已请求恢复"],
  source: [
    (id: string, time: string) => `Restores the data as of ${time} (${id}).`,
    (id: string, time: string) => `恢复 ${time} 时的数据（${id}）。`,
  ],
  destination: ["Destination", "目标"],
  new: ["Into a new PVC", "恢复到新的存储声明"],
  inPlace: ["In place", "原地恢复"],
  newName: ["Name of the new PVC", "新存储声明的名称"],
  taken: ["A PVC with this name exists.", "已存在同名的存储声明。"],
  invalid: [
    "A name has up to 253 lower-case letters, digits, dashes and dots. Each part between dots starts and ends with a letter or digit.",
    "名称最多 253 个字符，只能包含小写字母、数字、短横线和点，且以点分隔的每一部分都必须以字母或数字开头和结尾。",
  ],
  newHint: [
    "The pods keep their present data. No pod uses the new PVC until you mount it.",
    "Pod 继续使用现有数据。在你挂载之前，没有 Pod 会使用新的存储声明。",
  ],
  inPlaceHint: [
    "The PVC's pods are restarted, and no longer see what was written since then. The node keeps the replaced data for a limited time.",
    "使用此存储声明的 Pod 将重启，且不再能看到此后写入的数据。节点会将被替换的数据保留一段时间。",
  ],
  confirm: [
    (name: string) => `Type the name "${name}" to replace its data`,
    (name: string) => `输入名称“${name}”以替换其数据`,
  ],
  replaced: ["Replaces the data of", "将替换其数据"],
  used: ["Used now", "当前用量"],
  lost: ["Undoes the writes of", "将撤销的写入"],
  period: [(age: string) => `the last ${age}`, (age: string) => `最近 ${age}`],
  restarted: ["Restarts", "将重启"],
});

interface Props {
  claim: PersistentVolumeClaim;
  backup: VolumeBackup;
  onClose: () => void;
}

/** Shows what a restore in place replaces. */
function Replaced({ claim, backup }: Omit<Props, "onClose">) {
  const { namespace, name } = claim.metadata;
  const names = [name, ...(backup.spec.companions ?? [])];
  const pods = useList(PODS, { namespace }).data ?? [];
  const users = pods.filter((pod) => names.some((one) => usesClaim(pod, one)));

  return (
    <Facts
      items={[
        [m.replaced, names.join(", ")],
        [m.used, <ClaimUsage claim={claim} />],
        [m.lost, m.period(formatAge(backup.spec.time, useNow()))],
        [m.restarted, users.map(({ metadata }) => metadata.name).join(", ")],
      ]}
    />
  );
}

export function RestoreDialog({ claim, backup, onClose }: Props) {
  const { namespace, name } = claim.metadata;
  const [destination, setDestination] = useState<"new" | "inPlace">("inPlace");
  const [newName, setNewName] = useState(`${name}-restored`);
  const [typed, setTyped] = useState("");
  const claims = useTable(PVCS, { namespace }).data;

  const isInPlace = destination === "inPlace";
  const isValid = newName.length <= NAME_LENGTH_MAX && NAME.test(newName);
  const isTaken = newName === name || claims?.some(({ metadata }) => metadata.name === newName);
  const to = isInPlace ? undefined : newName;
  // Restoring one of a pod's claims alone can corrupt a database.
  const companions = backup.spec.companions ?? [];
  const allClaims = (isInPlace && companions.length > 0) || undefined;
  const claimUid = isInPlace ? claim.metadata.uid : undefined;
  const spec = { type: "Restore", backup: backup.spec.id, to, allClaims, claimUid } as const;

  return (
    <Confirm
      resource={PVCS}
      object={claim}
      onClose={onClose}
      label={m.restore}
      done={m.requested}
      danger={isInPlace}
      disabled={isInPlace ? typed !== name : !isValid || isTaken}
      run={() => startOperation(claim, spec)}
    >
      <p>{m.source(backup.spec.id, formatTime(backup.spec.time))}</p>
      <div className="row">
        <Segmented
          label={m.destination}
          value={destination}
          onChange={setDestination}
          options={[
            { value: "inPlace", label: m.inPlace },
            { value: "new", label: m.new },
          ]}
        />
      </div>
      {isInPlace ? (
        <>
          <Replaced claim={claim} backup={backup} />
          <Notice tone="warn">{m.inPlaceHint}</Notice>
          <TextField label={m.confirm(name)} autoComplete="off" value={typed} onChange={setTyped} />
        </>
      ) : (
        <>
          <TextField
            label={m.newName}
            hint={m.newHint}
            value={newName}
            onChange={(value) => setNewName(value.trim())}
          />
          {isTaken && <Notice tone="warn">{m.taken}</Notice>}
          {!isValid && <Notice tone="warn">{m.invalid}</Notice>}
        </>
      )}
    </Confirm>
  );
}
