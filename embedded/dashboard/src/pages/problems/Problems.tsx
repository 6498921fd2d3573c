// The panel at the top of an object's page that says what is wrong with it and why.
import { useMemo } from "react";
import { useList, useNow } from "@/api/hooks";
import { EVENTS, NODES } from "@/api/resources";
import type { KubeObject, Pod } from "@/api/types";
import { defineMessages } from "@/i18n";
import { QueueNotice } from "../queues/QueueNotice";
import { hasCondition, isFinished } from "../shared/pods";
import { CauseList } from "./CauseList";
import { gatherEvidence } from "./model";
import { problemOf } from "./objectProblems";
import { useHealthIfIngress } from "./useIngressHealth";

const m = defineMessages({ label: ["Problems", "问题"] });

const KINDS_WITH_WARNINGS = [
  "Pod",
  "Deployment",
  "ReplicaSet",
  "StatefulSet",
  "DaemonSet",
  "Job",
  "Service",
  "PersistentVolumeClaim",
];

export function Problems({ object, pods }: { object: KubeObject; pods: Pod[] }) {
  const { namespace } = object.metadata;
  const hasUnreadyPod = pods.some((pod) => !isFinished(pod) && !hasCondition(pod, "Ready"));
  const events = KINDS_WITH_WARNINGS.includes(object.kind) ? EVENTS : undefined;
  const warnings = useList(events, { namespace, fieldSelector: "type=Warning" }).data;
  const nodes = useList(hasUnreadyPod ? NODES : undefined).data;
  const ingressHealth = useHealthIfIngress(object);
  const now = useNow(5000);
  const problem = useMemo(
    () =>
      ingressHealth
        ? ingressHealth.problems[0]
        : problemOf(object, pods, gatherEvidence(warnings ?? [], nodes ?? [], now)),
    [object, pods, warnings, nodes, ingressHealth, now],
  );
  if (!problem) return object.kind === "Job" ? <QueueNotice job={object} /> : null;
  return (
    <section className={`problem problem-panel tone-${problem.tone}`} aria-label={m.label}>
      {problem.summary && <strong>{problem.summary}</strong>}
      <CauseList causes={problem.causes} showPods={object.kind !== "Pod"} showLogs />
    </section>
  );
}
