// Shows and edits the YAML of an object. It follows the object until the user types.
import { Download } from "lucide-react";
import { useEffect, useState } from "react";
import { download, readExactly, request } from "@/api/client";
import { useAsync, useCan } from "@/api/hooks";
import { SECRETS, type ServedResource, isOneOf, objectUrl } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { useDraft } from "@/drafts";
import { defineMessages } from "@/i18n";
import { Async, Button, Notice, Toolbar, toast } from "@/ui";
import { type Change, send } from "./changes";
import { Editor } from "./Editor";
import { Review, reviewText } from "./Review";
import { editableText, mergeEdit } from "./server";

const m = defineMessages({
  editable: [
    "Type to edit. Esc, then Tab leaves the editor.",
    "直接输入即可编辑。先按 Esc 再按 Tab 可离开编辑器。",
  ],
  secret: [
    "Text values are under stringData. Binary ones stay under data, in base64.",
    "文本值位于 stringData 下，二进制值仍以 base64 形式位于 data 下。",
  ],
  readOnly: ["Read-only", "只读"],
  unsaved: ["Unsaved changes", "有未保存的更改"],
  discard: ["Discard", "放弃"],
  download: ["Download", "下载"],
  orphaned: [
    "Your unsaved changes are kept. Download them, or review them here once an object has this name again.",
    "未保存的更改仍然保留。你可以下载它们，或在同名对象再次出现后在此预览。",
  ],
  saved: [(name: string) => `${name}: saved`, (name: string) => `${name}：已保存`],
});

interface Draft {
  /** The object as it was when the user began to type, and its text then. */
  base: KubeObject;
  original: string;
  text: string;
}

async function readObject(path: string, signal?: AbortSignal): Promise<KubeObject> {
  return readExactly(await request(path, { signal }));
}

async function loadDraft(path: string, signal: AbortSignal): Promise<Draft> {
  const base = await readObject(path, signal);
  const text = await editableText(base, signal);
  return { base, original: text, text };
}

/** Writes the user's changes into the newest object, so that other changes since `base` are kept. */
function planEdit(path: string, { base, text }: Draft): Change {
  return {
    title: `${base.kind} ${base.metadata.name}`,
    read: () => readObject(path),
    write: async (current, isDryRun) => {
      const { object, conflicts } = await mergeEdit(base, text, current ?? base);
      return { ...(await send(path, { method: "PUT", body: object }, isDryRun)), conflicts };
    },
  };
}

function DownloadButton({ draft: { base, text } }: { draft: Draft }) {
  const save = () =>
    download(`${base.metadata.name}.yaml`, new Blob([text], { type: "application/yaml" }));

  return (
    <Button variant="ghost" icon={Download} onClick={save}>
      {m.download}
    </Button>
  );
}

/** Offers the draft of an object that has been deleted, if there is one. */
export function OrphanedDraft() {
  const [draft] = useDraft<Draft>();
  if (!draft) return null;

  return (
    <Notice tone="warn">
      <p>{m.orphaned}</p>
      <DownloadButton draft={draft} />
    </Notice>
  );
}

interface YamlTabProps {
  resource: ServedResource;
  object: KubeObject;
}

export function YamlTab({ resource, object }: YamlTabProps) {
  const path = objectUrl(resource, object);
  const [draft, setDraft] = useDraft<Draft>();
  const stored = useAsync((signal) => loadDraft(path, signal), [path]);

  const { reload } = stored;
  const isDirty = draft !== undefined;
  useEffect(() => {
    if (!isDirty) reload();
  }, [object.metadata.resourceVersion, isDirty, reload]);

  return (
    <Async state={draft ? { data: draft, error: undefined, loading: false } : stored}>
      {(shown) => <ObjectEditor resource={resource} draft={shown} setDraft={setDraft} />}
    </Async>
  );
}

interface ObjectEditorProps {
  resource: ServedResource;
  draft: Draft;
  setDraft: (draft: Draft | undefined) => void;
}

function ObjectEditor({ resource, draft, setDraft }: ObjectEditorProps) {
  const { base, original, text } = draft;
  const { namespace, name } = base.metadata;
  const mayUpdate = useCan("update", resource, { namespace, name });
  const readOnly = mayUpdate === false || !resource.verbs.includes("update");
  const [isReviewing, setReviewing] = useState(false);
  const isDirty = text !== original;

  const onApplied = () => {
    setReviewing(false);
    setDraft(undefined);
    toast(m.saved(name));
  };

  return (
    <>
      <Toolbar>
        <span className="muted grow">
          {readOnly ? m.readOnly : isDirty ? m.unsaved : m.editable}
        </span>
        <DownloadButton draft={draft} />
        {isDirty && <Button onClick={() => setDraft(undefined)}>{m.discard}</Button>}
        {!readOnly && (
          <Button variant="primary" disabled={!isDirty} onClick={() => setReviewing(true)}>
            {reviewText.title}
          </Button>
        )}
      </Toolbar>
      {isOneOf(resource, SECRETS) && <p className="muted">{m.secret}</p>}
      <Editor
        value={text}
        readOnly={readOnly}
        onChange={(typed) => setDraft(typed === original ? undefined : { ...draft, text: typed })}
        onSave={() => setReviewing(isDirty)}
      />
      {isReviewing && (
        <Review
          plan={() => [planEdit(objectUrl(resource, base), draft)]}
          onApplied={onApplied}
          onClose={() => setReviewing(false)}
        />
      )}
    </>
  );
}
