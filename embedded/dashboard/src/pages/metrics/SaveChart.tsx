// The button and dialog that save the explorer's query as a chart.
import { Save } from "lucide-react";
import { useState } from "react";
import { request } from "@/api/client";
import { useCan, useOperation } from "@/api/hooks";
import { FIELD_MANAGER } from "@/api/objects";
import { CONFIG_MAPS, resourceUrl } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { common } from "@/objects/names";
import { setParams, useParam } from "@/router";
import { Button, Dialog, ErrorNotice, Field, Select, TextField, toast } from "@/ui";
import { queryRange } from "../shared/prometheus";
import { stepsOf } from "../shared/timeSeries";
import { CHART_UNITS, type SavedChart, storageNamespace, toConfigMap } from "./savedCharts";

const m = defineMessages({
  saveChart: ["Save chart", "保存图表"],
  save: ["Save", "保存"],
  saved: ["Chart saved", "图表已保存"],
  title: ["Title", "标题"],
  unit: ["Unit", "单位"],
  hint: [
    (name: string) => `Everybody who may list ConfigMaps in the namespace ${name} sees this chart.`,
    (name: string) => `有权列出命名空间 ${name} 中 ConfigMap 的人都能看到此图表。`,
  ],
  number: ["Number", "数值"],
  cores: ["CPU cores", "CPU 核数"],
  bytes: ["Bytes", "字节"],
  bytesPerSecond: ["Bytes per second", "字节/秒"],
  perSecond: ["Per second", "次/秒"],
  seconds: ["Seconds", "秒"],
  ratio: ["Percent (1 is 100%)", "百分比（1 即 100%）"],
});

const TITLE_LENGTH_MAX = 100;

interface Props extends Pick<SavedChart, "query" | "namespace"> {
  onSaved: () => void;
}

function SaveDialog({ query, namespace, onSaved, onClose }: Props & { onClose: () => void }) {
  const [title, setTitle] = useState("");
  const [shownUnit] = useParam("unit");
  const [unit, setUnit] = useState(CHART_UNITS.find((one) => one === shownUnit) ?? "number");
  const { busy, error, run } = useOperation();

  const save = async () => {
    // A range query refuses what no chart can draw, such as a syntax error or a range vector.
    const steps = stepsOf("5m");
    await queryRange(query, { ...steps, start: steps.end }, namespace);

    await request(resourceUrl(CONFIG_MAPS, storageNamespace(namespace)), {
      method: "POST",
      query: { fieldManager: FIELD_MANAGER },
      body: toConfigMap({ title: title.trim(), query, unit, namespace }),
    });
    toast(m.saved);
    setParams({ q: null, unit: null }, { push: true });
    onSaved();
  };

  const footer = (
    <>
      <Button onClick={onClose}>{common.cancel}</Button>
      <Button type="submit" variant="primary" busy={busy} disabled={!title.trim()}>
        {m.save}
      </Button>
    </>
  );
  const units = CHART_UNITS.map((value) => ({ value, label: m[value] }));

  return (
    <Dialog
      title={m.saveChart}
      onClose={onClose}
      onSubmit={() => run(save)}
      footer={footer}
      busy={busy}
    >
      <pre className="metric-saved-query mono">{query}</pre>
      <TextField label={m.title} maxLength={TITLE_LENGTH_MAX} value={title} onChange={setTitle} />
      <Field label={m.unit}>
        <Select label={m.unit} value={unit} options={units} onChange={setUnit} />
      </Field>
      <p className="muted">{m.hint(storageNamespace(namespace))}</p>
      <ErrorNotice error={error} />
    </Dialog>
  );
}

export function SaveChart(props: Props) {
  const [isOpen, setOpen] = useState(false);
  if (!useCan("create", CONFIG_MAPS, { namespace: storageNamespace(props.namespace) })) return null;

  return (
    <>
      <Button icon={Save} onClick={() => setOpen(true)}>
        {m.saveChart}
      </Button>
      {isOpen && <SaveDialog {...props} onClose={() => setOpen(false)} />}
    </>
  );
}
