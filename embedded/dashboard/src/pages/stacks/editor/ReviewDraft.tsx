// Shows what a draft would change, and then submits it.
import { useAsync } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import { Diff } from "@/objects/editor/Diff";
import { reviewText } from "@/objects/editor/Review";
import type { Stack } from "@/objects/stacks";
import { Async, FormDialog } from "@/ui";
import { Problems } from "../Problems";
import { BusyNotice } from "../RequestButton";
import { type Draft, type Preview, type Submitted, previewDraft, submitDraft } from "../service";

const m = defineMessages({
  deploy: ["Deploy", "部署"],
  target: [
    (name: string, namespace: string) =>
      `This deploys ${name} in the namespace ${namespace}. Nothing has changed yet.`,
    (name: string, namespace: string) =>
      `此操作会在命名空间 ${namespace} 中部署 ${name}。目前尚未做任何更改。`,
  ],
  follows: [
    (url: string) => `The cluster reads ${url}, and deploys each commit that changes the project.`,
    (url: string) => `集群会读取 ${url}，并部署每个更改了项目的提交。`,
  ],
});

interface Props {
  draft: Draft;
  stack: Stack | undefined;
  onSubmitted: (submitted: Submitted) => void;
  onClose: () => void;
}

function Changes({ draft, preview }: { draft: Draft; preview: Preview }) {
  const { namespace, problems, warnings, changes, before, after } = preview;
  if (problems.length > 0) return <Problems tone="error" list={problems} />;

  return (
    <>
      <p>{m.target(draft.name, namespace)}</p>
      {draft.git && <p>{m.follows(draft.git.url)}</p>}
      <Problems tone="warn" list={warnings} />
      {changes.length > 0 && (
        <ul lang="en">
          {changes.map((text, index) => (
            <li key={index}>{text}</li>
          ))}
        </ul>
      )}
      {/* A private value is in neither text, so only the list has its change. */}
      {(before !== after || (changes.length === 0 && !draft.git)) && (
        <Diff before={before} after={after} />
      )}
    </>
  );
}

export function ReviewDraft({ draft, stack, onSubmitted, onClose }: Props) {
  const state = useAsync((signal) => previewDraft(draft, signal), [JSON.stringify(draft)]);

  return (
    <FormDialog
      wide
      title={reviewText.title}
      label={m.deploy}
      disabled={state.data?.problems.length !== 0}
      run={async () => onSubmitted(await submitDraft(draft))}
      onClose={onClose}
    >
      <Async state={state}>{(preview) => <Changes draft={draft} preview={preview} />}</Async>
      {stack && <BusyNotice stack={stack} />}
    </FormDialog>
  );
}
