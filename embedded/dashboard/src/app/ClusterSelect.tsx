// Switches between the clusters of a federation. Without federation it shows nothing.
import { member, memberName } from "@/api/cluster";
import { defineMessages } from "@/i18n";
import { useClusters } from "@/pages";
import { hasCondition } from "@/pages/shared/pods";
import { clusterHref, useNamespace, usePath } from "@/router";
import { Select } from "@/ui";

const m = defineMessages({
  cluster: ["Cluster", "集群"],
  hub: ["Hub", "中心集群"],
  notReady: [(name: string) => `${name} (not ready)`, (name: string) => `${name}（未就绪）`],
});

export function ClusterSelect() {
  const { data = [] } = useClusters();
  const [path, namespace] = [usePath(), useNamespace()];
  // The hub and the current cluster are offered even if the user may not list clusters.
  const labels = new Map([
    [member, member],
    ["", m.hub],
  ]);
  for (const cluster of data) {
    const { name } = cluster.metadata;
    labels.set(memberName(cluster), hasCondition(cluster, "Ready") ? name : m.notReady(name));
  }
  if (labels.size < 2) return null;
  const options = [...labels.keys()]
    .sort()
    .map((value) => ({ value, label: labels.get(value) ?? "" }));
  // The other cluster may not have this object, so its list is opened.
  const page = path.split("/").slice(0, 3).join("/");
  const select = (name: string) => location.assign(clusterHref(name, page, namespace));
  return <Select label={m.cluster} value={member} onChange={select} options={options} />;
}
