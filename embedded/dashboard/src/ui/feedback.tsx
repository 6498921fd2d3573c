// Notices, and the loading, empty and failed states of a view.
import {
  CircleAlert,
  CircleCheck,
  Inbox,
  Info,
  LoaderCircle,
  Lock,
  type LucideIcon,
  TriangleAlert,
} from "lucide-react";
import type { ReactNode } from "react";
import type { ApiError } from "@/api/client";
import type { Loaded } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import type { Tone } from "@/status";

const m = defineMessages({
  loading: ["Loading", "加载中"],
  forbidden: ["You do not have access", "没有访问权限"],
  stale: ["This data may be out of date", "数据可能已过期"],
});

const ICONS = { ok: CircleCheck, warn: TriangleAlert, error: CircleAlert, info: Info, muted: Info };

export function Notice({
  tone,
  title,
  children,
}: {
  tone: Tone;
  title?: ReactNode;
  children?: ReactNode;
}) {
  const Icon = ICONS[tone];
  return (
    <div className={`notice tone-${tone}`} role={tone === "error" ? "alert" : "status"}>
      <Icon size={16} />
      <div>
        {title && <strong>{title}</strong>}
        {children && <div className="notice-text">{children}</div>}
      </div>
    </div>
  );
}

/** Says that the page may be out of date. While it does, base.css shows no status in green. */
export function OutOfDate({ title = m.stale, children }: { title?: string; children: ReactNode }) {
  return (
    <div className="out-of-date">
      <Notice tone="warn" title={title}>
        {children}
      </Notice>
    </div>
  );
}

export function ErrorNotice({ error }: { error: ApiError | undefined }) {
  return error ? <Notice tone="error">{error.message}</Notice> : null;
}

interface EmptyProps {
  title: string;
  icon?: LucideIcon;
  children?: ReactNode;
}

export function Empty({ title, icon: Icon = Inbox, children }: EmptyProps) {
  return (
    <div className="empty">
      <Icon size={26} strokeWidth={1.5} />
      <strong>{title}</strong>
      {children && <div>{children}</div>}
    </div>
  );
}

export function Spinner() {
  return (
    <div className="spinner" role="status" aria-label={m.loading}>
      <LoaderCircle size={20} className="spin" />
    </div>
  );
}

export function Async<T>({
  state,
  children,
}: {
  state: Loaded<T>;
  children: (data: T) => ReactNode;
}) {
  const { data, error, loading } = state;
  if (data !== undefined) {
    return (
      <>
        {error && <OutOfDate>{error.message}</OutOfDate>}
        {children(data)}
      </>
    );
  }
  if (error?.code === 403) {
    return (
      <Empty title={m.forbidden} icon={Lock}>
        {error.message}
      </Empty>
    );
  }
  return error || !loading ? <ErrorNotice error={error} /> : <Spinner />;
}
