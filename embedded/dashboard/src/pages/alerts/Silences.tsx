// Adds, lists and ends silences, as `ctl alerts silence` does. A silence is a ConfigMap.
// The server checks a new one, computes its end and removes it afterwards.
import { BellOff } from "lucide-react";
import { useState } from "react";
import { requestJson } from "@/api/client";
import { useCan, useList, useNow, useOperation } from "@/api/hooks";
import { createObject, deleteObject } from "@/api/objects";
import { CONFIG_MAPS, SYSTEM_NAMESPACE } from "@/api/resources";
import { type ConfigMap, isRecord } from "@/api/types";
import { formatAge, formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import {
  Button,
  Card,
  Checkbox,
  ErrorNotice,
  FormDialog,
  Labels,
  SelectField,
  Table,
  TextField,
  toast,
} from "@/ui";
import { API, type Alert } from "../shared/prometheus";

const m = defineMessages({
  title: ["Silences", "静默"],
  silence: ["Silence", "静默"],
  hint: [
    "No receiver is told of the alerts that have all these labels. They stay on this page.",
    "具有以下全部标签的告警不会发送给任何接收器，但仍显示在此页面。",
  ],
  all: ["Also silence the other alerts of this rule", "同时静默此规则的其他告警"],
  duration: ["Duration", "时长"],
  comment: ["Comment", "备注"],
  added: ["The alert is silenced.", "告警已静默。"],
  matchers: ["Alerts", "告警"],
  until: [(time: string) => `Until ${time}`, (time: string) => `至 ${time}`],
  end: ["End", "结束"],
  partly: [
    "The silence is added, but it cannot cover the alerts of an administrator's rules.",
    "静默已添加，但无法覆盖管理员规则产生的告警。",
  ],
});

const labelSelector = "clusterd.io/silence=true";
const KEY = "silence.json";
const HOURS = [2, 8, 24, 72, 168];

interface Silence {
  matchers: Record<string, string>;
  endsAt: string;
  comment: string;
}

/** People also write these ConfigMaps themselves, so one may hold anything. */
function silenceOf({ data }: ConfigMap): Silence | undefined {
  try {
    const { matchers, endsAt, comment = "" } = JSON.parse(data?.[KEY] ?? "") as Silence;
    const texts = [endsAt, comment, ...Object.values(matchers)];
    const isValid = isRecord(matchers) && texts.every((text) => typeof text === "string");
    return isValid ? { matchers, endsAt, comment } : undefined;
  } catch {
    return undefined;
  }
}

interface PreparedSilence {
  object: object;
  /** The number of current alerts that have the silence's labels, but are out of its reach. */
  uncovered: number;
}

async function addSilence(home: string, silence: Omit<Silence, "endsAt"> & { seconds: number }) {
  const body = new URLSearchParams({
    namespace: home === SYSTEM_NAMESPACE ? "" : home,
    silence: JSON.stringify(silence),
  });
  const url = `${API}/alerts/prepare-silence`;
  const { data } = await requestJson<{ data: PreparedSilence }>(url, { method: "POST", body });

  await createObject(CONFIG_MAPS, home, data.object);
  if (data.uncovered > 0) toast(m.partly, "warn");
  else toast(m.added);
}

interface SilenceProps {
  alert: Alert;
  onAdded: () => void;
}

function SilenceDialog({
  alert: { labels },
  home,
  onAdded,
  onClose,
}: SilenceProps & { home: string; onClose: () => void }) {
  const [hours, setHours] = useState("2");
  const [comment, setComment] = useState("");
  const [coversRule, setCoversRule] = useState(false);
  const matchers = Object.fromEntries(
    Object.entries(labels).filter(
      ([name]) => !coversRule || ["alertname", "namespace"].includes(name),
    ),
  );
  const options = HOURS.map((n) => ({ value: String(n), label: formatAge(0, n * 3600_000) }));
  const run = () =>
    addSilence(home, { matchers, seconds: Number(hours) * 3600, comment }).then(onAdded);

  return (
    <FormDialog
      title={`${m.silence} ${labels.alertname}`}
      label={m.silence}
      run={run}
      onClose={onClose}
    >
      <p>{m.hint}</p>
      <Labels labels={matchers} />
      <Checkbox label={m.all} checked={coversRule} onChange={setCoversRule} />
      <SelectField label={m.duration} value={hours} options={options} onChange={setHours} />
      <TextField label={m.comment} value={comment} onChange={setComment} />
    </FormDialog>
  );
}

export function SilenceButton(props: SilenceProps) {
  const [isOpen, setOpen] = useState(false);
  const { namespace = SYSTEM_NAMESPACE } = props.alert.labels;
  // A silence in kube-system covers any alert, and one elsewhere only most alerts of its namespace.
  const mayCoverAll = useCan("create", CONFIG_MAPS, { namespace: SYSTEM_NAMESPACE });
  const mayCoverOwn = useCan("create", CONFIG_MAPS, { namespace });
  if (!mayCoverAll && !mayCoverOwn) return null;

  return (
    <>
      <Button icon={BellOff} onClick={() => setOpen(true)}>
        {m.silence}
      </Button>
      {isOpen && (
        <SilenceDialog
          {...props}
          home={mayCoverAll ? SYSTEM_NAMESPACE : namespace}
          onClose={() => setOpen(false)}
        />
      )}
    </>
  );
}

function EndButton({ stored }: { stored: ConfigMap }) {
  const { busy, error, run } = useOperation();
  if (!useCan("delete", CONFIG_MAPS, { namespace: stored.metadata.namespace })) return null;

  return (
    <>
      <Button busy={busy} onClick={() => run(() => deleteObject(CONFIG_MAPS, stored))}>
        {m.end}
      </Button>
      <ErrorNotice error={error} />
    </>
  );
}

/** Whether a silence from kube-system names the namespace, or covers one of its alerts. */
function concerns({ matchers }: Silence, namespace: string, alerts: Alert[]): boolean {
  const covers = ({ labels }: Alert) =>
    Object.entries(matchers).every(([name, value]) => (labels[name] ?? "") === value);
  return matchers.namespace === namespace || alerts.some(covers);
}

export function Silences({ namespace, alerts }: { namespace: string; alerts: Alert[] }) {
  const now = useNow();
  const own = useList(CONFIG_MAPS, { namespace, labelSelector }).data ?? [];
  const needsGlobal = namespace !== "" && namespace !== SYSTEM_NAMESPACE;
  const global =
    useList(needsGlobal ? CONFIG_MAPS : undefined, { namespace: SYSTEM_NAMESPACE, labelSelector })
      .data ?? [];

  const rows = [...own, ...global].flatMap((stored) => {
    const silence = silenceOf(stored);
    if (!silence || !(Date.parse(silence.endsAt) > now)) return [];
    return own.includes(stored) || concerns(silence, namespace, alerts)
      ? { stored, ...silence }
      : [];
  });
  if (rows.length === 0) return null;

  return (
    <Card flush title={m.title} className="alerts">
      <Table
        label={m.title}
        rows={rows}
        rowKey={({ stored }) => stored.metadata.uid}
        columns={[
          {
            title: m.matchers,
            wrap: true,
            cell: ({ matchers, endsAt, comment }) => (
              <div className="alert-text">
                <Labels labels={matchers} />
                <p>{[m.until(formatTime(endsAt)), comment].filter(Boolean).join(" · ")}</p>
              </div>
            ),
          },
          { title: "", align: "right", cell: ({ stored }) => <EndButton stored={stored} /> },
        ]}
      />
    </Card>
  );
}
