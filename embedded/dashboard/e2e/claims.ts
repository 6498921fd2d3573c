// The steps with a claim's data. They depend on no others, and each has "claim" in its name.
import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import { ctl, newPage, screenshot } from "./browser";
import { dialogButton, row, seeOnPhone } from "./page";

const CLAIM = "/ui/resources/persistentvolumeclaims/notes/data";

const APPLICATION = `apiVersion: v1
kind: Namespace
metadata: {name: notes}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: notes}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: notes}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
      containers:
      - name: db
        image: browser-test/shell:v1
        imagePullPolicy: Never
        command: [httpd, -f]
        volumeMounts: [{name: data, mountPath: /data}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: reader, namespace: notes}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: User, name: reader}]
`;

/** One host has no place for a standby copy. */
const UNPROTECTED = `apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: standby}
provisioner: local-path.clusterd.io
volumeBindingMode: WaitForFirstConsumer
parameters: {standbyInterval: 1m, keepDeleted: "0"}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: cache, namespace: notes}
spec:
  storageClassName: standby
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: cache, namespace: notes}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: data, persistentVolumeClaim: {claimName: cache}}]
  containers:
  - name: cache
    image: browser-test/shell:v1
    imagePullPolicy: Never
    command: [httpd, -f]
    volumeMounts: [{name: data, mountPath: /data}]
`;

const inPod = (script: string) => ctl("exec -i db-0 -n notes -- sh", script);

export const CLAIM_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "see a claim's pod and usage": async (page) => {
    await page.getByRole("navigation").waitFor();
    ctl("apply -f -", APPLICATION);

    await page.goto(CLAIM);
    await row(page, /^db-0 Running/).waitFor();
    await page.getByText(/B \/ 1 GiB$/).waitFor();
  },

  "back up a claim": async (page) => {
    inPod("echo saved >/data/note");
    await page.getByRole("button", { name: "Back up now" }).click();

    await row(page, /Backup Succeeded/).waitFor();
    await row(page, /Manual .* Repository/).waitFor();
    await page.getByText(/^\d+[sm] ago$/).waitFor();
  },

  "a claim can be restored on a phone": (page) => seeOnPhone(page, CLAIM, /^Restore$/),

  "restore a claim in place": async (page) => {
    inPod("echo mistake >/data/note");
    await row(page, /Manual/)
      .getByRole("button", { name: "Restore" })
      .click();
    assert.equal(await dialogButton(page, "In place").getAttribute("aria-pressed"), "true");
    assert.ok(await dialogButton(page, "Restore").isDisabled());

    await page.getByRole("dialog").getByText("db-0").waitFor();
    await page.getByLabel('Type the name "data"').fill("data");
    await screenshot(page, "confirm a restore");
    await dialogButton(page, "Restore").click();

    await row(page, /Restore Succeeded/).waitFor();
    const uid = ctl("get pvc data -n notes -o jsonpath={.metadata.uid}");
    assert.ok(ctl("get volumeoperations -n notes -o jsonpath={..claimUid}").includes(uid));

    await row(page, /Replaced .* Node /).waitFor();
    await row(page, /^db-0 Running/).waitFor();
    assert.equal(inPod("read note </data/note; echo $note"), "saved");
  },

  "restore into a new claim": async (page) => {
    await row(page, /Manual/)
      .getByRole("button", { name: "Restore" })
      .click();
    await dialogButton(page, "Into a new PVC").click();
    await page.getByLabel("Name of the new PVC").fill("Data copy");
    await page.getByText("A name has up to 253 lower-case letters").waitFor();
    assert.ok(await dialogButton(page, "Restore").isDisabled());

    await page.getByLabel("Name of the new PVC").fill("data");
    assert.ok(await dialogButton(page, "Restore").isDisabled());

    await page.getByLabel("Name of the new PVC").fill("data-copy");
    await dialogButton(page, "Restore").click();
    await page.getByRole("dialog").waitFor({ state: "detached" });

    await page.goto(`${CLAIM}-copy`);
    await row(page, /Restore Succeeded restored PVC data-copy/).waitFor();
    await page.getByText("No pod uses this PVC").waitFor();

    await page.goto("/ui/applications/notes/labels/db?tab=volumes");
    await page.getByRole("link", { name: "data-copy", exact: true }).first().waitFor();
  },

  "a reader sees a claim's backups but no buttons": async (page) => {
    const browser = page.context().browser();
    assert.ok(browser);
    const faults: string[] = [];
    const reader = await newPage(browser, new URL(page.url()).origin, faults);
    await reader.goto(ctl("dashboard --as reader -n notes"));
    await reader.getByRole("navigation").waitFor();

    const review = reader.waitForResponse((response) =>
      Boolean(response.request().postData()?.includes("volumeoperations")),
    );
    await reader.goto(CLAIM);
    await review;
    await row(reader, /Manual/).waitFor();

    assert.equal(await reader.getByRole("button", { name: /Back up|Restore|Delete/ }).count(), 0);
    assert.deepEqual(faults, []);
    await reader.close();
  },

  "a claim without its standby copy is reported": async (page) => {
    ctl("apply -f -", UNPROTECTED);
    await page.goto("/ui/overview");
    await page.getByText("A standby fails or is outdated").first().waitFor();
  },

  "a warning comes before a claim is deleted": async (page) => {
    await page.goto(CLAIM);
    await page.getByRole("button", { name: "Delete" }).click();
    await page.getByText("The node keeps the data for 24h").waitFor();
    await page.getByText(/The last backup was \d+[sm] ago/).waitFor();
  },

  "a namespace's warning covers each claim": async (page) => {
    await page.goto("/ui/resources/namespaces");
    await page.getByRole("link", { name: "notes", exact: true }).click();
    await page.getByRole("button", { name: "Delete" }).click();

    const dialog = page.getByRole("dialog");
    await dialog.getByText("clusterd ctl volume undelete data -n notes").waitFor();
    assert.match(await dialog.getByRole("alert").innerText(), /PVC cache.*erased at once/s);
    await screenshot(page, "confirm deleting a namespace");

    await dialog.getByRole("textbox").fill("notes");
    await dialogButton(page, "Delete").click();
    await dialog.waitFor({ state: "detached" });
    ctl("wait --for=delete namespace/notes --timeout 120s");
  },
};
