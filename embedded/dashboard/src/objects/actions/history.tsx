// The revisions of a workload or a stack, as the server lists them (src/model/revisions.rs).
import { requestJson } from "@/api/client";
import { useAsync } from "@/api/hooks";
import { type KubeObject, type PodTemplateSpec, fieldAt } from "@/api/types";
import { defineMessages } from "@/i18n";
import type { ObjectRef } from "@/router";
import { Notice } from "@/ui";

export const RESTARTED_AT = "kubectl.kubernetes.io/restartedAt";
export const REVISIONS_API = "/clusterd/v1/diagnosis/revisions";

const m = defineMessages({
  serving: ["serving", "正在服务"],
  failed: ["failed", "失败"],
  notReady: ["not ready", "未就绪"],
  removed: ["image removed", "镜像已移除"],
  paused: [
    "The rollout is paused. Remove spec.paused first.",
    "发布已暂停，请先移除 spec.paused。",
  ],
  changesBuild: [
    (name: string, from: string, to: string) =>
      `The restart changes the build of ${name} from ${from} to ${to}, which was pushed last.`,
    (name: string, from: string, to: string) =>
      `重启会将 ${name} 的构建从 ${from} 更换为最近推送的 ${to}。`,
  ],
  pushedMeanwhile: [
    "Nothing was restarted, because another build has just been pushed. Check it, and confirm again.",
    "刚刚推送了另一个构建，因此未执行重启。请检查后再次确认。",
  ],
  imageRemoved: [
    (name: string) =>
      `The image ${name} was removed from the cluster, so new containers may not start. Push it again first.`,
    (name: string) => `镜像 ${name} 已从集群中移除，新容器可能无法启动。请先重新推送。`,
  ],
});

interface Image {
  name: string;
  build: string | null;
  newerBuild: string | null;
  isRemoved: boolean;
}

export interface Revision {
  number: number;
  source: ObjectRef | null;
  time: string | null;
  author: string;
  changes: string[];
  images: Image[];
  outcome: string | null;
  pods: number;
  readyPods: number;
  isServing: boolean;
  hasFailed: boolean;
  isRestorable: boolean;
}

export interface History {
  subject: ObjectRef;
  uid: string;
  /** Oldest first. */
  revisions: Revision[];
  target: number | null;
  template: PodTemplateSpec | null;
}

interface Question {
  to?: number;
  /** Asks for the revisions of the workload's stack, if a rollback should restore all of it. */
  whole?: boolean;
}

export function useHistory(object: KubeObject, { to, whole }: Question = {}, refreshMs?: number) {
  const { kind } = object;
  const { namespace, name } = object.metadata;
  const query = { namespace, kind, name, to, whole };

  return useAsync(
    (signal) => requestJson<History>(REVISIONS_API, { query, signal }),
    [namespace, kind, name, to, whole],
    refreshMs,
  );
}

/** Fails if a restart would bring other builds than those in `shown`, which the user has confirmed. */
export async function ensureSameBuilds(shown: History): Promise<void> {
  const { namespace, kind, name } = shown.subject;
  const now = await requestJson<History>(REVISIONS_API, { query: { namespace, kind, name } });

  const newerBuilds = ({ revisions }: History) =>
    String(revisions.at(-1)?.images.flatMap(({ newerBuild }) => newerBuild ?? []) ?? []);
  if (newerBuilds(now) !== newerBuilds(shown)) throw new Error(m.pushedMeanwhile);
}

export const imagesOf = ({ images }: Revision) =>
  images.map(({ name, build }) => (build ? `${name} (${build})` : name)).join(", ");

/** Returns what a user must know before choosing a revision, in a few words. */
export function statesOf({ isServing, hasFailed, pods, outcome, images }: Revision): string[] {
  const states = images.some(({ isRemoved }) => isRemoved) ? [m.removed] : [];

  if (isServing) return [m.serving, ...states];
  if (hasFailed) return [m.failed, ...states];
  if (pods > 0) return [m.notReady, ...states];
  return outcome ? [outcome, ...states] : states;
}

export const isPaused = (object: KubeObject) => fieldAt(object, "spec", "paused") === true;

export function PausedNotice({ object }: { object: KubeObject }) {
  return isPaused(object) && <Notice tone="warn">{m.paused}</Notice>;
}

export function RemovedImages({ revision }: { revision?: Revision }) {
  const removed = revision?.images.filter(({ isRemoved }) => isRemoved);
  return removed?.map(({ name }) => (
    <Notice key={name} tone="error">
      {m.imageRemoved(name)}
    </Notice>
  ));
}

/** Says what a restart does besides replacing the pods, and why it cannot work. */
export function RestartNotice({ object, history }: { object: KubeObject; history?: History }) {
  const current = history?.revisions.at(-1);

  return (
    <>
      <PausedNotice object={object} />
      <RemovedImages revision={current} />
      {current?.images.map(
        ({ name, build, newerBuild }) =>
          newerBuild && (
            <Notice key={name} tone="warn">
              {m.changesBuild(name, build ?? "?", newerBuild)}
            </Notice>
          ),
      )}
    </>
  );
}
