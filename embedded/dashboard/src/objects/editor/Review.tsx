// Shows the result of a dry run as a diff, and then applies the changes.
import { useState } from "react";
import { useAsync, useOperation } from "@/api/hooks";
import type { KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Async, Badge, Button, Checkbox, Dialog, ErrorNotice, Notice } from "@/ui";
import { type Change, type Preview, apply, preview } from "./changes";
import { Diff } from "./Diff";
import type { Conflict } from "./server";

export const reviewText = defineMessages({ title: ["Review changes", "预览更改"] });
const m = defineMessages({
  hint: [
    "This is the result of a dry run on the server. Nothing has changed yet.",
    "以下是在服务器上试运行的结果，尚未做任何更改。",
  ],
  apply: ["Apply", "应用"],
  back: ["Back", "返回"],
  again: ["Check again", "重新检查"],
  created: ["New", "新建"],
  changed: ["Changed", "更改"],
  unchanged: ["Unchanged", "无更改"],
  refused: ["Refused", "被拒绝"],
  applied: ["Applied", "已应用"],
  conflict: ["Conflict", "冲突"],
  conflictTitle: [
    (path: string) => `Somebody else has also changed ${path}`,
    (path: string) => `其他人也修改了 ${path}`,
  ],
  theirs: ["Their value", "对方的值"],
  mine: ["Your value", "你的值"],
  removed: ["(removed)", "（已删除）"],
  overwrite: ["Replace their values with mine", "用我的值替换对方的值"],
  partial: [
    (n: number) => `The first ${n} of these were applied. Apply continues with the others.`,
    (n: number) => `其中前 ${n} 个已应用。点击“应用”将继续应用其余对象。`,
  ],
});

const TONES = {
  applied: "ok",
  refused: "error",
  conflict: "warn",
  created: "ok",
  unchanged: "muted",
  changed: "info",
} as const;

function outcomeOf({ applied, error, conflicts, before, after }: Preview): keyof typeof TONES {
  if (applied) return "applied";
  if (error) return "refused";
  if (conflicts.length > 0) return "conflict";
  if (!before) return "created";
  return before === after ? "unchanged" : "changed";
}

function ConflictNotice({ conflict }: { conflict: Conflict }) {
  return (
    <Notice tone="warn" title={m.conflictTitle(conflict.path)}>
      {(["theirs", "mine"] as const).map((side) => (
        <div key={side} role="group" aria-label={m[side]}>
          {m[side]}
          <div className="diff mono">
            <div>{conflict[side] ?? m.removed}</div>
          </div>
        </div>
      ))}
    </Notice>
  );
}

function PreviewSection(shown: Preview) {
  const { change, before, after, warnings, conflicts, error, applied } = shown;
  const outcome = outcomeOf(shown);

  return (
    <section className="stack">
      <div className="row">
        <h3>{change.title}</h3>
        <Badge tone={TONES[outcome]}>{m[outcome]}</Badge>
      </div>
      <ErrorNotice error={error} />
      {conflicts.map((conflict, index) => (
        <ConflictNotice key={index} conflict={conflict} />
      ))}
      {warnings.map((text, index) => (
        <Notice key={index} tone="warn">
          {text}
        </Notice>
      ))}
      {before !== after && !applied && <Diff before={before} after={after} />}
    </section>
  );
}

interface ReviewProps {
  /** Returns the changes, or throws if the text is not valid. */
  plan: () => Change[] | Promise<Change[]>;
  onApplied: (objects: KubeObject[]) => void;
  onClose: () => void;
}

export function Review({ plan, onApplied, onClose }: ReviewProps) {
  // The changes that were applied before one failed. Repeating them would generate further names.
  const [done, setDone] = useState<Preview[]>([]);
  const state = useAsync(async () => {
    const previews = [...done];
    for (const change of (await plan()).slice(done.length)) {
      previews.push(await preview(change, previews.slice(done.length)));
    }
    return previews;
  }, [done]);
  const previews = state.data ?? [];
  const operation = useOperation();

  // The consent covers only the conflicts that were shown, so a new preview needs a new one.
  const [consented, setConsented] = useState<Preview[]>();
  const hasConflicts = previews.some((one) => one.conflicts.length > 0);
  const hasErrors = previews.some((one) => one.error);
  const canApply =
    !state.loading &&
    !hasErrors &&
    (!hasConflicts || consented === previews) &&
    previews.some((one) => one.before !== one.after || one.change.isResumed);

  const applyAll = async () => {
    const finished: Preview[] = [];
    try {
      for (const one of previews)
        finished.push({ ...one, applied: one.applied ?? (await apply(one)) });
    } catch (error) {
      setDone(finished);
      throw error;
    }
    onApplied(finished.flatMap(({ applied }) => applied ?? []));
  };

  const checkAgain = () => {
    operation.clearError();
    state.reload();
  };

  const footer = (
    <>
      <Button onClick={onClose}>{m.back}</Button>
      {(hasErrors || state.error?.code === 0) && (
        <Button busy={state.loading} onClick={checkAgain}>
          {m.again}
        </Button>
      )}
      <Button type="submit" variant="primary" busy={operation.busy} disabled={!canApply}>
        {m.apply}
      </Button>
    </>
  );
  return (
    <Dialog
      wide
      title={reviewText.title}
      busy={operation.busy}
      onClose={onClose}
      onSubmit={() => operation.run(applyAll)}
      footer={footer}
    >
      {!state.error && <p className="muted">{done.length > 0 ? m.partial(done.length) : m.hint}</p>}
      <ErrorNotice error={operation.error} />
      <Async state={state}>
        {() => previews.map((one, index) => <PreviewSection key={index} {...one} />)}
      </Async>
      {hasConflicts && (
        <Checkbox
          label={m.overwrite}
          checked={consented === previews}
          onChange={(isChecked) => setConsented(isChecked ? previews : undefined)}
        />
      )}
    </Dialog>
  );
}
