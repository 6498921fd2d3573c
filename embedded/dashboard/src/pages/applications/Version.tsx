// An application's version, and who deployed it according to the change history.
import { useAsync, useNow } from "@/api/hooks";
import { formatAge } from "@/format";
import { defineMessages } from "@/i18n";
import { describeChange } from "../changes/ChangeList";
import { type Change, getChanges, objectFilter } from "../changes/history";
import { refOf } from "../shared/pods";
import { type Workload, imagesOf } from "./hooks";
import type { Application } from "./model";

const m = defineMessages({
  by: [
    (age: string, user: string) => `${age} ago by ${user}`,
    (age: string, user: string) => `${age}前，由 ${user} 部署`,
  ],
  unrecorded: ["Not in the change history", "变更历史中没有记录"],
  more: [(n: number) => `and ${n} more`, (n: number) => `等，另有 ${n} 个`],
});

const REFRESH_MS = 120_000;
const WORKLOADS_MAX = 20;

/** Whether a change has created a workload, or changed more of its pods than the mark of a restart. */
function isDeployment({ action, differences = [] }: Change): boolean {
  const changesPods = (path: string) =>
    /^spec\.(jobTemplate|template)\b/.test(path) &&
    !/restartedAt|metadata\.annotations$/.test(path);
  return action === "create" || differences.some(({ path }) => changesPods(path));
}

/** Returns the latest deployment of any of the workloads, or null if none is recorded. */
export function useLastDeployment({ namespace }: Application, workloads: Workload[]) {
  const objects = workloads.slice(0, WORKLOADS_MAX).map(({ object }) => object);
  const object = objects.map((one) => objectFilter(refOf(one)));
  const { data, error } = useAsync(
    async (signal) => {
      if (object.length === 0) return undefined;
      const { items } = await getChanges({ namespace, object, limit: 50 }, signal);
      return items.find(isDeployment) ?? null;
    },
    [object.join(), objects.map(({ metadata }) => metadata.generation).join()],
    REFRESH_MS,
  );
  return error ? null : data;
}

export type Deployed = Change | null | undefined;

/** Puts the workload that was deployed last first. */
export function byRecency(workloads: Workload[], change: Deployed): Workload[] {
  const isLatest = ({ object }: Workload) =>
    object.kind === change?.kind && object.metadata.name === change.name;
  return workloads.toSorted((a, b) => Number(isLatest(b)) - Number(isLatest(a)));
}

export function Version({ workloads, change }: { workloads: Workload[]; change: Deployed }) {
  const [first = "–", ...others] = new Set(byRecency(workloads, change).flatMap(imagesOf));
  const chart = workloads
    .map(({ object }) => object.metadata.labels?.["helm.sh/chart"])
    .find(Boolean);

  return (
    <span title={[first, ...others].join("\n")}>
      <code>{chart ?? first}</code>{" "}
      {!chart && others.length > 0 && <span className="muted">{m.more(others.length)}</span>}
    </span>
  );
}

export function DeployedBy({ change }: { change: Deployed }) {
  const now = useNow();
  if (!change) return <span className="muted">{change === null ? m.unrecorded : "–"}</span>;

  // The account of a grant is named after its namespace and its holder.
  const user = change.user.replace(/^system:serviceaccount:clusterd-access:[^.]+\./, "");
  return <span title={describeChange(change)}>{m.by(formatAge(change.time, now), user)}</span>;
}
