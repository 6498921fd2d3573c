// The host names that lead to a stack's services.
import { Plus, X } from "lucide-react";
import { useId } from "react";
import { defineMessages } from "@/i18n";
import { Button, Card, Notice, Prose, TextField } from "@/ui";
import { useApplications } from "../../applications/hooks";
import type { Preview } from "../service";
import { type SectionProps, type SiteRow, siteRows } from "./form";

const m = defineMessages({
  title: ["Sites", "站点"],
  hint: [
    "A site is a host name that leads to a service. Its DNS record must point to the cluster.",
    "站点是指向某个服务的主机名。其 DNS 记录必须指向集群。",
  ],
  host: ["Host name", "主机名"],
  service: ["Service", "服务"],
  add: ["Add a site", "添加站点"],
  remove: ["Remove this site", "移除此站点"],
  inFile: [
    (sites: string) => `The file names these sites: ${sites}.`,
    (sites: string) => `文件中指定了以下站点：${sites}。`,
  ],
  https: ["Each site gets a certificate for HTTPS.", "每个站点都会获得用于 HTTPS 的证书。"],
  noHttps: [
    "Automatic certificates are off, so a new site has no HTTPS. Turn them on with `clusterd acme enable`.",
    "自动证书未启用，因此新站点没有 HTTPS。请使用 `clusterd acme enable` 启用。",
  ],
});

interface Props extends SectionProps {
  preview: Preview | undefined;
  namespace: string;
}

export function SiteFields({ form, source, change, preview, namespace }: Props) {
  const listId = useId();
  const hasAcme = useApplications(namespace).data?.hasAutomaticCertificates;
  const rows = form.sites ?? siteRows(source?.sites ?? []);
  const set = (index: number, row: SiteRow) => change({ sites: rows.with(index, row) });

  const services = preview?.services ?? [];
  // A guess could publish a database, so the user chooses unless there is only one candidate.
  const candidates =
    services.length > 1 ? services.filter(({ ports }) => ports.length > 0) : services;
  const suggested = candidates.length === 1 ? candidates[0]?.name : undefined;
  const add = () => change({ sites: [...rows, { service: suggested ?? "", host: "" }] });

  const hosts = new Set(preview?.sites.map(({ host }) => host));
  const ofFile = [...hosts].filter((host) => !rows.some((row) => row.host.startsWith(host)));

  return (
    <Card title={m.title}>
      <div className="stack stack-notice">
        <p className="muted">
          {m.hint} {hasAcme && m.https}
        </p>
        {rows.map((row, index) => (
          <div key={index} className="field-row">
            <TextField
              label={m.host}
              placeholder="shop.example.com"
              value={row.host}
              onChange={(host) => set(index, { ...row, host: host.trim() })}
            />
            <TextField
              label={m.service}
              list={listId}
              required={row.host !== ""}
              value={row.service}
              onChange={(service) => set(index, { ...row, service: service.trim() })}
            />
            <Button
              variant="ghost"
              icon={X}
              title={m.remove}
              onClick={() => change({ sites: rows.toSpliced(index, 1) })}
            />
          </div>
        ))}
        <datalist id={listId}>
          {services.map(({ name }) => (
            <option key={name} value={name} />
          ))}
        </datalist>
        {ofFile.length > 0 && <p>{m.inFile(ofFile.join(", "))}</p>}
        {rows.length > 0 && hasAcme === false && (
          <Notice tone="warn">
            <Prose text={m.noHttps} />
          </Notice>
        )}
        <Button icon={Plus} onClick={add}>
          {m.add}
        </Button>
      </div>
    </Card>
  );
}
