// A field for each variable that a stack's project uses, or that the stack has stored.
import { Dices, Eye, EyeOff, Plus, X } from "lucide-react";
import { type ClipboardEvent, useState } from "react";
import { defineMessages } from "@/i18n";
import { Button, Card, LinesField, TextField } from "@/ui";
import type { Variable } from "../service";
import { type SectionProps, followsGit } from "./form";

const m = defineMessages({
  title: ["Variables", "变量"],
  none: ["The file uses no variables.", "该文件没有使用变量。"],
  later: [
    "If the repository needs variables, the cluster asks you for them once it has read it.",
    "如果仓库需要变量，集群会在读取仓库后请你填写。",
  ],
  required: ["Required.", "必填。"],
  missing: ["Without a value, it is empty.", "未填写时为空。"],
  unused: ["The project does not use it.", "项目没有使用它。"],
  show: [(name: string) => `Show ${name}`, (name: string) => `显示 ${name}`],
  hide: [(name: string) => `Hide ${name}`, (name: string) => `隐藏 ${name}`],
  generate: [(name: string) => `Generate ${name}`, (name: string) => `生成 ${name}`],
  remove: [(name: string) => `Remove ${name}`, (name: string) => `移除 ${name}`],
  newName: ["Name of another variable", "另一个变量的名称"],
  add: ["Add", "添加"],
});

const RANDOM_BYTES = 16;

/** Hexadecimal digits need no quoting in a URL, a shell or SQL. */
function randomValue(): string {
  const bytes = crypto.getRandomValues(new Uint8Array(RANDOM_BYTES));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

interface RowProps {
  variable: Pick<Variable, "name"> & Partial<Variable>;
  /** Null if it is not set. */
  value: string | null;
  onChange: (value: string | null) => void;
}

function hintOf({ variable: { isRequired, isMissing, isUsed, hint }, value }: RowProps): string {
  const need = isRequired ? m.required : isMissing && !value && m.missing;
  return [need, hint, isUsed === false && m.unused].filter(Boolean).join(" ");
}

function VariableRow(props: RowProps) {
  const { variable, value, onChange } = props;
  // A variable that the server has not described yet may be a password.
  const { name, isSecret = true } = variable;
  const [isShown, setShown] = useState(false);
  const isHidden = isSecret && !isShown;
  const hasLines = Boolean(value?.includes("\n"));
  const hint = hintOf(props);

  // An input would drop the line breaks of a key or a certificate.
  function pasteLines(event: ClipboardEvent) {
    const text = event.clipboardData.getData("text");
    if (!text.trim().includes("\n")) return;
    event.preventDefault();
    onChange(text);
  }

  return (
    <div className="variable">
      <div className="field-row">
        {hasLines && !isHidden ? (
          <LinesField label={name} value={value ?? ""} onChange={onChange} />
        ) : (
          <TextField
            label={name}
            type={isHidden ? "password" : "text"}
            autoComplete={isHidden ? "new-password" : "off"}
            placeholder={value === null ? (variable.default ?? undefined) : undefined}
            readOnly={hasLines}
            value={value ?? ""}
            onPaste={pasteLines}
            onChange={onChange}
          />
        )}
        {isSecret && !value && (
          <Button icon={Dices} title={m.generate(name)} onClick={() => onChange(randomValue())} />
        )}
        {isSecret && (
          <Button
            variant="ghost"
            icon={isShown ? EyeOff : Eye}
            title={isShown ? m.hide(name) : m.show(name)}
            onClick={() => setShown(!isShown)}
          />
        )}
        {value !== null && (
          <Button variant="ghost" icon={X} title={m.remove(name)} onClick={() => onChange(null)} />
        )}
      </div>
      {hint && <p className="muted field-hint">{hint}</p>}
    </div>
  );
}

function NewVariable({ onAdd }: { onAdd: (name: string) => void }) {
  const [name, setName] = useState("");

  function add() {
    if (name) onAdd(name);
    setName("");
  }

  return (
    <div className="field-row">
      <TextField
        label={m.newName}
        autoComplete="off"
        value={name}
        onChange={(text) => setName(text.trim())}
        onKeyDown={(event) => {
          if (event.key !== "Enter") return;
          event.preventDefault();
          add();
        }}
      />
      <Button icon={Plus} disabled={!name} onClick={add}>
        {m.add}
      </Button>
    </div>
  );
}

export function VariableFields(props: SectionProps & { described: Variable[] | undefined }) {
  const { form, source, change, described = [] } = props;
  const stored = new Map(source?.variables.map(({ name, value }) => [name, value ?? null]));
  const edits = new Map(Object.entries(form.variables ?? {}));
  const valueOf = (name: string) => (edits.has(name) ? edits : stored).get(name) ?? null;

  // The latest description of a variable wins.
  const typed = [...edits.keys()].map((name) => ({ name }));
  const known = [...(source?.variables ?? []), ...described];
  const variables = new Map([...known, ...typed, ...known].map((one) => [one.name, one]));

  function set(name: string, value: string | null) {
    const changed = new Map(edits).set(name, value);
    if (value === (stored.get(name) ?? null)) changed.delete(name);
    change({ variables: Object.fromEntries(changed) });
  }

  // The server cannot name the variables of a commit that it has not read.
  const isGit = followsGit(form, source);

  return (
    <Card title={m.title}>
      <div className="stack">
        {variables.size === 0 && <p className="muted">{isGit ? m.later : m.none}</p>}
        {[...variables].map(([name, variable]) => (
          <VariableRow
            key={name}
            variable={variable}
            value={valueOf(name)}
            onChange={(value) => set(name, value)}
          />
        ))}
        {isGit && <NewVariable onAdd={(name) => set(name, valueOf(name) ?? "")} />}
      </div>
    </Card>
  );
}
