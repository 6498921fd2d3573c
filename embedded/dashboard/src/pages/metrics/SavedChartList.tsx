// Draws the saved charts of the selected namespace.
import { ChartLine, Trash2 } from "lucide-react";
import { useState } from "react";
import { request } from "@/api/client";
import { useCan, useList } from "@/api/hooks";
import { CONFIG_MAPS, objectUrl } from "@/api/resources";
import type { ConfigMap } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Confirm } from "@/objects/actions/Confirm";
import { Link, useNamespace, useParam } from "@/router";
import { Badge, Button, Card, Empty, ErrorNotice } from "@/ui";
import { ChangeMarks } from "../changes/marks";
import { Chart } from "../shared/Chart";
import { FeatureAsync, WarningsBadge } from "../shared/availability";
import { explorerPath } from "../shared/prometheus";
import { useTimeRange } from "../shared/timeRange";
import { SERIES_DRAWN, useGraph } from "./graph";
import { CHART_SELECTOR, fromConfigMap } from "./savedCharts";

const m = defineMessages({
  label: ["Saved charts", "已保存的图表"],
  explore: ["Query", "查询"],
  empty: ["No samples in this time range", "此时间范围内没有数据"],
  drawn: [
    (shown: number, total: number) => `${shown} of ${total} series`,
    (shown: number, total: number) => `${total} 个序列中的 ${shown} 个`,
  ],
  delete: ["Delete", "删除"],
  deleteHint: [
    (title: string) => `The chart "${title}" is deleted for everybody. Its samples stay.`,
    (title: string) => `将为所有人删除图表“${title}”，其数据会保留。`,
  ],
  deleted: ["deleted", "已删除"],
  more: [(n: number) => `Show more (${n} hidden)`, (n: number) => `显示更多（还有 ${n} 项）`],
});

/** Each chart that is shown repeats its query. */
const CHARTS_SHOWN = 12;
const CHART_HEIGHT = 190;

function DeleteChart({ stored, title }: { stored: ConfigMap; title: string }) {
  const [isOpen, setOpen] = useState(false);
  const { namespace, name } = stored.metadata;
  if (!useCan("delete", CONFIG_MAPS, { namespace, name })) return null;

  return (
    <>
      <Button variant="ghost" icon={Trash2} title={m.delete} onClick={() => setOpen(true)} />
      {isOpen && (
        <Confirm
          danger
          resource={CONFIG_MAPS}
          object={stored}
          label={m.delete}
          done={m.deleted}
          run={() => request(objectUrl(CONFIG_MAPS, stored), { method: "DELETE" })}
          onClose={() => setOpen(false)}
        >
          <p>{m.deleteHint(title)}</p>
        </Confirm>
      )}
    </>
  );
}

function SavedChartCard({ stored }: { stored: ConfigMap }) {
  const { title, query, unit, namespace } = fromConfigMap(stored);
  const state = useGraph({ query, namespace, range: useTimeRange() });
  const [range] = useParam("range");

  const explorer = explorerPath(query, { range, unit, namespace });
  const total = state.data?.total ?? 0;
  const actions = (
    <>
      {total > SERIES_DRAWN && <Badge tone="warn">{m.drawn(SERIES_DRAWN, total)}</Badge>}
      <WarningsBadge warnings={state.data?.warnings ?? []} />
      {namespace && <Badge>{namespace}</Badge>}
      <Link to={explorer}>{m.explore}</Link>
      <DeleteChart stored={stored} title={title} />
    </>
  );

  return (
    <Card title={title} actions={actions}>
      <div className="usage-chart" style={{ minHeight: CHART_HEIGHT }}>
        <FeatureAsync feature="monitoring" state={state}>
          {({ data }) =>
            total > 0 ? (
              <Chart label={title} data={data} unit={unit} height={CHART_HEIGHT} />
            ) : (
              <Empty title={m.empty} icon={ChartLine} />
            )
          }
        </FeatureAsync>
      </div>
    </Card>
  );
}

export function SavedChartList() {
  const namespace = useNamespace();
  const { data, error } = useList(CONFIG_MAPS, { namespace, labelSelector: CHART_SELECTOR });
  const [limit, setLimit] = useState(CHARTS_SHOWN);
  if (!data?.length) return error?.code === 403 ? null : <ErrorNotice error={error} />;

  const charts = data.toSorted((a, b) =>
    fromConfigMap(a).title.localeCompare(fromConfigMap(b).title),
  );
  return (
    <section className="stack" aria-label={m.label}>
      <div className="usage-grid">
        <ChangeMarks namespace={namespace}>
          {charts.slice(0, limit).map((stored) => (
            <SavedChartCard key={stored.metadata.uid} stored={stored} />
          ))}
        </ChangeMarks>
      </div>
      {charts.length > limit && (
        <Button onClick={() => setLimit(limit + CHARTS_SHOWN)}>
          {m.more(charts.length - limit)}
        </Button>
      )}
    </section>
  );
}
