// Finds out what is wrong with an object of any kind.
import {
  type Condition,
  type DaemonSet,
  type Deployment,
  type KubeObject,
  type PersistentVolumeClaim,
  type Pod,
  type Service,
  fieldAt,
} from "@/api/types";
import { defineMessages } from "@/i18n";
import { selectorText } from "@/status";
import { conditionOf, hasCondition, hasSelector, isFinished, refOf } from "../shared/pods";
import {
  type Cause,
  type Evidence,
  GRACE_MS,
  type Problem,
  type Severity,
  isOlderThan,
} from "./model";
import { podCauses } from "./podCauses";

const m = defineMessages({
  ready: [
    (ready: number, desired: number) =>
      `${ready} of ${desired} ${desired === 1 ? "pod" : "pods"} ready`,
    (ready: number, desired: number) => `${desired} 个 Pod 中 ${ready} 个就绪`,
  ],
  rollout: ["Rollout is stuck", "发布停滞"],
  deadline: ["The rollout made no progress before its deadline.", "发布在期限内没有进展。"],
  cannotCreate: ["Pods cannot be created.", "无法创建 Pod。"],
  jobFailed: ["The job failed.", "任务已失败。"],
  nodeSilent: ["The node has stopped reporting.", "节点已停止上报状态。"],
  nodeSilentHint: [
    "Check that the host is up, that clusterd runs on it, and that it can reach a master.",
    "请检查主机是否在线、clusterd 是否在运行，以及能否访问主节点。",
  ],
  hostUnreachable: ["The host does not answer.", "主机无响应。"],
  hostUnreachableHint: ["Check the host's power and network.", "请检查主机的电源和网络。"],
  nodeNotReady: ["The node cannot run pods.", "节点无法运行 Pod。"],
  MemoryPressure: ["The node is low on memory.", "节点内存不足。"],
  DiskPressure: ["The node is low on disk space.", "节点磁盘空间不足。"],
  PIDPressure: ["The node is low on process IDs.", "节点进程 ID 不足。"],
  NetworkUnavailable: ["The node's pod network is not ready.", "节点的 Pod 网络未就绪。"],
  claimPending: ["The claim has no volume.", "该存储声明尚未绑定存储卷。"],
  claimLost: ["The claim's volume no longer exists.", "该存储声明的存储卷已不存在。"],
  BackedUp: ["The claim's backups are failing or overdue.", "该存储声明的备份失败或已逾期。"],
  StandbyReady: ["The claim has no up-to-date standby copy.", "该存储声明没有最新的备用副本。"],
  noPods: [
    (selector: string) => `No pod matches the selector ${selector}.`,
    (selector: string) => `没有 Pod 匹配选择器 ${selector}。`,
  ],
  noPodsHint: ["Compare it with the labels of the pod template.", "请与 Pod 模板的标签进行比对。"],
  noReadyPods: ["No pod is ready to receive traffic", "没有可接收流量的就绪 Pod"],
  cannotScale: ["The autoscaler is not working.", "自动扩缩容无法工作。"],
  condition: [
    (type: string) => `The condition ${type} is false.`,
    (type: string) => `状况 ${type} 为 False。`,
  ],
});

type Finding = Pick<Problem, "summary" | "readyShare" | "causes">;

function conditionCause(condition: Condition | undefined, tone: Severity, text: string): Cause[] {
  return condition
    ? [{ tone, reason: condition.reason || condition.type, text, detail: condition.message }]
    : [];
}

function conditionWith(object: KubeObject, type: string, status: string): Condition | undefined {
  const condition = conditionOf(object, type);
  return condition?.status === status ? condition : undefined;
}

/** Returns the pod counts of a Deployment, ReplicaSet, StatefulSet or DaemonSet. */
export function replicaCounts(workload: KubeObject) {
  if (workload.kind === "DaemonSet") {
    const { status } = workload as DaemonSet;
    const {
      desiredNumberScheduled = 0,
      numberReady = 0,
      currentNumberScheduled = 0,
      updatedNumberScheduled = 0,
    } = status ?? {};
    return {
      desired: desiredNumberScheduled,
      ready: numberReady,
      existing: currentNumberScheduled,
      updated: updatedNumberScheduled,
    };
  }
  const { spec, status } = workload as Deployment;
  const { readyReplicas = 0, replicas = 0, updatedReplicas = 0 } = status ?? {};
  const updated = workload.kind === "ReplicaSet" ? replicas : updatedReplicas;
  return { desired: spec?.replicas ?? 1, ready: readyReplicas, existing: replicas, updated };
}

function creationCauses(workload: KubeObject, evidence: Evidence): Cause[] {
  const condition = conditionWith(workload, "ReplicaFailure", "True");
  const detail = condition?.message ?? evidence.warningOf(workload, /^FailedCreate$/)?.message;
  return detail ? [{ tone: "error", reason: "FailedCreate", text: m.cannotCreate, detail }] : [];
}

function examineWorkload(workload: KubeObject, pods: Pod[], evidence: Evidence): Finding {
  const { desired, ready, existing, updated } = replicaCounts(workload);
  // A failed pod stays until it is collected, but no longer matters once it has been replaced.
  const causes = podCauses(
    ready < desired ? pods : pods.filter((pod) => !isFinished(pod)),
    evidence,
  );
  if (existing < desired || updated < desired)
    causes.unshift(...creationCauses(workload, evidence));
  if (causes.length === 0) {
    causes.push(
      ...conditionCause(conditionWith(workload, "Progressing", "False"), "error", m.deadline),
    );
  }
  const isStuck = updated < existing && causes.some(({ reason }) => reason !== "Restarted");
  const readiness = m.ready(ready, desired);
  return {
    causes,
    readyShare: ready / Math.max(1, desired),
    summary: isStuck ? `${m.rollout} · ${readiness}` : readiness,
  };
}

function examineJob(job: KubeObject, pods: Pod[], evidence: Evidence): Finding {
  if (hasCondition(job, "Complete")) return { causes: [] };
  const failure = conditionCause(conditionWith(job, "Failed", "True"), "error", m.jobFailed);
  const creation = pods.length === 0 ? creationCauses(job, evidence) : [];
  return { causes: [...failure, ...creation, ...podCauses(pods, evidence)] };
}

function examineNode(node: KubeObject): Finding {
  const unreachable = conditionWith(node, "HostUnreachable", "True");
  if (unreachable) {
    const causes = conditionCause(unreachable, "error", m.hostUnreachable);
    return { causes: causes.map((cause) => ({ ...cause, hint: m.hostUnreachableHint })) };
  }

  const silent = conditionCause(conditionWith(node, "Ready", "Unknown"), "error", m.nodeSilent);
  const pressures = [
    "MemoryPressure",
    "DiskPressure",
    "PIDPressure",
    "NetworkUnavailable",
  ] as const;
  const causes = [
    ...silent.map((cause) => ({ ...cause, hint: m.nodeSilentHint })),
    ...conditionCause(conditionWith(node, "Ready", "False"), "error", m.nodeNotReady),
    ...pressures.flatMap((type) =>
      conditionCause(conditionWith(node, type, "True"), "warn", m[type]),
    ),
  ];
  return { causes };
}

function examineClaim(claim: PersistentVolumeClaim, evidence: Evidence): Finding {
  const phase = claim.status?.phase;
  if (phase === "Lost") return { causes: [{ tone: "error", reason: phase, text: m.claimLost }] };

  if (phase === "Bound") {
    const copies = ["BackedUp", "StandbyReady"] as const;
    const causes = copies.flatMap((type) =>
      conditionCause(conditionWith(claim, type, "False"), "warn", m[type]),
    );
    return { causes };
  }

  // Without a warning, a pending claim usually just waits for its first pod.
  const warning = phase === "Pending" ? evidence.warningOf(claim) : undefined;
  if (!warning) return { causes: [] };
  return {
    causes: [
      {
        tone: "error",
        reason: warning.reason ?? "",
        text: m.claimPending,
        detail: warning.message,
      },
    ],
  };
}

function examineService(service: Service, pods: Pod[], evidence: Evidence): Finding {
  const unfinished = pods.filter((pod) => !isFinished(pod));
  if (!hasSelector(service) || unfinished.some((pod) => hasCondition(pod, "Ready")))
    return { causes: [] };
  if (unfinished.length > 0)
    return { summary: m.noReadyPods, causes: podCauses(unfinished, evidence) };
  if (!isOlderThan(service.metadata.creationTimestamp, GRACE_MS / 4, evidence.now))
    return { causes: [] };
  const text = m.noPods(selectorText({ matchLabels: service.spec?.selector }));
  return { causes: [{ tone: "warn", reason: "NoEndpoints", text, hint: m.noPodsHint }] };
}

function examineAutoscaler(autoscaler: KubeObject, evidence: Evidence): Finding {
  const failed =
    conditionWith(autoscaler, "AbleToScale", "False") ??
    conditionWith(autoscaler, "ScalingActive", "False");
  // Metrics are missing for a moment after pods start, and a target without replicas is left alone.
  const isLasting =
    failed?.reason !== "ScalingDisabled" &&
    isOlderThan(failed?.lastTransitionTime, GRACE_MS, evidence.now);
  return { causes: isLasting ? conditionCause(failed, "warn", m.cannotScale) : [] };
}

/** Custom kinds mostly follow the conventions for conditions. */
function examineConditions(object: KubeObject): Finding {
  const types = ["Ready", "Available", "Accepted", "Programmed"];
  return {
    causes: types.flatMap((type) =>
      conditionCause(conditionWith(object, type, "False"), "warn", m.condition(type)),
    ),
  };
}

function examine(object: KubeObject, pods: Pod[], evidence: Evidence): Finding {
  switch (`${object.apiVersion.replace(/\/?v\d\w*$/, "")}/${object.kind}`) {
    case "/Pod":
      return { causes: podCauses([object], evidence) };
    case "/Node":
      return examineNode(object);
    case "/Service":
      return examineService(object, pods, evidence);
    case "/PersistentVolumeClaim":
      return examineClaim(object, evidence);
    case "apps/Deployment":
    case "apps/ReplicaSet":
    case "apps/StatefulSet":
    case "apps/DaemonSet":
      return examineWorkload(object, pods, evidence);
    case "batch/Job":
      return examineJob(object, pods, evidence);
    case "autoscaling/HorizontalPodAutoscaler":
      return examineAutoscaler(object, evidence);
    default:
      return examineConditions(object);
  }
}

export function toProblem(object: Problem["object"], finding: Finding): Problem | undefined {
  const tone = finding.causes.some((cause) => cause.tone === "error") ? "error" : "warn";
  return finding.causes.length > 0 ? { object, tone, ...finding } : undefined;
}

/** `pods` are those of a workload or Service. */
export function problemOf(
  object: KubeObject,
  pods: Pod[],
  evidence: Evidence,
): Problem | undefined {
  return toProblem(refOf(object), examine(object, pods, evidence));
}

export function templateLabels(workload: KubeObject): Record<string, string> | undefined {
  return fieldAt(workload, "spec", "template", "metadata", "labels") as
    Record<string, string> | undefined;
}
