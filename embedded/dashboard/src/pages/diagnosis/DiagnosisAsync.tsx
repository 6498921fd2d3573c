// Says when there is no diagnosis, so that its absence never looks like health.
import type { ReactNode } from "react";
import { member } from "@/api/cluster";
import type { Loaded } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import { Async, Notice } from "@/ui";
import { isUnserved } from "./model";

const m = defineMessages({
  title: ["No diagnosis is available", "无法提供诊断"],
  oldMember: [
    "This member runs an older release, or does not run clusterd.",
    "此成员集群的版本较旧，或未运行 clusterd。",
  ],
  forAdministrators: [
    "Only the hub's cluster administrators may diagnose a member.",
    "只有中心集群的管理员可以诊断成员集群。",
  ],
});

interface Props<T> {
  state: Loaded<T>;
  children: (data: T) => ReactNode;
}

export function DiagnosisAsync<T>({ state, children }: Props<T>) {
  // A member of a federation may be any Kubernetes.
  if (!member || !isUnserved(state.error)) return <Async state={state}>{children}</Async>;

  return (
    <Notice tone="muted" title={m.title}>
      {state.error?.code === 403 ? m.forAdministrators : m.oldMember}
    </Notice>
  );
}
