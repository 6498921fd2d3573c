// What a user has entered in the stack editor, and the draft that the server gets for it.
import type { Draft, ProjectFile, Repository, Source, Submitted } from "../service";

export interface SiteRow {
  /** The name of a service, and possibly a colon and a port. */
  service: string;
  host: string;
}

/** A field that is missing has not been touched. */
export interface Form {
  /** The `base` of the source that the user has begun to edit. */
  base?: string;
  name?: string;
  origin?: "file" | "git";
  files?: ProjectFile[];
  git?: Repository;
  variables?: Record<string, string | null>;
  sites?: SiteRow[];
  newVolumes?: boolean;
  publicRoutes?: boolean;
  /** The latest request. The form stays until the cluster has accepted that. */
  submitted?: Submitted;
}

export interface SectionProps {
  form: Form;
  /** Missing for a new stack. */
  source: Source | undefined;
  change: (fields: Form) => void;
}

export const NEW_FILES: ProjectFile[] = [{ name: "compose.yaml", text: "" }];

export function siteRows(sites: string[]): SiteRow[] {
  return sites.map((site) => {
    const [service = "", ...host] = site.split("=");
    return { service, host: host.join("=") };
  });
}

export function followsGit(form: Form, source: Source | undefined): boolean {
  return Boolean(source?.git) || form.origin === "git";
}

/** An empty field of the form stands for the default. */
function withoutEmptyFields({ url, branch, path, token }: Repository): Repository {
  return { url, branch: branch || undefined, path: path || undefined, token: token || undefined };
}

export function draftOf(
  form: Form,
  source: Source | undefined,
  target: Pick<Draft, "name" | "namespace">,
): Draft {
  const { variables, newVolumes, publicRoutes } = form;
  const isGit = followsGit(form, source);

  return {
    ...target,
    base: form.base ?? source?.base,
    // A user who has tried both origins still has the fields of the other one.
    files: isGit ? undefined : form.files,
    git: isGit && form.git ? withoutEmptyFields(form.git) : undefined,
    sites: form.sites?.filter(({ host }) => host).map(({ service, host }) => `${service}=${host}`),
    ...{ variables, newVolumes, publicRoutes },
  };
}
