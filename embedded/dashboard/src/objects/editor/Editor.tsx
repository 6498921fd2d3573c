// The YAML editor.
import { defaultKeymap, history, historyKeymap, indentWithTab } from "@codemirror/commands";
import { yaml } from "@codemirror/lang-yaml";
import { HighlightStyle, foldGutter, syntaxHighlighting } from "@codemirror/language";
import { linter } from "@codemirror/lint";
import { search, searchKeymap } from "@codemirror/search";
import { Compartment, EditorState, Transaction } from "@codemirror/state";
import { EditorView, highlightActiveLine, keymap, lineNumbers } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { useEffect, useRef } from "react";
import { useLatest } from "@/api/hooks";
import { language, locale } from "@/i18n";
import { useStore } from "@/store";
import { theme } from "@/theme";
import { syntaxErrors } from "./yaml";

const HIGHLIGHTING = HighlightStyle.define([
  { tag: tags.propertyName, color: "var(--accent)" },
  { tag: tags.string, color: "var(--ok)" },
  { tag: [tags.comment, tags.separator, tags.punctuation, tags.meta], color: "var(--text-2)" },
]);

const CHINESE_PHRASES = {
  Find: "查找",
  Replace: "替换",
  next: "下一个",
  previous: "上一个",
  all: "全部",
  "match case": "区分大小写",
  regexp: "正则表达式",
  "by word": "全词匹配",
  replace: "替换",
  "replace all": "全部替换",
  close: "关闭",
};

/** Holds the settings that follow the theme and the language, so that a change keeps the undo history. */
const APPEARANCE = new Compartment();

function appearance() {
  return [
    EditorState.phrases.of(locale() === "en" ? {} : CHINESE_PHRASES),
    EditorView.darkTheme.of(theme.get() === "dark"),
  ];
}

function diagnostics({ state: { doc } }: EditorView) {
  return syntaxErrors(doc.toString()).map(({ pos: [from, to], message }) => ({
    from: Math.min(from, doc.length),
    to: Math.min(to, doc.length),
    severity: "error" as const,
    message,
  }));
}

/** Returns the smallest single change from `old` to `text`, which keeps the scroll position. */
function replacement(old: string, text: string) {
  const shorter = Math.min(old.length, text.length);
  let [head, tail] = [0, 0];
  while (head < shorter && old[head] === text[head]) head += 1;
  while (head + tail < shorter && old.at(-1 - tail) === text.at(-1 - tail)) tail += 1;
  return { from: head, to: old.length - tail, insert: text.slice(head, text.length - tail) };
}

interface EditorProps {
  value: string;
  readOnly?: boolean;
  onChange: (text: string) => void;
  /** Called for Ctrl+S. */
  onSave: () => void;
}

export function Editor(props: EditorProps) {
  const { value, readOnly = false } = props;
  const element = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView>(null);
  const latest = useLatest(props);
  useEffect(() => {
    const save = { key: "Mod-s", run: () => (latest.current.onSave(), true) };
    const editor = new EditorView({
      parent: element.current ?? undefined,
      doc: latest.current.value,
      extensions: [
        [
          lineNumbers(),
          foldGutter({ openText: "▾", closedText: "▸" }),
          highlightActiveLine(),
          history(),
          search({ top: true }),
        ],
        [yaml(), syntaxHighlighting(HIGHLIGHTING), linter(diagnostics)],
        keymap.of([save, ...defaultKeymap, ...historyKeymap, ...searchKeymap, indentWithTab]),
        EditorView.lineWrapping,
        EditorState.readOnly.of(readOnly),
        APPEARANCE.of(appearance()),
        EditorView.cspNonce.of(document.getElementById("style-with-nonce")?.nonce ?? ""),
        EditorView.contentAttributes.of({ "aria-label": "YAML" }),
        EditorView.updateListener.of(({ transactions, state }) => {
          const isEdit = transactions.some(
            (one) => one.docChanged && !one.annotation(Transaction.remote),
          );
          if (isEdit) latest.current.onChange(state.doc.toString());
        }),
      ],
    });
    view.current = editor;
    return () => editor.destroy();
  }, [latest, readOnly]);

  const currentTheme = useStore(theme);
  const currentLanguage = useStore(language);
  useEffect(() => {
    view.current?.dispatch({ effects: APPEARANCE.reconfigure(appearance()) });
  }, [currentTheme, currentLanguage]);

  useEffect(() => {
    const old = view.current?.state.doc.toString() ?? value;
    if (old === value) return;
    const annotations = [Transaction.remote.of(true), Transaction.addToHistory.of(false)];
    view.current?.dispatch({ changes: replacement(old, value), annotations });
  }, [value]);
  return <div ref={element} className="editor fill" />;
}
