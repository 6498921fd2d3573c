// The masters' service that loads a project for the browser, and turns it into a request to a Stack.
import { requestJson } from "@/api/client";

const API = "/clusterd/v1/stacks";

export interface ProjectFile {
  name: string;
  text: string;
}

export interface Variable {
  name: string;
  /** Only a `Source` has values. */
  value?: string;
  isSet: boolean;
  isMissing: boolean;
  isRequired: boolean;
  isUsed: boolean;
  isSecret: boolean;
  default: string | null;
  hint: string;
}

export interface Repository {
  url: string;
  branch?: string | null;
  path?: string | null;
  token?: string;
}

/** What a stack was last deployed from. */
export interface Source {
  /** Identifies this state, so that an edit of it does not overwrite a later one. */
  base: string;
  files: ProjectFile[];
  /** Why the files cannot be edited. */
  readOnly: string | null;
  /** Each is SERVICE=HOST. */
  sites: string[];
  variables: Variable[];
  git: Repository | null;
}

/** A new stack, or the changes to one. What is missing stays as it is. */
export interface Draft {
  name: string;
  namespace?: string;
  base?: string;
  files?: ProjectFile[];
  /** Null removes a variable. */
  variables?: Record<string, string | null>;
  sites?: string[];
  git?: Repository;
  newVolumes?: boolean;
  publicRoutes?: boolean;
}

export interface Problem {
  message: string;
  file: string | null;
  line: number | null;
}

export interface Preview {
  namespace: string;
  problems: Problem[];
  warnings: Problem[];
  variables: Variable[];
  /** `ports` has those that may serve HTTP. */
  services: { name: string; ports: number[] }[];
  sites: { service: string; host: string; path: string }[];
  changes: string[];
  before: string;
  after: string;
}

export interface Submitted {
  namespace: string;
  name: string;
  objectName: string;
  generation: number;
}

export interface RestoreWish {
  namespace: string;
  name: string;
  at?: string;
  undo?: boolean;
}

export interface RestorePlan {
  problems: Problem[];
  /** Identifies the plan, so that the cluster restores only what the user has seen. */
  plan: string;
  revision: number;
  revisionTime: string;
  items: { description: string; node: string; time: string | null; action: string }[];
}

export interface WebhookAddress {
  path: string;
  /** Missing if the dashboard has no published name. */
  url?: string | null;
  secret: string;
}

function post<T>(route: string, body: object, signal?: AbortSignal): Promise<T> {
  return requestJson<T>(`${API}/${route}`, { method: "POST", body, signal });
}

export function describeProblem({ message, file, line }: Problem): string {
  const place = [file, line].filter(Boolean).join(":");
  return file && !message.includes(file) ? `${place}: ${message}` : message;
}

/** Fails with the problems of the answer, which then has nothing else. */
async function submit<T = Submitted>(route: string, body: object): Promise<T> {
  const answer = await post<T & { problems: Problem[] }>(route, body);
  if (answer.problems.length > 0) throw new Error(answer.problems.map(describeProblem).join("\n"));
  return answer;
}

/** If the server cannot even begin to load the project, its answer has only the problems. */
export async function previewDraft(draft: Draft, signal: AbortSignal): Promise<Preview> {
  const lists = { problems: [], warnings: [], variables: [], services: [], sites: [], changes: [] };
  const answer = await post<Partial<Preview>>("preview", draft, signal);
  return { namespace: "", before: "", after: "", ...lists, ...answer };
}

export const readSource = (namespace: string, name: string, signal?: AbortSignal) =>
  requestJson<Source>(`${API}/source`, { query: { namespace, name }, signal });
export const submitDraft = (draft: Draft) => submit("submit", draft);

export const planRestore = (wish: RestoreWish, signal: AbortSignal) =>
  post<RestorePlan>("restore/plan", wish, signal);
export const submitRestore = (wish: RestoreWish, plan: string) =>
  submit("restore/submit", { ...wish, plan });

/** Makes the webhook's secret if the stack has none. */
export const enableWebhook = (namespace: string, name: string) =>
  submit<WebhookAddress>("webhook", { namespace, name });
