// The dialog that restores a backup into a new claim, or in place.
import { useState } from "react";
import { useTable } from "@/api/hooks";
import { PVCS } from "@/api/resources";
import type { PersistentVolumeClaim, VolumeBackup } from "@/api/types";
import { formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { Checkbox, Notice, Segmented } from "@/ui";
import { Confirm } from "../actions/Confirm";
import { startOperation } from "./startOperation";

const m = defineMessages({
  restore: ["Restore", "恢复"],
  requested: ["restore requested", "已请求恢复"],
  source: [
    (id: string, time: string) => `Restores the data as of ${time} (${id}).`,
    (id: string, time: string) => `恢复 ${time} 时的数据（${id}）。`,
  ],
  destination: ["Destination", "目标"],
  new: ["Into a new claim", "恢复到新的存储声明"],
  inPlace: ["In place", "原地恢复"],
  newName: ["Name of the new claim", "新存储声明的名称"],
  taken: ["A claim with this name exists.", "已存在同名的存储声明。"],
  inPlaceHint: [
    "The claim's pods are restarted, and no longer see what was written since then. The node keeps the replaced data for a limited time.",
    "使用此存储声明的 Pod 将重启，且不再能看到此后写入的数据。节点会将被替换的数据保留一段时间。",
  ],
  confirm: [
    (name: string) => `Replace the data of ${name}`,
    (name: string) => `替换 ${name} 的数据`,
  ],
});

interface Props {
  claim: PersistentVolumeClaim;
  backup: VolumeBackup;
  onClose: () => void;
}

export function RestoreDialog({ claim, backup, onClose }: Props) {
  const { namespace, name } = claim.metadata;
  const [destination, setDestination] = useState<"new" | "inPlace">("new");
  const [newName, setNewName] = useState(`${name}-restored`);
  const [isConfirmed, setConfirmed] = useState(false);
  const claims = useTable(PVCS, { namespace }).data;

  const isInPlace = destination === "inPlace";
  const isTaken = newName === name || claims?.some(({ metadata }) => metadata.name === newName);
  const to = isInPlace ? undefined : newName;
  // Restoring one of a pod's claims alone can corrupt a database.
  const companions = backup.spec.companions ?? [];
  const allClaims = (isInPlace && companions.length > 0) || undefined;

  return (
    <Confirm
      resource={PVCS}
      object={claim}
      onClose={onClose}
      label={m.restore}
      done={m.requested}
      danger={isInPlace}
      disabled={isInPlace ? !isConfirmed : !newName || isTaken}
      run={() => startOperation(claim, { type: "Restore", backup: backup.spec.id, to, allClaims })}
    >
      <p>{m.source(backup.spec.id, formatTime(backup.spec.time))}</p>
      <div className="row">
        <Segmented
          label={m.destination}
          value={destination}
          onChange={setDestination}
          options={[
            { value: "new", label: m.new },
            { value: "inPlace", label: m.inPlace },
          ]}
        />
      </div>
      {isInPlace ? (
        <>
          <Notice tone="warn">{m.inPlaceHint}</Notice>
          <Checkbox
            label={m.confirm([name, ...companions].join(", "))}
            checked={isConfirmed}
            onChange={setConfirmed}
          />
        </>
      ) : (
        <>
          <label className="field">
            {m.newName}
            <input
              className="input"
              value={newName}
              onChange={(event) => setNewName(event.target.value.trim())}
            />
          </label>
          {isTaken && <Notice tone="warn">{m.taken}</Notice>}
        </>
      )}
    </Confirm>
  );
}
