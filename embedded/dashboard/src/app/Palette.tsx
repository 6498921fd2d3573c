// The command palette: finds pages, applications, host names, kinds and common objects.
import { type KeyboardEvent, useState } from "react";
import { useList, useTable } from "@/api/hooks";
import {
  CONFIG_MAPS,
  CRON_JOBS,
  DAEMON_SETS,
  DEPLOYMENTS,
  INGRESSES,
  JOBS,
  NAMESPACES,
  NODES,
  PODS,
  PVCS,
  SECRETS,
  SERVICES,
  STATEFUL_SETS,
  servedResources,
} from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import { kindTitle } from "@/objects/names";
import { useApplications } from "@/pages";
import { applicationPath, hostOf } from "@/pages/applications/model";
import { routingOf } from "@/pages/shared/routes";
import { listPath, navigate, objectPath, useNamespace } from "@/router";
import { Dialog, Empty } from "@/ui";
import { names, usePages } from "./navigation";

const RESULTS_MAX = 12;
const m = defineMessages({
  title: ["Go to", "跳转到"],
  hint: ["Application, host name, page, kind or object", "应用、主机名、页面、类型或对象"],
  application: ["Application", "应用"],
  page: ["Page", "页面"],
  create: ["Create", "创建"],
  none: ["No matches", "没有匹配项"],
});

interface Entry {
  title: string;
  detail: string;
  aliases?: string[];
  path: () => string;
}

function objectEntry({ apiVersion, kind, metadata: { namespace, name } }: KubeObject): Entry {
  return {
    title: name,
    detail: namespace ? `${kind} · ${namespace}` : kind,
    path: () => objectPath({ apiVersion, kind, namespace, name }),
  };
}

function useEntries(withObjects: boolean): Entry[] {
  const selection = { namespace: useNamespace() };
  const objects = [
    useTable(withObjects ? DEPLOYMENTS : undefined, selection),
    useTable(withObjects ? STATEFUL_SETS : undefined, selection),
    useTable(withObjects ? DAEMON_SETS : undefined, selection),
    useTable(withObjects ? CRON_JOBS : undefined, selection),
    useTable(withObjects ? SERVICES : undefined, selection),
    useTable(withObjects ? NODES : undefined),
    useTable(withObjects ? NAMESPACES : undefined),
    useTable(withObjects ? PVCS : undefined, selection),
    useTable(withObjects ? CONFIG_MAPS : undefined, selection),
    useTable(withObjects ? SECRETS : undefined, selection),
    useTable(withObjects ? JOBS : undefined, selection),
    useTable(withObjects ? PODS : undefined, selection),
  ].flatMap(({ data }) => data ?? []);
  const ingresses = useList(withObjects ? INGRESSES : undefined, selection).data ?? [];
  const report = useApplications(withObjects ? selection.namespace : undefined).data;
  const pages = usePages();
  const listable = servedResources.get().filter(({ verbs }) => verbs.includes("list"));
  return [
    ...pages.map(({ name, path }) => ({
      title: names[name],
      detail: m.page,
      aliases: [name],
      path: () => path,
    })),
    { title: m.create, detail: m.page, path: () => "/create" },
    ...(report?.applications ?? []).flatMap((application) => {
      const { namespace, name, sites } = application;
      return [...new Set([name, ...sites.map(hostOf)])].map((title) => ({
        title,
        detail: `${m.application} · ${title === name ? namespace : `${namespace}/${name}`}`,
        path: () => applicationPath(application),
      }));
    }),
    ...listable.map((resource) => ({
      title: kindTitle(resource),
      detail: resource.group || "core",
      aliases: [resource.plural, resource.kind.toLowerCase(), ...resource.shortNames],
      path: () => listPath(resource),
    })),
    ...ingresses.map((ingress) => ({ ...objectEntry(ingress), aliases: routingOf(ingress).hosts })),
    ...objects.map(objectEntry),
  ];
}

/** Returns the entries that contain every word: exact matches first, then those that start with it. */
function search(entries: Entry[], query: string): Entry[] {
  const words = query.split(/\s+/);
  const ranked = entries.flatMap((entry) => {
    const keys = [entry.title.toLowerCase(), ...(entry.aliases ?? [])];
    const text = `${keys.join(" ")} ${entry.detail.toLowerCase()}`;
    if (!words.every((word) => text.includes(word))) return [];
    const rank = keys.includes(query) ? 0 : keys.some((key) => key.startsWith(query)) ? 1 : 2;
    return [{ entry, rank }];
  });
  ranked.sort((a, b) => a.rank - b.rank);
  return ranked.slice(0, RESULTS_MAX).map(({ entry }) => entry);
}

/** A pasted URL stands for its host name. */
function searchText(query: string): string {
  return query
    .trim()
    .toLowerCase()
    .replace(/^https?:\/\/([^/:?#]*).*/, "$1");
}

export function Palette({ onClose }: { onClose: () => void }) {
  const [{ query, position }, setState] = useState({ query: "", position: 0 });
  const results = search(useEntries(query !== ""), searchText(query));
  const selected = Math.min(position, results.length - 1);
  const open = (entry: Entry | undefined) => {
    if (!entry) return;
    onClose();
    navigate(entry.path());
  };
  const onKeyDown = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: results.length - 1 }[event.key];
    if (step === undefined || results.length === 0 || event.nativeEvent.isComposing) return;
    event.preventDefault();
    setState({ query, position: (selected + step) % results.length });
  };
  return (
    <Dialog title={m.title} onClose={onClose} onSubmit={() => open(results[selected])}>
      <input
        className="input"
        role="combobox"
        aria-label={m.hint}
        aria-expanded
        aria-controls="palette"
        aria-activedescendant={`palette-${selected}`}
        placeholder={m.hint}
        spellCheck={false}
        value={query}
        onChange={(event) => setState({ query: event.target.value, position: 0 })}
        onKeyDown={onKeyDown}
      />
      <div id="palette" className="palette" role="listbox" aria-label={m.title}>
        {results.map((entry, index) => (
          <div
            key={index}
            id={`palette-${index}`}
            role="option"
            aria-selected={index === selected}
            onClick={() => open(entry)}
          >
            <span className="truncate">{entry.title}</span>
            <span className="muted">{entry.detail}</span>
          </div>
        ))}
      </div>
      {results.length === 0 && <Empty title={m.none} />}
    </Dialog>
  );
}
