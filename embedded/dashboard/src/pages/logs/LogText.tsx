// Renders a log message as text, with terminal colours and marked matches.
import { type ReactNode, useState } from "react";
import { formatBytes, formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import "./logs.css";

const m = defineMessages({
  showAll: [(size: string) => `Show all (${size})`, (size: string) => `显示全部（${size}）`],
});

const CHARACTERS_SHOWN = 4000;
// eslint-disable-next-line no-control-regex -- terminal escape sequences
const ESCAPE = /\x1b\[([0-9;:?]*)([@-~])/g;
/** The CSS variables for the eight terminal colours. Black and white keep the text colour. */
const COLORS = [
  undefined,
  "--error",
  "--ok",
  "--warn",
  "--info",
  "--chart-4",
  "--chart-6",
  undefined,
];

export function stripEscapes(text: string): string {
  return text.replace(ESCAPE, "");
}

/** Returns a pattern that matches any of `terms`, ignoring case. */
export function termPattern(terms: string[]): RegExp | undefined {
  const escaped = terms.filter(Boolean).map((term) => term.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"));
  return escaped.length > 0 ? new RegExp(`(${escaped.join("|")})`, "i") : undefined;
}

/** Returns the local time with milliseconds. */
export function formatLogTime(time: string): string {
  return `${formatTime(time).slice(5)}${/\.\d{3}/.exec(time)?.[0] ?? ".000"}`;
}

function colorAfter(parameters: string, color: string | undefined): string | undefined {
  // Colours outside the basic eight are not shown.
  const basic = parameters.replace(/\b[34]8;(5;\d+|2(;\d+){3})/g, (code) => `${code[0]}9`);
  const codes = basic.split(";").map(Number);
  const last = codes.findLast((code) => code === 0 || [3, 9].includes(Math.floor(code / 10)));
  return last === undefined ? color : COLORS[last % 10];
}

function mark(text: string, pattern: RegExp | undefined): ReactNode {
  return pattern
    ? text.split(pattern).map((part, index) => (index % 2 ? <mark key={index}>{part}</mark> : part))
    : text;
}

function colorize(text: string, pattern: RegExp | undefined): ReactNode {
  if (!text.includes("\x1b")) return mark(text, pattern);
  const parts = text.split(ESCAPE);
  const spans = [];
  for (let index = 0, color: string | undefined; index < parts.length; index += 3) {
    spans.push(
      <span key={index} style={{ color: color && `var(${color})` }}>
        {mark(parts[index] ?? "", pattern)}
      </span>,
    );
    if (parts[index + 2] === "m") color = colorAfter(parts[index + 1] ?? "", color);
  }
  return spans;
}

export function LogText({ text, pattern }: { text: string; pattern?: RegExp }) {
  const [isComplete, setComplete] = useState(false);
  const isCut = !isComplete && text.length > CHARACTERS_SHOWN;
  return (
    <span className="log-text">
      {colorize(isCut ? text.slice(0, CHARACTERS_SHOWN) : text, pattern)}
      {isCut && (
        <button type="button" className="log-link" onClick={() => setComplete(true)}>
          … {m.showAll(formatBytes(new Blob([text]).size))}
        </button>
      )}
    </span>
  );
}
