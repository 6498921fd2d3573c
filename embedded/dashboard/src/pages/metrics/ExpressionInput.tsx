// The input for a PromQL expression, with suggestions. Enter runs it, and Shift+Enter starts a new line.
import { type KeyboardEvent, useId, useRef, useState } from "react";
import { flushSync } from "react-dom";
import { useAsync } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import { useNamespace } from "@/router";
import { type Position, bestMatches, loadCandidates, positionAt } from "./completion";

const m = defineMessages({
  label: ["PromQL expression", "PromQL 表达式"],
  suggestions: ["Suggestions", "建议"],
});

interface Props {
  value: string;
  onChange: (value: string) => void;
  onSubmit: () => void;
}

export function ExpressionInput({ value, onChange, onSubmit }: Props) {
  const input = useRef<HTMLTextAreaElement>(null);
  const listId = useId();
  const namespace = useNamespace();
  const [position, setPosition] = useState<Position>();
  const [active, setActive] = useState(-1);
  const candidates = useAsync(
    async (signal) => (position ? loadCandidates(position, namespace, signal) : []),
    [position?.kind, position?.metric, position?.label, namespace],
  );
  const suggestions = position ? bestMatches(candidates.data ?? [], position.prefix) : [];

  const accept = (suggestion: string) => {
    const caret = input.current?.selectionStart ?? value.length;
    const rest = value.slice(caret);
    // A value is escaped, and its string is closed unless it already is.
    const quoted = JSON.stringify(suggestion).slice(1, rest.startsWith('"') ? -1 : undefined);
    const before =
      value.slice(0, caret - (position?.prefix.length ?? 0)) +
      (position?.kind === "value" ? quoted : suggestion);
    flushSync(() => onChange(before + rest));
    input.current?.setSelectionRange(before.length, before.length);
    setPosition(undefined);
  };
  const onKeyDown = (event: KeyboardEvent) => {
    if (event.nativeEvent.isComposing || event.shiftKey) return;
    const { key } = event;
    const chosen = suggestions[key === "Tab" ? Math.max(active, 0) : active];
    if (chosen && (key === "Enter" || key === "Tab")) accept(chosen);
    else if (suggestions.length > 0 && key === "ArrowDown")
      setActive((active + 1) % suggestions.length);
    else if (suggestions.length > 0 && key === "ArrowUp")
      setActive(active > 0 ? active - 1 : suggestions.length - 1);
    else {
      if (["Enter", "Escape", "ArrowLeft", "ArrowRight", "Home", "End"].includes(key))
        setPosition(undefined);
      if (key !== "Enter") return;
      onSubmit();
    }
    event.preventDefault();
  };
  return (
    <div className="expression">
      <textarea
        ref={input}
        className="input mono"
        role="combobox"
        aria-label={m.label}
        aria-autocomplete="list"
        aria-controls={listId}
        aria-expanded={suggestions.length > 0}
        aria-activedescendant={suggestions[active] && `${listId}-${active}`}
        placeholder={m.label}
        spellCheck={false}
        autoFocus={!value}
        rows={Math.min(10, value.split("\n").length)}
        value={value}
        onChange={({ target }) => {
          onChange(target.value);
          setPosition(positionAt(target.value.slice(0, target.selectionStart)));
          setActive(-1);
        }}
        onKeyDown={onKeyDown}
        onClick={() => setPosition(undefined)}
        onBlur={() => setPosition(undefined)}
      />
      <ul
        id={listId}
        className="mono"
        role="listbox"
        aria-label={m.suggestions}
        hidden={suggestions.length === 0}
        onMouseDown={(event) => event.preventDefault()}
      >
        {suggestions.map((suggestion, index) => (
          <li
            key={suggestion}
            id={`${listId}-${index}`}
            role="option"
            aria-selected={index === active}
            onClick={() => accept(suggestion)}
          >
            {suggestion}
          </li>
        ))}
      </ul>
    </div>
  );
}
