// Shows the causes of a problem, with the last lines of a container that failed.
import { request, withQuery } from "@/api/client";
import { useAsync } from "@/api/hooks";
import { PODS, objectUrl } from "@/api/resources";
import type { Pod } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Link, objectPath } from "@/router";
import { Badge, ObjectLink } from "@/ui";
import { stripEscapes } from "../logs/LogText";
import { refOf } from "../shared/pods";
import type { Cause } from "./model";
import "./problems.css";

const m = defineMessages({
  otherPods: [(n: number) => `and ${n} more`, (n: number) => `及另外 ${n} 个`],
  otherCauses: [(n: number) => `More causes: ${n}`, (n: number) => `还有 ${n} 个原因`],
  logs: ["Logs", "日志"],
  lastLines: ["The container's last log lines", "容器最后的日志"],
});

const CAUSES_MAX = 3;
const LAST_LINES = 4;
const LAST_LINES_BYTES_MAX = 4000;

function LastLines({
  pod,
  container,
  previous,
  restarts,
}: { pod: Pod } & NonNullable<Cause["log"]>) {
  const { data } = useAsync(
    async (signal) => {
      const query = {
        container,
        previous,
        tailLines: LAST_LINES,
        limitBytes: LAST_LINES_BYTES_MAX,
      };
      return (await request(objectUrl(PODS, pod, "log"), { query, signal, accept: "*/*" })).text();
    },
    [pod.metadata.uid, container, restarts],
  );
  return data?.trim() ? (
    <pre className="code-block cause-log" title={m.lastLines}>
      {stripEscapes(data).trimEnd()}
    </pre>
  ) : null;
}

interface CauseListProps {
  causes: Cause[];
  /** Whether to name the affected pods, which is redundant if the problem is about one pod. */
  showPods: boolean;
  /** Whether to load log lines, which takes a request for each cause. */
  showLogs: boolean;
}

function CauseItem({
  cause,
  showPods,
  showLogs,
}: { cause: Cause } & Omit<CauseListProps, "causes">) {
  const { tone, reason, text, detail, hint, pods = [], log } = cause;
  const [pod] = pods;
  const logQuery = { tab: "logs", container: log?.container };
  return (
    <li className="cause">
      <p>
        <Badge tone={tone}>{reason}</Badge> {text} {hint && <span className="muted">{hint}</span>}
      </p>
      {detail && (
        <p className="mono muted cause-detail" title={detail}>
          {detail}
        </p>
      )}
      {pod && log && showLogs && <LastLines pod={pod} {...log} />}
      {pod && (showPods || log) && (
        <p className="muted cause-links">
          {showPods && (
            <span>
              <ObjectLink to={refOf(pod)} /> {pods.length > 1 && m.otherPods(pods.length - 1)}
            </span>
          )}
          {log && <Link to={withQuery(objectPath(refOf(pod)), logQuery)}>{m.logs}</Link>}
        </p>
      )}
    </li>
  );
}

export function CauseList({ causes, ...options }: CauseListProps) {
  return (
    <ul className="causes">
      {causes.slice(0, CAUSES_MAX).map((cause) => (
        <CauseItem key={`${cause.text} ${cause.detail}`} cause={cause} {...options} />
      ))}
      {causes.length > CAUSES_MAX && (
        <li className="muted">{m.otherCauses(causes.length - CAUSES_MAX)}</li>
      )}
    </ul>
  );
}
