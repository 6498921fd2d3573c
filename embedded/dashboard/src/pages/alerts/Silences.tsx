// Adds, lists and ends silences, as `ctl alerts silence` does. A silence is a ConfigMap.
import { BellOff } from "lucide-react";
import { useState } from "react";
import { requestJson } from "@/api/client";
import { useCan, useList, useNow, useOperation } from "@/api/hooks";
import { createObject, deleteObject } from "@/api/objects";
import { CONFIG_MAPS, SYSTEM_NAMESPACE, resourceUrl } from "@/api/resources";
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
import type { Alert } from "../shared/prometheus";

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
  tooLong: [
    "The labels and the comment are too long for a silence.",
    "标签和备注过长，无法创建静默。",
  ],
  tooMany: [
    (name: string) => `The namespace ${name} has too many silences. End one first.`,
    (name: string) => `命名空间 ${name} 中的静默过多，请先结束一个。`,
  ],
});

const LABEL = "clusterd.io/silence";
const labelSelector = `${LABEL}=true`;
const KEY = "silence.json";
const BYTES_MAX = 2048;
const SILENCES_MAX = 100;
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

async function addSilence(namespace: string, silence: Silence): Promise<void> {
  const text = JSON.stringify(silence);
  if (new Blob([text]).size > BYTES_MAX) throw new Error(m.tooLong);

  // The leader has no right to delete the silences that have ended. One that stays does no harm.
  const url = resourceUrl(CONFIG_MAPS, namespace);
  const { items } = await requestJson<{ items: ConfigMap[] }>(url, { query: { labelSelector } });
  const ended = items.filter((one) => Date.parse(silenceOf(one)?.endsAt ?? "") < Date.now());
  await Promise.allSettled(ended.map((one) => deleteObject(CONFIG_MAPS, one)));
  if (items.length - ended.length >= SILENCES_MAX) throw new Error(m.tooMany(namespace));

  const metadata = { generateName: "silence-", labels: { [LABEL]: "true" } };
  await createObject(CONFIG_MAPS, namespace, { metadata, data: { [KEY]: text } });
  toast(m.added);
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
  const run = () => {
    const endsAt = new Date(Date.now() + Number(hours) * 3600_000).toISOString();
    return addSilence(home, { matchers, endsAt, comment }).then(onAdded);
  };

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

export function Silences({ namespace }: { namespace: string }) {
  const now = useNow();
  const own = useList(CONFIG_MAPS, { namespace, labelSelector }).data ?? [];
  const needsGlobal = namespace !== "" && namespace !== SYSTEM_NAMESPACE;
  const global =
    useList(needsGlobal ? CONFIG_MAPS : undefined, { namespace: SYSTEM_NAMESPACE, labelSelector })
      .data ?? [];

  const rows = [...own, ...global].flatMap((stored) => {
    const silence = silenceOf(stored);
    return silence && Date.parse(silence.endsAt) > now ? { stored, ...silence } : [];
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
