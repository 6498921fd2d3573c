// Finds out why a pod does not work.
import type { Container, ContainerStatus, Pod } from "@/api/types";
import { defineMessages } from "@/i18n";
import { conditionOf, groupBy, hasCondition } from "../shared/pods";
import { type Cause, type Evidence, GRACE_MS, isOlderThan } from "./model";

const m = defineMessages({
  image: [
    (image: string) => `The image ${image} cannot be pulled.`,
    (image: string) => `无法拉取镜像 ${image}。`,
  ],
  imageHint: [
    "Check the name and tag, the image pull secret, and that the node can reach the registry.",
    "请检查镜像名称和标签、镜像拉取凭据，以及节点能否访问镜像仓库。",
  ],
  cannotStart: [
    (name: string) => `Container ${name} cannot be started.`,
    (name: string) => `容器 ${name} 无法启动。`,
  ],
  configHint: [
    "Check the ConfigMaps, Secrets and security context that it uses.",
    "请检查它使用的 ConfigMap、Secret 和安全上下文。",
  ],
  commandHint: ["Check its command and volume mounts.", "请检查它的启动命令和卷挂载。"],
  outOfMemory: [
    (name: string) => `Container ${name} ran out of memory and was killed.`,
    (name: string) => `容器 ${name} 因内存不足被终止。`,
  ],
  limitHint: [
    (limit: string) => `Its memory limit is ${limit}. Raise the limit, or make it use less.`,
    (limit: string) => `其内存上限为 ${limit}。请提高上限或减少内存用量。`,
  ],
  probeKilled: [
    (name: string) => `Container ${name} was restarted because its health check failed.`,
    (name: string) => `容器 ${name} 因健康检查失败被重启。`,
  ],
  probeHint: ["Check the probe's port, path and timing.", "请检查探针的端口、路径和时间设置。"],
  exited: [
    (name: string, code: number) => `Container ${name} exited with code ${code}.`,
    (name: string, code: number) => `容器 ${name} 已退出，退出码为 ${code}。`,
  ],
  completedHint: [
    "Its command must keep running. For a task that ends, use a Job.",
    "其命令必须持续运行。一次性任务请使用 Job。",
  ],
  unschedulable: ["No node can take the pod.", "没有可运行该 Pod 的节点。"],
  capacityHint: ["Lower the pod's requests, or add a node.", "请降低 Pod 的资源请求或添加节点。"],
  claimHint: ["Check the pod's PersistentVolumeClaims.", "请检查 Pod 的 PersistentVolumeClaim。"],
  placementHint: [
    "Check the pod's node selector, affinity and tolerations.",
    "请检查 Pod 的节点选择器、亲和性和容忍度。",
  ],
  nodeDown: [
    (node: string) => `Node ${node} is not ready.`,
    (node: string) => `节点 ${node} 未就绪。`,
  ],
  failed: ["The pod failed.", "Pod 已失败。"],
  evicted: ["The node evicted the pod.", "Pod 已被节点驱逐。"],
  notStarted: ["The pod has not started.", "Pod 尚未启动。"],
  volume: ["A volume cannot be mounted.", "无法挂载存储卷。"],
  notReady: ["The pod is running but not ready.", "Pod 正在运行但未就绪。"],
  terminating: ["The pod was deleted but has not ended.", "Pod 已被删除但尚未结束。"],
  finalizers: [
    (names: string) => `It waits for the finalizers ${names}.`,
    (names: string) => `正在等待终结器 ${names}。`,
  ],
});

/** How long a restart is reported. A crash loop would otherwise disappear during each attempt. */
const RECENT_RESTART_MS = 5 * 60_000;
const IMAGE_FAILURE =
  /^(ErrImage|ImagePullBackOff|InvalidImageName|ImageInspectError|RegistryUnavailable)/;
const START_FAILURE =
  /^(CreateContainer|RunContainerError|StartError|ContainerCannotRun|PostStartHook)/;

function startFailure(name: string, reason: string, detail: string | undefined): Cause {
  const hint = reason === "CreateContainerConfigError" ? m.configHint : m.commandHint;
  return { tone: "error", reason, text: m.cannotStart(name), detail, hint };
}

function exitCause(
  pod: Pod,
  container: Container,
  status: ContainerStatus,
  evidence: Evidence,
): Cause | undefined {
  const { name, state, lastState, restartCount: restarts } = status;
  const exit = state?.terminated ?? lastState?.terminated;
  if (!exit || state?.terminated?.exitCode === 0) return undefined;
  if (state?.running && isOlderThan(exit.finishedAt, RECENT_RESTART_MS, evidence.now))
    return undefined;
  if (START_FAILURE.test(exit.reason ?? "") && !state?.running)
    return startFailure(name, exit.reason ?? "", exit.message);
  const common = {
    tone: state?.running && status.ready ? "warn" : "error",
    reason: state?.waiting?.reason ?? (state?.running ? "Restarted" : (exit.reason ?? "Error")),
    log: { container: name, previous: !state?.terminated, restarts },
  } as const;
  if (exit.reason === "OOMKilled") {
    const limit = container.resources?.limits?.memory;
    return {
      ...common,
      reason: exit.reason,
      text: m.outOfMemory(name),
      hint: limit && m.limitHint(limit),
    };
  }
  const probe = evidence.warningOf(pod, /^Unhealthy$/)?.message ?? "";
  if (/^(Liveness|Startup) probe/.test(probe) && [0, 137, 143].includes(exit.exitCode)) {
    return { ...common, text: m.probeKilled(name), detail: probe, hint: m.probeHint };
  }
  const hint = exit.exitCode === 0 && !state?.running ? m.completedHint : undefined;
  return { ...common, text: m.exited(name, exit.exitCode), detail: exit.message, hint };
}

function containerCause(pod: Pod, evidence: Evidence): Cause | undefined {
  const containers = [...(pod.spec?.initContainers ?? []), ...(pod.spec?.containers ?? [])];
  const statuses = [
    ...(pod.status?.initContainerStatuses ?? []),
    ...(pod.status?.containerStatuses ?? []),
  ];
  const causes = statuses.map((status): Cause | undefined => {
    const container = containers.find(({ name }) => name === status.name);
    const { reason = "", message } = status.state?.waiting ?? {};
    if (IMAGE_FAILURE.test(reason)) {
      return {
        tone: "error",
        reason,
        text: m.image(container?.image ?? status.image),
        detail: message,
        hint: m.imageHint,
      };
    }
    if (START_FAILURE.test(reason)) return startFailure(status.name, reason, message);
    return container && exitCause(pod, container, status, evidence);
  });
  return causes.find((cause) => cause?.tone === "error") ?? causes.find(Boolean);
}

function schedulingCause(pod: Pod): Cause | undefined {
  const { reason, message = "" } = conditionOf(pod, "PodScheduled") ?? {};
  if (!reason || reason === "SchedulingGated") return undefined;
  const hints: [RegExp, string][] = [
    [/persistentvolume/i, m.claimHint],
    [/Insufficient|Too many pods/, m.capacityHint],
    [/affinity|selector|taint/, m.placementHint],
  ];
  const hint = hints.find(([pattern]) => pattern.test(message))?.[1];
  return {
    tone: "error",
    reason,
    text: m.unschedulable,
    detail: message.replace(/ preemption: .*/s, ""),
    hint,
  };
}

function startupCause(pod: Pod, evidence: Evidence): Cause | undefined {
  const since = conditionOf(pod, "Ready")?.lastTransitionTime ?? pod.metadata.creationTimestamp;
  const delays = pod.spec?.containers.map(
    ({ readinessProbe }) => readinessProbe?.initialDelaySeconds ?? 0,
  );
  const isLate = isOlderThan(since, GRACE_MS + 1000 * Math.max(0, ...(delays ?? [])), evidence.now);
  if (pod.status?.phase === "Running") {
    const probe = evidence.warningOf(pod, /^Unhealthy$/)?.message;
    // A few failed probes are normal while a server starts.
    if (!isLate && !(probe && isOlderThan(since, GRACE_MS / 4, evidence.now))) return undefined;
    const detail = probe ?? conditionOf(pod, "Ready")?.message;
    return {
      tone: "warn",
      reason: "NotReady",
      text: m.notReady,
      detail,
      hint: probe && m.probeHint,
    };
  }
  const warning = evidence.warningOf(pod, /^Failed(?!Scheduling)/);
  if (!warning) return isLate ? { tone: "warn", reason: "Pending", text: m.notStarted } : undefined;
  const { reason = "", message } = warning;
  return {
    tone: "error",
    reason,
    text: /Mount|Volume/.test(reason) ? m.volume : m.notStarted,
    detail: message,
  };
}

function podCause(pod: Pod, evidence: Evidence): Cause | undefined {
  const { phase, reason, message } = pod.status ?? {};
  const { deletionTimestamp, finalizers } = pod.metadata;
  const node = pod.spec?.nodeName;
  if (phase === "Succeeded" && !deletionTimestamp) return undefined;
  if (phase !== "Failed" && node && evidence.unreadyNodes.has(node)) {
    return { tone: "error", reason: "NodeNotReady", text: m.nodeDown(node) };
  }
  if (deletionTimestamp) {
    if (!isOlderThan(deletionTimestamp, GRACE_MS, evidence.now)) return undefined;
    const hint = finalizers?.length ? m.finalizers(finalizers.join(", ")) : undefined;
    return {
      tone: "warn",
      reason: "Terminating",
      text: m.terminating,
      detail: evidence.warningOf(pod)?.message,
      hint,
    };
  }
  if (phase === "Failed") {
    const text = reason === "Evicted" ? m.evicted : m.failed;
    const failure: Cause = { tone: "warn", reason: reason ?? phase, text, detail: message };
    return reason ? failure : (containerCause(pod, evidence) ?? failure);
  }
  if (!node) return schedulingCause(pod);
  return (
    containerCause(pod, evidence) ??
    (hasCondition(pod, "Ready") ? undefined : startupCause(pod, evidence))
  );
}

/** Returns each distinct cause once, with its pods. Errors come first, and then the most common. */
export function podCauses(pods: Pod[], evidence: Evidence): Cause[] {
  const found = pods.flatMap((pod) => {
    const cause = podCause(pod, evidence);
    return cause ? [{ cause, pod }] : [];
  });
  const rank = ({ tone }: Cause) => Number(tone !== "error");
  found.sort((a, b) => rank(a.cause) - rank(b.cause));
  return [...groupBy(found, ({ cause }) => cause.text).values()]
    .flatMap((group) =>
      group[0] ? [{ ...group[0].cause, pods: group.map(({ pod }) => pod) }] : [],
    )
    .sort((a, b) => rank(a) - rank(b) || b.pods.length - a.pods.length);
}
