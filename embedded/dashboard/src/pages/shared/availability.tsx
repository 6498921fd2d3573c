// Explains results that are partial, or missing because a feature is disabled.
import { PowerOff } from "lucide-react";
import type { ReactNode } from "react";
import { member } from "@/api/cluster";
import type { Loaded } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import { Async, Badge, Empty, Notice } from "@/ui";

const m = defineMessages({
  monitoring: ["Monitoring is disabled", "监控已停用"],
  logging: ["Log search is disabled", "日志搜索已停用"],
  enable: [
    (feature: string) => `To use it, remove "${feature}" from --disable on the masters.`,
    (feature: string) => `如需使用，请从主节点的 --disable 中移除“${feature}”。`,
  ],
  inMember: [
    "This member does not run clusterd, or has the feature disabled.",
    "此成员集群未运行 clusterd，或已停用该功能。",
  ],
  partialBadge: ["Partial", "不完整"],
  partial: ["This result may be incomplete", "结果可能不完整"],
});

interface FeatureProps<T> {
  feature: "monitoring" | "logging";
  state: Loaded<T>;
  children: (data: T) => ReactNode;
}

/** Like `Async`, for the routes of a feature, which return 404 if it is disabled. */
export function FeatureAsync<T>({ feature, state, children }: FeatureProps<T>) {
  if (state.error?.code !== 404) return <Async state={state}>{children}</Async>;
  return (
    <Empty title={m[feature]} icon={PowerOff}>
      {member ? m.inMember : m.enable(feature)}
    </Empty>
  );
}

function warningText(warnings: string[]): string {
  return [...new Set(warnings)].map((text) => text.replace(/^partial result: /, "")).join("; ");
}

/** For places that have no room for `Warnings`. */
export function WarningsBadge({ warnings }: { warnings: string[] }) {
  if (warnings.length === 0) return null;
  return (
    <span role="status" title={warningText(warnings)}>
      <Badge tone="warn">{m.partialBadge}</Badge>
    </span>
  );
}

export function Warnings({ warnings = [] }: { warnings: string[] | undefined }) {
  if (warnings.length === 0) return null;
  return (
    <Notice tone="warn" title={m.partial}>
      {warningText(warnings)}
    </Notice>
  );
}
