// Creates and deletes the objects of a grant, as src/cli/ctl/commands/access/objects.rs does.
import { requestJson } from "@/api/client";
import { createObject, deleteObject, findObject, patchObject } from "@/api/objects";
import {
  NAMESPACES,
  RBAC_GROUP,
  ROLES,
  ROLE_BINDINGS,
  type Resource,
  SERVICE_ACCOUNTS,
  SYSTEM_NAMESPACE,
  objectUrl,
} from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";

const m = defineMessages({
  foreign: [
    (object: string) =>
      `The ${object} was not made by a grant, which needs that name. Delete it if it is unused, and try again.`,
    (object: string) =>
      `${object} 不是由授权创建的，但授权需要使用该名称。如果它未被使用，请删除后重试。`,
  ],
  onlyView: [
    (name: string) =>
      `Only the role view can be granted in ${name}, whose accounts have rights in other namespaces.`,
    (name: string) => `${name} 中的账号在其他命名空间拥有权限，因此只能在其中授予 view 角色。`,
  ],
  noNamespace: [
    (name: string) => `The namespace ${name} does not exist.`,
    (name: string) => `命名空间 ${name} 不存在。`,
  ],
});

/** The accounts are here, because the role edit could request their tokens in its own namespace. */
export const GRANTEES_NAMESPACE = "clusterd-access";
/** Marks the objects of a grant. Its value is the granted namespace. */
export const GRANT_LABEL = "clusterd.io/access-namespace";
export const EXPIRES = "clusterd.io/access-expires";
export const ROLE_NAMES = ["view", "edit", "admin"] as const;
const PUSH_RULE = {
  apiGroups: ["clusterd.io"],
  resources: ["images"],
  verbs: ["create", "list", "delete"],
};

export interface Grantee {
  namespace: string;
  name: string;
}

export interface Issued {
  token: string;
  expirationTimestamp: string;
}

type Target = [resource: Resource, namespace: string, name: string];

export const accountName = ({ namespace, name }: Grantee) => `${namespace}.${name}`;
export const bindingName = ({ name }: Grantee) => `${GRANTEES_NAMESPACE}:${name}`;

export function granteeOf({ metadata }: KubeObject): Grantee {
  const [namespace = "", ...rest] = metadata.name.split(".");
  return { namespace, name: rest.join(".") };
}

/** The objects are in the order of their deletion, so an interrupted one leaves no access. */
function targetsOf(grantee: Grantee) {
  const push = `${bindingName(grantee)}:images`;
  return {
    account: [SERVICE_ACCOUNTS, GRANTEES_NAMESPACE, accountName(grantee)],
    binding: [ROLE_BINDINGS, grantee.namespace, bindingName(grantee)],
    pushBinding: [ROLE_BINDINGS, grantee.namespace, push],
    pushRole: [ROLES, grantee.namespace, push],
  } satisfies Record<string, Target>;
}

const isOurs = ({ metadata }: KubeObject) => metadata.labels?.[GRANT_LABEL] !== undefined;

/** Returns whether the object exists, and fails if it is somebody else's. */
async function existsAsOurs(target: Target): Promise<boolean> {
  const object = await findObject(...target);
  if (object && !isOurs(object)) throw new Error(m.foreign(`${object.kind} ${target[2]}`));
  return object !== undefined;
}

function create([resource, namespace, name]: Target, label: string, fields = {}, metadata = {}) {
  const labels = { [GRANT_LABEL]: label };
  return createObject(resource, namespace, { ...fields, metadata: { name, labels, ...metadata } });
}

export async function revoke(grantee: Grantee): Promise<void> {
  for (const target of Object.values<Target>(targetsOf(grantee))) {
    const object = await findObject(...target);
    if (object && isOurs(object)) await deleteObject(target[0], object);
  }
}

/** Replaces any earlier grant of that name. The account is new, so no older token gains the role. */
export async function grant(grantee: Grantee, role: string, seconds: number): Promise<Issued> {
  const { namespace } = grantee;
  if (role !== "view" && [GRANTEES_NAMESPACE, SYSTEM_NAMESPACE].includes(namespace))
    throw new Error(m.onlyView(namespace));
  const owner = await findObject(NAMESPACES, "", namespace);
  if (!owner) throw new Error(m.noNamespace(namespace));

  const targets = targetsOf(grantee);
  await Promise.all(Object.values<Target>(targets).map(existsAsOurs));
  const home: Target = [NAMESPACES, "", GRANTEES_NAMESPACE];
  if (!(await existsAsOurs(home))) await create(home, "");
  await revoke(grantee);

  const subjects = [
    { kind: "ServiceAccount", namespace: GRANTEES_NAMESPACE, name: accountName(grantee) },
  ];
  const bind = (target: Target, kind: string, name: string) =>
    create(target, namespace, { roleRef: { apiGroup: RBAC_GROUP, kind, name }, subjects });
  await bind(targets.binding, "ClusterRole", role);
  if (role !== "view") {
    const pushRole = await create(targets.pushRole, namespace, { rules: [PUSH_RULE] });
    await bind(targets.pushBinding, "Role", pushRole.metadata.name);
  }

  const ownerReferences = [
    { apiVersion: "v1", kind: "Namespace", name: namespace, uid: owner.metadata.uid },
  ];
  const account = await create(targets.account, namespace, {}, { ownerReferences });
  const { status } = await requestJson<{ status: Issued }>(
    objectUrl(SERVICE_ACCOUNTS, account, "token"),
    {
      method: "POST",
      body: {
        apiVersion: "authentication.k8s.io/v1",
        kind: "TokenRequest",
        spec: { expirationSeconds: seconds },
      },
    },
  );
  const annotations = { [EXPIRES]: status.expirationTimestamp };
  await patchObject({ resource: SERVICE_ACCOUNTS, object: account }, { metadata: { annotations } });
  return status;
}
