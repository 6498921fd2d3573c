// Converts between objects and YAML as kubectl does, and computes merge patches.
import { type ScalarTag, type Tags, parseAllDocuments, stringify } from "yaml";
import { isRecord } from "@/api/types";

// The parts of YAML 1.1 that Kubernetes' parser has, and that differ from YAML 1.2.
const KUBERNETES_TAGS: ScalarTag[] = [
  {
    tag: "tag:yaml.org,2002:int",
    default: true,
    test: /^0[0-7]+$/,
    resolve: (text) => parseInt(text, 8),
  },
  {
    tag: "tag:yaml.org,2002:bool",
    default: true,
    test: /^(?:[yYnN]|[Yy]es|YES|[Nn]o|NO|[Oo]n|ON|[Oo]ff|OFF)$/,
    resolve: (text) => /^(y|on)/i.test(text),
  },
];
const PARSE_OPTIONS = { merge: true, customTags: (tags: Tags) => [...KUBERNETES_TAGS, ...tags] };

export function syntaxErrors(text: string) {
  const documents = parseAllDocuments(text, { ...PARSE_OPTIONS, prettyErrors: false });
  return documents.flatMap(({ errors }) => errors);
}

/** Returns the documents that are not empty. Throws the first syntax error, with its position. */
export function parseYaml(text: string): unknown[] {
  const values = parseAllDocuments(text, PARSE_OPTIONS).map((document) => {
    const [error] = document.errors;
    if (error) throw new Error(error.message.split(":\n")[0]);
    return document.toJS() as unknown;
  });
  return values.filter((value) => value !== null);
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

/** Returns an object as YAML, without the status and the metadata that the server maintains. */
export function comparableYaml(object: unknown): string {
  if (!isRecord(object)) return "";
  const metadata = { ...(object.metadata as object) };
  for (const key of [
    "managedFields",
    "resourceVersion",
    "generation",
    "uid",
    "creationTimestamp",
  ]) {
    Reflect.deleteProperty(metadata, key);
  }
  return toYaml({ ...object, metadata, status: undefined });
}

/** Returns the JSON merge patch that turns `before` into `after`. */
export function mergePatch(
  before: Record<string, unknown>,
  after: Record<string, unknown>,
): Record<string, unknown> {
  const [old, updated] = [new Map(Object.entries(before)), new Map(Object.entries(after))];
  const changes = [...new Set([...old.keys(), ...updated.keys()])].flatMap((key) => {
    const [from, to] = [old.get(key), updated.get(key)];
    if (JSON.stringify(from, orderKeys) === JSON.stringify(to, orderKeys)) return [];
    return [[key, isRecord(from) && isRecord(to) ? mergePatch(from, to) : (to ?? null)] as const];
  });
  return Object.fromEntries(changes);
}
