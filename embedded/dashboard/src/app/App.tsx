// Shows the login page or the signed-in application, and selects the page for the URL.
import "./app.css";
import { FileQuestion } from "lucide-react";
import { Component, type ReactNode, useEffect } from "react";
import { type ApiError, sessionToken, toApiError } from "@/api/client";
import { member } from "@/api/cluster";
import { followConnection, isReachable } from "@/api/connection";
import { can, useAsync } from "@/api/hooks";
import { NAMESPACES, PODS, discover, findResource, servedResources } from "@/api/resources";
import { fetchUserName, signInWithCode, takeLoginCode } from "@/api/session";
import { closeCollections } from "@/api/watch";
import { selectDraftsOf } from "@/drafts";
import { defineMessages, language, locale } from "@/i18n";
import { DeployPage } from "@/objects/deploy/DeployPage";
import { CreatePage } from "@/objects/editor/CreatePage";
import { KindsPage } from "@/objects/KindsPage";
import { ListPage } from "@/objects/ListPage";
import { ObjectPage } from "@/objects/ObjectPage";
import { ApplicationPage, EditStackPage, NewStackPage, useMemberFailure } from "@/pages";
import { Link, clusterHref, setParams, usePath } from "@/router";
import { Store, useStore } from "@/store";
import { Empty, Notice, OutOfDate, Page, Spinner, Toasts, toast } from "@/ui";
import { Login } from "./Login";
import { lastNamespace } from "./NamespaceSelect";
import { PAGES } from "./navigation";
import { Brand } from "./Preferences";
import { Shell } from "./Shell";

const DISCOVERY_MS = 60_000;
const m = defineMessages({
  notFound: ["Page not found", "页面不存在"],
  notFoundHint: ["This cluster has no such page or kind.", "此集群没有该页面或资源类型。"],
  allKinds: ["Show all kinds", "查看所有类型"],
  unavailable: ["The cluster does not answer", "集群没有响应"],
  unavailableHint: [
    "The dashboard needs more than half of the masters. It keeps trying to connect.",
    "控制台需要半数以上的主节点正常运行。正在持续尝试连接。",
  ],
  lastKnown: [
    "This page shows the last known state. The dashboard keeps trying to connect.",
    "此页面显示的是最后已知的状态。正在持续尝试连接。",
  ],
  memberUnavailable: [
    (name: string) => `The cluster ${name} cannot be opened`,
    (name: string) => `无法打开集群 ${name}`,
  ],
  memberNotReady: [
    (name: string) => `The cluster ${name} is not ready, so this page may be out of date`,
    (name: string) => `集群 ${name} 未就绪，此页面的数据可能已过期`,
  ],
  toHub: ["Back to the hub", "返回中心集群"],
  crashed: ["This page could not be displayed", "无法显示此页面"],
});

const loginLink = new Store<{ pending?: boolean; error?: ApiError }>({});

function redeemLoginLink(): void {
  const code = takeLoginCode();
  if (!code) return;
  loginLink.set({ pending: true });
  signInWithCode(code).then(
    () => loginLink.set({}),
    (thrown) => {
      const error = toApiError(thrown);
      if (sessionToken.get()) toast(error.message, "warn");
      loginLink.set(sessionToken.get() ? {} : { error });
    },
  );
}

redeemLoginLink();
addEventListener("hashchange", redeemLoginLink);
sessionToken.subscribe(() => {
  closeCollections();
  if (loginLink.get().error) loginLink.set({});
});

export function App() {
  const token = useStore(sessionToken);
  const link = useStore(loginLink);
  // A change of language renders every page again. It mounts nothing again, so no work is lost.
  useStore(language);
  useEffect(() => {
    document.documentElement.lang = locale();
  });
  return (
    <>
      {link.pending ? (
        <Spinner />
      ) : token ? (
        <SignedIn key={token} />
      ) : (
        <Login linkError={link.error} />
      )}
      <Toasts />
    </>
  );
}

/** Returns a service account's namespace. A grant's account is named NAMESPACE.PERSON instead. */
function homeNamespace(user: string): string | undefined {
  const [, namespace, name] = /^system:serviceaccount:([^:]+):(.+)/.exec(user) ?? [];
  return namespace === "clusterd-access" ? name?.split(".")[0] : namespace;
}

/** Returns the user's name. A user without cluster-wide access starts in a single namespace. */
async function start(signal: AbortSignal): Promise<string> {
  const [user, ...rights] = await Promise.all([
    fetchUserName(signal),
    can("list", PODS, {}, signal),
    can("list", NAMESPACES, {}, signal),
    discover(signal),
  ]);
  if (!rights.includes(true) && !new URLSearchParams(location.search).has("namespace")) {
    setParams({ namespace: homeNamespace(user) ?? (lastNamespace.get() || "default") });
  }

  if (!signal.aborted) selectDraftsOf(user);
  return user;
}

function SignedIn() {
  const user = useAsync(start, []);
  const path = usePath();
  const answers = useStore(isReachable);
  const { error, loading, reload } = user;

  useEffect(() => {
    const stop = new AbortController();
    void followConnection(stop.signal);
    return () => stop.abort();
  }, []);

  useEffect(() => {
    const refresh = () => document.hidden || discover().catch(() => undefined);
    const timer =
      error && !loading
        ? setInterval(reload, 3000)
        : setInterval(() => void refresh(), DISCOVERY_MS);
    return () => clearInterval(timer);
  }, [error, loading, reload]);

  if (user.data === undefined) {
    if (error) return <Unavailable message={error.message} />;
    if (member) return <OpeningMember />;
    return answers ? <Spinner /> : <Unavailable />;
  }
  return (
    <Shell user={user.data}>
      {member ? <MemberNotice /> : <ConnectionNotice />}
      <ErrorBoundary key={path}>
        <Route path={path} />
      </ErrorBoundary>
    </Shell>
  );
}

/** Requests to a member that drops packets take long to fail, but the hub's probes already know. */
function OpeningMember() {
  const failure = useMemberFailure();
  if (failure) return <Unavailable message={failure} />;
  return (
    <main className="login">
      <Spinner />
      <a href={clusterHref("", "/", "")}>{m.toHub}</a>
    </main>
  );
}

function MemberNotice() {
  const failure = useMemberFailure();
  if (!failure) return <ConnectionNotice />;
  return <OutOfDate title={m.memberNotReady(member)}>{failure}</OutOfDate>;
}

function ConnectionNotice() {
  return useStore(isReachable) ? null : <OutOfDate title={m.unavailable}>{m.lastKnown}</OutOfDate>;
}

function Unavailable({ message }: { message?: string }) {
  return (
    <main className="login">
      <div className="card stack">
        <Brand />
        <h1>{member ? m.memberUnavailable(member) : m.unavailable}</h1>
        {message && <Notice tone="error">{message}</Notice>}
        {member ? (
          <a href={clusterHref("", "/", "")}>{m.toHub}</a>
        ) : (
          <p className="muted">{m.unavailableHint}</p>
        )}
      </div>
    </main>
  );
}

function Route({ path }: { path: string }) {
  useStore(servedResources);
  const Fixed = PAGES.find((page) => page.path === path)?.component;
  if (Fixed) return <Fixed />;
  if (path === "/create") return <CreatePage />;
  if (path === "/deploy") return <DeployPage />;
  if (path === "/new") return <NewStackPage />;
  if (path === "/resources") return <KindsPage />;
  const [root, id = "", ...rest] = path.slice(1).split("/").map(decodeURIComponent);
  if (root === "applications" && rest.length === 2) {
    return <ApplicationPage namespace={id} kind={rest[0] ?? ""} name={rest[1] ?? ""} />;
  }
  if (root === "applications" && rest.length === 3 && rest[0] === "stack" && rest[2] === "edit") {
    return <EditStackPage namespace={id} name={rest[1] ?? ""} />;
  }
  const resource = root === "resources" ? findResource(id) : undefined;
  if (resource && rest.length === 0) return <ListPage resource={resource} />;
  if (resource && rest.length === (resource.namespaced ? 2 : 1)) {
    return <ObjectPage resource={resource} namespace={rest.at(-2)} name={rest.at(-1) ?? ""} />;
  }
  return <NotFound />;
}

function NotFound() {
  // The kind may be newer than the last discovery.
  const { loading } = useAsync(discover, []);
  if (loading) return <Spinner />;
  return (
    <Page title={m.notFound}>
      <Empty title={m.notFoundHint} icon={FileQuestion}>
        <Link to="/resources">{m.allKinds}</Link>
      </Empty>
    </Page>
  );
}

/** Keeps the navigation usable when a page throws, for example on an object of unexpected shape. */
class ErrorBoundary extends Component<{ children: ReactNode }, { error?: string }> {
  override state: { error?: string } = {};

  static getDerivedStateFromError(error: unknown) {
    return { error: String(error) };
  }

  override render() {
    if (this.state.error === undefined) return this.props.children;
    return (
      <Page title={m.crashed}>
        <Notice tone="error">{this.state.error}</Notice>
      </Page>
    );
  }
}
