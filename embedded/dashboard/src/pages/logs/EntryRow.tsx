// An entry that a log search found. It opens to show its fields and the lines around it.
import { ChevronDown, ChevronRight } from "lucide-react";
import { memo, useCallback, useState } from "react";
import { useAsync } from "@/api/hooks";
import { isRecord } from "@/api/types";
import { defineMessages, language } from "@/i18n";
import { useStore } from "@/store";
import { Async, Button, Dialog, ObjectLink, Toolbar } from "@/ui";
import { Warnings } from "../shared/availability";
import { LogText, formatLogTime } from "./LogText";
import { type Entries, type Entry, fieldFilter, getLogs } from "./search";

const m = defineMessages({
  details: ["Details", "详情"],
  context: ["Show context", "查看上下文"],
  contextOf: [
    (source: string) => `Context in ${source}`,
    (source: string) => `${source} 中的上下文`,
  ],
  moreContext: ["Show more lines", "显示更多行"],
  openPod: ["Open the pod", "打开 Pod"],
  filter: ["Search for this value", "搜索此值"],
});

const CONTEXT_LINES = 20;
const CONTEXT_LINES_MAX = 1000;
const JSON_FIELDS_MAX = 40;

/** Returns the name of what wrote an entry. */
function sourceOf({ fields: { source, pod, kind, object, node = "" } }: Entry): string {
  if (source === "event") return `${kind?.toLowerCase()}/${object}`;
  return pod ?? `clusterd@${node}`;
}

/** Keeps a number as it was written. A search for a rounded ID would find nothing. */
function keepDigits(_key: string, value: unknown, context?: { source?: string }): unknown {
  return typeof value === "number" ? (context?.source ?? value) : value;
}

/** Returns the scalar fields of a JSON line, named as in queries. */
function jsonFields(message: string): [string, string][] {
  const flatten = (value: unknown, path: string): [string, string][] => {
    if (isRecord(value))
      return Object.entries(value).flatMap(([key, inner]) => flatten(inner, `${path}.${key}`));
    const isScalar =
      typeof value === "string" || typeof value === "number" || typeof value === "boolean";
    return isScalar && String(value).length <= 100 ? [[path, String(value)]] : [];
  };
  try {
    return message.startsWith("{")
      ? flatten(JSON.parse(message, keepDigits), "json").slice(0, JSON_FIELDS_MAX)
      : [];
  } catch {
    return [];
  }
}

function ContextDialog({ entry, onClose }: { entry: Entry; onClose: () => void }) {
  const [count, setCount] = useState(CONTEXT_LINES);
  const state = useAsync(
    (signal) => getLogs<Entries>("context", { id: entry.id, before: count, after: count }, signal),
    [entry.id, count],
  );
  const center = useCallback(
    (element: HTMLElement | null) => element?.scrollIntoView({ block: "center" }),
    [],
  );
  const footer = (
    <Button
      disabled={count >= CONTEXT_LINES_MAX}
      onClick={() => setCount(Math.min(count * 4, CONTEXT_LINES_MAX))}
    >
      {m.moreContext}
    </Button>
  );
  return (
    <Dialog title={m.contextOf(sourceOf(entry))} onClose={onClose} footer={footer} wide>
      <Async state={state}>
        {({ entries, warnings }) => (
          <>
            <Warnings warnings={warnings} />
            <div className="mono">
              {entries.map(({ id, time, message }) => (
                <div
                  key={id}
                  className="log-line"
                  aria-current={id === entry.id}
                  ref={id === entry.id ? center : undefined}
                >
                  <time>{formatLogTime(time)}</time>
                  <LogText text={message} />
                </div>
              ))}
            </div>
          </>
        )}
      </Async>
    </Dialog>
  );
}

interface RowProps {
  entry: Entry;
  pattern: RegExp | undefined;
  onFilter: (filter: string) => void;
}

function Details({ entry, onFilter }: Omit<RowProps, "pattern">) {
  const [showsContext, setShowsContext] = useState(false);
  const { namespace, pod } = entry.fields;
  return (
    <div className="log-details stack">
      <div className="labels">
        {[...Object.entries(entry.fields), ...jsonFields(entry.message)].map(
          ([name, value], index) => (
            <button
              key={index}
              type="button"
              className="label"
              title={m.filter}
              onClick={() => onFilter(fieldFilter(name, value))}
            >
              <span className="muted">{name}:</span> {value}
            </button>
          ),
        )}
      </div>
      <Toolbar>
        <Button onClick={() => setShowsContext(true)}>{m.context}</Button>
        {pod && (
          <ObjectLink to={{ apiVersion: "v1", kind: "Pod", namespace, name: pod }}>
            {m.openPod}
          </ObjectLink>
        )}
      </Toolbar>
      {showsContext && <ContextDialog entry={entry} onClose={() => setShowsContext(false)} />}
    </div>
  );
}

export const EntryRow = memo(function EntryRow({ entry, pattern, onFilter }: RowProps) {
  useStore(language);
  const [isOpen, setOpen] = useState(false);
  const Chevron = isOpen ? ChevronDown : ChevronRight;
  const source = sourceOf(entry);
  return (
    <li className={`log-entry log-${entry.level ?? "plain"}`}>
      <div className="log-line mono">
        <button
          type="button"
          className="log-toggle"
          aria-expanded={isOpen}
          title={m.details}
          onClick={() => setOpen(!isOpen)}
        >
          <Chevron size={13} />
          <time>{formatLogTime(entry.time)}</time>
          <span
            className="log-source truncate"
            title={[entry.fields.namespace, source, entry.fields.container]
              .filter(Boolean)
              .join(" / ")}
          >
            {source}
          </span>
        </button>
        <LogText text={entry.message} pattern={pattern} />
      </div>
      {isOpen && <Details entry={entry} onFilter={onFilter} />}
    </li>
  );
});
