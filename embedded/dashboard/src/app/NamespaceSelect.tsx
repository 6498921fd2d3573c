// Selects the namespace. A user who may not list namespaces types its name.
import { useCan, useTable } from "@/api/hooks";
import { NAMESPACES } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { setParams, useNamespace } from "@/router";
import { savedStore } from "@/store";
import { Select } from "@/ui";

const m = defineMessages({
  namespace: ["Namespace", "命名空间"],
  all: ["All namespaces", "所有命名空间"],
});

/** The namespace that was typed last, as the default of the next visit. */
export const lastNamespace = savedStore("clusterd.namespace");

export function NamespaceSelect() {
  const current = useNamespace();
  const mayList = useCan("list", NAMESPACES);
  const { data = [] } = useTable(mayList ? NAMESPACES : undefined);
  const select = (namespace: string) => setParams({ namespace }, { push: true });
  if (mayList === false) {
    const commit = ({ value }: HTMLInputElement) => {
      if (value.trim() === current) return;
      lastNamespace.set(value.trim());
      select(value.trim());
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
