// Shows a value of any shape as nested fields.
import { isRecord } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Facts } from "@/ui";

const DEPTH_MAX = 5;
const ITEMS_MAX = 50;
const m = defineMessages({
  more: ["See the YAML tab for the rest.", "其余内容请查看 YAML 标签页。"],
});

const scalarText = (value: unknown) =>
  typeof value === "string" && value ? value : JSON.stringify(value);

export function Fields({ value, depth = 0 }: { value: unknown; depth?: number }) {
  if (typeof value !== "object" || value === null || Object.keys(value).length === 0) {
    const text = scalarText(value);
    return text.includes("\n") ? <pre className="code-block">{text}</pre> : text;
  }
  const items: unknown[] = Object.values(value);
  if (!isRecord(value) && items.every((item) => typeof item !== "object")) {
    return items.map(scalarText).join(", ");
  }
  const more = <span className="muted">{m.more}</span>;
  if (depth >= DEPTH_MAX) return more;
  const shown = Object.entries(value).slice(0, ITEMS_MAX);
  const nested = (item: unknown) => <Fields value={item} depth={depth + 1} />;
  return (
    <div className="fields">
      {isRecord(value) ? (
        <Facts items={shown.map(([key, item]) => [key, nested(item)])} />
      ) : (
        shown.map(([key, item]) => (
          <div key={key} className="fields-item">
            {nested(item)}
          </div>
        ))
      )}
      {items.length > ITEMS_MAX && more}
    </div>
  );
}
