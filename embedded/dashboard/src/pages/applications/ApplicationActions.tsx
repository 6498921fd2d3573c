// Restart and Roll back for an application. A stack is rolled back as a whole, and a release by Helm.
import { RotateCw, Undo2 } from "lucide-react";
import { useState } from "react";
import { useCan } from "@/api/hooks";
import { DEPLOYMENTS, isOneOf } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { RestartDialog } from "@/objects/actions/Actions";
import { RollBackDialog } from "@/objects/actions/RollBack";
import { ROLLING, writtenClaims } from "@/objects/workloads";
import { Button, Command, Dialog, Notice, SelectField } from "@/ui";
import { type Finding, keysOf } from "../diagnosis/model";
import { refKey, refOf } from "../shared/pods";
import { commandLine } from "../shared/shell";
import type { Workload } from "./hooks";
import type { Application } from "./model";

const m = defineMessages({
  restart: ["Restart", "重启"],
  rollBack: ["Roll back", "回滚"],
  workload: ["Workload", "工作负载"],
  helmTitle: [
    (name: string) => `Roll back ${name} with Helm`,
    (name: string) => `使用 Helm 回滚 ${name}`,
  ],
  helm: [
    "Helm keeps the versions of this release, and would not know of a rollback made here. List the versions, and return to the previous one:",
    "此发布的版本由 Helm 管理，Helm 无法得知在此处执行的回滚。请列出版本，并回到上一个版本：",
  ],
  helmChart: [
    "If a HelmChart object has installed the release, change that object's version or values instead.",
    "如果此发布由 HelmChart 对象安装，请改为修改该对象的版本或配置值。",
  ],
  writes: [
    (claims: string) => `A rollback does not restore the data in ${claims}.`,
    (claims: string) => `回滚不会恢复 ${claims} 中的数据。`,
  ],
});

interface Props {
  application: Application;
  /** The main workload comes first. */
  workloads: Workload[];
  problems: Finding[];
}

const keyOf = ({ object }: Workload) => refKey(refOf(object));

function HelmDialog({ application, workloads, onClose }: Props & { onClose: () => void }) {
  const { name, namespace } = application;
  const claims = workloads.flatMap(({ resource, object }) => writtenClaims(resource, object));

  return (
    <Dialog title={m.helmTitle(name)} onClose={onClose}>
      <p>{m.helm}</p>
      {["history", "rollback"].map((verb) => (
        <Command key={verb} text={commandLine("helm", verb, name, "-n", namespace)} />
      ))}
      <p className="muted">{m.helmChart}</p>
      {claims.length > 0 && <Notice tone="warn">{m.writes(claims.join(", "))}</Notice>}
    </Dialog>
  );
}

export function ApplicationActions(props: Props) {
  const { application, workloads, problems } = props;
  // The choice is fixed when the dialog opens, so that a new finding cannot change its target.
  const [open, setOpen] = useState<{ action: "restart" | "rollBack"; key: string }>();
  const rolling = workloads.filter(({ resource }) => isOneOf(resource, ...ROLLING));
  const failing = new Set(problems.flatMap(keysOf));
  const likely = rolling.find((one) => failing.has(keyOf(one))) ?? rolling[0];
  const mayPatch = useCan("patch", likely?.resource ?? DEPLOYMENTS, {
    namespace: application.namespace,
  });
  if (!likely || !mayPatch) return null;

  const chosen = rolling.find((one) => keyOf(one) === open?.key);
  const advice = problems[0]?.command ?? "";
  const isAdvised = /\b(rollback|rollout undo)\b/.test(advice);
  // Helm does not know of a restart, so the server advises to undo that in the workload.
  const needsHelm = application.kind === "helm" && !advice.includes("rollout undo");
  const onClose = () => setOpen(undefined);
  const options = rolling.map((one) => ({ value: keyOf(one), label: one.object.metadata.name }));
  const choice = open && rolling.length > 1 && (
    <SelectField
      label={m.workload}
      value={open.key}
      options={options}
      onChange={(key) => setOpen({ ...open, key })}
    />
  );

  return (
    <>
      <Button icon={RotateCw} onClick={() => setOpen({ action: "restart", key: keyOf(likely) })}>
        {m.restart}
      </Button>
      <Button
        icon={Undo2}
        variant={isAdvised ? "primary" : undefined}
        onClick={() => setOpen({ action: "rollBack", key: keyOf(likely) })}
      >
        {m.rollBack}
      </Button>
      {open?.action === "restart" && chosen && (
        <RestartDialog key={open.key} {...chosen} onClose={onClose}>
          {choice}
        </RestartDialog>
      )}
      {open?.action === "rollBack" && needsHelm && <HelmDialog {...props} onClose={onClose} />}
      {open?.action === "rollBack" && !needsHelm && chosen && (
        <RollBackDialog key={open.key} {...chosen} onClose={onClose}>
          {choice}
        </RollBackDialog>
      )}
    </>
  );
}
