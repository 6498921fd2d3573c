// An application's version, and who deployed it according to the change history.
import { useAsync, useNow } from "@/api/hooks";
import { formatAge } from "@/format";
import { defineMessages } from "@/i18n";
import { describeChange } from "../changes/ChangeList";
import { type Change, getChanges, objectFilter } from "../changes/history";
import { refOf } from "../shared/pods";
import { type Workload, imagesOf, isMain } from "./hooks";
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

interface VersionProps {
  application: Application;
  workloads: Workload[];
}

/** Shows the chart or the image of the main workload. No other workload stands in for it. */
export function Version({ application, workloads }: VersionProps) {
  const main = workloads.find((one) => isMain(application, one));
  if (!main) return <span className="muted">–</span>;

  const [first = "–", ...others] = new Set([main, ...workloads].flatMap(imagesOf));
  const chart = main.object.metadata.labels?.["helm.sh/chart"];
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
