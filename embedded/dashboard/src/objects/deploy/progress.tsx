// Remembers which objects the deploy form has created, so that it can continue after an interruption.
import { useState } from "react";
import { toApiError } from "@/api/client";
import { FIELD_MANAGER, deleteObject, findObject } from "@/api/objects";
import { type Resource, resourceUrl } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Button, FormDialog, Notice } from "@/ui";
import { type Change, send } from "../editor/changes";
import { mergeEdit } from "../editor/server";
import { type Application, type Planned, planApplication } from "./manifests";

const m = defineMessages({
  created: [
    (titles: string) => `The interrupted attempt has created: ${titles}.`,
    (titles: string) => `被中断的尝试已创建：${titles}。`,
  ],
  hint: [
    "Review changes continues from there. Objects that the form no longer needs stay, unless you delete them.",
    "点击“预览更改”将从中断处继续。表单不再需要的对象会保留，除非你将其删除。",
  ],
  deleteThem: ["Delete them", "删除这些对象"],
  deleteHint: [
    "These objects are deleted, with any data in their volumes:",
    "将删除以下对象及其存储卷中的所有数据：",
  ],
});

interface Sent extends Planned {
  namespace: string;
  /** Missing if the request got no answer, so that the object may or may not exist. */
  uid?: string;
}

/**
 * The objects that were sent, by title. It is part of the draft, and is changed in place, because a request
 * can end after its page has gone.
 */
export type Progress = Map<string, Sent>;

/** Returns the object, unless it is missing or somebody else has created it. */
async function findOwn({ resource, namespace, manifest, uid }: Sent) {
  const found = await findObject(resource as Resource, namespace, manifest.metadata.name);

  const isOwn = uid
    ? found?.metadata.uid === uid
    : found?.metadata.managedFields?.some(({ manager }) => manager === FIELD_MANAGER);
  return isOwn ? found : undefined;
}

function planChange(planned: Planned, namespace: string, progress: Progress): Change {
  const { resource, manifest } = planned;
  const title = `${resource.kind} ${namespace}/${manifest.metadata.name}`;

  // An object is created and not applied, so that a name in use is refused.
  const create = async (isDryRun: boolean) => {
    try {
      const options = { method: "POST", body: manifest };
      return await send(resourceUrl(resource, namespace), options, isDryRun);
    } catch (error) {
      const { code } = toApiError(error);
      const mayExist = !isDryRun && (code === 0 || code >= 500);
      if (mayExist) progress.set(title, { ...planned, namespace });
      throw error;
    }
  };

  // The user may have changed the form since the earlier attempt.
  const update = async (current: KubeObject, isDryRun: boolean) => {
    const base = progress.get(title)?.manifest ?? manifest;
    const { object } = await mergeEdit(base, JSON.stringify(manifest), current);
    const path = resourceUrl(resource, namespace, manifest.metadata.name);
    return send(path, { method: "PUT", body: object }, isDryRun);
  };

  return {
    title,
    isResumed: progress.has(title),
    read: async () => {
      const sent = progress.get(title);
      return sent && (await findOwn(sent));
    },
    write: async (current, isDryRun) => {
      const written = await (current ? update(current, isDryRun) : create(isDryRun));
      if (!isDryRun)
        progress.set(title, { ...planned, namespace, uid: written.object.metadata.uid });
      return written;
    },
  };
}

export function planChanges(application: Application, progress: Progress): Change[] {
  return planApplication(application).map((one) =>
    planChange(one, application.namespace, progress),
  );
}

/** Names what an interrupted attempt has left, and offers to delete it. */
export function ProgressNotice({ progress }: { progress: Progress }) {
  const [isAsking, setAsking] = useState(false);
  const created = [...progress].filter(([, sent]) => sent.uid);
  const titles = created.map(([title]) => title).join(", ");
  if (created.length === 0) return null;

  const deleteAll = async () => {
    for (const [title, sent] of created.toReversed()) {
      const found = await findOwn(sent);
      if (found) await deleteObject(sent.resource, found);
      progress.delete(title);
    }
  };

  return (
    <>
      <Notice tone="info" title={m.created(titles)}>
        <p>{m.hint}</p>
        <Button onClick={() => setAsking(true)}>{m.deleteThem}</Button>
      </Notice>
      {isAsking && (
        <FormDialog
          danger
          title={m.deleteThem}
          label={m.deleteThem}
          run={deleteAll}
          onClose={() => setAsking(false)}
        >
          <p>{m.deleteHint}</p>
          <p>{titles}</p>
        </FormDialog>
      )}
    </>
  );
}
