// The form that makes or changes a stack. The server loads the project, and says what it needs.
import { useEffect, useRef, useState } from "react";
import { useAsync, useLatest, useOperation } from "@/api/hooks";
import { useDraft } from "@/drafts";
import { defineMessages } from "@/i18n";
import { reviewText } from "@/objects/editor/Review";
import { common } from "@/objects/names";
import { findStack, useStacks } from "@/objects/stacks";
import { Link, navigate, useNamespace, useParam } from "@/router";
import {
  Async,
  Button,
  Card,
  Checkbox,
  ErrorNotice,
  Notice,
  Page,
  Segmented,
  TextField,
} from "@/ui";
import { applicationPath } from "../../applications/model";
import { sourceText } from "../GitSettings";
import { linkText } from "../links";
import { Problems } from "../Problems";
import { Progress } from "../Progress";
import { type Source, readSource } from "../service";
import { type Form, type SectionProps, draftOf, followsGit } from "./form";
import { useLivePreview, useRequest } from "./hooks";
import { FileFields, RepositoryFields, fileText } from "./ProjectFields";
import { ReviewDraft } from "./ReviewDraft";
import { SiteFields } from "./SiteFields";
import { VariableFields } from "./VariableFields";

const m = defineMessages({
  edit: [(name: string) => `Edit ${name}`, (name: string) => `编辑 ${name}`],
  namespace: [
    (name: string) => `It will run in the namespace ${name}.`,
    (name: string) => `它将在命名空间 ${name} 中运行。`,
  ],
  ownNamespace: ["It gets a namespace of the same name.", "它将使用同名的命名空间。"],
  nameHint: [
    "Lowercase letters, digits, hyphens and underscores.",
    "由小写字母、数字、连字符和下划线组成。",
  ],
  origin: ["Source", "来源"],
  overtaken: [
    "Another request has overtaken yours. Your text is still here.",
    "你的请求已被另一个请求取代。你输入的内容仍保留在此。",
  ],
  rebase: [
    "Keep my text, and compare it with the latest revision",
    "保留我的内容，并与最新修订版本比较",
  ],
  newVolumes: [
    "Start the new volumes empty, although the old ones have data",
    "即使旧存储卷中有数据，也让新存储卷从空开始",
  ],
  publicRoutes: [
    "Publish these routes without their access control",
    "发布这些路由，即使没有访问控制",
  ],
});

/** The server names the flag of `stack deploy` with which a user consents. */
const CONSENTS = [
  { field: "newVolumes", flag: "--new-volumes" },
  { field: "publicRoutes", flag: "--public-routes" },
] as const;

/** Stands in until the user has named the stack, so that the server can already list its variables. */
const UNNAMED = "new-application";

function NameField({ form, change }: SectionProps) {
  return (
    <Card>
      <TextField
        label={common.name}
        hint={m.nameHint}
        placeholder="shop"
        required
        value={form.name ?? ""}
        onChange={(name) => change({ name: name.trim() })}
      />
    </Card>
  );
}

function OriginChoice({ form, change }: SectionProps) {
  return (
    <div className="row">
      <Segmented
        label={m.origin}
        value={form.origin ?? "file"}
        onChange={(origin) => change({ origin })}
        options={[
          { value: "file", label: fileText.title },
          { value: "git", label: sourceText.repository },
        ]}
      />
    </div>
  );
}

function Consents({ form, change, messages }: SectionProps & { messages: string[] }) {
  const isAsked = (flag: string) => messages.some((text) => text.includes(flag));

  return CONSENTS.filter(({ field, flag }) => form[field] || isAsked(flag)).map(({ field }) => (
    <Checkbox
      key={field}
      label={m[field]}
      checked={Boolean(form[field])}
      onChange={(isChecked) => change({ [field]: isChecked })}
    />
  ));
}

/** The variables and the state of a request would be out of sight below a long file. */
function scrollIntoView(element: HTMLElement | null): void {
  element?.scrollIntoView({ block: "center" });
}

interface EditorProps {
  /** "" lets the server choose. */
  namespace: string;
  /** These three are missing for a new stack. */
  name?: string;
  source?: Source;
  reloadSource?: () => Promise<Source>;
}

function StackEditor({ namespace, name, source, reloadSource }: EditorProps) {
  const [form = {}, setForm] = useDraft<Form>();
  const [isReviewing, setReviewing] = useState(false);
  const element = useRef<HTMLFormElement>(null);
  const [part] = useParam("part");
  const rebasing = useOperation();
  const change = (fields: Form) => setForm({ base: source?.base, ...form, ...fields });
  const section = { form, source, change };

  const { submitted } = form;
  const request = useRequest(submitted);
  const isPending = request.fate === "pending" || request.fate === "accepted";
  const stack = findStack(useStacks(name && namespace).data, namespace, name ?? "");

  const target = { name: name ?? (form.name || UNNAMED), namespace: namespace || undefined };
  const draft = draftOf(form, source, target);
  const hasProject = Boolean(source ?? draft.git?.url ?? draft.files?.[0]?.text);
  const live = useLivePreview(hasProject ? draft : undefined, [isReviewing, isPending].join());

  const latestSetForm = useLatest(setForm);
  useEffect(() => {
    if (!submitted || request.fate !== "accepted") return;
    latestSetForm.current(undefined);
    navigate(applicationPath({ kind: "stack", ...submitted }));
  }, [submitted, request.fate, latestSetForm]);

  const rebase = async () => change({ base: (await reloadSource?.())?.base, submitted: undefined });
  const problems = live.preview?.problems ?? [];
  const refusal = request.stack?.status?.deployment?.message ?? "";
  const ofCommit = stack?.status?.git?.message ?? "";
  const messages = [refusal, ofCommit, ...problems.map(({ message }) => message)];

  return (
    <>
      <form
        ref={element}
        className="stack-form"
        onSubmit={(event) => {
          event.preventDefault();
          setReviewing(true);
        }}
      >
        <fieldset className="stack" disabled={isPending}>
          {!source && <NameField {...section} />}
          {!source?.git && <OriginChoice {...section} />}
          {followsGit(form, source) && <RepositoryFields {...section} />}
          {form.origin !== "git" && (
            <FileFields
              {...section}
              isLocked={isPending}
              onSave={() => element.current?.requestSubmit()}
            />
          )}
          <div className="grid" ref={part === "variables" ? scrollIntoView : undefined}>
            <VariableFields {...section} described={live.preview?.variables} />
            <SiteFields {...section} preview={live.preview} namespace={namespace} />
          </div>
          {!isPending && !live.error && <Problems tone="warn" list={problems} />}
          {!isPending && <ErrorNotice error={rebasing.error ?? live.error} />}
          {submitted && (
            <div key={request.fate} ref={scrollIntoView}>
              {request.fate === "overtaken" && <Notice tone="warn">{m.overtaken}</Notice>}
              {request.fate !== "overtaken" && request.stack && <Progress stack={request.stack} />}
              <ErrorNotice error={request.error} />
            </div>
          )}
          <Consents {...section} messages={messages} />
          <div className="toolbar">
            <Button type="submit" variant="primary" busy={isPending} disabled={!hasProject}>
              {reviewText.title}
            </Button>
            {source && !isPending && live.error?.code === 409 && (
              <Button busy={rebasing.busy} onClick={() => rebasing.run(rebase)}>
                {m.rebase}
              </Button>
            )}
          </div>
        </fieldset>
      </form>
      {isReviewing && (
        <ReviewDraft
          draft={draft}
          stack={stack}
          onSubmitted={(answer) => change({ submitted: answer })}
          onClose={() => setReviewing(false)}
        />
      )}
    </>
  );
}

export function NewStackPage() {
  const namespace = useNamespace();

  return (
    <Page title={linkText.new} subtitle={namespace ? m.namespace(namespace) : m.ownNamespace}>
      <StackEditor namespace={namespace} />
    </Page>
  );
}

export function EditStackPage({ namespace, name }: { namespace: string; name: string }) {
  const state = useAsync((signal) => readSource(namespace, name, signal), [namespace, name]);
  const [reloaded, setReloaded] = useState<Source>();

  async function reloadSource() {
    const source = await readSource(namespace, name);
    setReloaded(source);
    return source;
  }

  const back = <Link to={applicationPath({ kind: "stack", namespace, name })}>{name}</Link>;
  return (
    <Page
      title={m.edit(name)}
      subtitle={
        <>
          {namespace} / {back}
        </>
      }
    >
      <Async state={state}>
        {(source) => (
          <StackEditor {...{ namespace, name, reloadSource }} source={reloaded ?? source} />
        )}
      </Async>
    </Page>
  );
}
