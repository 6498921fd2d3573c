// Creates or updates objects from YAML, with server-side apply.
import { useEffect, useState } from "react";
import { ApiError, requestJson, sleep, toApiError } from "@/api/client";
import { discover, findKind, findResource, resourceUrl } from "@/api/resources";
import { type KubeObject, fieldAt, isRecord } from "@/api/types";
import { defineMessages } from "@/i18n";
import {
  confirmLeaving,
  navigate,
  objectPath,
  setUnsavedChanges,
  useNamespace,
  useParam,
} from "@/router";
import { Button, Page, Select, toast } from "@/ui";
import { refTo } from "../cells";
import { DeployLink } from "../deploy/DeployLink";
import { Editor } from "./Editor";
import { type Change, Review, reviewText } from "./Review";
import { TEMPLATES, template } from "./templates";
import { parseYaml } from "./yaml";

/** How often discovery is repeated for a kind whose definition was just created. */
const DISCOVERY_ATTEMPTS = 10;
const m = defineMessages({
  title: ["Create", "创建"],
  hint: [
    (name: string) => `Separate several objects with ---. Those without a namespace go to ${name}.`,
    (name: string) => `多个对象之间用 --- 分隔。未指定命名空间的对象将创建在 ${name} 中。`,
  ],
  template: ["Template", "模板"],
  blank: ["No template", "不使用模板"],
  empty: ["The text contains no object.", "文本中没有对象。"],
  missing: [
    (n: number, field: string) => `Object ${n} has no ${field}.`,
    (n: number, field: string) => `第 ${n} 个对象缺少 ${field}。`,
  ],
  unknown: [
    (kind: string) => `The server has no kind ${kind}.`,
    (kind: string) => `服务器没有 ${kind} 类型。`,
  ],
  applied: [
    (n: number) => (n === 1 ? "Applied 1 object" : `Applied ${n} objects`),
    (n: number) => `已应用 ${n} 个对象`,
  ],
});

/** What the user wrote. The name is missing if the server generates it. */
interface Manifest {
  apiVersion: string;
  kind: string;
  metadata: { name?: string; generateName?: string; namespace?: string };
}

function parseManifests(text: string): Manifest[] {
  const values = parseYaml(text).flatMap((value): unknown[] => {
    const isList = isRecord(value) && String(value.kind).endsWith("List");
    return isList && Array.isArray(value.items) ? value.items : [value];
  });
  if (values.length === 0) throw new Error(m.empty);
  return values.map((value, index) => {
    const name = fieldAt(value, "metadata", "generateName") ? "generateName" : "name";
    const required = [["apiVersion"], ["kind"], ["metadata", name]];
    const missing = required.find((path) => typeof fieldAt(value, ...path) !== "string");
    if (missing) throw new Error(m.missing(index + 1, missing.join(".")));
    return value as Manifest;
  });
}

function planApply(manifest: Manifest, earlier: Manifest[], defaultNamespace: string): Change {
  const { apiVersion, kind, metadata } = manifest;
  const { name, generateName } = metadata;
  const namespace = metadata.namespace || defaultNamespace;
  const locate = async (attempts: number) => {
    for (let attempt = 0; attempt < attempts && !findKind(apiVersion, kind); attempt += 1) {
      await sleep(300 * attempt);
      await discover();
    }
    const resource = findKind(apiVersion, kind);
    if (!resource) throw new ApiError(404, m.unknown(`${kind} (${apiVersion})`));
    const version = apiVersion.split("/").at(-1) ?? "";
    return resourceUrl({ ...resource, version }, namespace, name);
  };
  const isDefined = earlier.some(
    (one) =>
      one.kind === "CustomResourceDefinition" && fieldAt(one, "spec", "names", "kind") === kind,
  );
  const hasNewNamespace = earlier.some(
    (one) => one.kind === "Namespace" && one.metadata.name === namespace,
  );
  const isNamespaced = findKind(apiVersion, kind)?.namespaced;
  return {
    title: `${kind} ${isNamespaced ? `${namespace}/` : ""}${name ?? generateName}`,
    dependentManifest: isDefined || hasNewNamespace ? manifest : undefined,
    read: async () => {
      try {
        return name ? await requestJson<KubeObject>(await locate(1)) : undefined;
      } catch (error) {
        if (toApiError(error).code !== 404) throw error;
        return undefined;
      }
    },
    prepare: async (current, isDryRun) => {
      const path = await locate(isDryRun ? 1 : DISCOVERY_ATTEMPTS);
      // A manifest that was copied from another object has that object's identity.
      const copied = { uid: undefined, creationTimestamp: undefined, managedFields: undefined };
      const resourceVersion = current?.metadata.resourceVersion;
      const body = { ...manifest, metadata: { ...metadata, ...copied, resourceVersion } };
      if (!name) return [path, { method: "POST", body }];
      // The user has seen every change in the diff, so fields of other managers may be taken over.
      return [
        path,
        {
          method: "PATCH",
          contentType: "application/apply-patch+yaml",
          query: { force: true },
          body,
        },
      ];
    },
  };
}

export function CreatePage() {
  const namespace = useNamespace() || "default";
  const [kind, setKind] = useParam("kind");
  const [draft, setDraft] = useState<string>();
  const [isReviewing, setReviewing] = useState(false);
  const text = draft ?? template(findResource(kind));
  const isDirty = Boolean(draft);
  useEffect(() => {
    setUnsavedChanges(isDirty);
    return () => setUnsavedChanges(false);
  }, [isDirty]);
  const ids = new Set([...Object.keys(TEMPLATES), kind].filter(findResource));
  const options = ["", ...ids].map((value) => ({
    value,
    label: findResource(value)?.kind ?? m.blank,
  }));
  const chooseTemplate = (id: string) => {
    if (!confirmLeaving()) return;
    setDraft(undefined);
    setKind(id);
  };
  const plan = () =>
    parseManifests(text).map((one, index, all) => planApply(one, all.slice(0, index), namespace));
  const onApplied = (objects: KubeObject[]) => {
    const main = objects.find((object) => fieldAt(object, "spec", "template")) ?? objects.at(-1);
    setUnsavedChanges(false);
    toast(m.applied(objects.length));
    if (main) navigate(objectPath(refTo(main)));
  };
  const actions = (
    <>
      <DeployLink />
      <Select label={m.template} value={kind} onChange={chooseTemplate} options={options} />
      <Button variant="primary" disabled={!text.trim()} onClick={() => setReviewing(true)}>
        {reviewText.title}
      </Button>
    </>
  );
  return (
    <Page fill title={m.title} subtitle={m.hint(namespace)} actions={actions}>
      <Editor value={text} onChange={setDraft} onSave={() => setReviewing(true)} />
      {isReviewing && (
        <Review plan={plan} onApplied={onApplied} onClose={() => setReviewing(false)} />
      )}
    </Page>
  );
}
