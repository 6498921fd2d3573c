// Drains a node. The node has no host, so that the pods of the other steps keep running.
import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import { ctl, screenshot } from "./browser";
import { button, confirm, dialogButton, row, seeOnPhone, visit } from "./page";

const NODE_PAGE = "/ui/resources/nodes/spare";

const SETUP = `apiVersion: v1
kind: Namespace
metadata: {name: drain}
---
apiVersion: v1
kind: Node
metadata: {name: spare}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: operator, namespace: drain}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: drain-data}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Mi}
  claimRef: {namespace: drain, name: data}
  csi: {driver: local-path.clusterd.io, volumeHandle: drain-data, volumeAttributes: {node: spare}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: drain}
spec:
  storageClassName: ""
  volumeName: drain-data
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Mi}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: drain-cordon}
rules:
- {apiGroups: [""], resources: [nodes, pods], verbs: [get, list]}
- {apiGroups: [""], resources: [nodes], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: drain-cordon}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: drain-cordon}
subjects: [{kind: User, name: drain-operator}]
`;

/** Creates a pod on the node, which ends at once when it is evicted. */
function createPod(name: string, metadata: object = {}, volumes: object[] = []): void {
  const spec = {
    nodeName: "spare",
    serviceAccountName: "operator",
    terminationGracePeriodSeconds: 0,
    tolerations: [{ operator: "Exists" }],
    containers: [{ name: "app", image: "browser-test/shell:v1" }],
    volumes,
  };
  const pod = { apiVersion: "v1", kind: "Pod", metadata: { name, ...metadata }, spec };
  ctl("create -n drain -f -", JSON.stringify(pod));
}

const pods = () => ctl("get pods -n drain -o name").split("\n").filter(Boolean);
const see = (page: Page, text: string | RegExp) =>
  page.getByRole("main").getByText(text).first().waitFor();

async function openDialog(page: Page): Promise<void> {
  await button(page, "Drain").click();
  await page.getByRole("dialog").getByLabel("without a controller").check();
}

export const DRAIN_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "drain: a NodeDrain gives no right to evict": () => {
    ctl("apply -f -", SETUP);
    createPod("shown");

    assert.match(ctl("drain spare --force --dry-run"), /evicting pod drain\/shown \(dry run\)/);
    assert.throws(() => ctl("drain spare --force --as drain-nobody"), /forbidden/);
    assert.throws(
      () => ctl("drain spare --force --as drain-operator"),
      /User "drain-operator" cannot create resource "pods\/eviction"/,
    );
    assert.deepEqual(pods(), ["pod/shown"]);
    ctl("uncordon spare");
    return Promise.resolve();
  },

  "drain: the consent covers only the pods that were shown": async (page) => {
    await visit(page, NODE_PAGE);
    await openDialog(page);
    createPod("late");
    await dialogButton(page, "Drain").click();

    await see(page, "which the confirmation did not give: drain/late");
    assert.deepEqual(pods(), ["pod/late", "pod/shown"]);
    await confirm(page, "Uncordon");
    await button(page, "Cordon").waitFor();
  },

  "drain: it survives a new theme and a reload, and can be stopped and resumed": async (page) => {
    const uid = ctl("get serviceaccount operator -n drain -o jsonpath={.metadata.uid}");
    const owner = { apiVersion: "v1", kind: "ServiceAccount", name: "operator", uid };
    createPod(
      "db",
      { ownerReferences: [{ ...owner, controller: true }], finalizers: ["example.com/hold"] },
      [{ name: "data", persistentVolumeClaim: { claimName: "data" } }],
    );
    ctl("wait pv/drain-data --for=jsonpath={.status.phase}=Bound --timeout=120s");

    await openDialog(page);
    await row(page, /drain\/db Stays Pending until the uncordon/).waitFor();
    await screenshot(page, "drain: the plan");
    await dialogButton(page, "Drain").click();
    await row(page, /drain\/db Terminating/).waitFor();

    await page.emulateMedia({ colorScheme: "dark" });
    await page.reload();
    await page.emulateMedia({ colorScheme: "light" });
    await see(page, "The node is being drained");
    await button(page, "Stop").click();
    await seeOnPhone(page, NODE_PAGE, "The drain is stopped");

    ctl('patch pod db -n drain --type merge -p {"metadata":{"finalizers":null}}');
    await button(page, "Resume").click();
    await see(page, "those that no other node can run stay Pending");
    assert.equal(await page.getByText("The node is drained").count(), 0);
    assert.deepEqual(pods(), []);
  },

  "drain: an uncordon ends it": async (page) => {
    createPod("held", { finalizers: ["example.com/hold"] });
    await openDialog(page);
    await dialogButton(page, "Drain").click();
    await row(page, /drain\/held Terminating/).waitFor();

    await confirm(page, "Uncordon");
    await see(page, "the node was uncordoned");

    await visit(page, "/ui/overview");
    ctl('patch pod held -n drain --type merge -p {"metadata":{"finalizers":null}}');
    ctl("delete nodedrains --field-selector spec.node=spare");
    ctl("delete -f -", SETUP);
  },
};
