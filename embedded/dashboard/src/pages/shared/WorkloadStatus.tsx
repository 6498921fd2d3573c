// How many pods a workload has ready, and its problem if it has one.
import type { KubeObject } from "@/api/types";
import { type Verdict, podStatus } from "@/status";
import { Status } from "@/ui";
import { refKey, refOf } from "./pods";
import { replicaCounts } from "./replicas";

interface Props {
  workload: KubeObject;
  verdicts: ReadonlyMap<string, Verdict>;
}

export function WorkloadStatus({ workload, verdicts }: Props) {
  const problem = verdicts.get(refKey(refOf(workload)));
  if (workload.kind === "Pod" || workload.kind === "CronJob") {
    const own = problem ?? (workload.kind === "Pod" ? podStatus(workload) : undefined);
    return own ? <Status tone={own.tone}>{own.text}</Status> : "–";
  }

  const { ready, desired } = replicaCounts(workload);
  // Without a finding, a missing pod is still starting or has done its work.
  const tone = problem?.tone ?? (ready > 0 && ready >= desired ? "ok" : "muted");
  return (
    <Status tone={tone}>
      {ready}/{desired} {problem?.text}
    </Status>
  );
}
