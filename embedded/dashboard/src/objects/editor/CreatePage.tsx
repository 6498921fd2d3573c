// Creates or updates objects from YAML, with server-side apply.
import { useState } from "react";
import { ApiError, sleep, toApiError } from "@/api/client";
import { findObject } from "@/api/objects";
import { discover, findKind, findResource, resourceUrl } from "@/api/resources";
import { type KubeObject, fieldAt } from "@/api/types";
import { useDraft } from "@/drafts";
import { defineMessages } from "@/i18n";
import { confirmLeaving, navigate, objectPath, useNamespace, useParam } from "@/router";
import { Button, Page, Select, toast } from "@/ui";
import { refTo } from "../cells";
import { DeployLink } from "../deploy/DeployLink";
import { type Change, send } from "./changes";
import { Editor } from "./Editor";
import { Review, reviewText } from "./Review";
import { type Manifest, readManifests } from "./server";
import { TEMPLATES, template } from "./templates";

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
  unknown: [
    (kind: string) => `The server has no kind ${kind}.`,
    (kind: string) => `服务器没有 ${kind} 类型。`,
  ],
  applied: [
    (n: number) => (n === 1 ? "Applied 1 object" : `Applied ${n} objects`),
    (n: number) => `已应用 ${n} 个对象`,
  ],
});

/** Returns the resource of a manifest. Discovery is repeated while the kind is unknown. */
async function locate({ apiVersion, kind }: Manifest, attempts: number) {
  for (let attempt = 0; attempt < attempts && !findKind(apiVersion, kind); attempt += 1) {
    await sleep(300 * attempt);
    await discover();
  }

  const resource = findKind(apiVersion, kind);
  if (!resource) throw new ApiError(404, m.unknown(`${kind} (${apiVersion})`));
  return { ...resource, version: apiVersion.split("/").at(-1) ?? "" };
}

function planApply(manifest: Manifest, defaultNamespace: string): Change {
  const { apiVersion, kind, metadata } = manifest;
  const { name, generateName } = metadata;
  const namespace = metadata.namespace || defaultNamespace;
  const isNamespaced = findKind(apiVersion, kind)?.namespaced;

  return {
    title: `${kind} ${isNamespaced ? `${namespace}/` : ""}${name ?? generateName}`,
    manifest,
    defines: (later) =>
      kind === "CustomResourceDefinition" &&
      fieldAt(manifest, "spec", "names", "kind") === later.kind,
    read: async () => {
      try {
        return name ? await findObject(await locate(manifest, 1), namespace, name) : undefined;
      } catch (error) {
        if (toApiError(error).code !== 404) throw error;
        return undefined;
      }
    },
    write: async (current, isDryRun) => {
      const resource = await locate(manifest, isDryRun ? 1 : DISCOVERY_ATTEMPTS);
      const path = resourceUrl(resource, namespace, name);
      if (!name) return send(path, { method: "POST", body: manifest }, isDryRun);

      // The user has seen every change in the diff, so fields of other managers may be taken over.
      const resourceVersion = current?.metadata.resourceVersion;
      const options = {
        method: "PATCH",
        contentType: "application/apply-patch+yaml",
        query: { force: true },
        body: { ...manifest, metadata: { ...metadata, resourceVersion } },
      };
      return send(path, options, isDryRun);
    },
  };
}

export function CreatePage() {
  const namespace = useNamespace() || "default";
  const [kind, setKind] = useParam("kind");
  const [draft, setDraft] = useDraft<string>();
  const [isReviewing, setReviewing] = useState(false);
  const [isCleared, setCleared] = useState(false);
  const text = draft ?? (isCleared ? "" : template(findResource(kind)));
  const onChange = (typed: string) => {
    setCleared(typed === "");
    setDraft(typed || undefined);
  };

  const ids = new Set([...Object.keys(TEMPLATES), kind].filter(findResource));
  const options = ["", ...ids].map((value) => ({
    value,
    label: findResource(value)?.kind ?? m.blank,
  }));
  const chooseTemplate = (id: string) => {
    if (!confirmLeaving()) return;
    setCleared(false);
    setKind(id);
  };

  const plan = async () => (await readManifests(text)).map((one) => planApply(one, namespace));
  const onApplied = (objects: KubeObject[]) => {
    const main = objects.find((object) => fieldAt(object, "spec", "template")) ?? objects.at(-1);
    setDraft(undefined);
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
      <Editor value={text} onChange={onChange} onSave={() => setReviewing(true)} />
      {isReviewing && (
        <Review plan={plan} onApplied={onApplied} onClose={() => setReviewing(false)} />
      )}
    </Page>
  );
}
