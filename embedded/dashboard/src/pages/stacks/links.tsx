// The links to the stack editor, for those who may use it.
import { Pencil, Plus } from "lucide-react";
import { useCan } from "@/api/hooks";
import { useIsServed } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { STACKS, type Stack, stackName } from "@/objects/stacks";
import { Link, useNamespace } from "@/router";
import { applicationPath } from "../applications/model";
import "./stacks.css";

export const linkText = defineMessages({
  new: ["New application", "新建应用"],
  all: ["Edit", "编辑"],
  variables: ["Edit the variables", "编辑变量"],
});

export function stackPath(stack: Stack): string {
  const namespace = stack.metadata.namespace ?? "";
  return applicationPath({ kind: "stack", namespace, name: stackName(stack) });
}

export function useMayChange({ metadata: { namespace, name } }: Stack): boolean {
  return useCan("patch", STACKS, { namespace, name }) === true;
}

export function NewApplicationLink() {
  const mayCreate = useCan("create", STACKS, { namespace: useNamespace() });
  if (!useIsServed(STACKS) || !mayCreate) return null;

  return (
    <Link className="button button-primary" to="/new">
      <Plus size={15} />
      {linkText.new}
    </Link>
  );
}

export function EditLink({ stack, part }: { stack: Stack; part: "all" | "variables" }) {
  if (!useMayChange(stack)) return null;

  const query = part === "all" ? "" : `?part=${part}`;
  return (
    <Link className="button edit-link" to={`${stackPath(stack)}/edit${query}`}>
      <Pencil size={15} />
      {linkText[part]}
    </Link>
  );
}
