// Draws the path of a request or a workload, with what fails on it and what changed before.
import { CircleCheck, CircleDashed, CircleX } from "lucide-react";
import { defineMessages } from "@/i18n";
import type { Verdict } from "@/status";
import { Badge, Card, ObjectLink, Prose } from "@/ui";
import { ChangesBefore } from "../changes/ChangeList";
import { FindingList } from "./FindingList";
import { type Explanation, type Step, isProblem, isRepeatedHint, verdictOf } from "./model";
import { stepTitle } from "./reasons";

const m = defineMessages({
  path: ["Path", "路径"],
  problems: ["Problems", "问题"],
  risks: ["Worth checking", "值得检查"],
  passed: ["Passed", "通过"],
  failed: ["Failed", "失败"],
  notChecked: ["Not checked", "未检查"],
  healthy: ["Healthy", "正常"],
  partial: ["Not fully checked", "未完全检查"],
});

const OUTCOMES = {
  passed: { Icon: CircleCheck, tone: "ok" },
  failed: { Icon: CircleX, tone: "error" },
  notChecked: { Icon: CircleDashed, tone: "muted" },
};

/** A path is healthy only if each of its steps was checked. */
export function pathVerdict({ steps, findings }: Explanation): Verdict | undefined {
  const cause = findings.find(isProblem);
  if (cause) return verdictOf(cause);

  // An object without a path, such as a ConfigMap, has one step that says that it exists.
  if (steps.length <= 1) return undefined;

  return steps.every(({ outcome }) => outcome === "passed")
    ? { text: m.healthy, tone: "ok" }
    : { text: m.partial, tone: "muted" };
}

function StepItem({ name, outcome, subject, detail }: Step) {
  const { Icon, tone } = OUTCOMES[outcome];

  return (
    <li className={`tone-${tone}`} aria-label={`${stepTitle(name)}: ${m[outcome]}`}>
      <span title={m[outcome]}>
        <Icon size={18} />
      </span>
      <div>
        <strong>{stepTitle(name)}</strong> {subject && <ObjectLink to={subject} />}
        <p className="muted" lang="en">
          <Prose text={detail} />
        </p>
      </div>
    </li>
  );
}

export function ExplanationView({ explanation }: { explanation: Explanation }) {
  const { steps, related } = explanation;
  const findings = explanation.findings.filter((finding) => !isRepeatedHint(finding));
  const cause = findings.find(isProblem);
  const verdict = pathVerdict(explanation);
  const title = cause ? m.problems : m.risks;
  if (steps.length + findings.length === 0) return null;

  return (
    <div className="grid explanation">
      {findings.length > 0 && (
        <section className="stack" aria-label={title}>
          <Card flush title={title}>
            <FindingList findings={findings} />
          </Card>
          {cause && <ChangesBefore objects={related} failedAt={cause.since} />}
        </section>
      )}
      {steps.length > 0 && (
        <Card title={m.path} actions={verdict && <Badge tone={verdict.tone}>{verdict.text}</Badge>}>
          <ol className="steps" aria-label={m.path}>
            {steps.map((step, index) => (
              <StepItem key={index} {...step} />
            ))}
          </ol>
        </Card>
      )}
    </div>
  );
}
