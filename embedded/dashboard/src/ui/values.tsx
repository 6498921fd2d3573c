// Displays single values: states, labels, ages and references.
import type { ReactNode } from "react";
import { useNow } from "@/api/hooks";
import { findKind } from "@/api/resources";
import { formatAge, formatTime } from "@/format";
import { Link, type ObjectRef, type ObjectTab, objectPath } from "@/router";
import type { Tone } from "@/status";

export function Badge({ tone = "muted", children }: { tone?: Tone; children: ReactNode }) {
  return <span className={`badge tone-${tone}`}>{children}</span>;
}

export function Status({ tone, children }: { tone: Tone; children: ReactNode }) {
  return <span className={`status tone-${tone}`}>{children}</span>;
}

export function Labels({ labels }: { labels: Record<string, string> | undefined }) {
  return (
    <span className="labels">
      {Object.entries(labels ?? {}).map(([key, value]) => (
        <span key={key} className="label">
          {value ? `${key}=${value}` : key}
        </span>
      ))}
    </span>
  );
}

export function Age({ time }: { time: string | number | undefined }) {
  return <time title={formatTime(time)}>{formatAge(time, useNow())}</time>;
}

/** Links to an object, unless the server does not have its kind. */
export function ObjectLink({
  to,
  tab,
  children,
}: {
  to: ObjectRef;
  tab?: ObjectTab;
  children?: ReactNode;
}) {
  const text = children ?? to.name;
  return findKind(to.apiVersion, to.kind) ? (
    <Link to={objectPath(to, tab)}>{text}</Link>
  ) : (
    <>{text}</>
  );
}

/** A bar that changes colour at 75 % and 90 %, unless it has a `tone`. */
export function Meter({ value, max, tone }: { value: number; max: number; tone?: Tone }) {
  const percent = max > 0 ? Math.round((100 * value) / max) : 0;
  const level = percent >= 90 ? "error" : percent >= 75 ? "warn" : "info";
  return (
    <span
      className={`meter tone-${tone ?? level}`}
      role="meter"
      aria-label={`${percent}%`}
      aria-valuenow={percent}
    >
      <span style={{ width: `${Math.min(100, percent)}%` }} />
    </span>
  );
}
