// The page of one application.
import { ExternalLink, SearchX } from "lucide-react";
import { PVCS } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { Link, navigate, useParam } from "@/router";
import { Badge, Empty, Page, Tabs } from "@/ui";
import { ObjectChanges } from "../changes/ChangeList";
import { DiagnosisAsync } from "../diagnosis/DiagnosisAsync";
import { PodLogs } from "../logs/PodLogs";
import { ApplicationActions } from "./ApplicationActions";
import { ApplicationSummary } from "./ApplicationSummary";
import { useApplications, useMembers, usePods, useReloadOnChange, useWorkloads } from "./hooks";
import {
  type Application,
  applicationPath,
  healthBadge,
  kindNames,
  problemsOf,
  webUrl,
} from "./model";
import { Variables } from "./Variables";
import { useLastDeployment } from "./Version";
import { Volumes } from "./Volumes";

const m = defineMessages({
  all: ["Applications", "应用"],
  open: ["Open the site", "打开站点"],
  summary: ["Summary", "摘要"],
  logs: ["Logs", "日志"],
  variables: ["Variables", "变量"],
  volumes: ["Volumes", "存储卷"],
  changes: ["Changes", "变更"],
  missing: ["This application does not exist", "此应用不存在"],
});

const CHANGED_OBJECTS_MAX = 40;

/** Returns the objects whose changes are the application's. Its configuration has half of the places. */
function recorded({ namespace, objects, configuration = [] }: Application) {
  const own = objects.filter((one) => one.namespace === namespace);
  return [...configuration.slice(0, CHANGED_OBJECTS_MAX / 2), ...own].slice(0, CHANGED_OBJECTS_MAX);
}

type State = ReturnType<typeof useApplications>;

function Found({
  application,
  state,
  report,
}: {
  application: Application;
  state: State;
  report: NonNullable<State["data"]>;
}) {
  const { name, namespace, kind } = application;
  const [requested] = useParam("tab");
  const workloads = useWorkloads(application, namespace);
  const claims = useMembers(application, PVCS, namespace);
  const pods = usePods(application);
  const change = useLastDeployment(application, workloads);
  const problems = problemsOf(application, report);
  const health = healthBadge(application, report, Boolean(state.error));

  const site = application.sites.map(webUrl).find(Boolean);
  useReloadOnChange(workloads, state.reload);

  const contents = {
    summary: (
      <ApplicationSummary
        {...{ application, report, health, problems, workloads, claims, change }}
      />
    ),
    logs: <PodLogs pods={pods} owners={workloads.map(({ object }) => object)} />,
    variables: <Variables namespace={namespace} workloads={workloads} />,
    volumes: claims.length > 0 && <Volumes claims={claims} />,
    changes: <ObjectChanges objects={recorded(application)} />,
  };
  const tabs = (Object.keys(contents) as (keyof typeof contents)[]).filter((one) => contents[one]);
  const tab = tabs.find((one) => one === requested) ?? "summary";

  return (
    <Page
      title={name}
      fill={tab === "logs"}
      status={<Badge tone={health.tone}>{health.text}</Badge>}
      subtitle={
        <>
          <Link to="/">{m.all}</Link> / {namespace} · {kindNames[kind]}
        </>
      }
      actions={
        <>
          {site && (
            <a className="button" href={site.href} target="_blank" rel="noopener noreferrer">
              <ExternalLink size={15} />
              {m.open}
            </a>
          )}
          <ApplicationActions application={application} workloads={workloads} problems={problems} />
        </>
      }
    >
      <Tabs
        value={tab}
        onChange={(one) =>
          navigate(applicationPath(application) + (one === "summary" ? "" : `?tab=${one}`))
        }
        tabs={tabs.map((value) => ({ value, label: m[value] }))}
      />
      <DiagnosisAsync state={state}>{() => contents[tab]}</DiagnosisAsync>
    </Page>
  );
}

export function ApplicationPage({
  namespace,
  kind,
  name,
}: Record<"namespace" | "kind" | "name", string>) {
  const state = useApplications(namespace);
  const application = state.data?.applications?.find(
    (one) => one.namespace === namespace && one.kind === kind && one.name === name,
  );
  if (state.data && application)
    return <Found application={application} state={state} report={state.data} />;

  return (
    <Page title={name}>
      <DiagnosisAsync state={state}>
        {() => (
          <Empty title={m.missing} icon={SearchX}>
            <Link to="/">{m.all}</Link>
          </Empty>
        )}
      </DiagnosisAsync>
    </Page>
  );
}
