// A summary of the log query language.
import { defineMessages } from "@/i18n";
import { Dialog, Facts } from "@/ui";

const m = defineMessages({
  title: ["Search syntax", "搜索语法"],
  words: ["Both words, in any case", "同时包含两个词，不区分大小写"],
  phrase: ["A phrase", "短语"],
  wildcard: ["A word with a wildcard", "带通配符的词"],
  pattern: ["A regular expression", "正则表达式"],
  logic: ["Alternatives and exclusion", "任选其一与排除"],
  origin: [
    "Where the line was written; also container and node",
    "日志的来源，也可用 container 和 node",
  ],
  label: ["A label of the pod", "Pod 的标签"],
  json: ["Fields of a JSON line", "JSON 日志的字段"],
});

export function SyntaxHelp({ onClose }: { onClose: () => void }) {
  const examples: [string, string][] = [
    [m.words, "timeout database"],
    [m.phrase, '"connection refused"'],
    [m.wildcard, "time*"],
    [m.pattern, "/status=5\\d\\d/"],
    [m.logic, "(error OR panic) -healthz"],
    [m.origin, "namespace:shop pod:web-*"],
    [m.label, "label.app:web"],
    [m.json, 'user.id:42 duration:>0.5 json."http status":502'],
  ];
  return (
    <Dialog title={m.title} onClose={onClose}>
      <Facts
        items={examples.map(([meaning, query]) => [meaning, <code key={query}>{query}</code>])}
      />
    </Dialog>
  );
}
