// The page of one application.
import { ExternalLink, SearchX } from "lucide-react";
import { PVCS } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { type Stack, findStack, useStacks } from "@/objects/stacks";
import { Link, navigate, useParam } from "@/router";
import { Badge, Empty, Page, Spinner, Tabs } from "@/ui";
import { ObjectChanges } from "../changes/ChangeList";
import { DiagnosisAsync } from "../diagnosis/DiagnosisAsync";
import { PodLogs } from "../logs/PodLogs";
import { stateBadge } from "../stacks/badges";
import { GitSettings } from "../stacks/GitSettings";
import { EditLink } from "../stacks/links";
import { StackActions } from "../stacks/StackActions";
import { StackHistory } from "../stacks/StackHistory";
import { StackNews } from "../stacks/StackNews";
import { ApplicationActions } from "./ApplicationActions";
import { ApplicationSummary } from "./ApplicationSummary";
import { useApplications, useMembers, usePods, useReloadOnChange, useWorkloads } from "./hooks";
import {
  type Application,
  applicationPath,
  emptyStack,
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
  history: ["History", "历史"],
  git: ["Git", "Git"],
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
  stack,
  state,
  report,
}: {
  application: Application;
  stack: Stack | undefined;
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
  const health =
    stateBadge(application, stack) ?? healthBadge(application, report, Boolean(state.error));

  const site = application.sites.map(webUrl).find(Boolean);
  useReloadOnChange(workloads, stack, state.reload);

  const contents = {
    summary: (
      <>
        {stack && <StackNews stack={stack} />}
        {application.objects.length > 0 && (
          <ApplicationSummary
            {...{ application, stack, report, health, problems, workloads, claims, change }}
          />
        )}
      </>
    ),
    logs: <PodLogs pods={pods} owners={workloads.map(({ object }) => object)} />,
    variables: (
      <>
        {stack && <EditLink stack={stack} part="variables" />}
        <Variables namespace={namespace} workloads={workloads} />
      </>
    ),
    volumes: claims.length > 0 && <Volumes claims={claims} />,
    history: stack && <StackHistory stack={stack} hasData={claims.length > 0} />,
    git: stack?.status?.git && <GitSettings stack={stack} git={stack.status.git} />,
    changes: application.objects.length > 0 && <ObjectChanges objects={recorded(application)} />,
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
          {stack && <EditLink stack={stack} part="all" />}
          <ApplicationActions application={application} workloads={workloads} problems={problems} />
          {stack && <StackActions stack={stack} />}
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
  const stacks = useStacks(kind === "stack" ? namespace : undefined);
  const stack = findStack(stacks.data, namespace, name);
  const listed = state.data?.applications?.find(
    (one) => one.namespace === namespace && one.kind === kind && one.name === name,
  );
  const application = listed ?? (stack && emptyStack(namespace, name));
  if (state.data && application)
    return <Found application={application} stack={stack} state={state} report={state.data} />;

  return (
    <Page title={name}>
      <DiagnosisAsync state={state}>
        {() =>
          stacks.loading ? (
            <Spinner />
          ) : (
            <Empty title={m.missing} icon={SearchX}>
              <Link to="/">{m.all}</Link>
            </Empty>
          )
        }
      </DiagnosisAsync>
    </Page>
  );
}
