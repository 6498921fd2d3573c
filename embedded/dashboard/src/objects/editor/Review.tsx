// Shows the result of a dry run as a diff, and then applies the changes.
import { useState } from "react";
import { ApiError, type RequestOptions, request, toApiError } from "@/api/client";
import { useAsync, useOperation } from "@/api/hooks";
import { FIELD_MANAGER } from "@/api/objects";
import type { KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Async, Badge, Button, Dialog, ErrorNotice, Notice } from "@/ui";
import { Diff } from "./Diff";
import { withTextValues } from "./secrets";
import { comparableYaml } from "./yaml";

export const reviewText = defineMessages({ title: ["Review changes", "预览更改"] });
const m = defineMessages({
  hint: [
    "This is the result of a dry run on the server. Nothing has changed yet.",
    "以下是在服务器上试运行的结果，尚未做任何更改。",
  ],
  apply: ["Apply", "应用"],
  back: ["Back", "返回"],
  created: ["New", "新建"],
  changed: ["Changed", "更改"],
  unchanged: ["Unchanged", "无更改"],
  refused: ["Refused", "被拒绝"],
  unchecked: [
    "It cannot be checked before its namespace or definition exists.",
    "其命名空间或定义创建之前无法校验。",
  ],
  modified: [
    "The object was changed in the meantime. Review the changes again.",
    "对象在此期间已被修改，请重新预览更改。",
  ],
  partial: [
    (n: number) => `The first ${n} of these were applied.`,
    (n: number) => `其中前 ${n} 个已应用。`,
  ],
});

/** One write that the user asked for. */
export interface Change {
  title: string;
  /** Returns the object as it is now, if it exists. */
  read: () => Promise<KubeObject | undefined>;
  /** Returns the path and options of the request. */
  prepare: (
    current: KubeObject | undefined,
    isDryRun: boolean,
  ) => Promise<[string, RequestOptions]>;
  /** The manifest, if it needs a namespace or definition that an earlier change creates. */
  dependentManifest?: object;
}

interface Preview {
  change: Change;
  before: string;
  after: string;
  warnings: string[];
  error?: ApiError;
}

function shownYaml(object: KubeObject | undefined): string {
  return comparableYaml(withTextValues(object));
}

async function write(change: Change, current: KubeObject | undefined, dryRun?: "All") {
  const [path, options] = await change.prepare(current, dryRun !== undefined);
  const query = {
    ...options.query,
    fieldManager: FIELD_MANAGER,
    fieldValidation: "Strict",
    dryRun,
  };
  const response = await request(path, { ...options, query });
  const quoted = response.headers.get("warning")?.match(/"(?:[^"\\]|\\.)*"/g) ?? [];
  const warnings = quoted.map((text) => text.slice(1, -1).replace(/\\(.)/g, "$1"));
  return { object: (await response.json()) as KubeObject, warnings };
}

async function preview(change: Change): Promise<Preview> {
  const empty = { change, before: "", after: "", warnings: [] };
  try {
    const current = await change.read();
    const { object, warnings } = await write(change, current, "All");
    return { change, before: shownYaml(current), after: shownYaml(object), warnings };
  } catch (thrown) {
    const error = toApiError(thrown);
    if (error.code !== 404 || !change.dependentManifest) return { ...empty, error };
    return { ...empty, after: comparableYaml(change.dependentManifest), warnings: [m.unchecked] };
  }
}

/** Applies a change, unless more than the status of its object has changed since the preview. */
async function apply({ change, before }: Preview): Promise<KubeObject> {
  for (let attempt = 1; ; attempt += 1) {
    const current = await change.read();
    const isModified = shownYaml(current) !== before && !change.dependentManifest;
    if (isModified) throw new ApiError(409, m.modified);
    try {
      return (await write(change, current)).object;
    } catch (error) {
      if (toApiError(error).reason !== "Conflict" || attempt === 3) throw error;
    }
  }
}

function PreviewSection({ change, before, after, warnings, error }: Preview) {
  const outcome = error
    ? "refused"
    : !before
      ? "created"
      : before === after
        ? "unchanged"
        : "changed";
  const tones = { refused: "error", created: "ok", unchanged: "muted", changed: "info" } as const;
  return (
    <section className="stack">
      <div className="row">
        <h3>{change.title}</h3>
        <Badge tone={tones[outcome]}>{m[outcome]}</Badge>
      </div>
      <ErrorNotice error={error} />
      {warnings.map((text, index) => (
        <Notice key={index} tone="warn">
          {text}
        </Notice>
      ))}
      {before !== after && <Diff before={before} after={after} />}
    </section>
  );
}

interface ReviewProps {
  /** Returns the changes, or throws if the text is not valid. */
  plan: () => Change[];
  onApplied: (objects: KubeObject[]) => void;
  onClose: () => void;
}

export function Review({ plan, onApplied, onClose }: ReviewProps) {
  const state = useAsync(async () => {
    const previews = [];
    for (const change of plan()) previews.push(await preview(change));
    return previews;
  }, []);
  const operation = useOperation();
  const [appliedCount, setAppliedCount] = useState(0);
  const previews = state.data ?? [];
  const applyAll = async () => {
    const objects = [];
    try {
      for (const one of previews) objects.push(await apply(one));
    } catch (error) {
      setAppliedCount(objects.length);
      state.reload();
      throw error;
    }
    onApplied(objects);
  };
  const canApply =
    !state.loading &&
    !previews.some((one) => one.error) &&
    previews.some((one) => one.before !== one.after);
  const footer = (
    <>
      <Button onClick={onClose}>{m.back}</Button>
      <Button type="submit" variant="primary" busy={operation.busy} disabled={!canApply}>
        {m.apply}
      </Button>
    </>
  );
  return (
    <Dialog
      wide
      title={reviewText.title}
      onClose={onClose}
      onSubmit={() => operation.run(applyAll)}
      footer={footer}
    >
      {!state.error && (
        <p className="muted">{appliedCount > 0 ? m.partial(appliedCount) : m.hint}</p>
      )}
      <ErrorNotice error={operation.error} />
      <Async state={state}>
        {() => previews.map((one, index) => <PreviewSection key={index} {...one} />)}
      </Async>
    </Dialog>
  );
}
