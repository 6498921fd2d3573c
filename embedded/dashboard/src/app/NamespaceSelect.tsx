// Selects the namespace. A user who may not list namespaces types its name.
import { useEffect } from "react";
import { withQuery } from "@/api/client";
import { useCan, useTable } from "@/api/hooks";
import { NAMESPACES } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { navigate, setParams, useNamespace, usePath } from "@/router";
import { savedStore } from "@/store";
import { Select } from "@/ui";

const m = defineMessages({
  namespace: ["Namespace", "命名空间"],
  all: ["All namespaces", "所有命名空间"],
});

/** The namespace that was typed last, as the default of the next visit. */
export const lastNamespace = savedStore("clusterd.namespace");

/** Returns the namespace of the object or application at `path`, and the path of its list. */
function subjectOf(path: string): { namespace: string; list: string } | undefined {
  const [root, first = "", second = "", name] = path.slice(1).split("/");
  if (!name) return undefined;
  if (root === "applications") return { namespace: first, list: "/" };
  return root === "resources" ? { namespace: second, list: `/resources/${first}` } : undefined;
}

/** Never names another namespace than that of the object on the page. */
export function NamespaceSelect() {
  const current = useNamespace();
  const subject = subjectOf(usePath());
  const shown = subject?.namespace;
  useEffect(() => {
    if (shown && current && current !== shown) setParams({ namespace: shown });
  }, [shown, current]);

  const mayList = useCan("list", NAMESPACES);
  const { data = [] } = useTable(mayList ? NAMESPACES : undefined);
  const select = (namespace: string) => {
    if (subject && namespace && namespace !== shown)
      navigate(withQuery(subject.list, { namespace }));
    else setParams({ namespace }, { push: true });
  };

  if (mayList === false) {
    const commit = (input: HTMLInputElement) => {
      const typed = input.value.trim();
      if (typed === current) return;

      // The user may decide to stay on a page with unsaved changes.
      input.value = current;
      lastNamespace.set(typed);
      select(typed);
    };
    return (
      <input
        key={current}
        className="input"
        aria-label={m.namespace}
        title={m.namespace}
        placeholder={m.all}
        defaultValue={current}
        onBlur={(event) => commit(event.target)}
        onKeyDown={(event) => event.key === "Enter" && commit(event.currentTarget)}
      />
    );
  }
  const all = new Set(["", ...data.map(({ metadata }) => metadata.name), current]);
  const options = [...all].map((value) => ({ value, label: value || m.all }));
  return <Select label={m.namespace} value={current} onChange={select} options={options} />;
}
