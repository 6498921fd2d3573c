// Marks syntax errors while the user types, and writes the dashboard's own values as YAML. Only the server
// reads YAML, and only the server writes the text of an object that can be saved: see `server.ts`.
import { parseAllDocuments, stringify } from "yaml";
import { isRecord } from "@/api/types";

export function syntaxErrors(text: string) {
  const documents = parseAllDocuments(text, { merge: true, prettyErrors: false });
  return documents.flatMap(({ errors }) => errors);
}

const FIRST_KEYS = ["apiVersion", "kind", "name", "namespace", "metadata"];

function orderKeys(_key: string, value: unknown): unknown {
  if (!isRecord(value)) return value;
  const rank = (key: string) =>
    FIRST_KEYS.includes(key) ? String(FIRST_KEYS.indexOf(key)) : `9${key}`;
  return Object.fromEntries(Object.entries(value).sort(([a], [b]) => (rank(a) < rank(b) ? -1 : 1)));
}

export function toYaml(value: unknown): string {
  return (
    stringify(value, orderKeys, {
      compat: "yaml-1.1",
      lineWidth: 0,
      aliasDuplicateObjects: false,
    }) ?? ""
  );
}
