// The panel at the top of an object's page that says what is wrong with it and why.
import { useMemo } from "react";
import { useList, useNow } from "@/api/hooks";
import { EVENTS, NODES, SERVICES } from "@/api/resources";
import type { KubeObject, Pod } from "@/api/types";
import { defineMessages } from "@/i18n";
import { QueueNotice } from "../queues/QueueNotice";
import { hasCondition, isFinished, refKey, refOf } from "../shared/pods";
import { CauseList } from "./CauseList";
import { gatherEvidence } from "./model";
import { ingressProblem, problemOf } from "./objectProblems";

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
  const services = useList(object.kind === "Ingress" ? SERVICES : undefined, { namespace }).data;
  const now = useNow(5000);
  const problem = useMemo(
    () =>
      services
        ? ingressProblem(object, new Set(services.map((service) => refKey(refOf(service)))))
        : problemOf(object, pods, gatherEvidence(warnings ?? [], nodes ?? [], now)),
    [object, pods, warnings, nodes, services, now],
  );
  if (!problem) return object.kind === "Job" ? <QueueNotice job={object} /> : null;
  return (
    <section className={`problem problem-panel tone-${problem.tone}`} aria-label={m.label}>
      {problem.summary && <strong>{problem.summary}</strong>}
      <CauseList causes={problem.causes} showPods={object.kind !== "Pod"} showLogs />
    </section>
  );
}
